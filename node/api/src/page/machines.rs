//! The page's list of machines: the members of a closed network, or else this node's peers.

use maud::{Html, html};
use opus_ipc::message::machines::MachineLine;

use super::{
    findings::without_addresses,
    nodes::{NodeIndex, table},
    overview::Overview,
    words,
};

pub(super) fn section(overview: &Overview, index: &NodeIndex<'_>, now_s: u64) -> Html {
    let content = if overview.closed.is_some() {
        members(overview, index, now_s)
    } else {
        peers(overview, index)
    };
    super::lead_section("machines", "Machines", &content)
}

fn members(overview: &Overview, index: &NodeIndex<'_>, now_s: u64) -> Html {
    let mut machines = overview.machines.clone();
    machines.retain(words::is_listed);
    words::sort_machines(&mut machines, index.me);
    let rows: Vec<_> = machines
        .iter()
        .map(|machine| member(machine, index, now_s))
        .collect();

    html! {
        p #online .aside { (words::online_count(&machines)) }
        (table("members", "Members", &["Machine", "State", "Path", "Delay", "Version"], &rows))
        @if machines.is_empty() {
            p .empty { "This node has not been admitted yet." }
        } @else if machines.len() == 1 {
            p .empty { "No other machine has joined. Invite one, and it appears here." }
        }
    }
}

fn member(machine: &MachineLine, index: &NodeIndex<'_>, now_s: u64) -> Html {
    let is_connected = machine.path.is_some();
    html! {
        tr data-node=(machine.peer) {
            th scope="row" {
                @if let Some(host) = &machine.host {
                    bdi { (without_addresses(host)) } " " span .tag { "unconfirmed" } " "
                }
                (index.name(&machine.peer))
                @if machine.name_shared { " " span .tag { "ambiguous" } }
            }
            td .online[machine.online] { (words::presence(machine, now_s)) }
            td {
                @if is_connected || machine.peer == index.me { (index.path(&machine.peer)) }
                @else { (words::machine_path(machine, index.me)) }
            }
            td { @if machine.online { (index.delay(&machine.peer)) } @else { "-" } }
            td { (words::machine_version(machine)) }
        }
    }
}

fn peers(overview: &Overview, index: &NodeIndex<'_>) -> Html {
    let mut nodes: Vec<_> = overview.nodes.iter().collect();
    nodes.sort_by_cached_key(|(peer, node)| (node.via.is_none(), index.sort_key(peer)));
    let connected = nodes.iter().filter(|(_, node)| node.via.is_some()).count();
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
        p #online .aside { (connected) " connected. An open network has no list of members." }
        (table("peers", "Peers", &["Node", "Path", "Delay"], &rows.collect::<Vec<_>>()))
        @if nodes.is_empty() {
            p .empty { "No other node is connected. Invite one, and it appears here." }
        }
    }
}
