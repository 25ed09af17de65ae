//! A complete flow's state for one downstream neighbour: acknowledgements, frames in flight and
//! holds.

use opus_core::{NodeId, Time};

use super::{
    activity::Activity,
    retention::{is_overflowing, slots_min},
    ring::Ring,
    send_window::SendWindow,
};
use crate::{
    context::Ctx,
    digest::{BRANCHES_MAX, Digest},
    header::{FRAME_MAX, u64_at},
    peer::PeerIndex,
    policy::Behind,
    segments::incarnation,
};

/// Whether a downstream neighbour is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// Attached by an edge.
    Here(PeerIndex),
    /// Lost without notice; frames are held until this time.
    Held(Time),
    /// The neighbour restarted; frames are held for its former branches until this time.
    Orphans(Time),
}

/// The neighbour's own sinks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sinks {
    /// It has no sinks.
    None,
    /// It has sinks that need frames.
    Some,
    /// It left gracefully, so its sinks need no more frames.
    Left,
}

/// How current our knowledge of the neighbour's position is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncState {
    /// No digest has arrived yet; only its start position counts.
    New,
    /// Its last digest predates the current channel.
    Unconfirmed,
    /// A digest has arrived on the current channel.
    Confirmed,
    /// It was silent for too long, and is ignored until its next digest.
    Cut,
}

/// Progress of announcing the stable position to a neighbour.
#[derive(Debug, Default)]
pub(super) struct TopState {
    /// Stable position in the last top sent.
    pub(super) stable_sent: u64,
    /// Stable position that the neighbour confirmed in its last digest.
    pub(super) stable_seen: u64,
    /// Whether a top is in the neighbour's `control` queue.
    pub(super) queued: bool,
}

/// Where a neighbour stood in its last digest.
#[derive(Debug, Default)]
pub(super) struct ReportedPosition {
    /// Its position, if it has one.
    pub(super) position: Option<u64>,
    /// Its position, or else its requested start.
    pub(super) requested_start: Option<u64>,
}

/// A child, or a hold that stands in for one.
#[derive(Debug)]
pub(super) struct Downstream {
    pub(super) id: NodeId,
    pub(super) presence: Presence,
    /// Its start if it has no position: our position when it became a child.
    pub(super) start: Option<u64>,
    pub(super) reported: ReportedPosition,
    pub(super) window: SendWindow,
    /// All sinks of its branch have all frames up to this sequence number.
    pub(super) ack: u64,
    pub(super) sync: SyncState,
    /// Hop sequence number of its last digest, to detect reordered ones.
    last_hop: Option<u32>,
    pub(super) sinks: Sinks,
    pub(super) branches: Vec<u64>,
    pub(super) top: TopState,
    pub(super) activity: Activity,
    /// Whether it announced a parent switch, so that the edge is about to close.
    pub(super) moved: bool,
    /// Whether it was attached when the overlay's key changed, and so knows the previous one.
    pub(super) has_former_key: bool,
}

impl Downstream {
    /// Creates a child that starts at `start` unless it reports a position.
    pub(super) fn new(id: NodeId, peer: PeerIndex, start: Option<u64>) -> Self {
        Self {
            id,
            presence: Presence::Here(peer),
            start,
            reported: ReportedPosition::default(),
            window: SendWindow::new(start.unwrap_or(0)),
            ack: start.map_or(0, |start| start.saturating_sub(1)),
            sync: SyncState::New,
            last_hop: None,
            sinks: Sinks::None,
            branches: Vec::new(),
            top: TopState::default(),
            activity: Activity::default(),
            moved: false,
            has_former_key: false,
        }
    }

    /// Its short id in digests.
    pub(super) fn short_id(&self) -> u64 {
        short_id_of(self.id)
    }

    pub(super) fn peer(&self) -> Option<PeerIndex> {
        match self.presence {
            Presence::Here(peer) => Some(peer),
            Presence::Held(_) | Presence::Orphans(_) => None,
        }
    }

    /// Whether this entry is for the child `id` itself rather than for its orphans.
    pub(super) fn is_of(&self, id: NodeId) -> bool {
        self.id == id && !self.is_orphans()
    }

    pub(super) fn is_held(&self) -> bool {
        matches!(self.presence, Presence::Held(_))
    }

    pub(super) fn is_orphans(&self) -> bool {
        matches!(self.presence, Presence::Orphans(_))
    }

    /// Expiry of the hold; `None` while attached.
    pub(super) fn held_until(&self) -> Option<Time> {
        match self.presence {
            Presence::Here(_) => None,
            Presence::Held(until) | Presence::Orphans(until) => Some(until),
        }
    }

    /// Its branches that are not among `others`.
    pub(super) fn branches_without(&self, others: &[u64]) -> Vec<u64> {
        let is_gone = |name: &&u64| !others.contains(name);
        self.branches.iter().filter(is_gone).copied().collect()
    }

    /// Creates a hold for `branches`, which this neighbour forgot, at its last acknowledgement.
    pub(super) fn orphans(&self, branches: Vec<u64>, until: Time) -> Self {
        Self {
            presence: Presence::Orphans(until),
            ack: self.ack,
            sync: SyncState::Unconfirmed,
            branches,
            // The peer index is a placeholder: `presence` is overridden above.
            ..Self::new(self.id, PeerIndex::default(), self.start)
        }
    }

    /// Merges a later orphan hold into this one.
    pub(super) fn join(&mut self, later: &Self) {
        self.presence = later.presence;
        self.ack = self.ack.min(later.ack);
        for &branch in &later.branches {
            if self.branches.len() < BRANCHES_MAX && !self.branches.contains(&branch) {
                self.branches.push(branch);
            }
        }
    }

    /// Reattaches a lost child. It resumes after its acknowledgement unless it reports otherwise.
    pub(super) fn revive(&mut self, peer: PeerIndex) {
        self.presence = Presence::Here(peer);
        self.sinks = Sinks::None;
        self.moved = false;
        self.activity = Activity::default();
        self.unconfirm();
    }

    /// Resets the link after its channel opened or closed, so no frames are in flight. A restarted
    /// neighbour resumes after its last acknowledgement.
    pub(super) fn unconfirm(&mut self) {
        if self.sync != SyncState::New && self.ack > 0 {
            self.start = Some(self.ack.saturating_add(1));
        }
        if self.sync == SyncState::Confirmed {
            self.sync = SyncState::Unconfirmed;
        }
        self.has_former_key = false;
        self.window.is_queued = false;
        self.top.queued = false;
        self.reported.position = None;
        self.last_hop = None;
        self.window.clear();
        self.top.stable_sent = 0;
    }

    /// Initialises the link when the flow gets its first position.
    pub(super) fn open(&mut self, start: u64) {
        if self.start.is_none() {
            self.start = Some(start);
        }
        let base = self.window.open(self.start.unwrap_or(start));
        if self.ack == 0 {
            self.ack = base.saturating_sub(1);
        }
    }

    /// Whether the branch has exhausted the policy's patience, so that nobody waits for it.
    pub(super) fn is_left_behind(&self) -> bool {
        self.sync == SyncState::Cut || self.activity.is_stuck()
    }

    /// The branch's acknowledgement, raised to cover frames that the ring has already evicted.
    pub(super) fn acked(&self, ring_first: u64) -> u64 {
        if self.is_left_behind() {
            return u64::MAX;
        }
        self.ack.max(ring_first.saturating_sub(1))
    }

    /// The first frame to serve: its position, or the earlier of its requested and assigned start.
    pub(super) fn first_needed(&self, digest: &Digest) -> Option<u64> {
        match digest.position {
            Some(position) => Some(position),
            None => match (self.start, digest.requested_start) {
                (Some(start), Some(requested_start)) => Some(start.min(requested_start)),
                (start, requested_start) => start.or(requested_start),
            },
        }
    }

    /// Whether a later digest has already arrived. Otherwise records `hop_seq`.
    pub(super) fn is_stale(&mut self, hop_seq: u32) -> bool {
        is_overtaken(&mut self.last_hop, hop_seq)
    }

    /// Handles a digest. `hop_received` is the highest hop sequence number that the neighbour has
    /// seen.
    pub(super) fn on_digest(
        &mut self,
        ctx: &Ctx<'_>,
        ring: &Ring,
        digest: &Digest,
        hop_received: u64,
    ) {
        let needed = self.first_needed(digest);
        let previous = std::mem::replace(&mut self.reported.position, digest.position);
        self.reported.requested_start = digest.position.or(digest.requested_start);
        self.window.set_credit_end(u64::MAX);
        if digest.position.is_none() && ring.position().is_some() {
            self.start = needed.map(|needed| ring.available_from(needed));
        }
        self.activity.on_digest(false);
        let before = std::mem::replace(&mut self.sync, SyncState::Confirmed);
        self.sinks = match (self.sinks, digest.has_sink) {
            (Sinks::Left, _) => Sinks::Left,
            (Sinks::None | Sinks::Some, true) => Sinks::Some,
            (Sinks::None | Sinks::Some, false) => Sinks::None,
        };
        self.top.stable_seen = digest.stable;
        self.branches.clone_from(&digest.branches);
        let Some(needed) = needed else { return };
        if previous.is_some_and(|previous| previous <= needed) {
            self.raise_floor(ctx, ring, needed);
        } else {
            self.window.floor = 0;
        }
        let base = ring.available_from(needed.max(self.window.floor));
        let frames = digest.credit.map_or(slots_min(ctx), usize::from);
        self.window
            .set_credit_end(base.saturating_add(frames as u64));
        let ack = match digest.position {
            Some(_) => digest.ack,
            None => base.saturating_sub(1),
        };
        let has_progress = ack > self.ack || digest.position > previous.or(digest.position);
        self.activity
            .on_digest(has_progress || before == SyncState::Cut);
        self.ack = ack;
        self.window.rebase(base, before == SyncState::Confirmed);
        self.window.detect_losses(ring, digest, hop_received);
    }

    /// Moves a child that a skipping source has overtaken a quarter into the ring. At the very
    /// start of the ring, its frames would be evicted again before they are written.
    fn raise_floor(&mut self, ctx: &Ctx<'_>, ring: &Ring, needed: u64) {
        if ctx.policy.behind == Behind::Skip
            && let (Some(first), Some(position)) = (ring.first(), ring.position())
            && needed.max(self.window.floor) < first
            && incarnation(needed) == incarnation(position)
            && is_overflowing(ring, ctx, FRAME_MAX)
        {
            self.window.floor = first + (position - first) / 4;
        }
    }

    /// The next frame to write, and whether it is a retransmission. All frames from `pushed_end` on
    /// are pieces, which the child fetches from its partners.
    pub(super) fn next(&mut self, ring: &Ring, pushed_end: u64) -> Option<(u64, bool)> {
        if self.sync != SyncState::Confirmed {
            return None;
        }

        self.window.next(ring, pushed_end)
    }

    /// Whether the neighbour has yet to report a position or a start.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.sync != SyncState::Confirmed || self.reported.requested_start.is_none()
    }

    /// Whether the ring has frames that this branch has not acknowledged.
    pub(super) fn is_behind(&self, ring: &Ring) -> bool {
        let first = ring.first().unwrap_or(0);
        let acked = self.ack.max(first.saturating_sub(1));
        ring.end().is_some_and(|end| acked < end.saturating_sub(1))
    }
}

/// A node's short id in digests: the last 8 bytes of its id.
pub(super) fn short_id_of(id: NodeId) -> u64 {
    u64_at(&id.0, 24)
}

/// Whether `hop_seq` precedes `last`. Otherwise advances `last`.
pub(super) fn is_overtaken(last: &mut Option<u32>, hop_seq: u32) -> bool {
    let overtaken = last.is_some_and(|last| hop_seq.wrapping_sub(last) >= 1 << 31);
    if !overtaken {
        *last = Some(hop_seq);
    }
    overtaken
}
