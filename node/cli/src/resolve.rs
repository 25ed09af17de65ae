//! `resolve`: the replicas that a client of a service should use, with the reason for each.

use std::{
    io::{self, Write},
    net::IpAddr,
};

use clap::Args;
use opus_ipc::message::{ListedReplica, ReplicaPage, Resolved, RouteResolve};

use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    identify::complete_peer,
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
    /// Resolve for a client with this IP address
    #[arg(long, value_name = "IP")]
    client: Option<IpAddr>,
    /// List all replicas, as the service's root knows them
    #[arg(long, conflicts_with_all = ["count", "near", "client", "watch"])]
    all: bool,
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
    if args.all {
        let all = ReplicaPage::new(client.replicas(&args.app).await?, None);
        return output.done(&all, |to| show_all(to, &all.nodes));
    }
    let mut params = RouteResolve::new(&args.app);
    (params.n, params.client) = (args.count, args.client);
    if let Some(near) = &args.near {
        params.near = Some(complete_peer(&client, near).await?);
    }
    if !args.watch {
        let routes = client.call(&params).await?;
        return output.done(&routes, |to| show(to, &routes));
    }
    let mut items = client.watch(&params).await?;
    while let Some(routes) = items.next().await {
        let routes = routes?;
        output.result(&routes, |to| show(to, &routes))?;
        output.flush()?;
    }
    Err(Failure::failed("the node ended the stream"))
}

fn show(to: &mut dyn Write, routes: &Resolved) -> io::Result<()> {
    if routes.nodes.is_empty() {
        return writeln!(to, "no replicas available");
    }
    let rows = routes.nodes.iter().map(|node| {
        vec![
            addresses(node.url.as_ref(), &node.at),
            format!("{:.0} %", node.weight * 1e2),
            node.node.clone(),
            node.why.clone(),
        ]
    });
    table(to, &["AT", "SHARE", "NODE", "WHY"], rows)
}

fn show_all(to: &mut dyn Write, replicas: &[ListedReplica]) -> io::Result<()> {
    if replicas.is_empty() {
        return writeln!(to, "no replicas available");
    }
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let rows = replicas.iter().map(|it| {
        vec![
            addresses(it.url.as_ref(), &it.at),
            or_dash(it.capacity.map(|capacity| capacity.to_string())),
            or_dash(it.load.map(|load| format!("{:.0} %", load * 1e2))),
            it.node.clone(),
        ]
    });
    table(to, &["AT", "CAPACITY", "LOAD", "NODE"], rows)
}

fn addresses(url: Option<&String>, at: &[String]) -> String {
    let all: Vec<&str> = url.into_iter().chain(at).map(String::as_str).collect();
    if all.is_empty() {
        return "no public port".to_owned();
    }
    all.join(" ")
}
