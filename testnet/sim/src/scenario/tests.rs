//! Tests of scenario parsing.

use super::*;
use crate::{RunCost, outcome::OverlayFigures};

type File = crate::ScenarioFile<Scenario>;

const TEXT: &str = r#"
name = "a-1"
claim = "it works"
topology = "transit-stub"
nodes = 10
duration_s = 60
seeds = [1, 2]

[conditions]
jitter = 0.1
loss = { kind = "bernoulli", rate = 0.01 }

[app]
alpha = 1.25
rate = 10.0
publish_s = [10.0, 50.0]

[[faults]]
at_s = 20.0
kind = "crash"
share = 0.1

[[faults]]
at_s = 30.0
kind = "cut-parents"
nodes = [3]
for_s = 5.0

[expect]
violators_end = 0
delivered = 1.0
"#;

fn error(text: &str) -> String {
    File::from_toml(text).unwrap_err().to_string()
}

#[test]
fn omitted_keys_take_their_defaults() {
    let scenario = File::from_toml(TEXT).unwrap().settings;
    assert_eq!(scenario.topology, Topology::TransitStub);
    assert_eq!(scenario.app.cap, 12);
    assert_eq!(scenario.app.publish_s, (10.0, 50.0));
    assert_eq!(scenario.faults[1].kind, FaultKind::CutParents);
    assert_eq!(scenario.contacts, 3);
}

#[test]
fn rejects_unknown_key_with_its_line() {
    let message = error(&TEXT.replace("alpha", "alhpa"));
    assert!(message.contains("line 14"), "{message}");
    assert!(message.contains("alhpa"), "{message}");
    assert!(error(&TEXT.replace("share", "shrae")).contains("line 21"));
    assert!(error(&TEXT.replace("violators_end", "violators")).contains("line 30"));
}

#[test]
fn rejects_out_of_range_value_with_line_and_range() {
    assert!(File::from_toml(&TEXT.replace("alpha = 1.25", "alpha = inf")).is_ok());
    let message = error(&TEXT.replace("alpha = 1.25", "alpha = 0.5"));
    assert_eq!(message, "line 14: alpha must be 1 to 16, or inf");
    assert!(error(&TEXT.replace("50.0]", "58.0]")).starts_with("line 16: publish_s"));
    assert!(error(&TEXT.replace("nodes = [3]", "nodes = [30]")).contains("must exist"));
    assert!(error(&TEXT.replace("share = 0.1", "")).contains("needs nodes or a share"));
    assert!(error(&TEXT.replace("rate = 0.01", "rate = 1.5")).contains("not a probability"));
    assert!(error(&TEXT.replace("nodes = 10", "")).contains("must be given"));
    assert!(error(&TEXT.replace("seeds = [1, 2]", "seeds = []")).starts_with("line 7: seeds"));
}

#[test]
fn parses_topology_kind_and_optional_file() {
    let of = |text: &str| Topology::try_from(text.to_owned());
    assert_eq!(of("matrix a b.txt"), Ok(Topology::Matrix("a b.txt".into())));
    assert_eq!(of("ts600 g.alt"), Ok(Topology::Ts600("g.alt".into())));
    assert!(of("ts600").is_err());
    assert!(of("torus").is_err());
    assert!(of("transit-stub x").is_err());
}

#[test]
fn price_fault_requires_provider_settings() {
    let fault = "[[faults]]\nat_s = 1.0\nkind = \"price\"\nproviders = [1]\nhalf_ms = 5.0\n";
    let prices = "[prices]\nproviders = 8\ninside = 0.3\n";
    assert!(error(&format!("{TEXT}\n{fault}")).contains("prices must be given"));
    let both = format!("{TEXT}\n{fault}\n{prices}");
    assert!(File::from_toml(&both).is_ok());
    assert!(error(&both.replace("half_ms = 5.0", "")).contains("price needs providers"));
    assert!(error(&both.replace("half_ms = 5.0", "half_ms = -5.0")).contains("half_ms"));
    assert!(error(&both.replace("inside = 0.3", "inside = 0.0")).contains("inside"));
}

#[test]
fn every_application_has_to_keep_bounds_and_invariants() {
    let file = File::from_toml(TEXT).unwrap();
    let good = OverlayFigures {
        delivered: Some(1.0),
        ..OverlayFigures::default()
    };
    let mut outcome = Outcome {
        figures: good,
        others: vec![good; 3],
        ..Outcome::default()
    };
    let judge = |outcome: &Outcome| file.judge(1, outcome.clone(), RunCost::default()).judgement;
    assert!(judge(&outcome).failed.is_empty());
    outcome.others[1].violators_end = 1;
    outcome.others[2].violators_end = 1;
    assert_eq!(judge(&outcome).expect_failed, ["violators_end"]);
    outcome.broken_total = 1;
    outcome.figures.delivered = None;
    let all = ["invariants", "delivered", "violators_end"];
    assert_eq!(judge(&outcome).expect_failed, all);
}
