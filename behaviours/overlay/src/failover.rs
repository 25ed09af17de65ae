//! Preparations for the failure of a neighbour, in a tree that limits its senders.
//!
//! The node reports neighbours whose keepalives are overdue. Such a report may be false, so it
//! closes no edge. A member searches while its parent is silent, and stays until another parent has
//! accepted it. A silent child loses its slot only to a member whose parent has failed.
//!
//! The search must take few round trips. A member therefore stays connected to its grandparent and
//! to a few *backups*: members with a free slot whose path to the root avoids its parent.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use opus_core::{Contact, NodeId, Time};

use crate::{ctx::Ctx, discovery::Discovery, tree::TreeState, wire::TreePosition};

/// Number of backups. Siblings lose their parent together and may compete for the same slots.
const BACKUPS: usize = 3;
/// Age of a backup's report from which it is queried again. At twice that age it is dropped.
const REFRESH: Duration = Duration::from_secs(8);
/// More free slots than this do not make a backup better than a closer one.
const SLOTS_ENOUGH: u8 = 2;

/// A member's silent neighbours and its backup parents.
#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// Only tree neighbours, as of the last report or heartbeat.
    silent: BTreeSet<NodeId>,
    /// At most [`BACKUPS`], best first. Overflow: the worst is dropped.
    backups: Vec<Backup>,
}

#[derive(Debug)]
struct Backup {
    contact: Contact,
    reported: Time,
    /// Its free slots, up to [`SLOTS_ENOUGH`].
    slots: u8,
    /// This member's tree delay below it.
    delay_us: u32,
    /// Folded ids of its ancestors.
    path: Vec<u64>,
}

impl Failover {
    /// Records the node's report on a neighbour.
    pub(crate) fn on_liveness(&mut self, tree: &TreeState, peer: NodeId, is_silent: bool) {
        if is_silent {
            self.silent.insert(peer);
        } else {
            self.silent.remove(&peer);
        }
        self.forget_former(tree);
    }

    /// Considers `from`, which has reported its tree position, as a backup.
    pub(crate) fn on_position(&mut self, cx: &Ctx<'_>, from: NodeId, position: &TreePosition) {
        self.backups.retain(|backup| backup.contact.id != from);
        // A member that can feed several children reserves a slot that it does not advertise.
        let has_slot = position.slots > 0 || position.cap.is_none_or(|cap| cap > 1);
        if !cx.tree.limits_senders() || !position.rooted || position.leaf || !has_slot {
            return;
        }
        let rtt_us = cx.local.rtts.get(from).unwrap_or(position.delay_us);
        self.backups.push(Backup {
            contact: Contact {
                id: from,
                hint: position.hint.clone(),
            },
            reported: cx.local.now,
            slots: position.slots.min(SLOTS_ENOUGH),
            delay_us: position.delay_us.saturating_add(rtt_us),
            path: position.path.clone(),
        });
        self.drop_unusable(cx);
        self.backups
            .sort_by_key(|backup| (Reverse(backup.slots), backup.delay_us));
        self.backups.truncate(BACKUPS);
    }

    /// Holds the connections that a search would need, and refreshes or looks for one backup.
    pub(crate) fn on_heartbeat_timer(&mut self, cx: &mut Ctx<'_>, known: &mut Discovery) {
        self.forget_former(cx.tree);
        self.drop_unusable(cx);
        let is_prepared = cx.tree.limits_senders() && cx.tree.explores();
        let Some(grandparent) = cx.tree.grandparent().filter(|_| is_prepared).cloned() else {
            return;
        };
        // A measurement also passes the address to the node.
        if cx.local.rtt(grandparent.id).is_some() {
            cx.local.hold(grandparent.id);
        } else {
            cx.measure(&grandparent);
        }
        for backup in &self.backups {
            cx.local.hold(backup.contact.id);
        }
        let oldest = self.backups.iter().min_by_key(|backup| backup.reported);
        if let Some(oldest) = oldest.filter(|it| it.reported + REFRESH <= cx.local.now) {
            known.query(cx, oldest.contact.id);
        } else if self.backups.len() < BACKUPS
            && let Some(contact) = known.draw(&mut cx.local.rng).cloned()
        {
            // The members in the view are close, and therefore mostly in the same branch.
            known.remember(cx.local.now, &contact);
            if cx.local.connections.connected(contact.id) || cx.local.rtt(contact.id).is_some() {
                known.query(cx, contact.id);
            } else {
                cx.measure(&contact);
            }
        }
    }

    /// Drops a backup that has disconnected.
    pub(crate) fn on_disconnected(&mut self, peer: NodeId) {
        self.backups.retain(|backup| backup.contact.id != peer);
    }

    /// The first members to try if the parent fails. The grandparent gets the parent's slot back,
    /// and a member with children has the better use for it.
    pub(crate) fn candidates(&self, tree: &TreeState) -> Vec<Contact> {
        let mut contacts: Vec<Contact> = self.backups.iter().map(|it| it.contact.clone()).collect();
        if let Some(grandparent) = tree.grandparent() {
            let index = if tree.is_childless() {
                contacts.len()
            } else {
                0
            };
            contacts.insert(index, grandparent.clone());
        }
        contacts
    }

    pub(crate) fn is_parent_silent(&self, tree: &TreeState) -> bool {
        tree.parent_id().is_some_and(|id| self.silent.contains(&id))
    }

    /// A child that is silent, if there is one.
    pub(crate) fn silent_child(&self, tree: &TreeState) -> Option<NodeId> {
        let mut silent = self.silent.iter().copied();
        silent.find(|&id| tree.live_child(id).is_some())
    }

    fn forget_former(&mut self, tree: &TreeState) {
        self.silent
            .retain(|&id| tree.parent_id() == Some(id) || tree.live_child(id).is_some());
    }

    /// Drops the backups that would fail with the parent, or that no longer answer.
    fn drop_unusable(&mut self, cx: &Ctx<'_>) {
        let (local, parent) = (&*cx.local, cx.tree.parent_id());
        self.backups.retain(|backup| {
            let depends_on =
                |id: NodeId| backup.contact.id == id || backup.path.contains(&id.folded());
            backup.reported + 2 * REFRESH > local.now
                && !depends_on(local.id)
                && !parent.is_some_and(depends_on)
        });
    }
}
