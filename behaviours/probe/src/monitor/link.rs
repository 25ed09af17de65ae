//! Estimates loss, outage and delay of one *monitored* link, which is a link that carries frames.
//!
//! An idle link gets four probe pairs per second. All nodes probe at the same moments, so their
//! slots are comparable. Probing pauses while frame acknowledgements supply the samples.

use std::time::Duration;

use opus_core::Time;

use crate::{
    command::{Estimate, Frames, TransportSample},
    delay::{Delays, Liveness, Quantiles, RTO_FIRST, Silence},
    loss::Losses,
    monitor::{
        pairs::{Lateness, PROBE_TIMEOUT, Pairs},
        transport::TransportHistory,
    },
    outage::Prior,
    ring::{SLOT_US, SlotWord, Slots},
};

/// Interval between pairs: four per second, in slots 0, 2, 5 and 7 of every ten.
const EVERY_US: u64 = 250_000;

/// Maximum random offset of a pair, so that links are not all probed at once. The pair stays in its
/// slot, which ends at least 50 ms after the nominal time.
pub(crate) const SPREAD: Duration = Duration::from_millis(40);

/// Maximum time between the two probes of a pair.
const APART_MAX: Duration = Duration::from_secs(1);

/// Recent slots whose outcome may still be unknown. A pair stays open for at most 2.5 s.
const OPEN_SLOTS: u64 = 26;

/// Beyond four round trips, a transport needs this long at most to repair random loss.
const REPAIR_MARGIN: Duration = Duration::from_millis(150);

/// A link that the transport measures is presumed to have no outage until it shows one. The usual
/// prior would give each young plan a second path.
const TRANSPORT_PRIOR: Prior = Prior {
    loss: 1e-3,
    outage: 1e-5,
};

/// The wall clock that nodes share, to the accuracy of their system clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedClock {
    /// Its value at [`Time::ZERO`].
    pub(crate) epoch: Duration,
}

impl SharedClock {
    fn us(self, now: Time) -> u64 {
        let epoch_us = u64::try_from(self.epoch.as_micros()).unwrap_or(u64::MAX / 2);
        epoch_us.saturating_add(now.as_micros())
    }

    /// The slot that contains `at`.
    pub(crate) fn slot(self, at: Time) -> u64 {
        self.us(at) / SLOT_US
    }

    /// The newest slot whose outcomes are all known.
    pub(crate) fn settled_slot(self, now: Time) -> u64 {
        self.slot(now).saturating_sub(OPEN_SLOTS)
    }

    /// Nominal time of the next pair.
    fn next_pair(self, now: Time) -> Time {
        now + Duration::from_micros(EVERY_US - self.us(now) % EVERY_US)
    }
}

/// The contents of a [`crate::Message::LinkProbeReply`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbeReply {
    pub(crate) newest: u32,
    pub(crate) in_time: u64,
    pub(crate) sent_us: u32,
}

/// State of one monitored link.
#[derive(Clone, Debug, Default)]
pub(crate) struct MonitoredLink {
    pairs: Pairs,
    losses: Losses,
    delays: Delays,
    /// Cached quantiles of `delays`.
    rtt: Option<Quantiles>,
    /// Lateness of replies on the current connection.
    reply_lateness: Lateness,
    slots: Slots,
    silence: Silence,
    /// The liveness last reported.
    liveness: Liveness,
    connected: bool,
    /// Whether the link was ever connected. No loss is counted before that.
    was_connected: bool,
    pair_at: Time,
    /// Probing pauses until this time, because acknowledgements supply the samples.
    busy_until: Time,
    transport: Option<TransportHistory>,
    replied_at: Option<Time>,
    unanswered_s: u32,
}

impl MonitoredLink {
    /// Creates a link without samples. Its first pair leaves `spread` after the next nominal time.
    pub(crate) fn new(now: Time, clock: SharedClock, spread: Duration) -> Self {
        Self {
            pair_at: clock.next_pair(now) + spread,
            ..Self::default()
        }
    }

    /// Handles a correction of the shared clock. Existing slots are dropped, because their numbers
    /// would match other nodes' slots from a different time.
    pub(crate) fn renumber(&mut self, now: Time, clock: SharedClock, spread: Duration) {
        self.slots = Slots::default();
        self.pair_at = clock.next_pair(now) + spread;
    }

    /// Returns the number of the next probe that is due, if any.
    pub(crate) fn next_probe(
        &mut self,
        now: Time,
        clock: SharedClock,
        spread: Duration,
    ) -> Option<u32> {
        let number = self.pairs.repeat(now).or_else(|| {
            let is_due = self.pair_at <= now;
            if is_due {
                self.pair_at = clock.next_pair(now) + spread;
            }
            let wanted = is_due && self.was_connected && self.busy_until <= now;
            wanted.then(|| self.pairs.begin(now, self.rto().min(APART_MAX)))
        })?;
        self.silence.on_request(now);
        Some(number)
    }

    /// Permitted one-way delay above the minimum.
    pub(crate) fn slack(&self) -> Duration {
        match self.transport_rtt() {
            Some(rtt) => 4 * rtt + REPAIR_MARGIN,
            None => self.rtt.as_ref().map_or(RTO_FIRST, Quantiles::slack),
        }
    }

    pub(crate) fn on_transport(&mut self, now: Time, sample: Option<TransportSample>) {
        // The history belongs to another connection, or would keep a detour for half an hour.
        // Open pairs are part of it: they had too little slack, and one lost pair in a fresh
        // history would mean an outage above 0.1 % for minutes.
        if sample.is_some() && (self.transport.is_none() || self.losses.is_mended()) {
            self.losses = Losses::starting_at(now);
        }

        self.transport = sample.map(|sample| TransportHistory::after(self.transport, sample));
    }

    /// Counts a second. Returns their number while a link that has worked brings no replies.
    pub(crate) fn poll_unanswered(&mut self, now: Time) -> Option<u32> {
        let is_silent = now.since(self.replied_at?.max(self.busy_until)) >= PROBE_TIMEOUT;
        self.unanswered_s = if is_silent {
            self.unanswered_s.saturating_add(1)
        } else {
            0
        };

        is_silent.then_some(self.unanswered_s)
    }

    fn transport_rtt(&self) -> Option<Duration> {
        self.transport.map(|history| history.rtt)
    }

    fn rto(&self) -> Duration {
        self.rtt.as_ref().map_or(RTO_FIRST, Quantiles::rto)
    }

    /// Handles a probe reply and returns whether it was awaited. `counts` is false if the round
    /// trip included stream setup.
    pub(crate) fn on_reply(
        &mut self,
        now: Time,
        clock: SharedClock,
        reply: ProbeReply,
        counts: bool,
    ) -> bool {
        let ProbeReply {
            newest,
            in_time,
            sent_us,
        } = reply;
        self.replied_at = Some(now);

        let slack = self.slack();
        let back_us = self.reply_lateness.late_us(now, sent_us);
        let both_in_time = in_time & 1 == 1 && Duration::from_micros(back_us.into()) <= slack;
        let rtt = self.pairs.on_reply(now, newest, in_time, slack);
        if let Some(rtt) = rtt.filter(|_| counts && both_in_time) {
            self.count_delay(now, rtt);
        }
        self.settle(now, clock);
        rtt.is_some()
    }

    /// Records the outcome of one slot's frames.
    pub(crate) fn on_frames(
        &mut self,
        now: Time,
        clock: SharedClock,
        frames: Frames,
        prior: Prior,
    ) {
        let Frames {
            sent_at,
            first,
            acks,
            rtt,
        } = frames;
        if acks.sent == 0 {
            return;
        }
        if self.losses.covers(sent_at) {
            self.losses.count_acks(now, acks, prior);
        }
        let sent_at = sent_at.min(now);
        self.slots.note(clock.slot(sent_at), first);
        if acks.lost < acks.sent {
            self.silence.on_receive(now);
        } else {
            self.silence.on_request(sent_at);
        }
        // Without a round-trip sample, probing must continue.
        if let Some(rtt) = rtt {
            self.count_delay(now, rtt);
            self.busy_until = now + Duration::from_micros(EVERY_US);
        }
    }

    fn count_delay(&mut self, now: Time, rtt: Duration) {
        self.delays
            .count(now, rtt.min(self.transport_rtt().unwrap_or(rtt)));
        self.rtt = self.delays.quantiles();
    }

    /// Records any received traffic.
    pub(crate) fn on_receive(&mut self, now: Time) {
        self.silence.on_receive(now);
    }

    /// Counts the pairs whose outcome is final.
    pub(crate) fn settle(&mut self, now: Time, clock: SharedClock) {
        while let Some(outcome) = self.pairs.next_outcome(now) {
            let [first, second] = outcome.through;
            if self.losses.covers(outcome.sent_at) {
                self.losses.count_pair(now, first, second);
            }
            self.slots.note(clock.slot(outcome.sent_at), first);
        }
    }

    /// Updates the connection state.
    pub(crate) fn connected(&mut self, connected: bool) {
        if connected && !self.connected {
            // The peer may have restarted with a different clock.
            self.reply_lateness = Lateness::default();
        }
        self.connected = connected;
        self.was_connected |= connected;
    }

    /// Returns the liveness if it changed since the last report.
    pub(crate) fn liveness_change(&mut self, now: Time) -> Option<Liveness> {
        let liveness = if self.connected || !self.was_connected {
            self.silence.liveness(now, self.rto())
        } else {
            Liveness::Down
        };
        let before = std::mem::replace(&mut self.liveness, liveness);
        (before != liveness).then_some(liveness)
    }

    /// When the link next needs attention.
    pub(crate) fn next(&self, now: Time) -> Time {
        let silence = self.silence.next(now, self.rto());
        let others = [self.pairs.next(), silence].into_iter().flatten();
        others.fold(self.pair_at, Time::min)
    }

    /// Current estimates; `None` before the first round trip.
    pub(crate) fn estimate(&self, prior: Prior) -> Option<Estimate> {
        let prior = if self.transport.is_some() {
            TRANSPORT_PRIOR
        } else {
            prior
        };
        let mut estimate = Estimate {
            rtt: self.rtt?,
            planned: self.losses.planned(prior),
            expected: self.losses.expected(prior),
            liveness: self.liveness,
        };

        if let Some(history) = self.transport {
            let rtt_us = u32::try_from(history.rtt.as_micros()).unwrap_or(u32::MAX);
            let high_us = rtt_us.saturating_add(rtt_us / 16);

            estimate.rtt = Quantiles {
                min_us: estimate.rtt.min_us.min(rtt_us),
                mean_us: estimate.rtt.mean_us.min(rtt_us),
                p95_us: high_us,
                p99_us: high_us,
            }
            .clamped();
            estimate.planned.loss = history.planned_loss;
            estimate.expected.loss = history.last.loss;
        }

        Some(estimate)
    }

    /// The slots up to and including `newest`.
    pub(crate) fn word(&self, newest: u64) -> SlotWord {
        self.slots.word(newest)
    }
}
