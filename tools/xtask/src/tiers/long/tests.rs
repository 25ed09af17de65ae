//! Interrupts and resumes runs whose jobs are shell scripts, in a small workspace.

use std::io;

use tempfile::TempDir;

use super::{
    super::{inputs::tests::Workspace, job::tests::shell},
    *,
};
use crate::workspace;

struct Tier {
    workspace: Workspace,
    /// Holds the log of the jobs, and a file for each job that must fail.
    scratch: TempDir,
    output: String,
}

/// An output that fails at the result of one job, as a closed terminal does.
struct Terminal<'a> {
    text: &'a mut String,
    closes_at: Option<&'a str>,
}

impl Write for Terminal<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.text.push_str(&String::from_utf8_lossy(bytes));
        let is_closed = |job| self.text.contains(&format!("test {job} "));
        if self.closes_at.is_some_and(is_closed) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Tier {
    fn new() -> Self {
        let workspace = Workspace::new();
        workspace::git(&workspace.root(), &["init", "--quiet"]).unwrap();
        Self {
            workspace,
            scratch: tempfile::tempdir().unwrap(),
            output: String::new(),
        }
    }

    fn open(&self) -> LongRun {
        let root = self.workspace.root();
        LongRun::open(&root, &root.join("marks")).unwrap()
    }

    /// Resumes the run of the jobs `a`, `b` and `c`, of which the first is a scenario. Returns the
    /// names of the jobs that have started.
    fn resume(&mut self, run: LongRun, is_whole: bool, closes_at: Option<&str>) -> String {
        let jobs = ["a", "b", "c"].map(|name| QueuedJob {
            class: Class::Alone,
            dir: self.scratch.path().into(),
            scenario: (name == "a").then(|| "one".to_owned()),
            ..shell(
                name,
                &format!(
                    "printf {name} >>log; echo 'known miss: {name}'; [ -e {name} ] || echo done"
                ),
            )
        });
        let log = self.scratch.path().join("log");
        fs::write(&log, "").unwrap();

        self.output.clear();
        let text = &mut self.output;
        let result = run.resume(jobs.into(), is_whole, &mut Terminal { text, closes_at });
        assert_eq!(result.is_err(), closes_at.is_some(), "{result:?}");
        fs::read_to_string(log).unwrap()
    }

    fn run(&mut self, is_whole: bool) -> String {
        self.resume(self.open(), is_whole, None)
    }
}

#[test]
#[ignore = "needs bash, git"]
fn interrupted_run_keeps_its_seeds_and_passed_jobs() {
    let mut tier = Tier::new();
    let first_seed = tier.open().first_seed;
    assert_eq!(tier.resume(tier.open(), true, Some("b")), "ab");

    assert_eq!(tier.run(true), "c");
    let start = format!("== 1 of 3 jobs are left; fresh seeds begin at {first_seed}\n");
    let end = "== result\nc: known miss: c\n\
        skipped: a (its inputs passed on this machine)\na: known miss: a\n\
        skipped: b (its inputs passed on this machine)\nb: known miss: b\n";
    assert!(tier.output.starts_with(&start), "{}", tier.output);
    assert!(tier.output.ends_with(end), "{}", tier.output);
}

#[test]
#[ignore = "needs bash, git"]
fn run_ends_only_when_the_whole_tier_has_passed() {
    let mut tier = Tier::new();
    let first_seed = tier.open().first_seed;
    let fault = tier.scratch.path().join("b");
    fs::write(&fault, "").unwrap();
    assert_eq!(tier.run(true), "abc");
    assert_eq!(tier.run(true), "b");
    assert!(tier.output.contains("\nfailed: b\n"), "{}", tier.output);

    fs::remove_file(fault).unwrap();
    assert_eq!(tier.run(false), "b");
    assert_eq!(tier.open().first_seed, first_seed);
    assert_eq!(tier.run(true), "");

    assert_ne!(tier.open().first_seed, first_seed);
    assert_eq!(tier.run(true), "abc");
}

#[test]
#[ignore = "needs bash, git"]
fn edit_repeats_the_jobs_that_may_depend_on_it() {
    let mut tier = Tier::new();
    tier.workspace.append(".gitignore", "/target\n");
    assert_eq!(tier.run(false), "abc");
    for (file, repeated) in [
        ("target/output", ""),
        ("node/src/lib.rs", "bc"),
        ("core/src/lib.rs", "abc"),
        ("testnet/scenarios/samples/one.toml", "abc"),
    ] {
        tier.workspace.append(file, "\n");
        assert_eq!(tier.run(false), repeated, "{file}");
    }
}

#[test]
#[ignore = "needs bash, git"]
fn edit_during_the_build_leaves_no_mark() {
    let mut tier = Tier::new();
    let (run, file) = (tier.open(), "node/src/new.rs");
    tier.workspace.append(file, "\n");
    assert_eq!(tier.resume(run, false, None), "abc");

    fs::remove_file(tier.workspace.root().join(file)).unwrap();
    assert_eq!(tier.run(false), "bc");
}

#[test]
fn runs_full_sizes_and_fresh_seeds() {
    let jobs = scenario_jobs(&workspace::root().unwrap(), Path::new("driver"), 7).unwrap();
    for (name, class, arguments) in [
        ("scenario/town", Class::Background, "town.toml --threads 1"),
        ("scenario/dicast-100k", Class::Alone, "dicast-100k.toml"),
        (
            "seeds/live-shed/7..27",
            Class::Background,
            "live-shed.toml --seeds 7..27 --threads 1",
        ),
        (
            "seeds/live-shed.ci/7..27",
            Class::Background,
            "live-shed.toml --ci --seeds 7..27 --threads 1",
        ),
        (
            "seeds/whole/1907..2007",
            Class::Background,
            "whole.toml --seeds 1907..2007 --threads 1",
        ),
    ] {
        let job = jobs.iter().find(|job| job.name == name).expect(name);
        let expected = format!("driver run {SCENARIOS}/{arguments}");
        assert_eq!(
            (job.class, job.line.join(" ".as_ref())),
            (class, expected.into())
        );
    }
    let parts = jobs
        .iter()
        .filter(|job| job.name.starts_with("seeds/whole/"));
    assert_eq!(parts.count(), 20);
}

#[test]
fn each_listed_case_is_a_job_that_must_not_skip() {
    // `echo` lists its own arguments, and so one case with the name `internet`.
    let cases = |driver: &str| case_jobs(Path::new("."), driver.as_ref(), Path::new("node"));
    let [job] = &cases("echo").unwrap()[..] else {
        panic!("not one job");
    };
    assert_eq!((&*job.name, job.class), ("case/internet", Class::Alone));
    assert_eq!(job.line, ["echo", "internet", "internet", "--node", "node"]);
    assert!(job.variables.contains(&("OPUS_REQUIRE_NETNS", "1".into())));

    assert!(cases("true").is_err() && cases("false").is_err());
}
