//! The stored samples of a scenario, in the folder `samples` beside its file.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use opus_sim::{ScenarioFile, ScenarioKind};

use super::{RunArgs, read, report::Runs};

/// Reads the stored sample into `file`. Runs that will replace it are compared with it too.
pub(super) fn load<K: ScenarioKind>(
    args: &RunArgs,
    file: &mut ScenarioFile<K>,
) -> anyhow::Result<()> {
    let path = path(args);
    if !file.sampled.is_empty() && path.exists() {
        file.stored = toml::from_str(&read(&path)?)
            .with_context(|| format!("invalid sample in {}", path.display()))?;
    }

    if args.record {
        ensure!(
            !file.sampled.is_empty(),
            "--record needs an entry in [sampled], and no flag that changes the settings"
        );
        let stored = file.stored.seeds.len();
        ensure!(
            file.seeds.len() * file.settings.sizes().len() >= stored,
            "--record would replace {stored} runs with fewer; add --seeds"
        );
    }
    Ok(())
}

/// The file of the sample at the size that `args` selects.
pub(super) fn path(args: &RunArgs) -> PathBuf {
    let name = args.file.file_name().unwrap_or_default();
    let path = args.file.with_file_name("samples").join(name);
    path.with_extension(if args.ci { "ci.toml" } else { "toml" })
}

/// Returns one line for each entry of `[sampled]`.
pub(super) fn describe<K: ScenarioKind>(file: &ScenarioFile<K>, runs: &Runs<K>) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, summary) in file.summaries(runs) {
        let sampled = &file.sampled[key];
        let comparison = match summary.p_worse {
            Some(chance) => format!("p = {chance:.4} against the stored sample"),
            None => "compared with no sample".to_owned(),
        };

        lines.push(format!(
            "known miss: {}: {key} is {}, met by {} of {} runs ({}); median {}, worst {}; \
             {comparison}",
            file.name,
            sampled.aim,
            summary.at_aim,
            summary.runs,
            sampled.cause,
            summary.median,
            summary.worst,
        ));
    }
    lines
}
