//! Nodes that cannot be dialled, and nodes that tamper with their outgoing messages.

use opus_core::{HomeRouter, Rng};

use super::{Driver, Host};

/// Modifies an outgoing message, using a generator that belongs to the sending node.
pub type Tamper<M> = fn(&mut M, &mut Rng);

impl<H: Host> Driver<H> {
    /// Puts `node` behind a NAT: incoming dials are dropped and time out. Its outgoing connections
    /// work in both directions. With [`super::DriverOptions::circuits`], it is reachable through
    /// relays. Its router changes ports.
    pub fn hide(&mut self, node: usize) {
        self.hide_behind(node, HomeRouter::ChangesPorts);
    }

    /// Like [`Self::hide`], with the given kind of router.
    pub fn hide_behind(&mut self, node: usize, router: HomeRouter) {
        self.nodes[node].router = Some(router);
    }

    /// The router of a hidden node.
    pub fn router_of(&self, node: usize) -> Option<HomeRouter> {
        self.nodes[node].router
    }

    /// Whether the node cannot be dialled.
    pub fn is_hidden(&self, node: usize) -> bool {
        self.router_of(node).is_some()
    }

    /// Applies `how` to each message that `node` sends from now on. With
    /// [`super::DriverOptions::encode`], the receiver decodes the bytes and rejects malformed
    /// messages. These do not count as defects of the sender.
    pub fn tamper(&mut self, node: usize, how: Tamper<H::Message>, rng: Rng) {
        self.tampers.insert(node, (how, rng));
    }

    /// Whether the node's messages are changed.
    pub fn tampers(&self, node: usize) -> bool {
        self.tampers.contains_key(&node)
    }

    pub(super) fn tampered(&mut self, node: usize, message: &mut H::Message) {
        if let Some((how, rng)) = self.tampers.get_mut(&node) {
            how(message, rng);
        }
    }
}
