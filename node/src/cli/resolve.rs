//! `resolve`: where a client of a service should go, and why there.

use std::io::{self, Write};

use clap::Args;
use opus_ipc::message::{RouteResolve, RouteWatch, Routes};

use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    output::{Output, table},
};

/// `resolve`
#[derive(Args, Clone, Debug)]
pub(super) struct ResolveArgs {
    /// name or name.owner
    app: String,
    /// At most so many replicas
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=8))]
    count: Option<u64>,
    /// For a client near this node instead
    #[arg(long, value_name = "PEER")]
    near: Option<String>,
    /// Again whenever it changes, until interrupted
    #[arg(short, long)]
    watch: bool,
}

/// One line a replica, in the order in which they should be tried.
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
        return writeln!(to, "nobody serves it now");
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
