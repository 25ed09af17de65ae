//! The shared state that the parts of a membership receive with each call.

use opus_core::{Contact, NodeId, OverlayId, Time};

use crate::{
    local::{Local, Timer},
    tree::TreeState,
    wire::Body,
};

/// Access to the node and to the member's position in the tree.
#[derive(Debug)]
pub(crate) struct Ctx<'a> {
    pub(crate) local: &'a mut Local,
    pub(crate) tree: &'a mut TreeState,
}

impl<'a> Ctx<'a> {
    pub(crate) const fn new(local: &'a mut Local, tree: &'a mut TreeState) -> Self {
        Self { local, tree }
    }

    pub(crate) fn send(&mut self, to: NodeId, body: Body) {
        self.tree.send(self.local, to, body);
    }

    /// Requests a measurement on behalf of this overlay.
    pub(crate) fn measure(&mut self, contact: &Contact) {
        if !self.spares(contact.id) {
            self.local.measure(self.tree.overlay(), contact);
        }
    }

    /// Whether `peer` is a root that this member leaves alone.
    pub(crate) fn spares(&self, peer: NodeId) -> bool {
        peer == self.tree.root().id && self.tree.spares_root(self.local)
    }

    pub(crate) fn set_timer(&mut self, timer: fn(OverlayId) -> Timer, at: Time) {
        self.local.timers.set(timer(self.tree.overlay()), at);
    }

    pub(crate) fn clear_timer(&mut self, timer: fn(OverlayId) -> Timer) {
        self.local.timers.clear(timer(self.tree.overlay()));
    }
}
