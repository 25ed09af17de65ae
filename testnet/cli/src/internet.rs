//! `opus-testnet internet`: tests real nodes under realistic conditions in network namespaces.

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use clap::Args;
use opus_netns::{CASES, Case, Options};
use opus_report::console::Say;

/// Options of `internet`.
#[derive(Args, Debug)]
pub(crate) struct InternetArgs {
    /// Cases to run [default: all but soak, conference, town-cpu and state-etcd]
    #[arg(value_name = "CASE")]
    cases: Vec<String>,
    /// List the cases with their limits
    #[arg(long)]
    list: bool,
    /// Test this opus-node instead of the one in this program
    #[arg(long, value_name = "FILE")]
    node: Option<PathBuf>,
    /// Save the log of each node as DIR/CASE/HOST.log
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
    /// Log filter of the nodes, such as debug
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Run as the first process in a case's namespaces
    #[arg(long, hide = true)]
    inside: bool,
}

pub(crate) fn run(args: &InternetArgs) -> anyhow::Result<ExitCode> {
    if args.list {
        list();
        return Ok(ExitCode::SUCCESS);
    }
    let options = Options {
        cases: args.cases.clone(),
        node: match &args.node {
            Some(node) => std::path::absolute(node)?,
            None => std::env::current_exe()?,
        },
        logs: args.logs.clone(),
        log: args.log.clone(),
    };
    if args.inside {
        return opus_lab::run_live(opus_netns::run_inside(&options));
    }
    opus_netns::run(&options, |case| inside(case, &options))
}

/// Arguments of the process that runs one case.
fn inside(case: &Case, options: &Options) -> Vec<OsString> {
    let mut args: Vec<OsString> = ["internet", "--inside", case.name, "--node"]
        .map(Into::into)
        .into();
    args.push(options.node.clone().into());
    if let Some(logs) = &options.logs {
        args.extend(["--logs".into(), logs.clone().into()]);
    }
    if let Some(filter) = &options.log {
        args.extend(["--log".into(), filter.into()]);
    }
    args
}

fn list() {
    let say = Say::start();
    for case in CASES {
        let limit = case.limit.as_secs();
        say.line(&format!("{:18} {limit:4} s  {}", case.name, case.claim));
    }
}
