//! The page's list of who may reach this machine, and of the LANs that it reaches.

use maud::{Html, html};
use opus_ipc::message::{machines::MachineLine, reach::ReachView};

use super::{findings::without_addresses, nodes::table, words};

/// Absent while this machine uses none of it.
pub(super) fn section(view: &ReachView, machines: &[MachineLine]) -> Html {
    let name = |who: &str| match machines.iter().find(|machine| machine.peer == who) {
        Some(machine) => words::machine_name(machine),
        None => who.to_owned(),
    };
    let rules = view.rules.iter().map(|rule| {
        let place = rule.lan.as_deref().unwrap_or("this machine");
        [name(&rule.who), place.to_owned(), rule.ports.clone()]
    });
    let lans = view.lans.iter().map(|lan| {
        let place = format!("{} behind {}", lan.lan, name(&lan.via));
        [
            "this machine".to_owned(),
            place,
            "as allowed there".to_owned(),
        ]
    });
    let rows: Vec<_> = rules.chain(lans).map(|cells| row(&cells)).collect();

    let content = html! {
        (table("reach", "Who reaches which ports", &["Who", "Where", "Ports"], &rows))
        p .empty {
            @if view.on {
                "Programs here reach each machine by name. This one is " code { (view.name) } "."
            } @else {
                "Names are off. " code { "sudo opus-node reach on" } " turns them on."
            }
        }
    };
    html! { @if view.on || !rows.is_empty() { (super::lead_section("reach", "Access", &content)) } }
}

fn row([who, place, ports]: &[String; 3]) -> Html {
    html! {
        tr {
            th scope="row" { bdi { (who) } }
            td { bdi { (without_addresses(place)) } }
            td { (ports) }
        }
    }
}
