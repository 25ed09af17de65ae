//! `state show`, and the lines about a store in the output of other commands.

use std::io::{self, Write};

use opus_api::page::words::count;
use opus_apps::StateTable;
use opus_config::units;
use opus_ipc::message::state::{StateHost, StateShow, StateView};

use super::{args::StoreAccessArgs, handle::StoreHandle};
use crate::{
    args::Global,
    exit::{Exit, Failure},
    output::{Output, duration, table, warn},
};

pub(super) async fn show(
    global: &Global,
    args: &StoreAccessArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let store = StoreHandle::open(global, args).await?;
    let mut params = StateShow::new(&store.app);
    params.permit = store.permit();

    let view = store.client.state_show(&params).await;
    let view = view.map_err(Failure::of_store)?;
    if !has_size(&view) {
        warn("no host with the data answers, so the revision and the size are unknown");
    }
    output.done(&view, |to| show_view(to, &store.app, &view))
}

/// Writes the table `[state]` of a spec.
pub(crate) fn show_table(to: &mut dyn Write, table: &StateTable) -> io::Result<()> {
    writeln!(
        to,
        "  store    generation {}, up to {}, staleness {}",
        table.generation,
        units::show_size(table.bytes_max),
        staleness(table.staleness_ms)
    )?;
    for host in &table.hosts {
        writeln!(to, "  host     {host}")?;
    }
    for node in &table.former {
        writeln!(to, "  former   {node}")?;
    }
    Ok(())
}

/// One line about a store that has not settled.
pub(super) fn progress(view: &StateView) -> String {
    let wanted = view.hosts.iter().filter(|host| !host.leaving);
    let voters = wanted.clone().filter(|host| votes(host)).count();

    let mut parts = vec![format!("{voters} of {} hosts vote", wanted.count())];
    for host in view.hosts.iter().filter(|host| !votes(host)) {
        let problem = host.problem.as_ref().map(|why| format!(" ({why})"));
        let problem = problem.unwrap_or_default();
        parts.push(format!("{} is {}{problem}", host.node, host.role));
    }
    parts.join("; ")
}

/// Whether a host with the data has answered. Otherwise the view's counts are 0.
pub(super) fn has_size(view: &StateView) -> bool {
    view.rev > 0 || view.hosts.iter().any(votes)
}

pub(super) fn votes(host: &StateHost) -> bool {
    ["leader", "follower"].contains(&host.role.as_str())
}

fn show_view(to: &mut dyn Write, app: &str, view: &StateView) -> io::Result<()> {
    let (mut revision, mut size) = (String::new(), "an unknown part".to_owned());
    if has_size(view) {
        revision = format!(", revision {}", view.rev);
        size = format!("{}, {}", count(view.keys, "key"), units::about(view.bytes));
    }
    writeln!(to, "{app}  generation {}{revision}", view.generation)?;
    writeln!(
        to,
        "  {size} of {}, staleness {}",
        units::show_size(view.bytes_max),
        staleness(view.staleness_ms)
    )?;

    let rows = view.hosts.iter().map(|host| {
        let leaving = host.leaving.then_some("leaving");
        let notes: Vec<_> = leaving.into_iter().chain(host.problem.as_deref()).collect();
        vec![
            host.node.clone(),
            host.role.clone(),
            host.behind.to_string(),
            notes.join("; "),
        ]
    });
    table(to, &["HOST", "ROLE", "BEHIND", "NOTE"], rows)
}

fn staleness(ms: Option<u64>) -> String {
    match ms {
        None => "any".to_owned(),
        Some(0) => "0".to_owned(),
        Some(ms) => duration(ms),
    }
}
