//! `state` and `secret`: the replicated store of an application.
//!
//! `data` and `secret` call a store through `handle`. `create`, `restore` and `deploy` change the
//! spec's table: `plan` decides the next one, and `change` takes the store there.

mod args;
mod backup;
mod change;
mod create;
mod data;
mod export;
mod handle;
mod input;
mod notices;
mod plan;
mod restore;
mod secret;
mod show;

use self::args::{SecretCommand, StateCommand};
pub(super) use self::{
    args::{SecretArgs, StateArgs, StoreOptions},
    backup::{export_copies, report_restored},
    change::{StoreChange, down_hosts, recover_table},
    notices::{check_ban, has_stores, stranded_stores, warn_of_revoked_hosts, warn_of_update},
    plan::StoreWishes,
    show::show_table,
};
use super::{
    args::Global,
    executor::{blocking, run_to_end},
    exit::{Exit, Failure},
    output::Output,
};

/// Runs a subcommand of `state`. Those that may block on a pipe leave SIGINT to the system.
pub(super) fn state(
    global: &Global,
    args: &StateArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    match &args.command {
        StateCommand::Create(args) => blocking(create::create(global, args, output)),
        StateCommand::Get(args) => run_to_end(data::get(global, args, output)),
        StateCommand::Set(args) => run_to_end(data::set(global, args, output)),
        StateCommand::Delete(args) => run_to_end(data::delete(global, args, output)),
        StateCommand::Add(args) => run_to_end(data::add(global, args, output)),
        StateCommand::List(args) => run_to_end(data::list(global, args, output)),
        StateCommand::Show(args) => blocking(show::show(global, args, output)),
        StateCommand::Export(args) => run_to_end(export::export(global, args)),
        StateCommand::Restore(args) => run_to_end(restore::restore(global, args, output)),
    }
}

/// Runs a subcommand of `secret`.
pub(super) fn secret(
    global: &Global,
    args: &SecretArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    match &args.command {
        SecretCommand::Set(args) => run_to_end(secret::set(global, args, output)),
        SecretCommand::Import(args) => run_to_end(secret::import(global, args, output)),
        SecretCommand::Delete(args) => blocking(secret::delete(global, args, output)),
        SecretCommand::List(args) => blocking(secret::list(global, args, output)),
    }
}
