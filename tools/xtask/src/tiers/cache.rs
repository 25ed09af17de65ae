//! Skips the jobs whose inputs have passed on this machine, and marks the jobs that pass.

use std::{
    collections::BTreeMap,
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::Result;

use super::{
    inputs::{HostFacts, Inputs},
    job::{JobResult, QueuedJob},
    marks::Marks,
};

/// The jobs that can get a mark.
#[derive(Debug, Clone, Copy)]
pub(super) enum CacheScope {
    /// The scenarios whose result follows from their inputs. Their marks never expire.
    Scenarios,
    /// All jobs, but only for the run of the long tier that has these seeds.
    Run { first_seed: u64 },
}

#[derive(Debug)]
pub(super) struct JobCache {
    root: PathBuf,
    marks: Marks,
    scope: CacheScope,
    /// The inputs at the time of [`Self::open`].
    inputs: Inputs,
    /// Each job that may get a mark, with its hash before the run, by name.
    hashed: BTreeMap<String, (QueuedJob, String)>,
    /// The known misses of each skipped job, by name.
    skipped: BTreeMap<String, String>,
}

impl JobCache {
    /// Reads the inputs. A mark stands for them, so they must not change until the build has ended.
    pub(super) fn open(root: &Path, marks: Marks, scope: CacheScope) -> Result<Self> {
        Ok(Self {
            inputs: read_inputs(root, &marks, scope)?,
            root: root.to_owned(),
            marks,
            scope,
            hashed: BTreeMap::new(),
            skipped: BTreeMap::new(),
        })
    }

    /// Returns the jobs that have no mark.
    pub(super) fn skip(&mut self, jobs: Vec<QueuedJob>) -> Result<Vec<QueuedJob>> {
        let mut pending = Vec::new();
        for job in jobs {
            if let Some(hash) = self.inputs.hash_job(&job)? {
                if let Some(known_misses) = self.marks.get(&hash) {
                    self.skipped.insert(job.name, known_misses);
                    continue;
                }
                self.hashed.insert(job.name.clone(), (job.clone(), hash));
            }
            pending.push(job);
        }
        Ok(pending)
    }

    /// Marks the jobs that passed, unless one of their inputs has changed.
    pub(super) fn record(&self, results: &[JobResult]) -> Result<()> {
        let inputs = read_inputs(&self.root, &self.marks, self.scope)?;
        for result in results.iter().filter(|result| result.has_passed) {
            if let Some((job, hash)) = self.hashed.get(&result.name)
                && inputs.hash_job(job)?.as_ref() == Some(hash)
            {
                let known_misses: Vec<&str> = result.known_misses().collect();
                self.marks.insert(hash, &known_misses.join("\n"))?;
            }
        }
        Ok(())
    }

    /// Lists the skipped jobs with their known misses, and returns their number.
    pub(super) fn print_skipped(&self, out: &mut impl Write) -> Result<usize> {
        for (name, known_misses) in &self.skipped {
            writeln!(out, "skipped: {name} (its inputs passed on this machine)")?;
            for line in known_misses.lines() {
                writeln!(out, "{name}: {line}")?;
            }
        }
        Ok(self.skipped.len())
    }
}

fn read_inputs(root: &Path, marks: &Marks, scope: CacheScope) -> Result<Inputs> {
    let inputs = Inputs::read(root, &HostFacts::current(root)?)?;
    match scope {
        CacheScope::Scenarios => Ok(inputs),
        CacheScope::Run { first_seed } => inputs.for_run(first_seed, marks.folder()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{super::scenarios, *};

    #[test]
    #[ignore = "may download the sources of Wasmtime"]
    fn skips_only_passed_deterministic_scenarios_and_repeats_their_misses() {
        let (root, folder) = (crate::workspace::root(), tempfile::tempdir().unwrap());
        let root = root.unwrap();
        let open = || {
            let marks = Marks::open(folder.path()).unwrap();
            JobCache::open(&root, marks, CacheScope::Scenarios).unwrap()
        };
        let runs = [("whole", true), ("town", false), ("dicast-100k", true)];
        let jobs = runs.map(|(name, _)| scenarios::job(&root, Path::new("driver"), name, "--ci"));
        let results = runs.map(|(name, has_passed)| JobResult {
            name: scenarios::job_name(name),
            has_passed,
            has_timed_out: false,
            output: "figures\nknown miss: late\n".to_owned(),
            wall: Duration::ZERO,
            cpu: Duration::ZERO,
        });

        let mut first = open();
        assert_eq!(first.skip(jobs.to_vec()).unwrap().len(), 3);
        first.record(&results).unwrap();

        let mut second = open();
        let pending = second.skip(jobs.to_vec()).unwrap();
        let names: Vec<&str> = pending.iter().map(|job| &*job.name).collect();
        assert_eq!(names, ["scenario/town", "scenario/dicast-100k"]);
        let mut out = Vec::new();
        assert_eq!(second.print_skipped(&mut out).unwrap(), 1);
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "skipped: scenario/whole (its inputs passed on this machine)\n\
             scenario/whole: known miss: late\n"
        );
    }
}
