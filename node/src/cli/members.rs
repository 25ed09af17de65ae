//! `members` and `expel`: the nodes of a closed network.

use std::{
    collections::BTreeSet,
    io::{self, Write},
};

use opus_apps::{PeerName, REVOKED_MAX};
use opus_config::wall_clock::since_1970;
use opus_core::NodeId;
use opus_ipc::message::{
    NodePeers,
    network::{NetworkUpdate, NetworkView},
};
use opus_runtime::page::words::{moment, span};
use serde_json::json;

use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    identify::find_node,
    network_key::{NetworkKeyArg, require_closed},
    output::{Output, note, table, warn},
};

/// Options of `expel`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ExpelArgs {
    /// Peer ids, from `members` or `peers`. An inviter takes the nodes that it admitted with it
    #[arg(required = true, value_name = "PEER")]
    peers: Vec<String>,
    #[command(flatten)]
    key: NetworkKeyArg,
}

/// Prints this node, the nodes that it has admitted, and its open codes.
pub(super) async fn members(global: &Global, output: &mut Output) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    require_closed(&client).await?;
    let view = client.network().await?;
    output.result(&view, |to| show(to, &view, since_1970().as_secs()))?;
    if let Some(inviter) = view.inviter.filter(|it| *it != client.welcome().node) {
        note(&format!(
            "only inviters list other nodes; this node's inviter is {inviter}"
        ));
    }
    Ok(Exit::Done)
}

/// Signs a charter that also lists the given nodes, and passes it to the node.
pub(super) async fn expel(
    global: &Global,
    args: &ExpelArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let key = args.key.load(&client).await?;
    let view = client.network().await?;
    let me = client.welcome().id;
    if view.members.first().is_none_or(|own| own.state != "member") {
        let message = "this node is not a member, so it cannot pass on an expulsion";
        return Err(Failure::new(Exit::Failed, message).help("run it at a member"));
    }
    let mut all: BTreeSet<NodeId> = nodes(&view.expelled).collect();
    let known: Vec<NodeId> = nodes(view.members.iter().map(|it| &it.peer)).collect();
    let mut names = Vec::new();
    for text in &args.peers {
        let node = find_node(&client, text, &known).await?;
        if node == me {
            return Err(
                Failure::usage("a node cannot expel itself").help("run it at another member")
            );
        }
        all.insert(node);
        names.push(PeerName(node).to_string());
    }
    // With the time as version, charters from two sides of a partition do not share one.
    let now_ms = u64::try_from(since_1970().as_millis()).unwrap_or_default();
    let charter = key
        .charter(now_ms.max(view.version.saturating_add(1)), all)
        .map_err(|_| {
            let message =
                format!("a network can expel at most {REVOKED_MAX} nodes; nothing has changed");
            Failure::new(Exit::Failed, message).help("opus-node create, with a new key")
        })?;
    let loses_inviter = view.inviter.is_some_and(|it| names.contains(&it));
    let update = NetworkUpdate {
        charter: Some(charter),
        permit: loses_inviter.then(|| key.permit(me).encode()),
        ..NetworkUpdate::default()
    };
    let peers = client.call(&NodePeers {}).await?;
    client.update_network(&update).await?;
    if loses_inviter {
        warn("the nodes that this inviter admitted need new codes; this node is now an inviter");
    } else if peers.iter().all(|it| names.contains(&it.peer)) {
        warn("no other member is connected; members learn of this when they reach this node");
    }
    output.result(&json!({"expelled": names}), |to| {
        names
            .iter()
            .try_for_each(|name| writeln!(to, "expelled {name}"))
    })?;
    Ok(Exit::Done)
}

fn nodes<'a>(names: impl IntoIterator<Item = &'a String>) -> impl Iterator<Item = NodeId> {
    names
        .into_iter()
        .filter_map(|it| Some(it.parse::<PeerName>().ok()?.0))
}

fn show(to: &mut dyn Write, view: &NetworkView, now_s: u64) -> io::Result<()> {
    let members = view.members.iter().map(|it| {
        vec![
            it.peer.clone(),
            it.state.clone(),
            format!("{} ago", span(now_s.saturating_sub(it.joined))),
            it.invitation.as_deref().unwrap_or("this node").to_owned(),
            it.label.clone().unwrap_or_default(),
        ]
    });
    let others = view
        .expelled
        .iter()
        .filter(|&peer| view.members.iter().all(|it| it.peer != *peer));
    let others = others.map(|peer| vec![peer.clone(), "expelled".to_owned()]);
    table(
        to,
        &["PEER", "STATE", "JOINED", "CODE", "LABEL"],
        members.chain(others),
    )?;
    if view.invitations.is_empty() {
        return writeln!(to, "\nno open codes");
    }
    let codes = view.invitations.iter().map(|it| {
        vec![
            it.id.clone(),
            it.uses_left.to_string(),
            moment(it.expires, now_s),
            it.label.clone().unwrap_or_default(),
        ]
    });
    writeln!(to)?;
    table(to, &["CODE", "USES LEFT", "EXPIRES", "LABEL"], codes)
}
