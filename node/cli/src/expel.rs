//! `expel`: signs a statement for each node.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal},
};

use opus_api::page::words::count;
use opus_apps::PeerName;
use opus_core::NodeId;
use opus_ipc::{
    client::Client,
    message::{
        NodePeers,
        machines::{MachineLine, NetworkAmend},
        network::NetworkUpdate,
    },
};
use opus_member::{EXPULSIONS_MAX, NetworkKey};
use serde_json::json;

use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    identify::{find_targets, parse_node},
    members::{mention, uninformed, wait_for_members},
    network_key::NetworkKeyArg,
    output::{Output, ask, warn},
    state::stranded_stores,
};

/// Statements in one call, which then stays within the limits of a message.
const STATEMENTS_PER_CALL: usize = 2_000;

/// Options of `expel`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ExpelArgs {
    /// Names or peer ids, from `members`. An inviter takes the nodes that it admitted with it
    #[arg(required = true, value_name = "PEER")]
    peers: Vec<String>,
    /// Only show whom it would expel and lock out
    #[arg(long)]
    dry_run: bool,
    /// Go on if it locks out other members or stops a store, or if no earlier member returns
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    key: NetworkKeyArg,
}

/// Expels the given nodes, after it has named the members that this locks out.
pub(super) async fn expel(
    global: &Global,
    args: &ExpelArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let key = args.key.load(&client).await?;
    wait_for_members(&client).await?;
    let view = client.network().await?;
    if view.members.first().is_none_or(|own| own.state != "member") {
        let message = "this node is not a member, so it cannot pass on an expulsion";
        return Err(Failure::failed(message).help("run it at a member"));
    }

    let list = client.machines(false).await?;
    let known: Vec<_> = list
        .machines
        .iter()
        .filter(|machine| machine.state != "expelled")
        .flat_map(|machine| parse_node(&machine.peer))
        .collect();
    let targets = find_targets(&client, &args.peers, &known).await?;
    let me = client.welcome();
    if targets.contains(&me.id) {
        return Err(Failure::usage("a node cannot expel itself")
            .help("run it at another member, or opus-node leave"));
    }

    // Its own guests stay expellable, so that a stolen one need not wait for a member.
    let ids: Vec<_> = targets
        .iter()
        .map(|&node| PeerName(node).to_string())
        .collect();
    let is_guest = |id: &String| view.members.iter().any(|member| member.peer == *id);
    if list.in_doubt && !args.yes && !ids.iter().all(is_guest) {
        return Err(uninformed().help("start a member, or add --yes if none is left"));
    }

    let locked_out = locked_out(&list.machines, &ids, &me.node);
    let going = locked_out
        .iter()
        .flat_map(|machine| parse_node(&machine.peer));
    let going = going.chain(targets.iter().copied()).collect();
    let stores = stranded_stores(&client, &expelled(&list.machines, &[]), &going).await?;
    protect_stores(&stores, args)?;
    announce(&locked_out, args)?;
    if !args.dry_run {
        let loses_inviter = view
            .inviter
            .as_ref()
            .is_some_and(|inviter| ids.contains(inviter));
        apply(&client, &key, &targets, &list.machines, loses_inviter).await?;
    }

    let locked_out: Vec<_> = locked_out.iter().map(|machine| &machine.peer).collect();
    let document = json!({
        "expelled": ids, "locked_out": locked_out, "stores": stores, "dry_run": args.dry_run,
    });
    output.done(&document, |to| {
        let verb = if args.dry_run {
            "would expel"
        } else {
            "expelled"
        };
        ids.iter().try_for_each(|id| {
            let name = list
                .machines
                .iter()
                .find(|machine| machine.peer == *id)
                .and_then(|machine| machine.name.as_ref());
            writeln!(
                to,
                "{verb} {id}{}",
                name.map_or_default(|name| format!(" ({name})"))
            )
        })
    })
}

/// The members that have certificates only from `targets`. This node makes itself an inviter.
fn locked_out<'a>(
    machines: &'a [MachineLine],
    targets: &[String],
    me: &str,
) -> Vec<&'a MachineLine> {
    let is_locked_out = |machine: &&MachineLine| {
        let depends = !machine.inviters.is_empty()
            && machine
                .inviters
                .iter()
                .all(|inviter| targets.contains(inviter));
        depends
            && machine.state == "member"
            && machine.peer != me
            && !targets.contains(&machine.peer)
    };
    machines.iter().filter(is_locked_out).collect()
}

/// An expulsion cannot be undone, and a store without its hosts cannot even be exported.
fn protect_stores(stores: &[String], args: &ExpelArgs) -> Result<(), Failure> {
    if stores.is_empty() {
        return Ok(());
    }

    let message = format!(
        "this leaves no majority of hosts for the store of {}",
        stores.join(", ")
    );
    if args.yes || args.dry_run {
        warn(&message);
        return Ok(());
    }
    let help = "let its owner move or export it first, or add --yes if the machine is lost";
    Err(Failure::failed(message).unchanged().help(help))
}

/// Only a terminal is asked, so that a script expels an inviter without a flag.
fn announce(locked_out: &[&MachineLine], args: &ExpelArgs) -> Result<(), Failure> {
    if locked_out.is_empty() {
        return Ok(());
    }

    let names: Vec<_> = locked_out.iter().map(|machine| mention(machine)).collect();
    warn(&format!(
        "this also locks out {}: {}\n\
         they return only with new codes; to keep them, first run: \
         opus-node members confirm PEER..",
        count(names.len() as u64, "member"),
        names.join(", ")
    ));
    if !args.yes && !args.dry_run && io::stdin().is_terminal() && !ask("Lock them out?") {
        return Err(Failure::failed("no node is expelled"));
    }
    Ok(())
}

async fn apply(
    client: &Client,
    key: &NetworkKey,
    targets: &[NodeId],
    machines: &[MachineLine],
    loses_inviter: bool,
) -> Result<(), Failure> {
    let all = expelled(machines, targets);
    if all.len() > EXPULSIONS_MAX {
        let failure = Failure::failed(format!(
            "this node's network can expel at most {EXPULSIONS_MAX} nodes"
        ));
        return Err(
            failure.help("start a new one: opus-node leave, and opus-node create --key NEW")
        );
    }

    if loses_inviter {
        let update = NetworkUpdate {
            permit: Some(key.permit(client.welcome().id).encode()),
            ..NetworkUpdate::default()
        };
        client.update_network(&update).await?;
        warn("this node's inviter is among them, so this node is now an inviter");
    }
    let peers = client.call(&NodePeers {}).await?;

    // A stored charter may expel nodes that have no statement.
    let stated = machines.iter().filter(|machine| machine.in_roster);
    let stated: BTreeSet<_> = stated
        .flat_map(|machine| parse_node(&machine.peer))
        .collect();
    let unstated: Vec<_> = all.difference(&stated).collect();
    for nodes in unstated.chunks(STATEMENTS_PER_CALL) {
        let mut amend = NetworkAmend::default();
        for &&node in nodes {
            amend.push(key.expulsion(node).encode());
        }
        client.amend_network(&amend).await?;
    }

    if peers
        .iter()
        .flat_map(|peer| parse_node(&peer.peer))
        .all(|node| targets.contains(&node))
    {
        warn("no other member is connected; members learn of this when they reach this node");
    }
    Ok(())
}

/// The expelled nodes and `more`.
fn expelled(machines: &[MachineLine], more: &[NodeId]) -> BTreeSet<NodeId> {
    machines
        .iter()
        .filter(|machine| machine.state == "expelled")
        .flat_map(|machine| parse_node(&machine.peer))
        .chain(more.iter().copied())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> String {
        PeerName(NodeId([number; 32])).to_string()
    }

    fn machine(number: u8, state: &str, inviters: &[u8]) -> MachineLine {
        let mut line = MachineLine::default();
        (line.peer, line.state) = (id(number), state.to_owned());
        line.inviters = inviters.iter().copied().map(id).collect();
        line
    }

    #[test]
    fn locks_out_only_members_without_another_inviter() {
        let machines = [
            machine(1, "member", &[1]),
            machine(2, "member", &[1]),
            machine(3, "member", &[1]),
            machine(4, "member", &[1, 5]),
            machine(6, "left", &[1]),
        ];
        assert_eq!(locked_out(&machines, &[id(1)], &id(2)), [&machines[2]]);
    }

    #[test]
    fn counts_earlier_expulsions_and_each_target_once() {
        let machines = [
            machine(1, "expelled", &[]),
            machine(2, "expelled", &[]),
            machine(3, "member", &[3]),
        ];

        let all = expelled(&machines, &[NodeId([4; 32]), NodeId([2; 32])]);
        assert_eq!(all, [1, 2, 4].map(|number| NodeId([number; 32])).into());
    }
}
