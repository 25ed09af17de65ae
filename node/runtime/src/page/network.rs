//! The page's section on the network: this node's id, its peers, and a closed network's members.

use maud::{Markup, html};
use opus_ipc::message::{Status, network::NetworkView};

use super::{
    lend::selector,
    map,
    nodes::{NodeIndex, table},
    overview::Overview,
    words,
};

pub(super) fn section(
    status: &Status,
    overview: &Overview,
    index: &NodeIndex<'_>,
    now_s: u64,
) -> Markup {
    let content = html! {
        (identity(status, overview.closed.as_ref(), index))
        div #neighbourhood {
            div { h3 { "Map by delay" } (map::figure(overview, index)) }
            div { (peers(overview, index)) }
        }
        @if let Some(closed) = &overview.closed {
            div #members { (members(closed, index, now_s)) }
        }
    };
    super::section("network", "Network", &content)
}

fn identity(status: &Status, closed: Option<&NetworkView>, index: &NodeIndex<'_>) -> Markup {
    let inviter = closed.and_then(|it| it.inviter.as_deref());
    let other_inviter = inviter.filter(|it| *it != index.me);
    html! {
        ul .commands {
            li {
                span { "This node's id" }
                code #own-id { (status.peer_id) }
                button .copy type="button" aria-label="Copy this node's id" { "Copy" }
            }
            li {
                span {
                    "To add a machine, run this "
                    @if let Some(inviter) = other_inviter {
                        "at the inviter " (index.name(inviter))
                    } @else { "here" }
                    ". Then run " code { "opus-node join CODE" } " on the new machine."
                }
                code {
                    "opus-node invite"
                    @if closed.is_some() { " --label NAME" }
                    @if other_inviter.is_none() { (selector(status)) }
                }
                button .copy type="button" aria-label="Copy command: Invite" { "Copy" }
            }
        }
    }
}

fn peers(overview: &Overview, index: &NodeIndex<'_>) -> Markup {
    let mut nodes: Vec<_> = overview.nodes.iter().collect();
    nodes.sort_by_cached_key(|(peer, node)| (node.via.is_none(), index.sort_key(peer)));
    let connected = nodes.iter().filter(|(_, it)| it.via.is_some()).count();
    let rows = nodes.iter().map(|(peer, _)| {
        html! {
            tr data-node=(peer) {
                th scope="row" { (index.name(peer)) }
                td { (index.path(peer)) }
                td { (index.delay(peer)) }
            }
        }
    });
    html! {
        h3 { "Peers " small { (connected) " connected" } }
        (table("peers", "Peers", &["Node", "Path", "Delay"], &rows.collect::<Vec<_>>()))
        @if nodes.is_empty() {
            p .empty { "No other node is connected. Invite one, and it appears here." }
        } @else {
            p .aside {
                "Delays are mean round trips, including queues. A relayed path leads through a \
                 third node. "
                code { "opus-node ping NODE" } " measures one now."
            }
        }
    }
}

fn members(closed: &NetworkView, index: &NodeIndex<'_>, now_s: u64) -> Markup {
    let mut members: Vec<_> = closed.members.iter().collect();
    members.sort_by_cached_key(|it| (it.state != "member", index.sort_key(&it.peer)));
    let rows = members.iter().map(|it| {
        html! {
            tr data-node=(it.peer) {
                th scope="row" { (index.name(&it.peer)) }
                td { @if it.state == "member" { (index.path(&it.peer)) } @else { (it.state) } }
                td { (words::span(now_s.saturating_sub(it.joined))) " ago" }
            }
        }
    });
    html! {
        h3 { "Members of this closed network" }
        (table("members", "Members", &["Node", "Path", "Joined"], &rows.collect::<Vec<_>>()))
        p .aside {
            @match &closed.inviter {
                Some(inviter) if inviter == index.me => {
                    "These are the members that this node has admitted. An unconnected one may \
                     be running: nodes connect only as needed."
                }
                Some(inviter) => {
                    "The page of the inviter " (index.name(inviter))
                    " lists the other members. Labels stay at that node."
                }
                None => "This node has not been admitted yet.",
            }
        }
    }
}
