//! A complete flow's state for one downstream neighbour: acknowledgements, frames in flight and
//! holds.

use std::collections::VecDeque;

use opus_core::{NodeId, Time};

use crate::{
    ack::{BRANCHES_MAX, Digest},
    header::u64_at,
    peer::PeerIndex,
    ring::Ring,
};

/// The frame has not been written to this neighbour.
const NEVER: u64 = 0;
/// The frame is queued in `resend`.
const PENDING: u64 = u64::MAX - 1;
/// The neighbour has the frame.
const HAVE: u64 = u64::MAX;

/// Whether a downstream neighbour is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// Attached by an edge.
    Here(PeerIndex),
    /// Lost without notice; frames are held until this time.
    Held(Time),
    /// The neighbour restarted; frames are held for its former branches until this time.
    Orphans(Time),
}

/// The neighbour's own sinks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sinks {
    /// It has no sinks.
    None,
    /// It has sinks that need frames.
    Some,
    /// It left gracefully, so its sinks need no more frames.
    Left,
}

/// How current our knowledge of the neighbour's position is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncState {
    /// No digest has arrived yet; only its start position counts.
    New,
    /// Its last digest predates the current channel.
    Unconfirmed,
    /// A digest has arrived on the current channel.
    Confirmed,
    /// It stalled for too long, and is ignored until its next digest.
    Cut,
}

/// A child, or a hold that stands in for one.
#[derive(Debug)]
pub(crate) struct Downstream {
    pub(crate) id: NodeId,
    pub(crate) presence: Presence,
    /// Its start if it has no position: our position when it became a child.
    pub(crate) start: Option<u64>,
    /// Position in its last digest.
    pub(crate) position: Option<u64>,
    /// Position or requested start in its last digest.
    pub(crate) requested_start: Option<u64>,
    /// First sequence number beyond its credit; `u64::MAX` for a whole window.
    credit_end: u64,
    /// First sequence number that the neighbour lacks.
    base: u64,
    /// For each frame from `base` on: the hop sequence number of its last write, or one of `NEVER`,
    /// `PENDING` and `HAVE`.
    sent: VecDeque<u64>,
    /// Frames to retransmit, oldest first.
    resend: VecDeque<u64>,
    /// All sinks of its branch have all frames up to this sequence number.
    ack: u64,
    pub(crate) sync: SyncState,
    /// Hop sequence number of its last digest, to detect reordered ones.
    last_hop: Option<u32>,
    pub(crate) sinks: Sinks,
    pub(crate) branches: Vec<u64>,
    /// Stable position in its last digest.
    pub(crate) stable_seen: u64,
    pub(crate) stable_sent: u64,
    digest_at: Time,
    progress_at: Time,
    /// Whether it announced a parent switch, so that the edge is about to close.
    pub(crate) moved: bool,
    /// Whether the flow is in the neighbour's `ready` queue.
    pub(crate) queued: bool,
    /// Whether a top is in the neighbour's `control` queue.
    pub(crate) top_queued: bool,
}

impl Downstream {
    /// Creates a child that starts at `start` unless it reports a position.
    pub(crate) fn new(now: Time, id: NodeId, peer: PeerIndex, start: Option<u64>) -> Self {
        Self {
            id,
            presence: Presence::Here(peer),
            start,
            position: None,
            requested_start: None,
            credit_end: u64::MAX,
            base: start.unwrap_or(0),
            sent: VecDeque::new(),
            resend: VecDeque::new(),
            ack: start.map_or(0, |start| start.saturating_sub(1)),
            sync: SyncState::New,
            last_hop: None,
            sinks: Sinks::None,
            branches: Vec::new(),
            stable_seen: 0,
            stable_sent: 0,
            digest_at: now,
            progress_at: now,
            moved: false,
            queued: false,
            top_queued: false,
        }
    }

    /// Its short id in digests.
    pub(crate) fn short_id(&self) -> u64 {
        short_id_of(self.id)
    }

    pub(crate) fn peer(&self) -> Option<PeerIndex> {
        match self.presence {
            Presence::Here(peer) => Some(peer),
            Presence::Held(_) | Presence::Orphans(_) => None,
        }
    }

    /// Whether this entry is for the child `id` itself rather than for its orphans.
    pub(crate) fn is_of(&self, id: NodeId) -> bool {
        self.id == id && !self.is_orphans()
    }

    pub(crate) fn is_held(&self) -> bool {
        matches!(self.presence, Presence::Held(_))
    }

    pub(crate) fn is_orphans(&self) -> bool {
        matches!(self.presence, Presence::Orphans(_))
    }

    /// Expiry of the hold; `None` while attached.
    pub(crate) fn held_until(&self) -> Option<Time> {
        match self.presence {
            Presence::Here(_) => None,
            Presence::Held(until) | Presence::Orphans(until) => Some(until),
        }
    }

    /// Its branches that are not among `others`.
    pub(crate) fn branches_without(&self, others: &[u64]) -> Vec<u64> {
        let is_gone = |name: &&u64| !others.contains(name);
        self.branches.iter().filter(is_gone).copied().collect()
    }

    /// Creates a hold for `branches`, which this neighbour forgot, at its last acknowledgement.
    pub(crate) fn orphans(&self, now: Time, branches: Vec<u64>, until: Time) -> Self {
        Self {
            presence: Presence::Orphans(until),
            ack: self.ack,
            sync: SyncState::Unconfirmed,
            branches,
            // The peer index is a placeholder: `presence` is overridden above.
            ..Self::new(now, self.id, PeerIndex::default(), self.start)
        }
    }

    /// Merges a later orphan hold into this one.
    pub(crate) fn join(&mut self, later: &Self) {
        self.presence = later.presence;
        self.ack = self.ack.min(later.ack);
        for &branch in &later.branches {
            if self.branches.len() < BRANCHES_MAX && !self.branches.contains(&branch) {
                self.branches.push(branch);
            }
        }
    }

    /// Reattaches a lost child. It resumes after its acknowledgement unless it reports otherwise.
    pub(crate) fn revive(&mut self, now: Time, peer: PeerIndex) {
        self.presence = Presence::Here(peer);
        self.sinks = Sinks::None;
        self.moved = false;
        self.unconfirm(now);
    }

    /// Resets the link after its channel opened or closed, so no frames are in flight. A restarted
    /// neighbour resumes after its last acknowledgement.
    pub(crate) fn unconfirm(&mut self, now: Time) {
        if self.sync != SyncState::New && self.ack > 0 {
            self.start = Some(self.ack.saturating_add(1));
        }
        if self.sync == SyncState::Confirmed {
            self.sync = SyncState::Unconfirmed;
        }
        self.queued = false;
        self.top_queued = false;
        self.position = None;
        self.last_hop = None;
        self.sent.clear();
        self.resend.clear();
        self.stable_sent = 0;
        self.digest_at = now;
        self.progress_at = now;
    }

    /// Initialises the link when the flow gets its first position.
    pub(crate) fn open(&mut self, start: u64) {
        if self.start.is_none() {
            self.start = Some(start);
        }
        if self.base == 0 {
            self.base = self.start.unwrap_or(start);
        }
        if self.ack == 0 {
            self.ack = self.base.saturating_sub(1);
        }
    }

    /// The branch's acknowledgement, raised to cover frames that the ring has already evicted.
    pub(crate) fn acked(&self, ring_first: u64) -> u64 {
        if self.sync == SyncState::Cut {
            return u64::MAX;
        }
        self.ack.max(ring_first.saturating_sub(1))
    }

    /// The first frame to serve: its position, or the earlier of its requested and assigned start.
    pub(crate) fn first_needed(&self, digest: &Digest) -> Option<u64> {
        match digest.position {
            Some(position) => Some(position),
            None => match (self.start, digest.requested_start) {
                (Some(start), Some(requested_start)) => Some(start.min(requested_start)),
                (start, requested_start) => start.or(requested_start),
            },
        }
    }

    /// Whether a later digest has already arrived. Otherwise records `hop_seq`.
    pub(crate) fn is_stale(&mut self, hop_seq: u32) -> bool {
        is_overtaken(&mut self.last_hop, hop_seq)
    }

    /// Handles a digest. `hop_received` is the highest hop sequence number that the neighbour has
    /// seen.
    pub(crate) fn on_digest(&mut self, now: Time, ring: &Ring, digest: &Digest, hop_received: u64) {
        let wants = self.first_needed(digest);
        self.position = digest.position;
        self.requested_start = digest.position.or(digest.requested_start);
        self.credit_end = u64::MAX;
        if digest.position.is_none() && ring.position().is_some() {
            self.start = wants.map(|wants| ring.available_from(wants));
        }
        self.digest_at = now;
        let before = std::mem::replace(&mut self.sync, SyncState::Confirmed);
        self.sinks = match (self.sinks, digest.has_sink) {
            (Sinks::Left, _) => Sinks::Left,
            (Sinks::None | Sinks::Some, true) => Sinks::Some,
            (Sinks::None | Sinks::Some, false) => Sinks::None,
        };
        self.stable_seen = digest.stable;
        self.branches.clone_from(&digest.branches);
        let Some(wants) = wants else { return };
        let base = ring.available_from(wants);
        if let Some(frames) = digest.credit {
            self.credit_end = base.saturating_add(frames.into());
        }
        let ack = match digest.position {
            Some(_) => digest.ack,
            None => base.saturating_sub(1),
        };
        if ack > self.ack || before == SyncState::Cut {
            self.progress_at = now;
        }
        self.ack = ack;
        self.rebase(base, before == SyncState::Confirmed);
        self.detect_losses(ring, digest, hop_received);
    }

    /// Drops the entries before `base`, or all entries if `base` moved backwards or `keep` is
    /// false.
    fn rebase(&mut self, base: u64, keep: bool) {
        let gone = base
            .checked_sub(self.base)
            .and_then(|gone| usize::try_from(gone).ok());
        match gone {
            Some(gone) if keep && gone <= self.sent.len() => {
                self.sent.drain(..gone);
            }
            Some(_) | None => {
                self.sent.clear();
                self.resend.clear();
            }
        }
        self.base = base;
    }

    /// Queues the lost frames: those missing from `digest` but written no later than
    /// `hop_received`.
    fn detect_losses(&mut self, ring: &Ring, digest: &Digest, hop_received: u64) {
        let end = digest.end().unwrap_or(0).min(ring.end().unwrap_or(0));
        let known = usize::try_from(end.saturating_sub(self.base)).unwrap_or(0);
        if known > self.sent.len() {
            self.sent.resize(known, NEVER);
        }
        for (seq, state) in (self.base..).zip(self.sent.iter_mut()) {
            match digest.has(seq) {
                Some(true) => *state = HAVE,
                Some(false) if *state == HAVE => *state = NEVER,
                Some(false) | None => {}
            }
            if *state <= hop_received && digest.has(seq) == Some(false) {
                *state = PENDING;
                self.resend.push_back(seq);
            }
        }
    }

    /// Queues `seq`, which has just filled a gap in the ring, if it was skipped on this link.
    pub(crate) fn on_filled(&mut self, seq: u64) {
        if let Some(state) = self.state_mut(seq)
            && *state == NEVER
        {
            *state = PENDING;
            self.resend.push_back(seq);
        }
    }

    /// The next frame to write, and whether it is a retransmission.
    pub(crate) fn next(&mut self, ring: &Ring) -> Option<(u64, bool)> {
        if self.sync != SyncState::Confirmed {
            return None;
        }
        while let Some(&seq) = self.resend.front() {
            if seq >= self.credit_end {
                // Frames within the credit may be queued behind this one.
                let end = self.credit_end;
                let fits = self.resend.iter().position(|seq| *seq < end)?;
                self.resend.swap(0, fits);
                continue;
            }
            let held = ring.get(seq).is_some();
            match self.state_mut(seq) {
                Some(state) if *state == PENDING && held => return Some((seq, true)),
                Some(state) if *state == PENDING => *state = NEVER,
                Some(_) | None => {}
            }
            self.resend.pop_front();
        }
        let cursor = self.cursor();
        let fits = cursor < self.credit_end && ring.get(cursor).is_some();
        fits.then_some((cursor, false))
    }

    /// Records that `seq`, as returned by [`Self::next`], was written with hop sequence number
    /// `hop`.
    pub(crate) fn on_written(&mut self, seq: u64, hop: u64) {
        if seq == self.cursor() {
            self.sent.push_back(hop);
            return;
        }
        if let Some(state) = self.state_mut(seq) {
            *state = hop;
        }
        self.resend.pop_front();
    }

    /// Whether the neighbour has yet to report a position or a start.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.sync != SyncState::Confirmed || self.requested_start.is_none()
    }

    /// Whether the ring has frames that this branch has not acknowledged.
    pub(crate) fn is_behind(&self, ring: &Ring) -> bool {
        let first = ring.first().unwrap_or(0);
        ring.end()
            .is_some_and(|end| self.acked(first) < end.saturating_sub(1))
    }

    /// Whether a lagging child has been silent or stalled for too long.
    ///
    /// A silent child gets `slow`. A responsive child gets three times as long, because it is
    /// waiting for a descendant that it will cut off itself.
    pub(crate) fn is_slow(&self, now: Time, slow: std::time::Duration) -> bool {
        now - self.digest_at > slow || now - self.progress_at > slow * 3
    }

    /// Restarts the stall timers while the child is up to date.
    pub(crate) fn reset_stall_timers(&mut self, now: Time) {
        self.progress_at = now;
        self.digest_at = self.digest_at.max(now);
    }

    fn cursor(&self) -> u64 {
        self.base + self.sent.len() as u64
    }

    fn state_mut(&mut self, seq: u64) -> Option<&mut u64> {
        let index = usize::try_from(seq.checked_sub(self.base)?).ok()?;
        self.sent.get_mut(index)
    }
}

/// A node's short id in digests: the last 8 bytes of its id.
pub(crate) fn short_id_of(id: NodeId) -> u64 {
    u64_at(&id.0, 24)
}

/// Whether `hop_seq` precedes `last`. Otherwise advances `last`.
pub(crate) fn is_overtaken(last: &mut Option<u32>, hop_seq: u32) -> bool {
    let overtaken = last.is_some_and(|last| hop_seq.wrapping_sub(last) >= 1 << 31);
    if !overtaken {
        *last = Some(hop_seq);
    }
    overtaken
}
