//! Cache of measured round-trip times (RTTs).
//!
//! All overlays of a node share the cache, so a peer is measured once for all of them.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, OverlayId, Time};

use opus_model::Position;

/// An unanswered request may be repeated after this time. The probe's own timeout is shorter.
const OPEN: Duration = Duration::from_secs(15);
/// An unreachable peer is not measured again for this time.
const UNREACHABLE: Duration = Duration::from_secs(60);

/// Minimum interval between two measurements that count as independent samples of a path.
pub(crate) const APART: Duration = Duration::from_secs(60);

/// After a pause of this length the route may have changed, and the sample count restarts.
const SERIES: Duration = Duration::from_secs(600);

/// Measured RTTs and outstanding measurement requests.
#[derive(Debug)]
pub(crate) struct Rtts {
    max: usize,
    known: BTreeMap<NodeId, Path>,
    /// Outstanding requests, with their start time and the requesting overlay.
    open: BTreeMap<NodeId, (Time, OverlayId)>,
}

#[derive(Debug)]
struct Path {
    rtt_us: Option<u32>,
    position: Option<Position>,
    at: Time,
    /// The overlay that requested the measurement; `None` if the peer reported the RTT.
    asker: Option<OverlayId>,
    /// Number of independent samples in the current series.
    checks: u8,
}

impl Rtts {
    /// Creates a cache for at most `max` peers. Overflow: the oldest entry is evicted.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            max,
            known: BTreeMap::new(),
            open: BTreeMap::new(),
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
        let asker = self.open.remove(&peer).map(|(_, asker)| asker);
        if self.known.len() >= self.max && !self.known.contains_key(&peer) {
            let oldest = self.known.iter().min_by_key(|(_, rtt)| rtt.at);
            if let Some(oldest) = oldest.map(|(&id, _)| id) {
                self.known.remove(&oldest);
            }
        }
        let before = self.known.get(&peer);
        let apart = before.is_none_or(|before| before.at + APART <= now);
        let lately = before.filter(|before| before.at + SERIES > now);
        let checks = lately.map_or(0, |before| before.checks);
        let path = Path {
            rtt_us,
            position: position.or_else(|| before?.position),
            at: now,
            asker: before.and_then(|before| before.asker).or(asker),
            checks: checks.saturating_add(u8::from(apart)),
        };
        self.known.insert(peer, path);
    }

    /// Stores an RTT that the peer has measured. It never replaces or evicts a local measurement.
    pub(crate) fn on_told(&mut self, now: Time, peer: NodeId, rtt_us: u32) {
        let full = self.known.len() >= self.max && !self.known.contains_key(&peer);
        if full {
            return;
        }
        if self
            .known
            .get(&peer)
            .is_none_or(|path| path.rtt_us.is_none())
        {
            self.on_measured(now, peer, Some(rtt_us), None);
        }
    }

    /// Records a request to measure `peer`. Returns `false` if one is outstanding, the peer was
    /// recently unreachable, or the table is full.
    pub(crate) fn open(&mut self, now: Time, peer: NodeId, asker: OverlayId) -> bool {
        self.open.retain(|_, &mut (since, _)| since + OPEN > now);
        if self.unreachable(now, peer) || self.open.contains_key(&peer) {
            return false;
        }
        self.open.len() < self.max && self.open.insert(peer, (now, asker)).is_none()
    }

    /// Number of outstanding requests.
    pub(crate) fn open_len(&self) -> usize {
        self.open.len()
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
    pub(crate) fn is_gift(&self, peer: NodeId, overlay: OverlayId) -> bool {
        let asker = self.known.get(&peer).and_then(|path| path.asker);
        asker.is_some_and(|asker| asker != overlay)
    }

    /// Number of independent samples of `peer`, and the time of the last measurement.
    pub(crate) fn checks(&self, peer: NodeId) -> (u8, Time) {
        let path = self.known.get(&peer);
        path.map_or((0, Time::ZERO), |path| (path.checks, path.at))
    }

    /// The peer's last known network coordinate.
    pub(crate) fn position(&self, peer: NodeId) -> Option<Position> {
        self.known.get(&peer)?.position
    }

    /// Whether a recent measurement of `peer` failed.
    pub(crate) fn unreachable(&self, now: Time, peer: NodeId) -> bool {
        self.known
            .get(&peer)
            .is_some_and(|rtt| rtt.rtt_us.is_none() && rtt.at + UNREACHABLE > now)
    }

    /// Clears the unreachable mark of a peer that has connected or sent a message.
    pub(crate) fn on_heard(&mut self, peer: NodeId) {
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
impl Rtts {
    pub(crate) fn state_len(&self) -> usize {
        self.known.len() + self.open.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_oldest_rtt_when_full() {
        let mut rtts = Rtts::new(2);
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
        let mut rtts = Rtts::new(8);
        assert!(rtts.open(Time::ZERO, measured, OverlayId(1)));
        rtts.on_measured(Time::ZERO, measured, Some(5), None);
        rtts.on_told(Time::ZERO, reported, 5);
        assert!(rtts.is_gift(measured, OverlayId(2)) && !rtts.is_gift(measured, OverlayId(1)));
        assert!(!rtts.is_gift(reported, OverlayId(2)));
    }

    #[test]
    fn close_measurements_count_as_one_sample() {
        let peer = NodeId::from_index(1);
        let mut rtts = Rtts::new(8);
        for second in [0, 1, 2, 70] {
            rtts.on_measured(Time::from_secs(second), peer, Some(5), None);
        }
        assert_eq!(rtts.checks(peer), (2, Time::from_secs(70)));
    }

    #[test]
    fn allows_one_outstanding_request_per_peer() {
        let peer = NodeId::from_index(1);
        let mut rtts = Rtts::new(8);
        assert!(rtts.open(Time::ZERO, peer, OverlayId(1)));
        assert!(!rtts.open(Time::from_secs(1), peer, OverlayId(1)));
        rtts.on_measured(Time::from_secs(1), peer, Some(5), None);
        assert!(rtts.open(Time::from_secs(1), peer, OverlayId(1)));
    }

    #[test]
    fn skips_unreachable_peer_until_it_connects() {
        let peer = NodeId::from_index(1);
        let mut rtts = Rtts::new(8);
        rtts.on_measured(Time::ZERO, peer, None, None);
        assert!(!rtts.open(Time::from_secs(59), peer, OverlayId(1)));
        rtts.on_heard(peer);
        assert!(rtts.open(Time::from_secs(59), peer, OverlayId(1)));
    }
}
