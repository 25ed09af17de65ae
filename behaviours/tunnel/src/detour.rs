//! Moves a session from a lossy or slow path to a circuit, and back. Runs at the dialler.
//!
//! A path is slow if its round trip is twice the sum of those from both ends to their nearest
//! relays. The dialler then *seeks* for some seconds: it dials circuits, and measures all
//! connections by the time in which a substream opens. A dead path is a matter for `paths.rs`.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{Backoff, Time};

use crate::{
    connection::{Carrier, Connection},
    report::PathOutlook,
    session::Session,
};

/// Interval between two measurements of one connection, and the longest result.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Measurements that a judgement needs.
const SAMPLES: usize = 3;

/// A circuit must save this much, and 30 %.
const GAIN_MIN: Duration = Duration::from_millis(20);

/// Below this round trip, a busy processor is a likelier cause than the path.
const SLOW_MIN: Duration = Duration::from_millis(50);

/// In place of heavy loss, a circuit may take three times as long, and this.
const LOSS_ALLOWANCE: Duration = Duration::from_millis(100);

const SEEK_TIME: Duration = Duration::from_secs(10);

/// Pause after a vain search. A path that gets worse ends it.
const PAUSE: Backoff = Backoff::from_secs(20, 600);

/// Time for which the direct path must be good before the session returns.
const RETURN_AFTER: Duration = Duration::from_secs(30);

/// Time after bulk data in which its queue may still show in the round trip.
const BULK_MEMORY: Duration = Duration::from_secs(3);

/// Time after a line's queue in which it still shows as delay and loss.
const CONGESTION_MEMORY: Duration = Duration::from_secs(3);

/// Time in which an end finds out that a new delay is the queue of its own line.
const SLOW_PATIENCE: Duration = Duration::from_millis(2_500);

#[derive(Debug)]
pub(crate) struct Detours<Id> {
    /// The connections that are being measured.
    probes: BTreeMap<Id, RoundTrips>,
    seeks_until: Option<Time>,
    tolerated: ToleratedPath,
    chosen: Option<ChosenCircuit<Id>>,
    bulk_progress: u64,
    bulk_until: Time,
    /// Until then, loss and delay may stem from the line of either end.
    congested_until: Time,
    slow_since: Option<Time>,
}

#[derive(Debug, Default)]
struct RoundTrips {
    /// At most [`SAMPLES`].
    samples: VecDeque<Duration>,
    sent_at: Option<Time>,
    due_at: Time,
}

/// The state of a path for which no detour was found.
#[derive(Debug, Default)]
struct ToleratedPath {
    until: Time,
    pause: Duration,
    rtt: Duration,
    is_lossy: bool,
}

#[derive(Clone, Copy, Debug)]
struct ChosenCircuit<Id> {
    id: Id,
    /// Without the session's own queue.
    rtt: Duration,
    /// Whether `rtt` is still that of the circuit that this one has replaced.
    is_unmeasured: bool,
    needed_at: Time,
}

impl<Id> Default for Detours<Id> {
    fn default() -> Self {
        Self {
            probes: BTreeMap::new(),
            seeks_until: None,
            tolerated: ToleratedPath::default(),
            chosen: None,
            bulk_progress: 0,
            bulk_until: Time::ZERO,
            congested_until: Time::ZERO,
            slow_since: None,
        }
    }
}

impl<Id: Copy + Ord> Detours<Id> {
    /// Judges the `current` connection of a working session. Returns the connections to measure.
    pub(crate) fn poll(
        &mut self,
        now: Time,
        session: &Session,
        own: PathOutlook,
        current: Connection<Id>,
        connections: &[Connection<Id>],
    ) -> Vec<Connection<Id>> {
        let peer = session.peer_report().outlook;
        let is_relay_lossy = own.is_relay_lossy || peer.is_relay_lossy;
        let avoids_direct = (own.is_direct_lossy || peer.is_direct_lossy) && !is_relay_lossy;
        let is_lossy = if current.carrier == Carrier::Circuit {
            is_relay_lossy
        } else {
            avoids_direct
        };

        self.replace_closed(connections);
        let direct = connections
            .iter()
            .filter(|on| on.carrier != Carrier::Circuit)
            .min_by_key(|on| on.carrier);
        self.review_return(
            now,
            if avoids_direct {
                None
            } else {
                direct.map(|on| on.id)
            },
        );

        let limit = self.rtt_limit(now, session, own, current);
        let exceeds_limit = self.least(current.id).is_some_and(|rtt| rtt > limit);
        let is_suspect = session.is_used() && session.round_trip() > limit;
        self.slow_since = (is_suspect || exceeds_limit).then(|| self.slow_since.unwrap_or(now));
        let is_slow = exceeds_limit
            && self
                .slow_since
                .is_some_and(|at| now.since(at) >= SLOW_PATIENCE);

        if own.has_line_queue || peer.has_line_queue {
            self.congested_until = now + CONGESTION_MEMORY;
        }

        let is_tolerated = self.tolerated.is_lossy && now < self.tolerated.until;
        if now < self.congested_until {
            // A search would only add handshakes and repeated frames to a full line.
            self.seeks_until = None;
        } else if session.is_used()
            && own.relay_rtt.is_some()
            && (is_slow || (is_lossy && !is_tolerated))
            && self.chosen().is_none_or(|id| id == current.id)
        {
            self.seeks_until.get_or_insert(now + SEEK_TIME);
        }
        self.review_search(now, current, is_lossy, connections);

        let mut measured = connections.to_vec();
        measured.retain(|on| {
            let is_candidate = self.is_seeking() && on.carrier == Carrier::Circuit;
            let is_unmeasured = self.chosen.is_some_and(|chosen| chosen.is_unmeasured);
            let is_doubted =
                on.id == current.id && (is_suspect || is_unmeasured || self.is_seeking());

            is_candidate || is_doubted || (self.chosen.is_some() && Some(on) == direct)
        });

        self.probes
            .retain(|&id, _| measured.iter().any(|on| on.id == id));
        measured.retain(|on| self.probes.entry(on.id).or_default().begin(now));
        measured
    }

    /// Chooses another circuit if the chosen one has closed, as it does if its relay is lossy. The
    /// direct path is no better for that.
    pub(crate) fn replace_closed(&mut self, connections: &[Connection<Id>]) {
        let Some(chosen) = self.chosen else { return };
        if connections.iter().all(|on| on.id != chosen.id) {
            let other = connections.iter().find(|on| on.carrier == Carrier::Circuit);
            self.chosen = other.map(|on| ChosenCircuit {
                id: on.id,
                is_unmeasured: true,
                ..chosen
            });
        }
    }

    pub(crate) fn on_measured(&mut self, now: Time, id: Id) {
        if let Some(probe) = self.probes.get_mut(&id) {
            probe.end(now);
        }
    }

    /// The circuit that both lanes should use.
    pub(crate) fn chosen(&self) -> Option<Id> {
        self.chosen.map(|chosen| chosen.id)
    }

    pub(crate) const fn is_seeking(&self) -> bool {
        self.seeks_until.is_some()
    }

    pub(crate) fn is_measuring(&self) -> bool {
        !self.probes.is_empty()
    }

    /// The round trip above which the current connection is slow.
    fn rtt_limit(
        &mut self,
        now: Time,
        session: &Session,
        own: PathOutlook,
        current: Connection<Id>,
    ) -> Duration {
        let progress = session.bulk_progress();
        if std::mem::replace(&mut self.bulk_progress, progress) != progress {
            self.bulk_until = now + BULK_MEMORY;
        }

        // Except over QUIC, a measurement waits behind the session's own data.
        let Some(near) = own.relay_rtt else {
            return Duration::MAX;
        };
        if current.carrier == Carrier::Loopback
            || (!current.carrier.is_quic() && now < self.bulk_until)
        {
            return Duration::MAX;
        }

        let far = session.peer_report().outlook.relay_rtt.unwrap_or(near);
        let tolerated = if now < self.tolerated.until {
            self.tolerated.rtt
        } else {
            Duration::ZERO
        };

        (2 * (near + far).max(tolerated)).max(SLOW_MIN)
    }

    fn review_search(
        &mut self,
        now: Time,
        current: Connection<Id>,
        is_lossy: bool,
        connections: &[Connection<Id>],
    ) {
        let Some(until) = self.seeks_until else {
            return;
        };
        let current_rtt = self.least(current.id).unwrap_or_default();

        // The worst sample of a circuit must beat the best one of the current path.
        let circuits = connections
            .iter()
            .filter(|on| on.carrier == Carrier::Circuit);
        let best = circuits
            .filter_map(|on| Some((self.samples(on.id)?.max()?, on.id)))
            .min();

        // Another circuit may be just as lossy. A lossy one closes once there is a better one.
        let escapes_loss = is_lossy && current.carrier != Carrier::Circuit;

        if let Some((rtt, id)) = best
            && (is_faster(rtt, current_rtt)
                || (escapes_loss && rtt < 3 * current_rtt + LOSS_ALLOWANCE))
        {
            self.chosen = Some(ChosenCircuit {
                id,
                rtt,
                is_unmeasured: false,
                needed_at: now,
            });
            self.seeks_until = None;
            self.tolerated = ToleratedPath::default();
        } else if now >= until {
            let pause = PAUSE.after(self.tolerated.pause);
            self.tolerated = ToleratedPath {
                until: now + pause,
                pause,
                rtt: current_rtt,
                is_lossy,
            };
            self.seeks_until = None;
        }
    }

    fn review_return(&mut self, now: Time, direct: Option<Id>) {
        let direct_rtt = direct.and_then(|id| self.least(id));
        let circuit_rtt = self.chosen().and_then(|id| self.least(id));
        if let (Some(chosen), Some(rtt)) = (&mut self.chosen, circuit_rtt) {
            (chosen.rtt, chosen.is_unmeasured) = (rtt, false);
        }

        if let Some(chosen) = &mut self.chosen
            && direct_rtt.is_none_or(|rtt| is_faster(chosen.rtt, rtt))
        {
            chosen.needed_at = now;
        }
        self.chosen
            .take_if(|chosen| now.since(chosen.needed_at) >= RETURN_AFTER);
    }

    fn least(&self, id: Id) -> Option<Duration> {
        self.samples(id)?.min()
    }

    fn samples(&self, id: Id) -> Option<impl Iterator<Item = Duration>> {
        let samples = &self.probes.get(&id)?.samples;

        (samples.len() == SAMPLES).then(|| samples.iter().copied())
    }
}

impl RoundTrips {
    /// Whether to start a measurement.
    fn begin(&mut self, now: Time) -> bool {
        if self
            .sent_at
            .is_some_and(|at| now.since(at) >= PROBE_TIMEOUT)
        {
            self.end(now);
        }

        let is_due = self.sent_at.is_none() && now >= self.due_at;
        if is_due {
            self.sent_at = Some(now);
            self.due_at = now + PROBE_INTERVAL;
        }

        is_due
    }

    fn end(&mut self, now: Time) {
        if let Some(sent_at) = self.sent_at.take() {
            self.samples.push_front(now.since(sent_at));
            self.samples.truncate(SAMPLES);
        }
    }
}

fn is_faster(circuit: Duration, current: Duration) -> bool {
    circuit + GAIN_MIN <= current && 10 * circuit <= 7 * current
}
