//! Reads the scenario files, and checks that each of their bounds can fail.

use std::{fmt::Debug, fs, path::PathBuf};

use opus_sim::{
    Bound, ConsistencyScenario, DicastScenario, RelayScenario, RunOptions, Scenario, ScenarioFile,
    ScenarioKind, SeedSample, kind_of, live, market, whole,
};

/// Keys whose failures are reported under a name that is not part of the key.
const RENAMED: [(&str, &str); 2] = [
    ("bytes_mean_max", "bytes_per_node_per_s_mean"),
    ("bytes_max_max", "bytes_per_node_per_s_max"),
];

fn folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../scenarios")
}

pub(crate) fn text(name: &str) -> String {
    fs::read_to_string(folder().join(format!("{name}.toml"))).expect("the scenario file exists")
}

pub(crate) fn full<K: ScenarioKind>(name: &str) -> ScenarioFile<K> {
    let file = ScenarioFile::from_toml(&text(name)).unwrap_or_else(|it| panic!("{name}: {it}"));
    assert_eq!(file.name, name, "a scenario's name must match its file");
    file
}

pub(crate) fn small<K: ScenarioKind>(name: &str) -> ScenarioFile<K> {
    let mut file = full(name);
    file.shrink().expect("the [ci] table is valid");
    file
}

pub(crate) fn outcome<K: ScenarioKind>(settings: &K, seed: u64) -> K::Outcome {
    let outcome = settings.run(seed, RunOptions::default());
    outcome.expect("the scenario is valid")
}

/// Runs a scenario, with messages that pass the codec, and asserts its expectations.
pub(crate) fn passing<K>(file: &ScenarioFile<K>, seed: u64) -> K::Outcome
where
    K: ScenarioKind<Outcome: Debug>,
{
    let options = RunOptions {
        encode: true,
        ..RunOptions::default()
    };
    let run = file.run(seed, options).expect("the scenario is valid");
    let violations = K::violations(&run.outcome).join("\n\n");
    let failed = &run.judgement.failed;
    assert!(
        failed.is_empty(),
        "{violations}\nOPUS_SEED={seed}: {failed:#?}\n{:?}",
        run.outcome
    );
    run.outcome
}

/// Returns the error for a scenario in which `from` is replaced by `to`.
pub(crate) fn error<K: ScenarioKind + Debug>(name: &str, from: &str, to: &str) -> String {
    let file = ScenarioFile::<K>::from_toml(&text(name).replacen(from, to, 1));
    file.expect_err("the scenario is invalid").to_string()
}

#[test]
fn every_bound_fails_just_beyond_its_limit() {
    let mut bounds = 0;
    for entry in fs::read_dir(folder()).unwrap() {
        let path = entry.unwrap().path();
        if path.ends_with("samples") {
            continue;
        }
        let name = path.file_stem().unwrap().to_str().unwrap();
        bounds += match kind_of(&text(name)).unwrap().as_str() {
            Scenario::KIND => check_bounds::<Scenario>(name),
            DicastScenario::KIND => check_bounds::<DicastScenario>(name),
            RelayScenario::KIND => check_bounds::<RelayScenario>(name),
            ConsistencyScenario::KIND => check_bounds::<ConsistencyScenario>(name),
            live::Scenario::KIND => check_bounds::<live::Scenario>(name),
            market::Scenario::KIND => check_bounds::<market::Scenario>(name),
            whole::Scenario::KIND => check_bounds::<whole::Scenario>(name),
            whole::TownScenario::KIND => check_bounds::<whole::TownScenario>(name),
            other => panic!("{name} has the unknown kind {other}"),
        };
    }
    assert!(bounds > 350, "only {bounds} bounds were checked");
}

/// Checks each bound on a single run, with a seed that has no known miss. Returns their number.
fn check_bounds<K: ScenarioKind>(name: &str) -> usize {
    let file = full::<K>(name);
    check_sample(&file, "toml");
    check_sample(&small::<K>(name), "ci.toml");

    let bounds: Vec<_> = file.bounds().filter(|it| !file.spans_runs(&it.1)).collect();
    for (key, bound) in &bounds {
        let context = format!("{name}: {key}: {bound:?}");
        let floor = file.sampled.get(*key).map(|entry| entry.floor);
        let written = floor.unwrap_or_else(|| file.expect[*key]);
        assert!(is_read_as_written(key, written, bound), "{context}");
        let failures = |value: f64| {
            let figure = |name: &str| vec![if name == bound.figure { value } else { 0.0 }];
            let failed = file.judge_figures(u64::MAX, figure).failed;
            failed.iter().filter(|it| it.name == bound.name).count()
        };
        for (limit, beyond) in [
            (bound.min, bound.min.next_down()),
            (bound.max, bound.max.next_up()),
        ] {
            if limit.is_finite() {
                assert_eq!(failures(beyond), failures(limit) + 1, "{context}");
                assert_eq!(failures(f64::NAN), failures(limit) + 1, "{context}");
            }
        }
    }
    bounds.len()
}

/// Samples that are not stored, because each of their 40 seeds would take about a minute or more.
const FLOOR_ONLY: [&str; 5] = [
    "dicast-10k.ci.toml",
    "dicast-10k.toml",
    "dicast-hostile.toml",
    "dicast-partition.toml",
    "trust-forged.toml",
];

/// Without a stored sample, only the floor would be checked.
fn check_sample<K: ScenarioKind>(file: &ScenarioFile<K>, extension: &str) {
    for (key, floor) in file
        .bounds()
        .filter(|(key, _)| file.sampled.contains_key(*key))
    {
        let name = format!("{}.{extension}", file.name);
        let path = folder().join("samples").join(&name);
        if FLOOR_ONLY.contains(&name.as_str()) {
            assert!(!path.exists(), "remove {name} from FLOOR_ONLY");
            continue;
        }

        let text = fs::read_to_string(&path).expect("the sample is stored");
        let sample: SeedSample = toml::from_str(&text).expect("the sample is valid");

        let values = &sample.figures[key];
        assert!(values.len() >= 40, "{}: {key}", file.name);
        assert!(
            values
                .iter()
                .all(|value| (floor.min..=floor.max).contains(value)),
            "{}: {key}",
            file.name
        );
    }
}

/// Whether a bound has the limit, the direction and the name that its key states.
fn is_read_as_written(key: &str, limit: f64, bound: &Bound) -> bool {
    let is_lower = key.ends_with("_min") || key.starts_with("delivered") || key == "pairs_within";
    let in_range = if bound.min.is_finite() && bound.max.is_finite() {
        (f64::midpoint(bound.min, bound.max) - limit).abs() < 1e-9
    } else {
        let stated = if is_lower { bound.min } else { bound.max };
        stated.total_cmp(&limit).is_eq()
    };
    let last = bound
        .name
        .rsplit('.')
        .next()
        .unwrap()
        .trim_end_matches("_p99");
    in_range && (key.contains(last) || RENAMED.contains(&(key, &bound.name)))
}
