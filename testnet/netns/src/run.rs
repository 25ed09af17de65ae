//! Runs cases one after the other, each in namespaces of its own.

use std::{
    env,
    ffi::OsString,
    io::Write,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{ExitCode, Stdio},
    time::Duration,
};

use anyhow::{Context, bail};
use opus_harness::scaled;

use crate::{
    Bed, CASES, Case,
    bed::save_logs,
    cases::{conference, soak, transfers},
    sandbox,
};

/// A case that takes longer hangs: all limits of a case together are shorter.
const HANG: Duration = Duration::from_secs(900);

/// The cases that run only by name, because of their length.
const SOAK: &str = "soak";
const CONFERENCE: &str = "conference";

/// The cases that run only by name, because they need a release build.
const MEASUREMENTS: [&str; 6] = [
    "town-cpu",
    "state-etcd",
    "send-speed",
    "send-large",
    "name-lossy",
    "name-cost",
];

/// Link to the program that is tested.
pub(crate) const NODE: &str = "/run/opus-node";

/// A case cannot run on this machine.
#[derive(Debug, thiserror::Error)]
#[error("{what}, but {required} is set")]
pub(crate) struct Missing {
    /// Missing part of the system.
    pub(crate) what: String,
    /// Variable that turns this into a failure.
    pub(crate) required: &'static str,
}

/// Errors: `program` is not on the path.
pub(crate) fn require(program: &str) -> Result<(), Missing> {
    let found = std::process::Command::new(program)
        .arg("--version")
        .output();
    found.map(drop).map_err(|_| Missing {
        what: format!("{program} is not installed"),
        required: "OPUS_REQUIRE_TOOLS",
    })
}

/// Choice of cases, and how to run them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Names of cases; if empty, all but the long ones and those that need a release build.
    pub cases: Vec<String>,
    /// The program to test, which is called under the name `opus-node`.
    pub node: PathBuf,
    /// Log filter of the nodes, such as `debug`.
    pub log: Option<String>,
    /// Directory for the nodes' logs.
    pub logs: Option<PathBuf>,
}

/// Runs the cases and prints a line for each. `inside` returns the arguments with which this
/// program calls [`run_inside`] for one case.
///
/// Succeeds if no case fails. Where namespaces are not permitted, it prints the reason, and fails
/// only if `OPUS_REQUIRE_NETNS` is set.
pub fn run(options: &Options, inside: impl Fn(&Case) -> Vec<OsString>) -> anyhow::Result<ExitCode> {
    let cases = chosen(&options.cases)?;
    if let Some(reason) = sandbox::obstacle() {
        let what = format!("network namespaces do not work: {reason}");
        let required = "OPUS_REQUIRE_NETNS";
        if env::var_os(required).is_some() {
            return Err(Missing { what, required }.into());
        }
        print(&format!("SKIP: {what}"));
        return Ok(ExitCode::SUCCESS);
    }
    let program = env::current_exe()?;
    let mut failed = 0;
    for case in &cases {
        let mut command = sandbox::apart(&program);
        command.args(inside(case)).stdin(Stdio::piped());
        let mut child = command.spawn().context("cannot run unshare")?;
        // The case ends when this pipe is closed, so it stays open until then.
        let pipe = child.stdin.take();
        failed += usize::from(!child.wait()?.success());
        drop(pipe);
    }
    if cases.len() > 1 {
        print(&format!("{failed} of {} cases failed", cases.len()));
    }
    Ok(if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn chosen(names: &[String]) -> anyhow::Result<Vec<&'static Case>> {
    if names.is_empty() {
        let is_default = |case: &&Case| {
            ![SOAK, CONFERENCE].contains(&case.name) && !MEASUREMENTS.contains(&case.name)
        };
        return Ok(CASES.iter().filter(is_default).collect());
    }
    let find = |name: &String| {
        let case = CASES.iter().find(|case| case.name == name);
        case.with_context(|| format!("no case {name:?}; --list shows all"))
    };
    names.iter().map(find).collect()
}

/// Runs one case in this process, which is the first one in its namespaces.
pub async fn run_inside(options: &Options) -> anyhow::Result<ExitCode> {
    sandbox::enter()?;
    let [case] = chosen(&options.cases)?[..] else {
        bail!("one case runs at a time");
    };
    // By its name, a program that contains a node knows what to run.
    symlink(&options.node, NODE)?;
    let mut bed = Bed::new(Path::new(NODE), options.log.clone())?;
    // The harness reports its failures by panics.
    if let Some(logs) = options.logs.as_ref().map(|logs| logs.join(case.name)) {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            drop(save_logs(&logs));
            report(panic);
        }));
    }
    let mut hang = scaled(HANG);
    if case.name == SOAK {
        hang += soak::duration()?;
    } else if case.name == CONFERENCE {
        hang += conference::duration()?;
    } else if case.name == "send-faults" {
        hang += transfers::faults::duration()?;
    } else if case.name == "state-operators" {
        hang += crate::cases::state::operators::duration()?;
    }
    let result = tokio::time::timeout(hang, (case.run)(&mut bed, case.limit)).await;
    let result = result.unwrap_or_else(|_| Err(anyhow::anyhow!("the case hangs")));
    // A panic is the likely cause of any other failure.
    let result = bed.ensure_no_panic().and(result);
    if let Err(error) = &result
        && let Some(Missing { what, required }) = error.downcast_ref()
        && env::var_os(required).is_none()
    {
        print(&format!("SKIP  {:24} {what}", case.name));
        return Ok(ExitCode::SUCCESS);
    }
    let passed = report(case, &result, &bed.notes);
    for miss in &bed.known_misses {
        print(&format!("known miss: {}: {miss}", case.name));
    }
    if !passed {
        for line in bed.table().await {
            print(&format!("      {line}"));
        }
    }
    if let Some(logs) = &options.logs {
        save_logs(&logs.join(case.name))?;
    }
    Ok(if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Prints the result of a case. Returns whether it passed.
fn report(case: &Case, result: &anyhow::Result<Duration>, notes: &[String]) -> bool {
    let (name, limit) = (case.name, case.limit);
    let (passed, text) = match result {
        Ok(took) => {
            let seconds = took.as_secs_f64();
            (
                *took <= limit,
                format!("{seconds:6.1} s of {:.0} s", limit.as_secs_f64()),
            )
        }
        Err(error) => (false, format!("{error:#}")),
    };
    let word = if passed { "PASS" } else { "FAIL" };
    let text = [&[text], notes].concat().join(", ");
    print(&format!("{word}  {name:24} {text}"));
    passed
}

/// A closed terminal does not stop the cases: the exit code still reports the result.
pub(crate) fn print(line: &str) {
    drop(writeln!(std::io::stdout(), "{line}"));
}
