//! `run`: the daemon in the foreground.

use std::sync::Arc;

use opus_config::{
    LogFormat, Sources, identity, keys,
    settings::{Settings, catch_hangups},
};
use opus_daemon::{RunError, StartedBy, invite::InviteLock, systemd};

use super::{
    args::{Global, RunArgs},
    exit::{Exit, Failure},
    output::warn,
    sources::{run_flags, sources},
};
use crate::sys;

/// Runs a node until a signal or a client stops it.
pub(super) fn run(
    global: &Global,
    args: &RunArgs,
    by: StartedBy,
    lock: InviteLock,
) -> Result<Exit, Failure> {
    catch_hangups();
    let settings = Settings::load(prepare(global, args)?)?;
    for warning in &settings.merged().warnings {
        warn(warning);
    }
    let log = opus_daemon::start_log(&settings.current().log).map_err(Failure::usage)?;
    sys::map_large_blocks();
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("cannot start the runtime: {error}")))?;
    runtime.spawn(log.clone().follow(settings.watch()));
    let ended = runtime.block_on(opus_daemon::run(
        settings,
        by,
        lock,
        Some(Arc::new(log)),
        super::shares::run_kept,
    ));
    // A blocked thread must not delay the exit.
    runtime.shutdown_background();
    if let Err(error @ RunError::Refused(_)) = &ended {
        return Err(Failure::new(Exit::Denied, error.to_string()));
    }
    ended.map_err(|error| Failure::failed(error.to_string()))?;
    Ok(Exit::Done)
}

/// The sources of the node's settings. From here on, errors have the format of its log.
pub(super) fn prepare(global: &Global, args: &RunArgs) -> Result<Sources, Failure> {
    let sources = sources(global, &args.node, run_flags(args));
    let readable = match &sources {
        Ok(sources) => sources.clone(),
        Err(_) => Sources::of_process(global.config.clone(), run_flags(args), false),
    };
    adopt_log_format(readable);

    let sources = sources?;
    refuse_rival_of_service(global, &sources)?;
    Ok(sources)
}

/// Errors: the machine's node is the system service, and this command would start another one in
/// its place. A user's earlier node may run, as may any node whose place is chosen.
fn refuse_rival_of_service(global: &Global, sources: &Sources) -> Result<(), Failure> {
    let is_service = sources.directories.service_state.is_some();
    let is_chosen = global.config.is_some() || global.network.is_some();
    if is_service || is_chosen || !systemd::is_installed() {
        return Ok(());
    }

    let (merged, _) = opus_config::load_leniently(&sources.clone().without_pipe());
    let dir = merged.get(&keys::DATA_DIR);
    let has_identity = dir.is_some_and(|dir| dir.join(identity::FILE).exists());
    if merged.layers.value(&keys::DATA_DIR).is_some() || has_identity && !opus_keys::sys::is_root()
    {
        return Ok(());
    }

    let message = "this machine's node is a system service, and this command would start a second \
                   one with another identity; nothing has changed";
    Err(Failure::failed(message).help(
        "sudo systemctl restart opus-node; with join or create, add --service; for a second node, \
         add --data-dir DIR",
    ))
}

/// Gives an error in the command line of `run`, `join` or `create` the format of the node's log.
/// Returns whether that format is JSON.
pub(super) fn adopt_log_format_of(words: &[String]) -> bool {
    if !words
        .iter()
        .any(|word| matches!(word.as_str(), "run" | "join" | "create"))
    {
        return false;
    }
    let line = words.join("=").to_lowercase();
    let mut flags = opus_config::layers::Values::new();
    if line.contains("--log-format=json") || line.contains("log.format=json") {
        flags.insert(keys::LOG_FORMAT.key, "json".into());
    }
    adopt_log_format(Sources::of_process(None, flags, false))
}

fn adopt_log_format(sources: Sources) -> bool {
    let (merged, _) = opus_config::load_leniently(&sources.without_pipe());
    let is_json = merged.of(&keys::LOG_FORMAT) == LogFormat::Json;
    if is_json {
        opus_daemon::set_log_format(LogFormat::Json);
    }
    is_json
}
