//! Synthetic crates that each violate the direction table in one way.

use super::*;

/// The crate `opus-NAME` in `dir`, which ends in `NAME`.
fn member(dir: &str, normal: &[&str], dev: &[&str], reached: &[&str]) -> Member {
    let set = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
    Member {
        name: format!("opus-{}", dir.rsplit('/').next().unwrap()),
        dir: dir.to_owned(),
        lib: true,
        normal: set(normal),
        dev: set(dev),
        reached: set(reached),
    }
}

fn broken(member: Member) -> Vec<(&'static str, String)> {
    let members = BTreeMap::from([(member.name.clone(), member)]);
    check(&members)
        .into_iter()
        .map(|finding| (finding.rule.name, finding.what))
        .collect()
}

#[test]
fn a_protocol_may_know_core_and_model() {
    let normal = ["opus-core", "opus-model", "serde"];
    let dev = ["opus-core", "proptest"];
    let probe = member("behaviours/probe", &normal, &dev, &normal);
    assert_eq!(broken(probe), []);
}

#[test]
fn rejects_sibling_dependency_even_in_tests() {
    let probe = member("behaviours/probe", &["opus-overlay"], &["opus-site"], &[]);
    assert_eq!(
        broken(probe),
        [
            ("direction", "opus-probe depends on opus-overlay".to_owned()),
            (
                "direction",
                "the tests of opus-probe depend on opus-site".to_owned()
            ),
        ]
    );
}

#[test]
fn model_depends_on_core_but_on_no_protocol() {
    let model = member("behaviours/model", &["opus-core"], &[], &[]);
    assert!(broken(model).is_empty());
    let model = member("behaviours/model", &["opus-probe"], &[], &[]);
    assert_eq!(broken(model)[0].0, "direction");
}

#[test]
fn a_pure_crate_must_not_name_a_runtime() {
    let site = member("behaviours/site", &["tokio"], &["futures"], &[]);
    assert_eq!(
        broken(site),
        [
            ("pure-dependency", "opus-site depends on tokio".to_owned()),
            (
                "pure-dependency",
                "the tests of opus-site depend on futures".to_owned()
            ),
        ]
    );
}

#[test]
fn rejects_transitive_runtime_in_pure_crate() {
    let sim = member("testnet/sim", &["serde"], &[], &["serde", "mio"]);
    assert_eq!(broken(sim)[0].0, "pure-dependency");
}

#[test]
fn an_application_must_not_reach_libp2p() {
    let samples = member(
        "tools/samples",
        &["opus-ipc"],
        &[],
        &["libp2p-core", "tokio"],
    );
    assert_eq!(
        broken(samples),
        [("libp2p", "opus-samples reaches libp2p".to_owned())]
    );
}

#[test]
fn reports_unknown_or_misplaced_crate() {
    let stray = member("behaviours/common", &[], &[], &[]);
    assert_eq!(broken(stray)[0].0, "room");
    let moved = member("core", &[], &[], &[]);
    assert_eq!(
        broken(moved),
        [("room", "opus-core belongs in behaviours/core".to_owned())]
    );
}

#[test]
fn rejects_a_simulator_that_lacks_a_protocol() {
    let members = [
        member("testnet/sim", &["opus-fetch"], &["opus-tunnel"], &[]),
        member("behaviours/fetch", &[], &[], &[]),
        member("behaviours/tunnel", &[], &[], &[]),
        member("behaviours/swarm", &[], &[], &[]),
    ];
    let findings = check(&members.map(|member| (member.name.clone(), member)).into());

    assert_eq!(findings.len(), 1);
    assert_eq!(findings[0].what, "opus-sim lacks opus-tunnel");
}
