//! The `doctor` checks for what keeps programs from machines: here as a server, and as a client.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use opus_ipc::message::Check;
use opus_reach::{Ipv4Net, Protocol, Rule, hosts_file, overlaps};
use opus_runtime::tunnel::{Listeners, local_subnets, outer_address};
use opus_transport::net::addr::DEVICE;

use crate::service::{
    checks::{bad, good},
    ctx::ServiceCtx,
};

/// Ports that one check probes. Overflow: the higher ones are not tested.
const PROBES_MAX: usize = 64;

pub(super) async fn checks(ctx: &ServiceCtx) -> Vec<Check> {
    let failure = ctx.tunnels.recent_failure().map(|failure| Check {
        // The other machine may mean to refuse, so this one is healthy.
        ok: true,
        ..bad("connect", failure.cause, failure.fix)
    });
    [allowed_ports(ctx).await, names(ctx).await, failure]
        .into_iter()
        .flatten()
        .collect()
}

/// Fails for a port that a rule names. One that is merely within a range gets a note.
async fn allowed_ports(ctx: &ServiceCtx) -> Option<Check> {
    let (tunnels, rules) = (&ctx.tunnels, ctx.tunnels.rules());
    let rules: Vec<&Rule> = rules.all().iter().filter(|it| it.lan.is_none()).collect();
    rules.first()?;
    let listeners = Listeners::read(false).await?;
    let address: IpAddr = if tunnels.has_device() {
        tunnels.own_address().into()
    } else {
        outer_address().ok()?
    };
    let is_named = |port| rules.iter().any(|it| it.ports.names(Protocol::Tcp, port));

    let roster = ctx.handle.roster().borrow().clone();
    let mut probes = BTreeMap::new();
    for at in listeners.addresses() {
        let port = at.port();
        let Some(rule) = rules
            .iter()
            .find(|it| it.ports.contains(Protocol::Tcp, port))
        else {
            continue;
        };
        if tunnels.is_shared(port).await {
            continue;
        }

        if listeners.accepts(SocketAddr::new(address, port)) {
            // A firewall may admit only some addresses.
            let known = rule.who.machines.iter().chain(roster.machine_names.keys());
            let mut others = known.filter(|&&node| node != ctx.handle.me());
            let client = others.find(|&&node| rule.who.includes(node, &roster));
            probes.extend(client.map(|&client| (port, client)));
        } else if is_named(port) {
            let cause = format!(
                "port {port} is allowed, but its server listens only on {}",
                at.ip()
            );
            let fix = format!("let it listen on 0.0.0.0, or run: opus-node share {port} --to WHO");
            return Some(bad("allow", cause, fix));
        }
    }

    let probes = probes.into_iter().map(|(port, client)| (client, port));
    let probes: Vec<_> = probes.take(PROBES_MAX).collect();
    let blocked = tunnels.blocked_ports(&probes).await;
    let Some(&port) = blocked.iter().min_by_key(|&&port| !is_named(port)) else {
        return Some(good("allow"));
    };
    let cause =
        format!("port {port} is allowed, but this machine's firewall blocks it on {DEVICE}");
    let fix = format!("admit it there, such as with: sudo ufw allow in on {DEVICE}");
    Some(Check {
        ok: !is_named(port) && blocked.len() < probes.len(),
        ..bad("allow", cause, fix)
    })
}

/// The names may be missing, or a laptop may have moved into a network with their addresses.
async fn names(ctx: &ServiceCtx) -> Option<Check> {
    if !ctx.tunnels.has_device() {
        return None;
    }
    let (subnets, lans) = (local_subnets(), ctx.tunnels.lans());
    let local_one = |net| {
        subnets
            .iter()
            .find(|&&own| overlaps(own, net))
            .map(Ipv4Net::trunc)
    };
    let (block, path) = (ctx.tunnels.block().net(), hosts_file::PATH);
    let has_names = tokio::fs::read(path)
        .await
        .is_ok_and(|it| hosts_file::has_block(&it));
    let paused = lans
        .all()
        .iter()
        .find_map(|route| Some((route.local, local_one(route.local)?)));

    let (ok, cause, fix) = if let Some(own) = local_one(block) {
        let cause = format!("the addresses of names, {block}, overlap the local network {own}");
        (false, cause, "set reach.block, and restart the node")
    } else if !has_names {
        let cause = format!("{path} lacks the names of machines");
        (
            false,
            cause,
            "make the file writable for root, or free space on its disk",
        )
    } else if let Some((lan, own)) = paused {
        let cause = format!("the LAN {lan} is not routed while this machine is in {own}");
        (
            true,
            cause,
            "if that is another network, add the LAN again with `reach --as`",
        )
    } else {
        let cause = format!("names are in {path}, which dig and containers do not read");
        (
            true,
            cause,
            "give those the addresses that `opus-node reach` lists",
        )
    };
    Some(Check {
        ok,
        ..bad("hosts", cause, fix.to_owned())
    })
}
