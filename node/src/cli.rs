//! The command line of `opus-node`: verbs that speak to a running node over opus-ipc, verbs that
//! need none, and `run`.
//!
//! Every verb gives a result to `output::Output`, as text or, with `--json`, as one document, and
//! ends in an `exit::Exit`. What a person sees, a program can see: no verb has knowledge that the
//! socket does not give.

mod apps;
mod args;
mod call;
mod components;
mod configure;
mod connect;
mod dicast;
mod doctor;
mod exit;
mod find;
mod identify;
mod invite;
mod join;
mod keys;
mod limit;
mod look;
mod market;
mod output;
mod overlays;
mod prices;
mod publish;
mod resolve;
mod run;
mod service;
mod show;
mod subscribe;
mod trade;
mod tune;
mod usage;

use std::process::ExitCode;

use clap::Parser;
use serde_json::json;
use tracing::Level;

use self::{
    args::{Cli, Verb},
    exit::{Exit, Failure},
    output::Output,
};
use crate::{
    daemon::{flush_log, write_stderr},
    settings::catch_hangups,
};

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    // Even parsing takes milliseconds, in which a supervisor may already send SIGHUP.
    if std::env::args_os().nth(1).is_some_and(|verb| verb == "run") {
        catch_hangups();
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return refuse(&error),
    };
    let mut output = Output::new(cli.global.json, Box::new(std::io::stdout()));
    let done = dispatch(&cli, &mut output).and_then(|exit| {
        output.flush()?;
        Ok(exit)
    });
    let code = match done {
        Ok(exit) => exit.into(),
        Err(failure) => {
            let fields = json!({"message": failure.message, "help": failure.help});
            write_stderr(Level::ERROR, &format!("opus-node: {failure}"), &fields);
            failure.exit.into()
        }
    };
    flush_log();
    code
}

fn dispatch(cli: &Cli, output: &mut Output) -> Result<Exit, Failure> {
    let global = &cli.global;
    match &cli.verb {
        Verb::Run(args) => run::run(global, args),
        Verb::Join(args) => invite::join(global, args),
        Verb::Invite(args) => blocking(invite::invite(global, args, output)),
        Verb::Limit(args) => blocking(limit::limit(global, args, output)),
        Verb::Reload => blocking(limit::reload(global, output)),
        Verb::Config(args) => configure::config(global, args, output),
        Verb::Service(args) => service::service(global, args, output),
        Verb::Env => configure::env(output),
        Verb::Completions { shell } => configure::completions(*shell, output),
        Verb::Id(args) => identify::id(global, args, output),
        Verb::App(args) => apps::app(global, args, output),
        Verb::Status(args) => blocking(look::status(global, args, output)),
        Verb::Peers => blocking(look::peers(global, output)),
        Verb::Overlays(args) => blocking(overlays::overlays(global, args, output)),
        Verb::Prices(args) => blocking(prices::prices(global, args, output)),
        Verb::Market(args) => blocking(market::market(global, args, output)),
        Verb::Usage(args) => blocking(usage::usage(global, args, output)),
        Verb::Dicast(args) => blocking(dicast::dicast(global, args, output)),
        Verb::Events(args) => blocking(look::events(global, args, output)),
        Verb::Drain(args) => blocking(look::drain(global, args, output)),
        Verb::Doctor(args) => blocking(doctor::doctor(global, args, output)),
        Verb::Resolve(args) => blocking(resolve::resolve(global, args, output)),
        Verb::Call(args) => blocking(call::call(global, args, output)),
        Verb::Component(args) => components::component(args, output),
        Verb::Publish(args) => blocking(publish::publish(global, args, output)),
        Verb::Subscribe(args) => blocking(subscribe::subscribe(global, args, output)),
    }
}

/// Runs the future of one verb on this thread.
fn blocking<T>(verb: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().map_err(|error| {
        Failure::new(Exit::Failed, format!("cannot start the runtime: {error}"))
    })?;
    let done = runtime.block_on(async {
        tokio::select! {
            done = verb => done,
            _ = tokio::signal::ctrl_c() => Err(Failure::new(Exit::Failed, "interrupted")),
        }
    });
    // A read of standard input may never end; it must not keep the process.
    runtime.shutdown_background();
    done
}

/// What clap says: help and version are no failure, all else is a wrong usage.
fn refuse(error: &clap::Error) -> ExitCode {
    let exit = if error.use_stderr() {
        Exit::Usage
    } else {
        Exit::Done
    };
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    if error.use_stderr() && run::adopt_log_format_of(&words.collect::<Vec<_>>()) {
        write_stderr(Level::ERROR, "", &json!({"message": error.to_string()}));
        return exit.into();
    }
    match error.print() {
        Ok(()) => exit.into(),
        Err(_) => Exit::Failed.into(),
    }
}

/// One line on standard error; if even that fails, the exit code is left to tell.
fn complain(text: &str) {
    write_stderr(
        Level::ERROR,
        &format!("opus-node: {text}"),
        &json!({"message": text}),
    );
}

/// A warning on standard error.
fn warn(text: &str) {
    let line = format!("opus-node: warning: {text}");
    write_stderr(Level::WARN, &line, &json!({"message": text}));
}

/// A remark for people on standard error.
fn note(text: &str) {
    write_stderr(Level::INFO, text, &json!({"message": text}));
}
