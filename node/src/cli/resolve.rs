//! `resolve`: the replicas that a client of a service should use, with the reason for each.

use std::io::{self, Write};

use clap::Args;
use opus_ipc::message::{RouteResolve, RouteWatch, Routes};

use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    output::{Output, table},
};

/// Options of `resolve`.
#[derive(Args, Clone, Debug)]
pub(super) struct ResolveArgs {
    /// Application, as name or name.owner
    app: String,
    /// Maximum number of replicas
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=8))]
    count: Option<u64>,
    /// Resolve for a client near this peer
    #[arg(long, value_name = "PEER")]
    near: Option<String>,
    /// Print again on each change, until interrupted
    #[arg(short, long)]
    watch: bool,
}

/// Prints one line for each replica, in the order in which to try them.
pub(super) async fn resolve(
    global: &Global,
    args: &ResolveArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let (app, n, near) = (args.app.clone(), args.count, args.near.clone());
    if !args.watch {
        let routes = client.call(&RouteResolve { app, n, near }).await?;
        output.result(&routes, |to| show(to, &routes))?;
        return Ok(Exit::Done);
    }
    let mut items = client.watch(&RouteWatch { app, n, near }).await?;
    while let Some(routes) = items.next().await {
        let routes = routes?;
        output.result(&routes, |to| show(to, &routes))?;
        output.flush()?;
    }
    Err(Failure::new(Exit::Failed, "the node ended the stream"))
}

fn show(to: &mut dyn Write, routes: &Routes) -> io::Result<()> {
    if routes.nodes.is_empty() {
        return writeln!(to, "no replicas available");
    }
    let rows = routes.nodes.iter().map(|node| {
        let at = match node.at.as_slice() {
            [] => "no public port".to_owned(),
            at => at.join(" "),
        };
        vec![
            at,
            format!("{:.0} %", node.weight * 1e2),
            node.node.clone(),
            node.why.clone(),
        ]
    });
    let head = ["AT", "SHARE", "NODE", "WHY"].map(str::to_owned).to_vec();
    let rows: Vec<_> = std::iter::once(head).chain(rows).collect();
    table(to, &rows)
}
