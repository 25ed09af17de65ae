//! The sender list of an overlay, and the census that describes its members.
//!
//! The root creates the list, and each node passes it to its children and its relay. A list has an
//! *edition*: the root that created it and an increasing number. A child includes its edition in
//! each report, and receives its parent's list if they differ. This repairs a lost message, and
//! also a forged list once its author is no longer the parent.
//!
//! Limitation: an inner node can forge the list for its descendants while they remain below it.

use std::time::Duration;

use opus_core::{Bucket, NodeId, OverlayId, Time};

use crate::wire::{Census, Edition, Message, SenderRow};

/// Editions per second that a root creates. Further changes wait, so a node that rejoins repeatedly
/// cannot flood the tree.
pub(crate) const EDITIONS_PER_S: u32 = 3;
/// Editions that a root creates in a burst.
pub(crate) const EDITIONS_BURST: u32 = 16;
/// If the parent insists on an older edition for this long, our newer one must be forged.
const MISMATCH_TIMEOUT: Duration = Duration::from_secs(20);
/// A parent that has not repeated its older edition for this long has caught up. This exceeds the
/// interval between two reports.
const MISMATCH_EXPIRY: Duration = Duration::from_secs(45);

/// One edition of the sender list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SenderList {
    edition: Edition,
    /// The ids of the census's rows.
    ids: Vec<NodeId>,
    /// Whether all members receive two copies of each frame, regardless of the spec.
    two_copies: bool,
    census: Census,
}

/// The sender list that this node holds, and the state for replacing it.
#[derive(Debug)]
pub(crate) struct Senders {
    list: SenderList,
    /// The last parent that has sent a list.
    list_from: Option<NodeId>,
    /// At the root: whether it recently replaced another one.
    pub(super) is_successor: bool,
    /// At the root: the rate limit for new editions.
    editions: Bucket,
    /// When the parent first and last sent an edition older than ours.
    mismatch: Option<(Time, Time)>,
}

impl SenderList {
    /// Creates a list. The edition's digest is recomputed, because a peer could forge it.
    pub(crate) fn new(edition: Edition, two_copies: bool, census: Census) -> Self {
        let ids: Vec<NodeId> = census.rows.iter().map(SenderRow::id).collect();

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
            census,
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
            twice: self.two_copies,
            census: self.census.clone(),
            permits: Vec::new(),
        }
    }

    /// Returns whether the list was created by `root` in its epoch.
    pub(crate) fn is_from(&self, (root, epoch): (NodeId, u64)) -> bool {
        self.edition.epoch == epoch && self.edition.root == root.folded()
    }
}

impl Default for Senders {
    fn default() -> Self {
        Self {
            list: SenderList::default(),
            list_from: None,
            is_successor: false,
            editions: Bucket::new(EDITIONS_PER_S, EDITIONS_BURST),
            mismatch: None,
        }
    }
}

impl Senders {
    pub(crate) const fn list(&self) -> &SenderList {
        &self.list
    }

    /// Returns whether this node recently replaced the root, and still lists the previous senders.
    pub(crate) const fn has_inherited(&self) -> bool {
        self.is_successor
    }

    /// Returns the census, once this node has a list.
    pub(crate) fn census(&self) -> Option<&Census> {
        (self.list.edition.number > 0).then_some(&self.list.census)
    }

    /// Returns whether `parent` has passed a list on to this node.
    pub(crate) fn has_list_from(&self, parent: NodeId) -> bool {
        self.list_from == Some(parent)
    }

    /// Returns a row for each listed sender, with the hint of its node.
    pub(crate) fn rows(&self) -> Vec<SenderRow> {
        let census = &self.list.census;
        let complete = |row: &SenderRow| SenderRow {
            node: census.contact(row.node.id),
            ..row.clone()
        };
        census.rows.iter().map(complete).collect()
    }

    /// At the root: creates the next edition if its contents differ from the current one. Returns
    /// whether it did, or the time at which the rate limit allows it.
    pub(super) fn publish(
        &mut self,
        now: Time,
        (me, epoch): (NodeId, u64),
        census: Census,
        two_copies: bool,
    ) -> Result<bool, Time> {
        let list = &self.list;
        let is_ours = list.is_from((me, epoch));
        if is_ours && list.census == census && list.two_copies == two_copies {
            return Ok(false);
        }
        if !self.editions.take(now) {
            return Err(self.editions.next(now));
        }
        let previous = if is_ours { list.edition.number } else { 0 };
        let edition = Edition {
            epoch,
            root: me.folded(),
            number: previous + 1,
            digest: 0,
        };
        self.list = SenderList::new(edition, two_copies, census);
        Ok(true)
    }

    /// Records that `parent` has sent a list.
    pub(super) const fn note_parent(&mut self, parent: NodeId) {
        self.list_from = Some(parent);
    }

    /// Offers a list from the parent or the root, given the current root and epoch. Returns whether
    /// it replaced ours.
    pub(super) fn offer(&mut self, now: Time, root: (NodeId, u64), offered: SenderList) -> bool {
        // The digest covers only the ids, so a forged census can have the true edition.
        let corrects = offered.edition == self.list.edition && offered.census != self.list.census;
        let accepted =
            offered.is_from(root) && (corrects || self.is_superseded(now, root, offered.edition));
        if accepted {
            self.mismatch = None;
            self.list = offered;
        }
        accepted
    }

    /// Forgets the list, after this node has left the tree.
    pub(super) fn clear(&mut self) {
        self.list = SenderList::default();
        self.list_from = None;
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
}
