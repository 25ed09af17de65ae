//! Per-neighbour state: send queues and the hop sequence in each direction.

mod named;

use std::{
    collections::{HashMap, VecDeque},
    hash::BuildHasherDefault,
    time::Duration,
};

use opus_core::{NodeId, Time};

use crate::{
    config::Config,
    flow::FlowRef,
    fold::IdHasher,
    header::{PARALLEL, low},
    queue::Queue,
    tries::LinkLosses,
};

/// Index of a neighbour in [`Peers`].
pub(crate) type PeerIndex = u32;

/// Window for the minimum transit time. It is short because clocks drift by 3 ms per minute.
const CLOCK_MEMORY: Duration = Duration::from_secs(30);
/// An apparent queueing delay above this value means that a clock was reset.
const QUEUEING_US_MAX: u32 = 60_000_000;

/// A queued control frame. Its payload is built when it is written, so it is never stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PendingControl {
    /// A digest of this flow.
    Digest(FlowRef),
    /// A top of this flow.
    Top(FlowRef),
    /// Acknowledges this frame of a planned flow.
    Ack(FlowRef, u64),
    /// Reports that this frame of a planned flow cannot be forwarded.
    Cannot(FlowRef, u64),
    /// Reports lost frames by hop sequence number, as from [`HopReceiver::take_gaps`].
    Nack(FlowRef, u32, u64),
}

/// Number of recent frames that a neighbour can request by hop sequence number. This covers a 40 ms
/// round trip at 25,000 frames/s. Acknowledgement timeouts recover older losses.
const WRITTEN: usize = 1_024;

/// One neighbour.
#[derive(Debug)]
pub(crate) struct RelayPeer {
    pub(crate) id: NodeId,
    /// Whether a frame channel is usable.
    pub(crate) up: bool,
    /// Frames written so far; never reset.
    pub(crate) hop_out: u64,
    /// Flow tag and sequence number of the last [`WRITTEN`] frames, indexed by hop sequence number.
    /// Allocated with the first retransmittable frame.
    written: Vec<(u64, u64)>,
    /// Hop flags for the frames being written: [`PARALLEL`] or 0.
    pub(crate) hop_flags: u8,
    /// The parallel stream that was written last.
    pub(crate) turn: usize,
    /// Losses among the written frames.
    pub(crate) losses: LinkLosses,
    hops: HopHistory,
    /// One-way delay from the probe.
    pub(crate) delay: Duration,
    /// Queued timed frames.
    pub(crate) timed: Queue,
    /// Queued control frames. Each flow queues at most one digest and one top, and `route` bounds
    /// its replies.
    pub(crate) control: VecDeque<PendingControl>,
    /// Complete flows with frames to send, each listed once.
    pub(crate) ready: VecDeque<FlowRef>,
    /// Whether the driver has been notified of pending frames.
    woken: bool,
    /// Whether to open the channel before there are frames. Opening takes one or two round trips,
    /// which the first frames on a new edge cannot afford.
    opens: bool,
    /// First and latest arrival in the current run of frames that match no edge.
    stray: Option<(Time, Time)>,
    clock: QueueingEstimator,
    /// Number of overlay edges and plan links that refer to this neighbour.
    pub(crate) edges: u32,
    /// The source whose plan added this neighbour, while only plans refer to it.
    planned_by: Option<NodeId>,
}

impl RelayPeer {
    fn new(id: NodeId, config: &Config) -> Self {
        Self {
            id,
            up: false,
            hop_out: 0,
            written: Vec::new(),
            hop_flags: 0,
            turn: 0,
            losses: LinkLosses::default(),
            hops: HopHistory::default(),
            delay: Duration::ZERO,
            timed: Queue::new(config.queue_frames, config.queue_bytes),
            control: VecDeque::new(),
            ready: VecDeque::new(),
            woken: false,
            opens: false,
            stray: None,
            clock: QueueingEstimator::default(),
            edges: 0,
            planned_by: None,
        }
    }

    /// Records the hop fields of a received frame and returns its transit time. `hop_seq` is `None`
    /// for a frame from a parallel stream.
    pub(crate) fn on_hop(
        &mut self,
        now: Time,
        gap: Duration,
        hop_seq: Option<u32>,
        hop_clock: u32,
    ) -> Duration {
        if let Some(hop_seq) = hop_seq {
            self.hops.note(now, hop_seq, gap);
        }
        self.delay + self.clock.queueing(now, hop_clock)
    }

    /// The highest hop sequence number received at least `gap` ago. No earlier frame is still in
    /// flight.
    pub(crate) fn hop_settled(&self, now: Time, gap: Duration) -> Option<u32> {
        self.hops.settled(now, gap)
    }

    /// Assigns the next hop sequence number. The result is meaningless on a parallel stream.
    pub(crate) fn next_hop(&mut self) -> u64 {
        self.note_written((0, 0));
        self.hop_out
    }

    /// Like [`Self::next_hop`], for a retransmittable frame given by flow tag and sequence number.
    pub(crate) fn next_hop_of(&mut self, frame: (u64, u64)) -> u64 {
        if self.written.is_empty() && self.hop_flags & PARALLEL == 0 {
            self.written = vec![(0, 0); WRITTEN];
        }
        self.note_written(frame);
        self.hop_out
    }

    fn note_written(&mut self, frame: (u64, u64)) {
        if self.hop_flags & PARALLEL != 0 {
            return;
        }
        self.hop_out += 1;
        let index = low(self.hop_out) as usize % WRITTEN;
        if let Some(written) = self.written.get_mut(index) {
            *written = frame;
        }
    }

    /// The retransmittable frame that was written with hop sequence number `hop`, if still known.
    pub(crate) fn written(&self, hop: u32) -> Option<(u64, u64)> {
        let hop_seq = self.hop_received(hop);
        let is_recent = hop_seq > 0 && self.hop_out - hop_seq < WRITTEN as u64;
        let frame = self.written.get(hop as usize % WRITTEN);
        frame.copied().filter(|&(tag, _)| is_recent && tag != 0)
    }

    /// Whether the received hop sequence has unreported gaps.
    pub(crate) fn has_gaps(&self) -> bool {
        self.hops.gaps != 0
    }

    /// Takes the lost frames; see [`HopHistory::take_gaps`].
    pub(crate) fn take_gaps(&mut self) -> Option<(u32, u64)> {
        self.hops.take_gaps()
    }

    /// Expands a 32-bit hop sequence number from the peer to 64 bits. Returns 0 for a number that
    /// was never written, which is invented or from an earlier channel.
    pub(crate) fn hop_received(&self, seen: u32) -> u64 {
        let back = u64::from(low(self.hop_out).wrapping_sub(seen));
        // No channel holds half of the number range in flight.
        if back < 1 << 31 {
            self.hop_out.saturating_sub(back)
        } else {
            0
        }
    }

    /// Records a frame that matches no edge. Returns whether such frames have kept arriving for
    /// longer than an honest peer needs to learn of an edge change.
    pub(crate) fn is_stray_for(&mut self, now: Time, grace: Duration) -> bool {
        let (since, last) = self.stray.unwrap_or((now, now));
        let since = if now - last > grace / 2 { now } else { since };
        let is_long = now - since > grace;
        self.stray = Some((if is_long { now } else { since }, now));
        is_long
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.control.is_empty() || !self.timed.is_empty() || !self.ready.is_empty()
    }

    /// Drops all queues and link state. The caller resets the flows' queued flags.
    fn clear(&mut self) {
        self.timed.clear();
        self.control.clear();
        self.ready.clear();
        self.losses = LinkLosses::default();
        self.hops = HopHistory::default();
        self.clock = QueueingEstimator::default();
        self.woken = false;
    }
}

/// Hop sequence numbers received on the current channel. Later frames can overtake earlier ones, so
/// only an older value of the highest number proves a loss.
#[derive(Debug, Default)]
struct HopHistory {
    highest: Option<u32>,
    last: Time,
    /// Snapshot of `highest`, renewed every `gap`.
    mark: Option<u32>,
    marked: Time,
    /// The previous snapshot.
    before: Option<u32>,
    /// Bit i is set if frame `highest - i` arrived.
    seen: u64,
    /// Bit i is set if frame `highest - i` is missing and not yet reported.
    gaps: u64,
}

impl HopHistory {
    fn note(&mut self, now: Time, hop_seq: u32, gap: Duration) {
        self.track_gaps(hop_seq);
        let is_newer = |seen: u32| hop_seq.wrapping_sub(seen) < 1 << 31;
        if self.highest.is_none_or(is_newer) {
            self.highest = Some(hop_seq);
        }
        if now - self.marked >= gap {
            self.before = self.mark;
            self.mark = self.highest;
            self.marked = now;
        }
        self.last = now;
    }

    fn track_gaps(&mut self, hop_seq: u32) {
        let ahead = hop_seq.wrapping_sub(self.highest.unwrap_or(hop_seq));
        let back = ahead.wrapping_neg();
        if back < 64 {
            self.seen |= 1 << back;
            self.gaps &= !(1 << back);
        } else if ahead < 64 {
            self.seen = self.seen << ahead | 1;
            self.gaps = self.gaps << ahead | ((1 << ahead) - 2);
        } else if ahead < 1 << 31 {
            // After an outage, the sender's acknowledgement timeouts recover what is still useful.
            (self.seen, self.gaps) = (1, 0);
        }
    }

    /// Takes the frames that are missing although three later ones arrived. Returns the highest hop
    /// sequence number and a bitmap in which bit i stands for `highest - i`.
    fn take_gaps(&mut self) -> Option<(u32, u64)> {
        let but_one = self.seen & self.seen.wrapping_sub(1);
        let but_two = but_one & but_one.wrapping_sub(1);
        // Keep the gaps older than the third-newest frame; none if fewer than three arrived.
        let third = but_two & but_two.wrapping_neg();
        let passed = self.gaps & !(third | third.wrapping_sub(1));
        self.gaps &= !passed;
        self.highest
            .filter(|_| passed != 0)
            .map(|highest| (highest, passed))
    }

    fn settled(&self, now: Time, gap: Duration) -> Option<u32> {
        if now - self.last >= gap {
            self.highest
        } else if now - self.marked >= gap {
            self.mark
        } else {
            self.before
        }
    }
}

/// Estimates queueing delay from two unsynchronised clocks that run at the same rate. The minimum
/// clock difference of the last 30 to 60 s counts as zero queueing.
#[derive(Debug, Default)]
struct QueueingEstimator {
    /// The first clock difference; later ones are relative to it.
    origin: Option<u32>,
    min: i32,
    min_before: i32,
    since: Time,
}

impl QueueingEstimator {
    fn queueing(&mut self, now: Time, hop_clock: u32) -> Duration {
        let difference = low(now.0).wrapping_sub(hop_clock);
        let origin = *self.origin.get_or_insert_with(|| {
            self.since = now;
            difference
        });
        let relative = difference.wrapping_sub(origin).cast_signed();
        if now - self.since > CLOCK_MEMORY {
            self.since = now;
            self.min_before = self.min;
            self.min = relative;
        }
        self.min = self.min.min(relative);
        let min = self.min.min(self.min_before);
        let queueing = relative.wrapping_sub(min).cast_unsigned();
        if queueing > QUEUEING_US_MAX {
            *self = Self::default();
            return Duration::ZERO;
        }
        Duration::from_micros(u64::from(queueing))
    }
}

/// Table of at most `peers_max` neighbours. Overflow: new neighbours are rejected.
#[derive(Debug)]
pub(crate) struct Peers {
    slots: Vec<RelayPeer>,
    free: Vec<PeerIndex>,
    index: HashMap<NodeId, PeerIndex, BuildHasherDefault<IdHasher>>,
    wakes: VecDeque<PeerIndex>,
}

impl Peers {
    pub(crate) fn new() -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            index: HashMap::default(),
            wakes: VecDeque::new(),
        }
    }

    pub(crate) fn find(&self, id: NodeId) -> Option<PeerIndex> {
        self.index.get(&id).copied()
    }

    /// Returns the index of `id`, adding it if the table has space.
    pub(crate) fn intern(&mut self, id: NodeId, config: &Config) -> Option<PeerIndex> {
        if let Some(found) = self.find(id) {
            self.get_mut(found).planned_by = None;
            return Some(found);
        }
        if self.index.len() >= config.peers_max {
            return None;
        }
        let at = if let Some(at) = self.free.pop() {
            self.slots[at as usize] = RelayPeer::new(id, config);
            at
        } else {
            self.slots.push(RelayPeer::new(id, config));
            u32::try_from(self.slots.len() - 1).ok()?
        };
        self.index.insert(id, at);
        Some(at)
    }

    pub(crate) fn get(&self, at: PeerIndex) -> &RelayPeer {
        &self.slots[at as usize]
    }

    pub(crate) fn get_mut(&mut self, at: PeerIndex) -> &mut RelayPeer {
        &mut self.slots[at as usize]
    }

    pub(crate) fn set_up(&mut self, at: PeerIndex, up: bool) {
        let peer = self.get_mut(at);
        peer.clear();
        peer.up = up;
        self.open(at);
    }

    /// Asks the driver to open the channel to `at` if an edge needs it.
    fn open(&mut self, at: PeerIndex) {
        let peer = self.get_mut(at);
        peer.opens = peer.up && peer.edges > 0;
        if peer.opens {
            self.wake(at);
        }
    }

    /// Removes a neighbour that has neither a channel nor an edge.
    pub(crate) fn release(&mut self, at: PeerIndex) {
        let peer = self.get_mut(at);
        if peer.up || peer.edges > 0 {
            return;
        }
        peer.clear();
        peer.planned_by = None;
        let id = peer.id;
        if self.index.remove(&id).is_some() {
            self.free.push(at);
        }
    }

    /// Adds an edge reference to `at` and clears its record of stray frames.
    pub(crate) fn add_edge(&mut self, at: PeerIndex) {
        let peer = self.get_mut(at);
        peer.edges += 1;
        peer.stray = None;
        if peer.edges == 1 {
            self.open(at);
        }
    }

    /// Removes an edge reference.
    pub(crate) fn remove_edge(&mut self, at: PeerIndex) {
        let peer = self.get_mut(at);
        peer.edges = peer.edges.saturating_sub(1);
        self.release(at);
    }

    /// Notifies the driver of frames for `at`, once until it has drained them.
    pub(crate) fn wake(&mut self, at: PeerIndex) {
        let peer = &mut self.slots[at as usize];
        if peer.up && !peer.woken {
            peer.woken = true;
            self.wakes.push_back(at);
        }
    }

    /// Records that the driver has drained the queues of `at`.
    pub(crate) fn drained(&mut self, at: PeerIndex) {
        self.get_mut(at).woken = false;
    }

    pub(crate) fn poll_wake(&mut self) -> Option<NodeId> {
        while let Some(at) = self.wakes.pop_front() {
            let peer = self.get_mut(at);
            let opens = std::mem::take(&mut peer.opens);
            if peer.up && peer.woken && (opens || peer.has_work()) {
                return Some(peer.id);
            }
            self.drained(at);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queueing_is_transit_time_above_the_minimum() {
        let mut clock = QueueingEstimator::default();
        let at = |us: u64| low(us + 4_000_000_000);
        assert_eq!(clock.queueing(Time(1_000), at(0)), Duration::ZERO);
        assert_eq!(
            clock.queueing(Time(9_500), at(8_000)),
            Duration::from_micros(500)
        );
        assert_eq!(clock.queueing(Time(9_900), at(9_000)), Duration::ZERO);
        assert_eq!(
            clock.queueing(Time(10_900), at(9_900)),
            Duration::from_micros(100)
        );
    }

    #[test]
    fn clock_reset_restarts_the_estimate() {
        let mut clock = QueueingEstimator::default();
        assert_eq!(clock.queueing(Time(1_000), 1_000), Duration::ZERO);
        assert_eq!(clock.queueing(Time(2_000), 2_000_000_000), Duration::ZERO);
        let late = clock.queueing(Time(3_000), 1_000);
        assert!(late <= Duration::from_mins(1));
    }

    #[test]
    fn ignores_hop_sequence_that_was_never_written() {
        let mut peer = RelayPeer::new(NodeId::from_index(1), &Config::default());
        peer.hop_out = (1 << 32) + 5;
        assert_eq!(peer.hop_received(3), (1 << 32) + 3);
        assert_eq!(peer.hop_received(u32::MAX), (1 << 32) - 1);
        assert_eq!(peer.hop_received(6), 0);
    }

    #[test]
    fn reports_gap_once_after_three_later_frames() {
        let mut hops = HopHistory::default();
        let mut receive = |hop: u32| {
            hops.note(Time(1), hop, Duration::from_millis(10));
            hops.take_gaps()
        };
        let start = u32::MAX - 2;
        let at = |n: u32| start.wrapping_add(n);
        assert_eq!([0, 1, 4, 6].map(|n| receive(at(n))), [None; 4]);
        // Three frames (4, 6, 7) have overtaken 2 and 3, but only two have overtaken 5.
        assert_eq!(receive(at(7)), Some((at(7), 0b11_0000)));
        assert_eq!(receive(at(5)), None, "late, not lost");
        assert_eq!([8, 9, 3, 10].map(|n| receive(at(n))), [None; 4]);
        assert_eq!(
            [500, 501, 502, 503].map(|n| receive(at(n))),
            [None; 4],
            "an outage"
        );
    }

    #[test]
    fn finds_recent_frames_by_hop_sequence() {
        let mut peer = RelayPeer::new(NodeId::from_index(1), &Config::default());
        peer.hop_out = u64::from(u32::MAX) - 1;
        peer.next_hop();
        for seq in 1..=1_023 {
            peer.next_hop_of((7, seq));
        }
        assert_eq!(peer.written(u32::MAX), None, "not retransmittable");
        assert_eq!(peer.written(0), Some((7, 1)));
        assert_eq!(peer.written(1_022), Some((7, 1_023)));
        assert_eq!(peer.written(1_023), None, "not written yet");
        peer.next_hop();
        peer.next_hop();
        assert_eq!(peer.written(0), None, "too long ago");
        assert_eq!(peer.written(1_023), None);
    }

    #[test]
    fn channel_opens_as_soon_as_it_has_an_edge() {
        let config = Config::default();
        let mut peers = Peers::new();
        let at = peers.intern(NodeId::from_index(1), &config).unwrap();
        peers.set_up(at, true);
        assert_eq!(peers.poll_wake(), None, "no edge needs the channel");
        peers.add_edge(at);
        assert_eq!(peers.poll_wake(), Some(NodeId::from_index(1)));
        peers.drained(at);
        assert_eq!(peers.poll_wake(), None);
        peers.set_up(at, false);
        peers.set_up(at, true);
        assert!(
            peers.poll_wake().is_some(),
            "an edge needs the reopened channel"
        );
    }

    #[test]
    fn wakes_driver_once_until_drained() {
        let config = Config::default();
        let mut peers = Peers::new();
        let at = peers.intern(NodeId::from_index(4), &config).unwrap();
        peers.set_up(at, true);
        let flow = FlowRef {
            overlay: 0,
            stream: 0,
            flow: 0,
        };
        peers
            .get_mut(at)
            .control
            .push_back(PendingControl::Top(flow));
        peers.wake(at);
        peers.wake(at);
        assert_eq!(peers.poll_wake(), Some(NodeId::from_index(4)));
        peers.wake(at);
        assert_eq!(peers.poll_wake(), None);
        peers.drained(at);
        peers.wake(at);
        assert_eq!(peers.poll_wake(), Some(NodeId::from_index(4)));
    }
}
