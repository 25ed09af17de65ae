//! Reachability of this node, derived from the recent dial-backs of `AutoNAT` servers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    time::Duration,
};

use libp2p::{Multiaddr, PeerId};
use opus_core::Time;
use opus_transport::net::addr::ip_of;

/// Number of address blocks whose servers must agree.
pub(super) const BLOCKS_MIN: usize = 2;
/// Maximum number of stored results. Overflow: the oldest is dropped.
const RESULTS_MAX: usize = 32;
/// Older results are ignored. A node is tested about once a minute.
pub(super) const RESULT_AGE_MAX: Duration = Duration::from_secs(600);
/// How long the result of the previous run is valid without a new test. This lets a public node
/// keep its roles across a restart.
const RESTORED_FOR: Duration = Duration::from_secs(300);

/// Whether other nodes can dial this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    /// Directly.
    Yes,
    /// Through a circuit relay.
    Relayed,
    /// Neither directly nor through a relay.
    No,
    /// Too few peers have tested it.
    Unknown,
}

impl Reachability {
    /// The reachability that follows from the tests and the relays.
    pub(super) const fn of(is_public: Option<bool>, is_relayed: bool) -> Self {
        match is_public {
            Some(true) => Self::Yes,
            _ if is_relayed => Self::Relayed,
            Some(false) => Self::No,
            None => Self::Unknown,
        }
    }
}

impl fmt::Display for Reachability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Yes => "yes",
            Self::Relayed => "relayed",
            Self::No => "no",
            Self::Unknown => "unknown",
        })
    }
}

#[derive(Clone, Debug)]
struct DialBack {
    at: Time,
    /// Address block of the server.
    block: IpAddr,
    /// The address at which it reached this node, or `None` if it failed.
    reached: Option<Multiaddr>,
}

/// The address blocks of this node and its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PeerBlocks {
    /// Address block of this node, as others observe it.
    pub(super) own_block: Option<IpAddr>,
    /// Number of other blocks with connected servers.
    pub(super) other_blocks: usize,
}

/// The test results of one stack, and the reachability that follows from them.
#[derive(Debug, Default)]
pub(super) struct DialBacks {
    /// The latest result of each server.
    results: BTreeMap<PeerId, DialBack>,
    /// The last agreed result, and its expiry.
    is_public: Option<(bool, Time)>,
    /// Addresses proven in the previous run. Cleared when new tests agree.
    restored: Vec<Multiaddr>,
}

impl DialBacks {
    /// Records one test. A server in address block `block` dialled this node, and `reached` is the
    /// address that worked, if any. Returns the verdict, if the latest tests agree.
    pub(super) fn record(
        &mut self,
        now: Time,
        server: PeerId,
        block: IpAddr,
        reached: Option<Multiaddr>,
        peers: PeerBlocks,
    ) -> Option<bool> {
        if self.results.len() >= RESULTS_MAX && !self.results.contains_key(&server) {
            let oldest = self.results.iter().min_by_key(|(_, result)| result.at);
            if let Some(peer) = oldest.map(|(peer, _)| *peer) {
                self.results.remove(&peer);
            }
        }
        let at = now;
        self.results.insert(server, DialBack { at, block, reached });
        self.results
            .retain(|_, result| now - result.at <= RESULT_AGE_MAX);
        let is_public = self.agreed(peers)?;
        self.is_public = Some((is_public, now + RESULT_AGE_MAX));
        self.restored.clear();
        Some(is_public)
    }

    /// The result on which the latest tests from different address blocks agree. Servers in this
    /// node's own block may be behind the same router, so they count only if there is no other
    /// block.
    fn agreed(&self, peers: PeerBlocks) -> Option<bool> {
        let needed = peers.other_blocks.clamp(1, BLOCKS_MIN);
        let counts =
            |result: &&DialBack| peers.other_blocks == 0 || Some(result.block) != peers.own_block;
        let mut results: Vec<&DialBack> = self.results.values().filter(counts).collect();
        results.sort_by_key(|result| std::cmp::Reverse(result.at));
        let mut blocks = BTreeSet::new();
        results.retain(|result| blocks.insert(result.block));
        let newest = results.get(..needed)?;
        let first = newest.first()?.reached.is_some();
        let agree = newest.iter().all(|it| it.reached.is_some() == first);
        agree.then_some(first)
    }

    /// Restores the addresses that the previous run proved a few minutes ago.
    pub(super) fn restore(&mut self, now: Time, addresses: Vec<Multiaddr>) {
        if self.is_public.is_none() && !addresses.is_empty() {
            self.is_public = Some((true, now + RESTORED_FOR));
            self.restored = addresses;
        }
    }

    /// Discards the results for an IP address that this node has lost.
    pub(super) fn forget(&mut self, lost: IpAddr) {
        let is_lost = |address: &Multiaddr| ip_of(address) == Some(lost);
        let before = self.results.len() + self.restored.len();
        self.results
            .retain(|_, result| !result.reached.as_ref().is_some_and(is_lost));
        self.restored.retain(|address| !is_lost(address));
        let is_changed = self.results.len() + self.restored.len() < before;
        if is_changed && self.reached_at().next().is_none() {
            self.is_public = None;
        }
    }

    /// The addresses at which servers reached this node.
    pub(super) fn reached_at(&self) -> impl Iterator<Item = &Multiaddr> {
        let results = self.results.values();
        let reached = results.filter_map(|result| result.reached.as_ref());
        reached.chain(&self.restored)
    }

    /// Whether other nodes can dial this one; `None` if unknown.
    pub(super) fn is_public(&self, now: Time) -> Option<bool> {
        let (is_public, until) = self.is_public?;
        (now < until).then_some(is_public)
    }
}

#[cfg(test)]
mod tests {
    use super::{Reachability::*, *};

    const HERE: &str = "/ip4/203.0.113.9/tcp/4801";

    impl DialBacks {
        fn summary(&self, now: Time) -> Reachability {
            Reachability::of(self.is_public(now), false)
        }
    }

    fn block(third: u8) -> IpAddr {
        IpAddr::from([198, 51, third, 0])
    }

    /// Records a test by a new server in the block `third`.
    fn test(reach: &mut DialBacks, second: u64, third: u8, ok: bool) {
        let peers = PeerBlocks {
            own_block: Some(block(0)),
            other_blocks: 3,
        };
        let reached = ok.then(|| HERE.parse().unwrap());
        let at = Time::from_secs(second);
        reach.record(at, PeerId::random(), block(third), reached, peers);
    }

    #[test]
    fn servers_in_two_other_blocks_have_to_agree() {
        let mut reach = DialBacks::default();
        test(&mut reach, 0, 0, true);
        test(&mut reach, 1, 1, true);
        test(&mut reach, 2, 1, true);
        assert_eq!(reach.summary(Time::from_secs(2)), Unknown);
        test(&mut reach, 3, 2, true);
        assert_eq!(reach.summary(Time::from_secs(3)), Yes);
        assert_eq!(reach.summary(Time::from_secs(604)), Unknown);
    }

    #[test]
    fn one_server_suffices_with_only_one_other_block() {
        let peers = PeerBlocks {
            own_block: Some(block(0)),
            other_blocks: 1,
        };
        let mut reach = DialBacks::default();
        reach.record(Time::ZERO, PeerId::random(), block(1), None, peers);
        assert_eq!(reach.summary(Time::ZERO), No);
        assert_eq!(Reachability::of(Some(false), true), Relayed);
    }

    #[test]
    fn changing_the_result_takes_two_new_tests() {
        let mut reach = DialBacks::default();
        test(&mut reach, 0, 1, true);
        test(&mut reach, 1, 2, true);
        test(&mut reach, 60, 3, false);
        assert_eq!(reach.summary(Time::from_secs(60)), Yes);
        test(&mut reach, 120, 1, false);
        assert_eq!(reach.summary(Time::from_secs(120)), No);
    }

    #[test]
    fn losing_an_address_discards_its_results() {
        let mut reach = DialBacks::default();
        test(&mut reach, 0, 1, true);
        test(&mut reach, 1, 2, true);
        reach.forget("203.0.113.10".parse().unwrap());
        assert_eq!(reach.reached_at().count(), 2);
        reach.forget("203.0.113.9".parse().unwrap());
        assert_eq!(reach.summary(Time::from_secs(1)), Unknown);
        assert_eq!(reach.reached_at().count(), 0);
    }

    #[test]
    fn restored_result_expires_after_five_minutes() {
        let mut reach = DialBacks::default();
        reach.restore(Time::ZERO, vec![HERE.parse().unwrap()]);
        assert_eq!(reach.summary(Time::from_secs(299)), Yes);
        assert_eq!(reach.summary(Time::from_secs(300)), Unknown);
        test(&mut reach, 10, 1, false);
        test(&mut reach, 11, 2, false);
        assert_eq!(reach.summary(Time::from_secs(11)), No);
        assert_eq!(reach.reached_at().count(), 0);
    }
}
