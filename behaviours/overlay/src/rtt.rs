//! Cache of measured round-trip times (RTTs).
//!
//! All overlays of a node share the cache, so a peer is measured once for all of them.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, OverlayId, Time};

use opus_model::Position;

/// An unanswered request may be repeated after this time. The probe's own timeout is shorter.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// An unreachable peer is not measured again for this time.
const UNREACHABLE_FOR: Duration = Duration::from_secs(60);

/// Minimum interval between two measurements that count as independent samples of a path.
pub(crate) const SAMPLE_GAP: Duration = Duration::from_secs(60);

/// After a pause of this length the route may have changed, and the sample count restarts.
const SERIES_GAP: Duration = Duration::from_secs(600);

/// Measured RTTs and outstanding measurement requests.
#[derive(Debug)]
pub(crate) struct RttCache {
    max: usize,
    known: BTreeMap<NodeId, Measurement>,
    /// Outstanding requests, with their start time and the requesting overlay.
    requests: BTreeMap<NodeId, (Time, OverlayId)>,
}

#[derive(Debug)]
struct Measurement {
    rtt_us: Option<u32>,
    position: Option<Position>,
    at: Time,
    /// The overlay that requested the measurement; `None` if the peer reported the RTT.
    requester: Option<OverlayId>,
    /// Number of independent samples in the current series.
    samples: u8,
}

impl RttCache {
    /// Creates a cache for at most `max` peers. Overflow: the oldest entry is evicted.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            max,
            known: BTreeMap::new(),
            requests: BTreeMap::new(),
        }
    }

    /// Stores a measurement, whether it was requested or not.
    pub(crate) fn on_measured(
        &mut self,
        now: Time,
        peer: NodeId,
        rtt_us: Option<u32>,
        position: Option<Position>,
    ) {
        let requester = self.requests.remove(&peer).map(|(_, requester)| requester);
        if self.known.len() >= self.max && !self.known.contains_key(&peer) {
            let oldest = self.known.iter().min_by_key(|(_, rtt)| rtt.at);
            if let Some(oldest) = oldest.map(|(&id, _)| id) {
                self.known.remove(&oldest);
            }
        }
        let before = self.known.get(&peer);
        let is_independent = before.is_none_or(|before| before.at + SAMPLE_GAP <= now);
        let in_series = before.filter(|before| before.at + SERIES_GAP > now);
        let samples = in_series.map_or(0, |before| before.samples);
        let measurement = Measurement {
            rtt_us,
            position: position.or_else(|| before?.position),
            at: now,
            requester: before.and_then(|before| before.requester).or(requester),
            samples: samples.saturating_add(u8::from(is_independent)),
        };
        self.known.insert(peer, measurement);
    }

    /// Stores an RTT that the peer has measured. It never replaces or evicts a local measurement.
    pub(crate) fn on_reported(&mut self, now: Time, peer: NodeId, rtt_us: u32) {
        let full = self.known.len() >= self.max && !self.known.contains_key(&peer);
        if full {
            return;
        }
        if self
            .known
            .get(&peer)
            .is_none_or(|measurement| measurement.rtt_us.is_none())
        {
            self.on_measured(now, peer, Some(rtt_us), None);
        }
    }

    /// Records a request to measure `peer`. Returns `false` if one is outstanding, the peer was
    /// recently unreachable, or the table is full.
    pub(crate) fn begin_request(&mut self, now: Time, peer: NodeId, requester: OverlayId) -> bool {
        self.requests
            .retain(|_, &mut (since, _)| since + REQUEST_TIMEOUT > now);
        if self.unreachable(now, peer) || self.requests.contains_key(&peer) {
            return false;
        }
        self.requests.len() < self.max && self.requests.insert(peer, (now, requester)).is_none()
    }

    /// Whether a measurement of `peer` has been outstanding for `time`.
    pub(crate) fn is_overdue(&self, now: Time, peer: NodeId, time: Duration) -> bool {
        let request = self.requests.get(&peer);
        request.is_some_and(|&(since, _)| (time..REQUEST_TIMEOUT).contains(&now.since(since)))
    }

    /// Number of outstanding requests.
    pub(crate) fn outstanding(&self) -> usize {
        self.requests.len()
    }

    /// The last measured RTT, regardless of its age.
    pub(crate) fn get(&self, peer: NodeId) -> Option<u32> {
        self.known.get(&peer)?.rtt_us
    }

    /// The last measured RTT, if it is younger than `age`.
    pub(crate) fn fresh(&self, now: Time, peer: NodeId, age: Duration) -> Option<u32> {
        let rtt = self.known.get(&peer)?;
        rtt.rtt_us.filter(|_| rtt.at + age > now)
    }

    /// Whether `peer` was measured at the request of an overlay other than `overlay`.
    pub(crate) fn is_shared(&self, peer: NodeId, overlay: OverlayId) -> bool {
        let requester = self
            .known
            .get(&peer)
            .and_then(|measurement| measurement.requester);
        requester.is_some_and(|requester| requester != overlay)
    }

    /// Number of independent samples of `peer`, and the time of the last measurement.
    pub(crate) fn samples(&self, peer: NodeId) -> (u8, Time) {
        let measurement = self.known.get(&peer);
        measurement.map_or((0, Time::ZERO), |measurement| {
            (measurement.samples, measurement.at)
        })
    }

    /// The peer's last known network coordinate.
    pub(crate) fn position(&self, peer: NodeId) -> Option<Position> {
        self.known.get(&peer)?.position
    }

    /// Whether a recent measurement of `peer` failed.
    pub(crate) fn unreachable(&self, now: Time, peer: NodeId) -> bool {
        self.known
            .get(&peer)
            .is_some_and(|rtt| rtt.rtt_us.is_none() && rtt.at + UNREACHABLE_FOR > now)
    }

    /// Clears the unreachable mark of a peer that has connected or sent a message.
    pub(crate) fn mark_reachable(&mut self, peer: NodeId) {
        if self
            .known
            .get(&peer)
            .is_some_and(|rtt| rtt.rtt_us.is_none())
        {
            self.known.remove(&peer);
        }
    }
}

#[cfg(test)]
impl RttCache {
    pub(crate) fn state_len(&self) -> usize {
        self.known.len() + self.requests.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_oldest_rtt_when_full() {
        let mut rtts = RttCache::new(2);
        for index in 0..3 {
            let peer = NodeId::from_index(index);
            rtts.on_measured(Time::from_secs(index.into()), peer, Some(index), None);
        }
        assert_eq!(rtts.get(NodeId::from_index(0)), None);
        assert_eq!(rtts.get(NodeId::from_index(2)), Some(2));
        assert_eq!(rtts.known.len(), 2);
    }

    #[test]
    fn only_measurements_by_other_overlays_count_as_shared() {
        let [measured, reported] = [1, 2].map(NodeId::from_index);
        let mut rtts = RttCache::new(8);
        assert!(rtts.begin_request(Time::ZERO, measured, OverlayId(1)));
        rtts.on_measured(Time::ZERO, measured, Some(5), None);
        rtts.on_reported(Time::ZERO, reported, 5);
        assert!(rtts.is_shared(measured, OverlayId(2)) && !rtts.is_shared(measured, OverlayId(1)));
        assert!(!rtts.is_shared(reported, OverlayId(2)));
    }

    #[test]
    fn close_measurements_count_as_one_sample() {
        let peer = NodeId::from_index(1);
        let mut rtts = RttCache::new(8);
        for second in [0, 1, 2, 70] {
            rtts.on_measured(Time::from_secs(second), peer, Some(5), None);
        }
        assert_eq!(rtts.samples(peer), (2, Time::from_secs(70)));
    }

    #[test]
    fn allows_one_outstanding_request_per_peer() {
        let peer = NodeId::from_index(1);
        let mut rtts = RttCache::new(8);
        assert!(rtts.begin_request(Time::ZERO, peer, OverlayId(1)));
        assert!(!rtts.begin_request(Time::from_secs(1), peer, OverlayId(1)));
        rtts.on_measured(Time::from_secs(1), peer, Some(5), None);
        assert!(rtts.begin_request(Time::from_secs(1), peer, OverlayId(1)));
    }

    #[test]
    fn skips_unreachable_peer_until_it_connects() {
        let peer = NodeId::from_index(1);
        let mut rtts = RttCache::new(8);
        rtts.on_measured(Time::ZERO, peer, None, None);
        assert!(!rtts.begin_request(Time::from_secs(59), peer, OverlayId(1)));
        rtts.mark_reachable(peer);
        assert!(rtts.begin_request(Time::from_secs(59), peer, OverlayId(1)));
    }
}
