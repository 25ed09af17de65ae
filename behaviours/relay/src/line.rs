//! The node's uplink: measures its rate from the frames that cross it, and paces work for others.
//!
//! A sender follows its frames with *queries*. Each *report* acknowledges the bytes before its
//! query, and states their delay (`peer::line_link`). That delay includes the transport's buffers
//! and the peer's own line, so the node also queries *witnesses*: peers to which it sends no
//! frames. Only the delay that all peers share is the queue of this node's line.
//!
//! A query also waits for the node's own processor. The timers show that wait, and no shorter delay
//! counts as a queue.
//!
//! The acknowledged bytes and that queue control the node's budget (`budget`). An idle node sends
//! nothing.
//!
//! Weakness: a line with fair queueing hides its queue from the witnesses. It counts as full only
//! when several peers have a backlog. Over TCP, random loss can also cause that.

mod budget;
mod estimate;
mod trial;

use std::time::Duration;

use opus_core::Time;

pub use self::estimate::LineEstimate;
use self::{
    budget::{LINE_MIN, LineBudget, Reading},
    trial::Trial,
};
use crate::peer::{
    PeerIndex,
    line_link::{INTERVAL, LineLink, Report},
    table::Peers,
};

/// With two witnesses, the loss of one interrupts no measurement.
const WITNESSES: usize = 2;
/// Interval between two queries of a witness while some link shows that the line has no queue.
const CALM_INTERVAL: Duration = Duration::from_secs(2);
/// The measurement ends after this time without traffic. It outlasts the pause between two bursts.
const IDLE_AFTER: Duration = Duration::from_secs(3);
/// Frames after a pause of this length begin a burst.
const PAUSE: Duration = Duration::from_millis(300);
/// Traffic other than frames that starts a measurement, bytes per second.
const OTHER_RATE_MIN: u64 = 32_000;
/// A queue that jitter does not explain, and that even a short buffer holds.
const QUEUE_EVIDENT: Duration = Duration::from_millis(15);
/// The highest target while padding waits in its transport. On a line of 1 Mbit/s, QUIC queues no
/// more than the two packets that the usual target allows for.
const QUEUE_PADDED: Duration = Duration::from_millis(10);
/// The rate that is presumed of a line that has never been full, bytes per second: 12 Mbit/s.
const RATE_PRESUMED: u64 = 1_500_000;

/// A command that concerns the line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineCommand {
    /// Starts afresh from this estimate.
    Restore(LineEstimate),
    /// Tries a higher rate for a few seconds, with padding for a neighbour as work for others.
    Try,
}

/// The driver's counters of the upload to peers beyond the line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uploaded {
    /// All bytes on the wire, frames included. Over QUIC, only the acknowledged ones.
    pub bytes: u64,
    /// Number of times that a sender waited for one of the owner's limits.
    pub limit_waits: u64,
}

/// The measurement of one node's uplink.
#[derive(Debug, Default)]
pub(crate) struct LineMeter {
    /// The links that carry frames or serve as witnesses. Bounded by the neighbours.
    links: Vec<PeerIndex>,
    /// The queueing delay that all peers share; zero without a witness.
    queueing: Duration,
    /// The longest recent wait for the processor, and the time at which the next tick is due.
    stall: Duration,
    tick_at: Option<Time>,
    /// Whether all busy links are delayed, so that only witnesses can rule out a queue.
    is_suspect: bool,
    active_until: Time,
    /// Until this time, the line counts as carrying the pieces of a stream.
    pieces_until: Time,
    /// Since when reports have left nothing in flight.
    drained_at: Option<Time>,
    /// Earliest time of the next search for a witness.
    recruit_at: Time,
    budget: LineBudget,
    other: OtherTraffic,
    trial: Option<Trial>,
}

/// The upload that no report acknowledges: tunnels, circuits, messages and frames for mute peers.
#[derive(Debug, Default)]
struct OtherTraffic {
    /// The last counters of the driver.
    counted: Option<(Time, Uploaded)>,
    /// Bytes of acknowledged links since then.
    frame_bytes: u64,
    /// The last two rates, bytes per second. One alone may only have filled a transport's buffer.
    rates: [u64; 2],
    /// The rate when the line last had no queue.
    calm_rate: u64,
    taken_at: Time,
    /// Whether a limit has held back some traffic.
    is_limited: bool,
}

impl LineMeter {
    pub(crate) fn estimate(&self) -> LineEstimate {
        self.budget.estimate()
    }

    /// The rate at which the line takes pieces, bytes per second.
    pub(crate) fn piece_rate(&self) -> u64 {
        let estimate = self.estimate();
        if estimate.is_measured {
            estimate.bytes_per_s
        } else if self.budget.measured_at().is_some() {
            // One high sample does not turn a slow line into a fast one.
            estimate.bytes_per_s / 4 * 5
        } else {
            RATE_PRESUMED.max(2 * estimate.bytes_per_s)
        }
    }

    /// The rate up to which work for others may fill the line, bytes per second.
    pub(crate) const fn pace(&self) -> Option<u64> {
        self.budget.pace()
    }

    pub(crate) const fn queueing(&self) -> Duration {
        self.queueing
    }

    pub(crate) fn has_queue(&self, now: Time) -> bool {
        self.is_active(now) && self.queueing > QUEUE_EVIDENT.max(self.stall)
    }

    pub(crate) fn is_full(&self, now: Time) -> bool {
        self.is_active(now) && self.budget.is_full(now)
    }

    pub(crate) fn is_active(&self, now: Time) -> bool {
        now < self.active_until
    }

    /// Whether `peer` gets padding.
    pub(crate) fn pads(&self, peer: PeerIndex) -> bool {
        self.trial.is_some_and(|trial| trial.pads(peer))
    }

    pub(crate) fn on_padded(&mut self, now: Time, bytes: usize) {
        self.trial.take_if(|trial| !trial.on_padded(now, bytes));
    }

    pub(crate) fn restore(&mut self, estimate: LineEstimate) {
        self.budget = LineBudget::restored(estimate);
        self.trial = None;
    }

    /// Padding avoids the links that carry frames if it can.
    pub(crate) fn start_trial(&mut self, now: Time, peers: &mut Peers) {
        let neighbours = peers
            .measured()
            .filter(|(_, peer, link)| peer.users.edges > 0 && link.answers());
        let chosen = neighbours.min_by_key(|(_, _, link)| link.carries_frames(now));
        if let Some((at, ..)) = chosen {
            self.trial = Some(Trial::new(now, at, &self.budget));
            if let Some(link) = peers.link_mut(at) {
                link.start_padding(self.estimate().bytes_per_s);
            }
            self.on_busy(now);
            peers.wake_empty(at);
        }
    }

    /// Records that `bytes` of frames were written to `at`, whose peer may answer queries.
    pub(crate) fn on_written(&mut self, now: Time, at: PeerIndex, bytes: u64) {
        self.other.frame_bytes += bytes;
        if self.drained_at.take().is_some_and(|at| now - at >= PAUSE) || !self.is_active(now) {
            self.budget.on_burst(now);
            // Other traffic from before the burst would count towards its rate.
            self.other.taken_at = now;
        }
        self.add(at);
    }

    /// Records that a piece of a stream was written.
    pub(crate) fn on_piece(&mut self, now: Time) {
        self.pieces_until = now + IDLE_AFTER;
    }

    /// Records a query that followed frames. Thin flows cause none, and need no measurement.
    pub(crate) fn on_busy(&mut self, now: Time) {
        self.active_until = now + IDLE_AFTER;
    }

    /// Handles the driver's counters, which arrive about once a second.
    pub(crate) fn on_upload(&mut self, now: Time, uploaded: Uploaded) {
        self.other.count(now, uploaded, self.is_congested());
        if self.has_other_traffic() {
            self.on_busy(now);
        }
    }

    /// Handles a report from `at`.
    pub(crate) fn on_report(
        &mut self,
        now: Time,
        peers: &mut Peers,
        at: PeerIndex,
        report: Report,
    ) {
        let is_ordered = peers.get(at).has_ordered() || self.pads(at);
        let Some(link) = peers.link_mut(at) else {
            return;
        };
        let was_blocked = link.room() == 0 || (self.pads(at) && link.padding_room() == 0);
        let is_first = !link.answers();
        link.has_base |= !self.is_suspect;
        let acked = link.on_report(now, report, self.queueing, is_ordered);
        let acked = if link.path.is_some() { 0 } else { acked };
        let round_trip = link.round_trip();
        if !link.is_drained() {
            self.add(at);
            self.on_busy(now);
        }
        if is_first {
            // The witnesses must show their delays before the new edge's frames fill the line.
            self.on_busy(now);
        }
        if was_blocked || link.wants_query {
            peers.wake_empty(at);
        }
        if !self.is_active(now) {
            return;
        }
        self.review_queue(now, peers);
        self.review_trial(now, peers);

        let reading = Reading {
            delivered: acked + self.take_carried(peers) + self.other.take_delivered(now),
            waits: self.waits(now, peers),
            queue: self.is_congested().then_some(self.queueing),
            has_shared_backlog: self.has_shared_backlog(now, peers),
            round_trip,
        };
        self.budget.on_reading(now, reading);

        let mut links = self.links.iter().filter_map(|&at| peers.link(at));
        let is_drained = !reading.waits && links.all(LineLink::is_drained);
        self.drained_at = is_drained.then(|| self.drained_at.unwrap_or(now));
    }

    /// Ends a trial, repeats overdue queries, and keeps the witnesses. Call it at [`INTERVAL`]
    /// while [`Self::is_active`], and once more.
    pub(crate) fn on_tick(&mut self, now: Time, peers: &mut Peers) {
        let late = self.tick_at.map_or(Duration::ZERO, |at| now.since(at));
        self.stall = late.max(self.stall * 7 / 8);

        self.review_trial(now, peers);
        let mut witnesses = 0;
        self.links.retain(|&at| {
            let Some(link) = peers.link_mut(at).filter(|link| !link.is_mute()) else {
                return false;
            };
            let is_witness = link.is_witness(now);
            witnesses += usize::from(is_witness);
            if link.repeats_query(now) {
                peers.wake(at);
            }
            !is_witness || witnesses <= WITNESSES
        });
        if witnesses < WITNESSES && self.recruit_at <= now {
            self.recruit_at = now + 10 * INTERVAL;
            let free = peers
                .measured()
                .filter(|(at, _, link)| !link.is_mute() && !self.links.contains(at));
            let mut free: Vec<_> = free
                .map(|(at, peer, link)| (!link.answers(), peer.users.edges == 0, at))
                .collect();
            free.sort_unstable();
            self.links
                .extend(free.iter().take(WITNESSES - witnesses).map(|(.., at)| at));
        }
        self.review_queue(now, peers);
        if self.trial.is_some() || self.links.iter().any(|&at| peers.get(at).room() == 0) {
            self.on_busy(now);
        }
        self.tick_at = self.is_active(now).then(|| now + INTERVAL);
        if !self.is_active(now) {
            self.is_suspect = false;
            self.budget.on_idle();
        }
    }

    /// Ends the trial, or pauses its padding while frames wait.
    fn review_trial(&mut self, now: Time, peers: &mut Peers) {
        self.trial
            .take_if(|trial| trial.is_over(now, &self.budget, peers));

        if let Some(trial) = &mut self.trial {
            trial.review(peers, &self.links);
        }
    }

    /// Computes the line's queue, and queries the witnesses: often if no other link rules it out.
    fn review_queue(&mut self, now: Time, peers: &mut Peers) {
        let reported = |is_wanted: fn(&LineLink, Time) -> bool| {
            let links = self.links.iter().filter_map(|&at| peers.link(at));
            links.filter_map(move |link| link.queueing(now).filter(|_| is_wanted(link, now)))
        };
        let loaded = reported(LineLink::carries_frames).min();
        // A witness that began behind a queue understates it.
        let witnessed = reported(|link, now| link.has_base && link.is_witness(now)).min();
        let witnessed = witnessed.or(reported(LineLink::is_witness).max());
        self.queueing = witnessed.map_or(Duration::ZERO, |it| it.min(loaded.unwrap_or(it)));
        let target = self.budget.target();
        self.is_suspect = loaded.map_or(self.has_other_traffic(), |it| it > target);

        // A trial must raise the pace, which takes reports. A low pace causes too few by itself.
        let interval = if self.is_suspect || self.trial.is_some() {
            INTERVAL
        } else {
            CALM_INTERVAL
        };
        for &at in &self.links {
            let witness = peers.link_mut(at).filter(|link| link.is_witness(now));
            if witness.is_some_and(|link| link.query_every(now, interval)) {
                peers.wake(at);
            }
        }
    }

    /// The bytes that QUIC has delivered on all links since the last call. On a full line, the
    /// reports of each link are too rare for a rate.
    fn take_carried(&mut self, peers: &mut Peers) -> u64 {
        let links = self.links.iter();
        let carried = links
            .filter_map(|&at| peers.link_mut(at)?.take_carried())
            .sum();

        self.other.frame_bytes += carried;
        carried
    }

    /// Whether senders wait, here or in a transport.
    fn waits(&self, now: Time, peers: &Peers) -> bool {
        let waits = |at: PeerIndex| {
            let link = peers.link(at).filter(|link| !link.is_drained());
            peers.get(at).has_frames() || self.pads(at) || link.is_some_and(LineLink::has_backlog)
        };

        self.links.iter().copied().any(waits)
            || self.has_shared_backlog(now, peers)
            || self.other.waits(self.pace(), self.is_congested())
    }

    /// Whether frames wait in the transports of several links, and of half of the busy ones. Fewer
    /// only show slow receivers.
    fn has_shared_backlog(&self, now: Time, peers: &Peers) -> bool {
        // Partners get a few pieces each, which fill no window. In a tree, such waits are part of
        // every burst, and prove nothing.
        let has_pieces = now < self.pieces_until;
        let links = || {
            self.links
                .iter()
                .filter_map(|&at| Some((at, peers.link(at)?)))
        };
        let is_held_up = |&(at, link): &(PeerIndex, &LineLink)| {
            let is_blocked = link.room() == 0 && peers.get(at).has_frames();
            is_strained(link) && (is_blocked || (has_pieces && link.is_held_up(now)))
        };

        let held_up = links().filter(is_held_up).count();
        let busy = links().filter(|(_, link)| link.carries_frames(now)).count();
        held_up > 1 && 2 * held_up >= busy && !self.other.is_limited
    }

    fn is_congested(&self) -> bool {
        let mut target = self.budget.target();
        if self.trial.is_some_and(Trial::has_backlog) {
            target = target.min(QUEUE_PADDED);
        }
        self.queueing > target.max(self.stall)
    }

    /// Whether traffic without reports needs a measurement. It may be low only because of the pace.
    fn has_other_traffic(&self) -> bool {
        self.other.rate()
            >= self
                .pace()
                .map_or(OTHER_RATE_MIN, |pace| OTHER_RATE_MIN.min(pace / 2))
    }

    fn add(&mut self, at: PeerIndex) {
        if !self.links.contains(&at) {
            self.links.push(at);
        }
    }
}

fn is_strained(link: &LineLink) -> bool {
    link.path
        .as_ref()
        .is_none_or(|path| path.counts.is_strained)
}

impl OtherTraffic {
    fn count(&mut self, now: Time, uploaded: Uploaded, is_congested: bool) {
        if self
            .counted
            .is_some_and(|(then, _)| now - then < 5 * INTERVAL)
        {
            return;
        }
        let frame_bytes = std::mem::take(&mut self.frame_bytes);
        if let Some((then, before)) = self.counted.replace((now, uploaded)) {
            let bytes = uploaded.bytes.saturating_sub(before.bytes + frame_bytes);
            self.rates = [self.rates[1], budget::rate(bytes, now - then)];
            self.is_limited = uploaded.limit_waits > before.limit_waits;
        }
        if !is_congested {
            self.calm_rate = self.rate();
        }
    }

    /// The bytes since the last call, at the latest rate.
    fn take_delivered(&mut self, now: Time) -> u64 {
        let elapsed = now - std::mem::replace(&mut self.taken_at, now);
        self.rate() * u64::try_from(elapsed.min(IDLE_AFTER).as_millis()).unwrap_or(0) / 1_000
    }

    /// Nothing shows whether this traffic waits. It probably does if it keeps to the `pace`, or if
    /// it has risen together with a queue.
    fn waits(&self, pace: Option<u64>, is_congested: bool) -> bool {
        let is_paced = pace.is_some_and(|pace| (pace / 4 * 3..pace / 4 * 5).contains(&self.rate()));
        is_paced || (is_congested && self.rate() >= LINE_MIN.max(self.calm_rate / 4 * 5))
    }

    fn rate(&self) -> u64 {
        self.rates[0].min(self.rates[1])
    }
}
