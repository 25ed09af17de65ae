//! The machine: its parts, and the queries that a node can make.
//!
//! [`Ctx`] holds the state that every protocol step needs. Each other field is a part with private
//! state, whose methods receive the `Ctx`. Steps without state of their own are functions over the
//! `Ctx`. The submodules route inputs to both, and contain the operations that span several parts.

use std::sync::Arc;

use opus_core::{ClusterRef, Contact, NodeId, Output, Rng, Time};

use crate::{
    Config, Event, Message,
    aggregate::{AggregateAnswer, KeyId, KeySpec},
    audit::Audits,
    cluster::{Ancestor, View},
    colocation::Colocation,
    ctx::Ctx,
    discovery::{directory::RootPublisher, tree_merge::TreeMerge},
    membership::relocation::Relocation,
    requests::Requests,
    values::{
        key_sync::KeySync,
        query::{self, Scope},
    },
};

mod dispatch;
mod lifecycle;
mod prefetch;
mod replies;

/// One node's part of the hierarchy. The crate documentation describes the protocol, and
/// [`Machine`](opus_core::Machine) the calling convention.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Dicast {
    ctx: Ctx,
    requests: Requests,
    relocation: Relocation,
    colocation: Colocation,
    tree_merge: TreeMerge,
    directory: RootPublisher,
    key_sync: KeySync,
    audits: Audits,
    /// The root in the last [`Event::RootChanged`].
    announced_root: Option<ClusterRef>,
}

impl Dicast {
    /// Creates a machine that is not in any tree. `incarnation` must increase with each start of
    /// the node, by more than the number of [`Command::Hint`](crate::Command::Hint)s in one run.
    pub fn new(
        config: impl Into<Arc<Config>>,
        contact: Contact,
        incarnation: u64,
        rng: Rng,
    ) -> Self {
        Self {
            ctx: Ctx::new(config.into(), contact, incarnation, rng),
            requests: Requests::default(),
            relocation: Relocation::default(),
            colocation: Colocation::default(),
            tree_merge: TreeMerge::default(),
            directory: RootPublisher::default(),
            key_sync: KeySync::default(),
            audits: Audits::default(),
            announced_root: None,
        }
    }

    /// Like [`Machine::poll_output`](opus_core::Machine::poll_output), for a caller that would box
    /// the message again.
    pub fn poll_boxed_output(&mut self) -> Option<Output<Box<Message>, Event>> {
        self.ctx.poll_output()
    }

    /// Returns this node's id.
    pub const fn id(&self) -> NodeId {
        self.ctx.id()
    }

    /// Returns the root cluster, as far as this node knows.
    pub fn root(&self) -> Option<Ancestor> {
        self.ctx.tree.root()
    }

    /// Returns a key's value for a part of the tree, with guaranteed bounds. Returns `None` if it
    /// is not known yet or no node there has a value.
    pub fn view(&self, now: Time, key: KeyId, scope: Scope) -> Option<AggregateAnswer> {
        query::answer(&self.ctx, now, key, scope)
    }

    /// Returns the known values of all siblings, by level and slot. At level 0, a sibling is the
    /// member in this slot of the node's cluster. At a higher level, it is the cluster in this slot
    /// of the node's ancestor one level up.
    pub fn siblings(&self, now: Time, key: KeyId) -> Vec<((u8, u8), AggregateAnswer)> {
        query::sibling_answers(&self.ctx, now, key)
    }

    /// Returns this node's view of its level-1 cluster, and its slot there.
    pub fn leaf(&self) -> Option<(&View, u8)> {
        self.ctx
            .tree
            .leaf
            .as_ref()
            .map(|leaf| (&leaf.view, leaf.slot))
    }

    /// Returns the ancestors of this node's cluster, from its parent to the root.
    pub fn path(&self) -> &[Ancestor] {
        self.ctx.tree.leaf.as_ref().map_or(&[], |leaf| &leaf.path.0)
    }

    /// Returns the authoritative views of the clusters that this node is the agent of, lowest level
    /// first.
    pub fn agent_views(&self) -> impl Iterator<Item = &View> {
        self.ctx.tree.roles.values().map(|role| &role.view)
    }

    /// Returns the parent's view of the cluster that this node leads at `level`, and that cluster's
    /// slot there.
    pub fn parent_view(&self, level: u8) -> Option<(&View, u8)> {
        let up = self.ctx.tree.roles.get(&level)?.up.as_ref()?;
        Some((&up.view, up.slot))
    }

    /// Iterates over the keys that this node knows, starting with the built-in member count.
    pub fn key_specs(&self) -> impl Iterator<Item = (KeyId, &KeySpec)> {
        self.ctx.keys.iter()
    }

    /// Returns the spec of a key, if this node knows it.
    pub fn spec(&self, key: KeyId) -> Option<&KeySpec> {
        self.ctx.keys.spec(key)
    }
}

#[cfg(test)]
mod tests;
