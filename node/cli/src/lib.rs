//! The command line of `opus-node`: `run`, subcommands that call a running node over opus-ipc, and
//! offline subcommands.
//!
//! Each subcommand writes its result to `output::Output`, as text or, with `--json`, as one
//! document, and returns an `exit::Exit`. Subcommands use only the public socket API, so programs
//! can obtain everything that they show.

mod access;
mod allow;
mod app_args;
mod apps;
mod args;
mod audience;
mod backup;
mod bridge;
mod call;
mod code;
mod command;
mod components;
mod configure;
mod connect;
mod create;
mod deploy;
mod dicast;
mod doctor;
mod executor;
mod exit;
mod expel;
mod find;
mod forward;
mod gateway;
mod group;
mod help;
mod hosted;
mod identify;
mod invite;
mod join;
mod keys;
mod leave;
mod limit;
mod market;
mod members;
mod name;
mod naming;
mod network_key;
mod output;
mod overlays;
mod owner;
mod permit;
mod ping;
mod places;
mod prices;
mod progress;
mod publish;
mod reach;
mod receive;
mod resolve;
mod run;
mod secret_output;
mod send;
mod service;
mod session;
mod share;
mod shares;
mod show;
mod signed_spec;
mod slowed;
mod source;
mod sources;
mod state;
mod status;
mod subscribe;
mod sys;
mod ticket;
mod transfer;
mod tree;
mod tune;
mod usage;
mod variables;
mod versions;

use std::{any::TypeId, convert::Infallible, process::ExitCode};

use clap::{CommandFactory, FromArgMatches};
use opus_apps::AppRef;
use opus_config::settings::catch_hangups;
use opus_daemon::{StartedBy, flush_log, invite::InviteLock, write_stderr};
use opus_text::terminal;
use serde_json::json;
use tracing::Level;

use self::{
    command::{Cli, Command},
    executor::blocking,
    exit::{Exit, Failure},
    output::Output,
};

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    // Even parsing takes milliseconds, in which a supervisor may already send SIGHUP.
    if std::env::args_os()
        .nth(1)
        .is_some_and(|command| command == "run")
    {
        catch_hangups();
    }

    // clap reports a request for help as an error, so a valid command never renders the groups.
    let parsed = parse(Cli::command()).or_else(|_| parse(help::group_commands(Cli::command())));
    let cli = match parsed {
        Ok(cli) => cli,
        Err(error) => return report_parse_error(&error),
    };

    if !cli.global.json && cli.command.shows_names() {
        naming::enable();
    }
    let mut output = Output::new(cli.global.json, Box::new(std::io::stdout()));
    let done = dispatch(&cli, &mut output).and_then(|exit| {
        output.flush()?;
        Ok(exit)
    });
    let code = match done {
        Ok(exit) => exit.into(),
        Err(failure) => {
            let fields = json!({"message": failure.message, "help": failure.help});
            let line = format!("opus-node: {failure}");
            write_stderr(Level::ERROR, &naming::shown(&line), &fields);
            failure.exit.into()
        }
    };
    flush_log();
    code
}

/// Parses the arguments of this process.
fn parse(program: clap::Command) -> Result<Cli, clap::Error> {
    let words = std::env::args_os().map(accept_pasted);
    let matches = accept_pasted_names(program).try_get_matches_from(words)?;
    Cli::from_arg_matches(&matches)
}

/// Cleans each argument that names an application, since opus-ipc accepts only exact names.
fn accept_pasted_names(command: clap::Command) -> clap::Command {
    command
        .mut_subcommands(accept_pasted_names)
        .mut_args(|arg| {
            let is_text = arg.get_value_parser().type_id() == TypeId::of::<String>();
            if !is_text || !["app", "name"].contains(&arg.get_id().as_str()) {
                return arg;
            }
            arg.value_parser(|text: &str| {
                let app = AppRef::from_input(text);
                Ok::<_, Infallible>(app.map_or_else(|_| text.to_owned(), |it| it.to_string()))
            })
        })
}

/// Adapts an argument with a pasted code or permit that clap would reject.
fn accept_pasted(word: std::ffi::OsString) -> std::ffi::OsString {
    let text = word.to_string_lossy();
    let name = text.split('=').next().unwrap_or_default();
    match word.as_encoded_bytes() {
        // For a file in UTF-16, "$(cat FILE)" drops the zero bytes but keeps the byte-order mark.
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => text.into_owned().into(),
        // A list item or a forwarded mail looks like an option.
        [b'-', ..] if name.contains(char::is_whitespace) && has_token(&text) => {
            format!(" {text}").into()
        }
        _ => word,
    }
}

fn has_token(text: &str) -> bool {
    text.parse::<opus_apps::Permit>().is_ok() || text.parse::<opus_daemon::invite::Invite>().is_ok()
}

fn dispatch(cli: &Cli, output: &mut Output) -> Result<Exit, Failure> {
    let global = &cli.global;
    match &cli.command {
        Command::Run(args) => run::run(global, args, StartedBy::Run, InviteLock::default()),
        Command::Create(args) => create::create(global, args),
        Command::Join(args) => invite::join(global, args),
        Command::Invite(args) => blocking(invite::invite(global, args, output)),
        Command::Members(args) => blocking(members::members(global, args, output)),
        Command::Group(args) => blocking(group::group(global, args, output)),
        Command::Expel(args) => blocking(expel::expel(global, args, output)),
        Command::Leave => leave::leave(global, output),
        Command::Backup(args) => backup::backup(global, args, output),
        Command::Restore(args) => backup::restore(global, args, output),
        Command::Limit(args) => blocking(limit::limit(global, args, output)),
        Command::Gateway(args) => blocking(gateway::gateway(global, args, output)),
        Command::Reload => blocking(limit::reload(global, output)),
        Command::Config(args) => configure::config(global, args, output),
        Command::Service(args) => service::service(global, args, output),
        Command::Env => configure::env(output),
        Command::Completions { shell } => configure::completions(*shell, output),
        Command::Id(args) => identify::id(global, args, output),
        Command::App(args) => apps::app(global, args, output),
        Command::Deploy(args) => blocking(deploy::deploy(global, args, output)),
        Command::State(args) => state::state(global, args, output),
        Command::Secret(args) => state::secret(global, args, output),
        Command::Status(args) => blocking(status::status(global, args, output)),
        Command::Peers => blocking(status::peers(global, output)),
        Command::Ping(args) => blocking(ping::ping(global, args, output)),
        Command::Overlays(args) => blocking(overlays::overlays(global, args, output)),
        Command::Prices(args) => blocking(prices::prices(global, args, output)),
        Command::Market(args) => blocking(market::market(global, args, output)),
        Command::Usage(args) => blocking(usage::usage(global, args, output)),
        Command::Dicast(args) => blocking(dicast::dicast(global, args, output)),
        Command::Events(args) => blocking(status::events(global, args, output)),
        Command::Drain(args) => blocking(status::drain(global, args, output)),
        Command::Doctor(args) => blocking(doctor::doctor(global, args, output)),
        Command::Name(args) => blocking(name::name(global, args, output)),
        Command::Resolve(args) => blocking(resolve::resolve(global, args, output)),
        Command::Call(args) => blocking(call::call(global, args, output)),
        Command::Component(args) => components::component(args, output),
        Command::Shares(args) => blocking(shares::shares(global, args, output)),
        Command::Share(args) if args.keep => blocking(shares::keep_share(global, args, output)),
        Command::Forward(args) if args.keep => blocking(shares::keep_forward(global, args, output)),
        Command::Share(args) => share::share(global, args),
        Command::Forward(args) => forward::forward(global, args),
        Command::Allow(args) => blocking(allow::allow(global, args, output)),
        Command::Reach(args) => reach::reach(global, args, output),
        Command::Proxy(args) => forward::proxy::proxy(global, args),
        Command::Send(args) => blocking(send::send(global, args, output)),
        Command::Receive(args) => receive::receive(global, args, output),
        Command::Bridge(args) => bridge::bridge(global, args),
        Command::Publish(args) => blocking(publish::publish(global, args, output)),
        Command::Subscribe(args) => subscribe::subscribe(global, args, output),
    }
}

/// Prints a message from clap. Help and version exit with 0, everything else is a usage error.
fn report_parse_error(error: &clap::Error) -> ExitCode {
    let exit = if error.use_stderr() {
        Exit::Usage
    } else {
        Exit::Done
    };
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    let words: Vec<String> = words.collect();
    // clap quotes an argument as it is.
    let steers = words.iter().any(|it| it.contains(terminal::steers));
    if error.use_stderr() && (run::adopt_log_format_of(&words) || steers) {
        let text = error.to_string();
        write_stderr(Level::ERROR, &text, &json!({"message": text}));
        return exit.into();
    }
    match error.print() {
        Ok(()) => exit.into(),
        Err(_) => Exit::Failed.into(),
    }
}
