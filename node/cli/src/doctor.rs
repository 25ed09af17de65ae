//! `doctor`: the checks of the running node, or else the conditions for starting one.

use std::io::{self, Write};

use opus_api::service::clock;
use opus_config::{
    Config, Sources,
    identity::{self, Identity},
    layers::Values,
    preflight::{self, check},
    wall_clock::since_1970,
};
use opus_ipc::{
    client::Client,
    message::{Check, NodeConfigCheck, NodeDoctor},
};
use opus_text::terminal;

use super::{
    args::{Global, NodeArgs},
    connect::connect,
    exit::{Exit, Failure},
    output::Output,
    sources::sources,
};

/// Prints one line for each check. Exits with 5 if a check fails, and with 3 if no node answers.
pub(super) async fn doctor(
    global: &Global,
    args: &NodeArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let sources = sources(global, args, Values::new())?;
    let mut checks = vec![check("clock", unset_clock(), clock::FIX)];
    let exit = match async { ask(&connect(global).await?).await }.await {
        Ok(remote) => {
            merge(&mut checks, remote);
            // Settings on the command line are meant to be checked too.
            if global.config.is_some() || !args.set.is_empty() {
                let loaded = Config::load(&sources);
                let warnings = loaded.as_ref().map(|(_, it)| &it.warnings[..]);
                merge(&mut checks, vec![preflight::sources(warnings)]);
            }
            let healthy = checks.iter().all(|check| check.ok);
            if healthy { Exit::Done } else { Exit::Unhealthy }
        }
        Err(failure) => {
            checks.extend(before_start(&sources));
            let fix = failure.help.unwrap_or_default();
            checks.push(check("node", Some(failure.message), &fix));
            failure.exit
        }
    };
    output.result(&checks, |to| show(to, &checks))?;
    Ok(exit)
}

/// The node checks its own files: it has other paths, rights and limits than this process.
async fn ask(client: &Client) -> Result<Vec<Check>, Failure> {
    let mut checks = client.call(&NodeConfigCheck {}).await?;
    checks.extend(client.call(&NodeDoctor {}).await?);
    Ok(checks)
}

/// Adds `more`. A new check replaces a passed check of the same name.
fn merge(checks: &mut Vec<Check>, more: Vec<Check>) {
    for new in more {
        match checks.iter_mut().find(|old| old.name == new.name) {
            Some(old) if old.ok => *old = new,
            Some(_) if new.ok => {}
            Some(_) | None => checks.push(new),
        }
    }
}

/// The checks for a node that this user would start.
fn before_start(sources: &Sources) -> Vec<Check> {
    let loaded = Config::load(sources);
    let warnings = loaded.as_ref().map(|(_, it)| &it.warnings[..]);
    let mut checks = vec![preflight::sources(warnings)];
    if let Ok((config, _)) = &loaded {
        let path = config.data_dir.join(identity::FILE);
        let error = Identity::load(&path).err().filter(|_| path.exists());
        let cause = error.map(|error| error.to_string());
        checks.push(check("identity", cause, "opus-node id show"));
        checks.extend(preflight::environment(config));
    }
    checks
}

fn unset_clock() -> Option<String> {
    (since_1970().as_secs() < clock::BUILT_S).then(clock::before_build)
}

fn show(to: &mut dyn Write, checks: &[Check]) -> io::Result<()> {
    for check in checks {
        let name = &check.name;
        if check.ok && check.cause.is_none() {
            writeln!(to, "ok    {name}")?;
            continue;
        }
        let cause = check.cause.as_deref().unwrap_or("check failed");
        let label = if check.ok { "note" } else { "FAIL" };
        writeln!(to, "{label}  {name}: {}", terminal::line(cause))?;
        if let Some(fix) = check.fix.as_deref().filter(|fix| !fix.is_empty()) {
            writeln!(to, "        try: {}", terminal::line(fix))?;
        }
    }
    Ok(())
}
