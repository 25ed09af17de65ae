//! The page's section on the network: this node's id, and the delays to other nodes.

use maud::{Html, html};
use opus_ipc::message::{Status, network::NetworkView};

use super::{lend::selector, map, nodes::NodeIndex, overview::Overview};

pub(super) fn section(status: &Status, overview: &Overview, index: &NodeIndex<'_>) -> Html {
    let content = html! {
        (identity(status, overview.closed.as_ref(), index))
        div #neighbourhood { h3 { "Map by delay" } (map::figure(overview, index)) }
    };
    super::section("network", "Network", &content)
}

fn identity(status: &Status, closed: Option<&NetworkView>, index: &NodeIndex<'_>) -> Html {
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
