//! `config`, `env` and `completions`.

use clap::CommandFactory;
use opus_config::{MergedConfig, keys::KEYS};
use opus_ipc::message::{NodeConfig, Setting};
use serde_json::{Map, Value, json};

use super::{
    args::{ConfigArgs, ConfigCommand, Global, RunArgs},
    command::Cli,
    connect::{connect, is_for_next_start, names_node},
    executor::blocking,
    exit::{Exit, Failure},
    output::{Output, columns},
    sources::{load_config, run_flags},
};

/// `config show` and `config check`.
pub(super) fn config(
    global: &Global,
    args: &ConfigArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    match &args.command {
        ConfigCommand::Show { origin, run } => show(global, run, *origin, output),
        ConfigCommand::Check { run } => check(global, run, output),
    }
}

/// Prints the effective values in the syntax of a configuration file.
fn show(
    global: &Global,
    run: &RunArgs,
    origin: bool,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let settings = if let Some(settings) = of_running_node(global, run)? {
        settings
    } else {
        let (_, merged) = load_config(global, &run.node, run_flags(run))?;
        warn(&merged);
        merged.settings()
    };
    let entry = |it: &Setting| {
        let value = if origin {
            json!({"value": it.value, "origin": it.origin})
        } else {
            it.value.clone()
        };
        (it.key.clone(), value)
    };
    let document: Map<String, Value> = settings.iter().map(entry).collect();
    output.done(&document, |to| {
        for setting in &settings {
            let value = toml::Value::try_from(&setting.value).map_err(std::io::Error::other)?;
            if origin {
                writeln!(to, "{} = {value}  # {}", setting.key, setting.origin)?;
            } else {
                writeln!(to, "{} = {value}", setting.key)?;
            }
        }
        Ok(())
    })
}

/// The settings of the node that the options name. `None`: the options describe a next start.
///
/// Errors: the node answers, but refuses.
fn of_running_node(global: &Global, run: &RunArgs) -> Result<Option<Vec<Setting>>, Failure> {
    let is_preview =
        global.config.is_some() || !run.node.set.is_empty() || !run_flags(run).is_empty();
    if is_preview || !names_node(global) {
        return Ok(None);
    }

    match blocking(async { Ok(connect(global).await?.call(&NodeConfig {}).await?) }) {
        Err(failure) if is_for_next_start(global, &failure) => Ok(None),
        answer => Ok(Some(answer?.settings)),
    }
}

/// Validates the configuration. Warnings go to standard error.
fn check(global: &Global, run: &RunArgs, output: &mut Output) -> Result<Exit, Failure> {
    let (_, merged) = load_config(global, &run.node, run_flags(run))?;
    warn(&merged);
    let document = json!({"ok": true, "warnings": merged.warnings});
    output.done(&document, |to| {
        writeln!(to, "ok, {} warnings", merged.warnings.len())
    })
}

fn warn(merged: &MergedConfig) {
    for warning in &merged.warnings {
        super::output::warn(warning);
    }
}

/// Lists each environment variable with its description and current value.
pub(super) fn env(output: &mut Output) -> Result<Exit, Failure> {
    let (mut variables, mut rows) = (Vec::new(), Vec::new());
    for key in KEYS {
        let name = key.variable();
        let value = std::env::var(&name).ok();
        variables.push(json!({"name": name, "key": key.name, "doc": key.doc, "value": value}));
        let set = value.map_or_else(String::new, |value| format!("= {value}"));
        rows.push(vec![name, key.doc.to_owned(), set]);
    }
    output.done(&variables, |to| columns(to, &rows))
}

/// Prints a completion script.
pub(super) fn completions(
    shell: clap_complete::Shell,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "opus-node", &mut script);
    output.bytes(&script)?;
    Ok(Exit::Done)
}
