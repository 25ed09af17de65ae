//! The scenarios of the system tier, each with all seeds of its size for CI.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::Result;

use super::{
    inputs::{HostFacts, Inputs, SCENARIOS},
    job::{JobResult, QueuedJob},
    long::toml_names,
    marks::Marks,
    program::data_variable,
    queue::Class,
};

/// These start first, so that no core waits for them at the end.
const LONGEST: [&str; 2] = ["whole", "dicast-10k"];

/// Skips the scenarios whose inputs have passed, and marks those that pass.
#[derive(Debug)]
pub(super) struct ScenarioCache {
    root: PathBuf,
    marks: Marks,
    /// The hash of each deterministic scenario before the run, by name.
    hashes: BTreeMap<String, String>,
    /// The known misses of each skipped scenario, by name.
    skipped: BTreeMap<String, String>,
}

/// The names of all scenarios, the longest first.
pub(super) fn names(root: &Path) -> Result<Vec<String>> {
    let mut names = toml_names(&root.join(SCENARIOS))?;
    names.sort_by_key(|name| !LONGEST.contains(&name.as_str()));
    Ok(names)
}

pub(super) fn job_name(name: &str) -> String {
    format!("scenario/{name}")
}

pub(super) fn job(root: &Path, driver: &Path, name: &str) -> QueuedJob {
    let mut line = vec![OsString::from(driver)];
    line.extend(arguments(name).map(OsString::from));
    QueuedJob {
        name: job_name(name),
        class: Class::Background,
        line,
        dir: root.to_owned(),
        variables: data_variable().into_iter().collect(),
        proof: "",
    }
}

impl ScenarioCache {
    /// Removes from `names` the scenarios that have a mark in `folder`.
    pub(super) fn skip(root: &Path, folder: &Path, names: &mut Vec<String>) -> Result<Self> {
        let marks = Marks::open(folder)?;
        let hashes = hashes(root, names.iter())?;

        let mut skipped = BTreeMap::new();
        for (name, hash) in &hashes {
            if let Some(known_misses) = marks.get(hash) {
                skipped.insert(name.clone(), known_misses);
            }
        }
        names.retain(|name| !skipped.contains_key(name));

        Ok(Self {
            root: root.to_owned(),
            marks,
            hashes,
            skipped,
        })
    }

    /// Marks the scenarios that passed, unless an input changed while they ran.
    pub(super) fn record(&self, results: &[JobResult]) -> Result<()> {
        for (name, hash) in hashes(&self.root, self.hashes.keys())? {
            let result = results.iter().find(|result| result.name == job_name(&name));
            if let Some(result) = result
                && result.has_passed
                && self.hashes[&name] == hash
            {
                let known_misses: Vec<&str> = result.known_misses().collect();
                self.marks.insert(&hash, &known_misses.join("\n"))?;
            }
        }
        Ok(())
    }

    /// Lists the skipped scenarios with their known misses, and returns their number.
    pub(super) fn print_skipped(&self, out: &mut impl Write) -> Result<usize> {
        for (name, known_misses) in &self.skipped {
            let name = job_name(name);
            writeln!(out, "skipped: {name} (its inputs passed on this machine)")?;
            for line in known_misses.lines() {
                writeln!(out, "{name}: {line}")?;
            }
        }
        Ok(self.skipped.len())
    }
}

fn arguments(name: &str) -> [String; 5] {
    let file = format!("{SCENARIOS}/{name}.toml");
    ["run", &file, "--ci", "--threads", "1"].map(str::to_owned)
}

fn hashes<'a>(
    root: &Path,
    names: impl Iterator<Item = &'a String>,
) -> Result<BTreeMap<String, String>> {
    let inputs = Inputs::read(root, &HostFacts::current(root)?)?;
    let mut hashes = BTreeMap::new();
    for name in names {
        if let Some(hash) = inputs.hash(name, &arguments(name))? {
            hashes.insert(name.clone(), hash);
        }
    }
    Ok(hashes)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    #[ignore = "may download the sources of Wasmtime"]
    fn skips_only_passed_deterministic_scenarios_and_repeats_their_misses() {
        let (root, marks) = (crate::workspace::root(), tempfile::tempdir().unwrap());
        let root = root.unwrap();
        let runs = [("whole", true), ("town", false), ("dicast-100k", true)];
        let mut names = runs.map(|(name, _)| name.to_owned()).to_vec();
        let results = runs.map(|(name, has_passed)| JobResult {
            name: job_name(name),
            has_passed,
            has_timed_out: false,
            output: "figures\nknown miss: late\n".to_owned(),
            wall: Duration::ZERO,
            cpu: Duration::ZERO,
        });

        let first = ScenarioCache::skip(&root, marks.path(), &mut names).unwrap();
        assert_eq!(names.len(), 3);
        first.record(&results).unwrap();

        let second = ScenarioCache::skip(&root, marks.path(), &mut names).unwrap();
        assert_eq!(names, ["town", "dicast-100k"]);
        let mut out = Vec::new();
        assert_eq!(second.print_skipped(&mut out).unwrap(), 1);
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "skipped: scenario/whole (its inputs passed on this machine)\n\
             scenario/whole: known miss: late\n"
        );
    }
}
