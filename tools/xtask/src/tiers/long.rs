//! The steps of the long tier that are commands instead of tests.

use std::{
    fs,
    hash::{BuildHasher, RandomState},
    io::Write,
    path::Path,
    process::Command,
};

use anyhow::Result;

use crate::steps::Steps;

/// As many as the example in docs/internals/testing.md runs.
const FRESH_SEEDS: u64 = 2_000;

/// Enough for the rank test to notice a small loss of quality.
const FRESH_SEEDS_PER_SAMPLE: u64 = 20;

/// With these variables, `opus-testnet internet` fails a case instead of skipping it.
const NO_SKIPS: [&str; 4] = [
    "OPUS_REQUIRE_DATA",
    "OPUS_REQUIRE_LIVE",
    "OPUS_REQUIRE_NETNS",
    "OPUS_REQUIRE_TOOLS",
];

/// Runs the steps with the programs that the release build of the tests left in `target`.
pub(super) fn run(
    root: &Path,
    target: &Path,
    steps: &mut Steps,
    out: &mut impl Write,
) -> Result<()> {
    // The step's name shows the seeds, so that a failure can be replayed.
    let first_seed = RandomState::new().hash_one(0) >> 32;
    for line in testnet_lines(root, first_seed)? {
        let mut command = Command::new(target.join("release/opus-testnet"));
        command.args(line.split(' ')).current_dir(root);
        if line.starts_with("internet") {
            command.arg("--node").arg(target.join("release/opus-node"));
            command.envs(NO_SKIPS.map(|name| (name, "1")));
        }
        steps.run_command(out, &format!("opus-testnet {line}"), &mut command)?;
    }

    // No other build enables the comparisons with gossipsub and zenoh.
    let comparisons = ["check", "--package", "opus-bench", "--all-features"];
    steps.run(root, out, "comparisons", &comparisons)?;

    let benches = ["bench", "--workspace", "--bench", "*", "--no-fail-fast"];
    steps.run(root, out, "benches", &benches)
}

/// The arguments of each run of `opus-testnet`.
fn testnet_lines(root: &Path, first_seed: u64) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for name in toml_names(&root.join("testnet/scenarios"))? {
        lines.push(format!("run testnet/scenarios/{name}.toml"));
    }

    let seeds = first_seed..first_seed + FRESH_SEEDS_PER_SAMPLE;
    for sample in toml_names(&root.join("testnet/scenarios/samples"))? {
        lines.push(match sample.strip_suffix(".ci") {
            Some(name) => format!("run testnet/scenarios/{name}.toml --ci --seeds {seeds:?}"),
            None => format!("run testnet/scenarios/{sample}.toml --seeds {seeds:?}"),
        });
    }

    let seeds = first_seed..first_seed + FRESH_SEEDS;
    lines.push(format!(
        "run testnet/scenarios/whole.toml --seeds {seeds:?}"
    ));

    lines.push("internet".to_owned());
    // These cases run only by name.
    lines.push("internet town-cpu conference soak".to_owned());
    Ok(lines)
}

/// The sorted names of the TOML files in `folder`, without their extension.
pub(super) fn toml_names(folder: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        if let Some(name) = entry?.file_name().to_string_lossy().strip_suffix(".toml") {
            names.push(name.to_owned());
        }
    }

    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_full_sizes_fresh_seeds_and_namespace_cases() {
        let lines = testnet_lines(&crate::workspace::root().unwrap(), 7).unwrap();
        for expected in [
            "run testnet/scenarios/dicast-100k.toml",
            "run testnet/scenarios/whole.toml --seeds 7..2007",
            "run testnet/scenarios/fail.toml --seeds 7..27",
            "run testnet/scenarios/fail.toml --ci --seeds 7..27",
            "internet",
        ] {
            assert!(lines.iter().any(|line| line == expected), "{lines:?}");
        }
    }
}
