//! The scenarios, as jobs of the queue.

use std::{ffi::OsString, fs, path::Path};

use anyhow::Result;

use super::{inputs::SCENARIOS, job::QueuedJob, program::data_variable, queue::Class};

/// These start first, so that no core waits for them at the end.
const LONGEST: [&str; 2] = ["whole", "dicast-10k"];

/// The names of all scenarios, the longest first.
pub(super) fn names(root: &Path) -> Result<Vec<String>> {
    let mut names = toml_names(&root.join(SCENARIOS))?;
    names.sort_by_key(|name| !LONGEST.contains(&name.as_str()));
    Ok(names)
}

/// The names of the stored samples: that of a scenario, with `.ci` for its size in CI.
pub(super) fn sample_names(root: &Path) -> Result<Vec<String>> {
    toml_names(&root.join(SCENARIOS).join("samples"))
}

pub(super) fn job_name(name: &str) -> String {
    format!("scenario/{name}")
}

/// A job for one core. Spaces separate the `flags`.
pub(super) fn job(root: &Path, driver: &Path, name: &str, flags: &str) -> QueuedJob {
    let arguments = format!("run {SCENARIOS}/{name}.toml {flags} --threads 1");
    let mut line = vec![OsString::from(driver)];
    line.extend(arguments.split_whitespace().map(OsString::from));
    QueuedJob {
        name: job_name(name),
        class: Class::Background,
        line,
        dir: root.to_owned(),
        variables: data_variable().into_iter().collect(),
        proof: "",
        scenario: Some(name.to_owned()),
    }
}

/// The sorted names of the TOML files in `folder`, without their extension.
fn toml_names(folder: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        if let Some(name) = entry?.file_name().to_string_lossy().strip_suffix(".toml") {
            names.push(name.to_owned());
        }
    }

    names.sort();
    Ok(names)
}
