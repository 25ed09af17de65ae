//! Agents that fail the clients of their cells.

use opus_core::{NodeId, OverlayId, Rng};
use opus_dicast::Command;
use opus_site::routes::{Replica, RouteMessage};
use opus_stack::Message;
use serde::Deserialize;

use super::{network::WholeNetwork, node::WholeMessage};
use crate::driver::Tamper;

/// One `[[faulty]]` table. It applies to every agent.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum AgentFault {
    /// The agent sends no replica lists.
    MuteAgent,
    /// Its lists are empty.
    EmptyLists,
    /// Its lists name only the node 0, which has no replica.
    DeadReplicas,
    /// It loses its role each time the fault is injected.
    LostRoles,
}

impl AgentFault {
    pub(super) fn inject(self, network: &mut WholeNetwork<'_>) {
        // A replica may be the root, whose lists stay correct. So it must not be an agent.
        for &node in &network.plan.replicas {
            network.driver.command(node, Command::Reachable(false));
        }
        for node in (0..network.driver.len()).filter(|it| !network.plan.replicas.contains(it)) {
            let tamper: Tamper<WholeMessage> = match self {
                Self::MuteAgent => mute,
                Self::EmptyLists => |message, _| edit_list(message, |_, list| list.clear()),
                Self::DeadReplicas => misdirect,
                Self::LostRoles => {
                    let role = network
                        .active(node)
                        .and_then(|it| it.dicast().agent_views().next());
                    let is_fit = role.is_none() && !network.driver.is_hidden(node);
                    network.driver.command(node, Command::Reachable(is_fit));
                    continue;
                }
            };
            network.driver.tamper(node, tamper, network.seed.rng());
        }
    }
}

/// Receivers ignore the list of an unknown service.
pub(super) fn mute(message: &mut WholeMessage, _: &mut Rng) {
    edit_list(message, |overlay, _| *overlay = OverlayId(0));
}

fn misdirect(message: &mut WholeMessage, _: &mut Rng) {
    edit_list(message, |_, list| {
        for replica in list {
            replica.contact.id = NodeId::from_index(0);
        }
    });
}

fn edit_list(message: &mut WholeMessage, edit: fn(&mut OverlayId, &mut Vec<Replica>)) {
    if let WholeMessage::Stack(message) = message
        && let Message::Site(opus_site::Message::Route { overlay, word }) = message
        && let RouteMessage::Found { replicas, .. } = word
    {
        edit(overlay, replicas);
    }
}
