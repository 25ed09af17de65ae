//! The list of senders in an overlay with many senders.
//!
//! The root creates the list, and each node passes it to its children and its relay. A list has an
//! *edition*: the root that created it and an increasing number. A child includes its edition in
//! each report, and receives its parent's list if they differ. This repairs a lost message, and
//! also a forged list once its author is no longer the parent.
//!
//! Limitation: an inner node can forge the list for its descendants while they remain below it.

use std::time::Duration;

use opus_core::{NodeId, OverlayId, Time};

use crate::{
    root::Roster,
    wire::{Edition, Message, Role, SENDERS_MAX},
};

/// Maximum editions that a root creates between two sweeps, which are 5 s apart. Later changes wait
/// for the next sweep, so a node that rejoins repeatedly cannot flood the tree.
pub(crate) const EDITIONS_PER_SWEEP: u8 = 16;
/// If the parent insists on an older edition for this long, our newer one must be forged.
const MISMATCH_TIMEOUT: Duration = Duration::from_secs(20);
/// A parent that has not repeated its older edition for this long has caught up. This exceeds the
/// interval between two reports.
const MISMATCH_EXPIRY: Duration = Duration::from_secs(45);
/// Time for which a new root keeps its predecessor's senders. By then its announcement has spread,
/// and the live senders have rejoined.
const INHERITED_FOR: Duration = Duration::from_secs(60);

/// One edition of the sender list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SenderList {
    edition: Edition,
    /// In ascending order, at most [`SENDERS_MAX`].
    ids: Vec<NodeId>,
    /// Whether all members receive two copies of each frame, regardless of the spec.
    two_copies: bool,
}

/// The sender list that this node holds, and the state for replacing it.
#[derive(Debug)]
pub(crate) struct Senders {
    list: SenderList,
    /// At the root: editions left until the next sweep.
    editions_left: u8,
    /// When the parent first and last sent an edition older than ours.
    mismatch: Option<(Time, Time)>,
    /// At a root that replaced a dead one: when the previous senders expire, and their ids.
    inherited: Option<(Time, Vec<NodeId>)>,
}

impl SenderList {
    /// Creates a list. The edition's digest is recomputed, because a peer could forge it.
    pub(crate) fn new(edition: Edition, ids: Vec<NodeId>, two_copies: bool) -> Self {
        let mut hasher = blake3::Hasher::new();
        for id in &ids {
            hasher.update(&id.0);
        }
        if two_copies {
            hasher.update(b"twice");
        }
        let hash = hasher.finalize();
        let digest = u64::from_le_bytes(hash.as_bytes().as_chunks::<8>().0[0]);
        Self {
            edition: Edition { digest, ..edition },
            ids,
            two_copies,
        }
    }

    pub(crate) const fn edition(&self) -> Edition {
        self.edition
    }

    pub(crate) fn ids(&self) -> &[NodeId] {
        &self.ids
    }

    pub(super) const fn has_two_copies(&self) -> bool {
        self.two_copies
    }

    pub(super) fn to_message(&self, overlay: OverlayId) -> Message {
        Message::Senders {
            overlay,
            edition: self.edition,
            senders: self.ids.clone(),
            twice: self.two_copies,
        }
    }

    /// Returns whether the list was created by `root` in its epoch.
    fn is_from(&self, (root, epoch): (NodeId, u64)) -> bool {
        self.edition.epoch == epoch && self.edition.root == root.folded()
    }
}

impl Default for Senders {
    fn default() -> Self {
        Self {
            list: SenderList::default(),
            editions_left: EDITIONS_PER_SWEEP,
            mismatch: None,
            inherited: None,
        }
    }
}

impl Senders {
    pub(crate) const fn list(&self) -> &SenderList {
        &self.list
    }

    /// Returns whether this node recently replaced the root, and still lists the previous senders.
    pub(crate) const fn has_inherited(&self) -> bool {
        self.inherited.is_some()
    }

    /// At the root `me`: rebuilds the list from the roster. Returns whether there is a new edition.
    pub(super) fn rebuild(
        &mut self,
        (me, epoch): (NodeId, u64),
        roster: &Roster,
        has_source: bool,
        two_copies: bool,
    ) -> bool {
        let members = roster
            .iter()
            .filter(|(id, member)| member.role == Role::Source && *id != me);
        let inherited = self.inherited.iter().flat_map(|(_, ids)| ids);
        let inherited = inherited.filter(|&&id| id != me && !roster.contains(id));
        let senders = members.map(|(id, _)| id).chain(has_source.then_some(me));
        let mut ids: Vec<NodeId> = senders.chain(inherited.copied()).collect();
        // If there are too many senders, those already listed take precedence.
        ids.sort_unstable_by_key(|id| (!self.list.ids.contains(id), *id));
        ids.truncate(SENDERS_MAX);
        ids.sort_unstable();

        let is_ours = self.list.is_from((me, epoch));
        let is_same = is_ours && self.list.ids == ids && self.list.two_copies == two_copies;
        if is_same || self.editions_left == 0 {
            return false;
        }
        self.editions_left -= 1;
        let previous = if is_ours { self.list.edition.number } else { 0 };
        let edition = Edition {
            epoch,
            root: me.folded(),
            number: previous + 1,
            digest: 0,
        };
        self.list = SenderList::new(edition, ids, two_copies);
        true
    }

    /// Offers a list from the parent, given the current root and epoch. Returns whether it replaced
    /// ours.
    pub(super) fn offer(&mut self, now: Time, root: (NodeId, u64), offered: SenderList) -> bool {
        let accepted = offered.is_from(root) && self.is_superseded(now, root, offered.edition);
        if accepted {
            self.mismatch = None;
            self.list = offered;
        }
        accepted
    }

    fn is_superseded(&mut self, now: Time, root: (NodeId, u64), offered: Edition) -> bool {
        let known = self.list.edition;
        if !self.list.is_from(root) || offered.number > known.number {
            return true;
        }
        if offered.number == known.number {
            return offered.digest != known.digest;
        }
        let ongoing = self
            .mismatch
            .filter(|&(_, last)| now.since(last) < MISMATCH_EXPIRY);
        let since = ongoing.map_or(now, |(since, _)| since);
        self.mismatch = Some((since, now));
        now.since(since) >= MISMATCH_TIMEOUT
    }

    /// At a new root: keeps the current senders, except the former root, until they can rejoin.
    pub(super) fn inherit(&mut self, now: Time, former_root: Option<NodeId>) {
        let mut ids = self.list.ids.clone();
        ids.retain(|&id| Some(id) != former_root);
        self.inherited = Some((now + INHERITED_FOR, ids));
    }

    /// Drops the inherited senders once their time is over. Returns whether it did.
    pub(super) fn expire_inherited(&mut self, now: Time) -> bool {
        self.inherited.take_if(|(until, _)| *until <= now).is_some()
    }

    pub(super) fn refill_editions(&mut self) {
        self.editions_left = EDITIONS_PER_SWEEP;
    }
}
