//! `members` and `expel`: the nodes of a closed network.

use std::{
    io::{self, Write},
    time::Duration,
};

use opus_apps::{PeerName, REVOKED_MAX};
use opus_config::wall_clock::since_1970;
use opus_core::NodeId;
use opus_ipc::{
    client::Client,
    message::{
        NodePeers,
        network::{NetworkUpdate, NetworkView},
    },
};
use opus_member::NetworkKey;
use opus_runtime::page::words::{moment, span};
use serde_json::json;

use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    identify::find_targets,
    network_key::{NetworkKeyArg, require_closed},
    output::{Output, note, table, warn},
};

/// Time in which a charter from another member usually arrives.
const SPREAD_TIME: Duration = Duration::from_millis(500);
const MERGES_MAX: u32 = 10;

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
        return Err(Failure::failed(message).help("run it at a member"));
    }
    let known: Vec<NodeId> = nodes(view.members.iter().map(|it| &it.peer)).collect();
    let targets = find_targets(&client, &args.peers, &known).await?;
    if targets.contains(&me) {
        return Err(Failure::usage("a node cannot expel itself").help("run it at another member"));
    }
    let names: Vec<_> = targets.iter().map(|&it| PeerName(it).to_string()).collect();
    let loses_inviter = view.inviter.as_ref().is_some_and(|it| names.contains(it));
    let update = NetworkUpdate {
        permit: loses_inviter.then(|| key.permit(me).encode()),
        ..next_charter(&key, &view, &targets)?
    };
    let peers = client.call(&NodePeers {}).await?;
    client.update_network(&update).await?;
    merge_conflicts(&client, &key).await?;
    if loses_inviter {
        warn("the nodes that this inviter admitted need new codes; this node is now an inviter");
    } else if peers.iter().all(|it| names.contains(&it.peer)) {
        warn("no other member is connected; members learn of this when they reach this node");
    } else {
        note("if an expelled node was an inviter, the nodes that it admitted need new codes");
    }
    output.done(&json!({"expelled": names}), |to| {
        names
            .iter()
            .try_for_each(|name| writeln!(to, "expelled {name}"))
    })
}

/// Signs a charter with the expelled nodes of `view`, and `more`.
fn next_charter(
    key: &NetworkKey,
    view: &NetworkView,
    more: &[NodeId],
) -> Result<NetworkUpdate, Failure> {
    let all = nodes(&view.expelled).chain(more.iter().copied()).collect();
    // With the time as version, simultaneous charters do not share one.
    let now_us = u64::try_from(since_1970().as_micros()).unwrap_or_default();
    let version = now_us.max(view.version.saturating_add(1));
    let charter = key.charter(version, all).map_err(|_| {
        let message = format!("a network can expel at most {REVOKED_MAX} nodes");
        Failure::failed(message)
            .help("start a new one: delete joined.toml, and run opus-node create --key NEW")
    })?;
    Ok(NetworkUpdate {
        charter: Some(charter),
        ..NetworkUpdate::default()
    })
}

/// Signs again while the charter of a simultaneous `expel` displaces an expulsion.
async fn merge_conflicts(client: &Client, key: &NetworkKey) -> Result<(), Failure> {
    for _ in 0..MERGES_MAX {
        tokio::time::sleep(SPREAD_TIME).await;
        let view = client.network().await?;
        if view.unlisted.is_none() {
            return Ok(());
        }
        client
            .update_network(&next_charter(key, &view, &[])?)
            .await?;
    }
    let message = "other expulsions keep conflicting with this one";
    Err(Failure::failed(message).help("repeat the command"))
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
