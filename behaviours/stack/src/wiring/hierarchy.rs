//! When dicast starts, which seeds it gets, and whether the node is fit to be an agent.
//!
//! A node without bootstrap peers and anchors founds a tree at once. If it searched instead, it and
//! the first nodes that join through it would wait for each other, and its crash would leave them
//! without any contact. Other nodes start with their first neighbour, or alone after a wait. Trees
//! merge when their nodes meet.

use std::time::Duration;

use opus_core::{Contact, Rng};
use opus_dicast::{Command, label::Label};
use rand::seq::IteratorRandom;

/// The id of dicast commands for whose refusal no caller waits.
pub const COMMAND_ID: u64 = 0;
/// Wait for the bootstrap nodes and the anchors.
const WAIT_FOR_KNOWN: Duration = Duration::from_secs(5);
/// Uptime from which dicast announces a new tree to its neighbours: one heartbeat.
const ANNOUNCES_FROM: Duration = Duration::from_secs(1);
/// Maximum number of contacts in one command; dicast keeps sixteen.
const CONTACTS_MAX: usize = 8;

/// The peers through which a node can find the hierarchy.
#[derive(Clone, Debug, Default)]
pub struct KnownPeers {
    /// The connected peers that support dicast.
    pub neighbours: Vec<Contact>,
    /// The configured peers, without this node.
    pub bootstrap: Vec<Contact>,
    /// Whether it also dials peers of its previous run, or bootstrap addresses without an identity.
    pub has_other_addresses: bool,
}

/// The node's side of its dicast membership.
#[derive(Debug)]
pub(super) struct Hierarchy {
    rng: Rng,
    label: Option<Label>,
    has_started: bool,
    /// The fitness last reported; dicast starts as fit.
    is_fit: bool,
}

impl KnownPeers {
    const fn is_first_node(&self) -> bool {
        self.bootstrap.is_empty() && !self.has_other_addresses
    }
}

impl Hierarchy {
    pub(super) const fn new(label: Option<Label>, rng: Rng) -> Self {
        Self {
            rng,
            label,
            has_started: false,
            is_fit: true,
        }
    }

    /// Starts dicast if that is due. `uptime`: whole seconds since the first poll.
    pub(super) fn poll(
        &mut self,
        uptime: Duration,
        peers: impl FnOnce() -> KnownPeers,
    ) -> Vec<Command> {
        if self.has_started && uptime != ANNOUNCES_FROM {
            return Vec::new();
        }
        let peers = peers();
        match (self.has_started, peers.is_first_node()) {
            // Neighbours from the first second would wait for the next periodic announcement.
            (true, true) => self.offer_seeds(&peers).into_iter().collect(),
            (false, is_first) if is_first || uptime >= WAIT_FOR_KNOWN => self.start(&peers),
            (true | false, _) => Vec::new(),
        }
    }

    /// Handles a connected peer that turns out to support dicast.
    pub(super) fn on_neighbour(
        &mut self,
        neighbour: Contact,
        peers: impl FnOnce() -> KnownPeers,
    ) -> Vec<Command> {
        if self.has_started {
            vec![found(vec![neighbour])]
        } else {
            self.start(&peers())
        }
    }

    /// Offers some neighbours as seeds.
    pub(super) fn offer_seeds(&mut self, peers: &KnownPeers) -> Option<Command> {
        let contacts = self.sample(peers);
        (!contacts.is_empty()).then(|| found(contacts))
    }

    /// Reports a change of whether dicast should prefer this node as an agent.
    pub(super) fn set_fit(&mut self, is_fit: bool) -> Option<Command> {
        let before = std::mem::replace(&mut self.is_fit, is_fit);
        (before != is_fit).then_some(Command::Reachable(is_fit))
    }

    /// Transfers the node's agent roles and leaves the hierarchy for good.
    pub(super) const fn leave(&mut self) -> Command {
        self.has_started = true;
        Command::Leave
    }

    fn start(&mut self, peers: &KnownPeers) -> Vec<Command> {
        self.has_started = true;
        let (id, label) = (COMMAND_ID, self.label);
        let mut commands = vec![Command::Label { id, label }];
        if peers.is_first_node() {
            let seeds = Vec::new();
            commands.push(Command::Start { id, seeds });
            commands.extend(self.offer_seeds(peers));
            return commands;
        }
        let mut seeds = self.sample(peers);
        for contact in &peers.bootstrap {
            if seeds.iter().all(|seed| seed.id != contact.id) {
                seeds.push(contact.clone());
            }
        }
        seeds.truncate(CONTACTS_MAX);
        commands.push(Command::Start { id, seeds });
        commands
    }

    fn sample(&mut self, peers: &KnownPeers) -> Vec<Contact> {
        let chosen = peers.neighbours.iter().sample(&mut self.rng, CONTACTS_MAX);
        chosen.into_iter().cloned().collect()
    }
}

const fn found(contacts: Vec<Contact>) -> Command {
    Command::Found {
        id: COMMAND_ID,
        name: None,
        contacts,
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, Seed};

    use super::*;

    #[test]
    fn only_a_node_without_known_peers_founds_at_once() {
        let contact = |index| Contact::bare(NodeId::from_index(index));
        let start = |seeds| Command::Start { id: 0, seeds };
        let offer = || found(vec![contact(2)]);
        // Bootstrap peers, anchors, the second in which peer 2 connects; the commands by second.
        for (bootstrap, has_other_addresses, meets_at, expected) in [
            (vec![], false, 3, vec![(0, start(vec![])), (3, offer())]),
            (
                vec![],
                false,
                0,
                vec![(0, start(vec![])), (0, offer()), (1, offer())],
            ),
            (vec![], true, 7, vec![(5, start(vec![])), (7, offer())]),
            (vec![], true, 0, vec![(0, start(vec![contact(2)]))]),
            (
                vec![contact(1)],
                false,
                9,
                vec![(5, start(vec![contact(1)]))],
            ),
            (
                vec![contact(1)],
                false,
                2,
                vec![(2, start(vec![contact(2), contact(1)]))],
            ),
        ] {
            let mut hierarchy = Hierarchy::new(None, Seed::new(1).rng());
            let mut peers = KnownPeers {
                neighbours: Vec::new(),
                bootstrap,
                has_other_addresses,
            };
            let mut log = Vec::new();
            for secs in 0..9 {
                let mut commands = Vec::new();
                if secs == meets_at {
                    peers.neighbours.push(contact(2));
                    commands = hierarchy.on_neighbour(contact(2), || peers.clone());
                }
                commands.extend(hierarchy.poll(Duration::from_secs(secs), || peers.clone()));
                commands.retain(|it| !matches!(it, Command::Label { .. }));
                log.extend(commands.into_iter().map(|command| (secs, command)));
            }
            assert_eq!(log, expected, "{peers:?}");
        }
    }
}
