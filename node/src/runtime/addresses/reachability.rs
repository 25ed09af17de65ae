//! Reachability: what others found out when they dialled this node, and how long ago.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use libp2p::{Multiaddr, PeerId};
use opus_core::Time;

use crate::net::addr::ip_of;

/// Answers of servers in so many address blocks have to agree.
const BLOCKS_MIN: usize = 2;
/// Most answers kept. Overflow: the oldest goes.
const RESULTS_MAX: usize = 32;
/// An older answer does not count. A node is tested about once a minute.
const RESULT_AGE_MAX: Duration = Duration::from_secs(600);
/// How long the result of the last run holds without a new test: public nodes that restart keep
/// their part in the network.
const RESTORED_FOR: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
struct DialBack {
    at: Time,
    /// Address block of the server.
    block: IpAddr,
    /// Where it reached this node; `None`: nowhere.
    reached: Option<Multiaddr>,
}

/// Where the nodes around this one are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerBlocks {
    /// Address block of this node, as others observe it.
    pub own_block: Option<IpAddr>,
    /// Other blocks in which connected peers are.
    pub other_blocks: usize,
}

/// What is known of this node's reachability.
#[derive(Debug, Default)]
pub struct Reachability {
    /// The newest answer of each server.
    results: BTreeMap<PeerId, DialBack>,
    /// What answers agreed on last, and until when that holds.
    is_public: Option<(bool, Time)>,
    /// Addresses that the last run proved, until tests have a result of their own.
    restored: Vec<Multiaddr>,
    /// Whether a relay leads others here.
    pub is_relayed: bool,
}

impl Reachability {
    /// Takes the result of one test: a server in address block `block` dialled this node, and
    /// reached it at an address or not at all.
    pub fn record(
        &mut self,
        now: Time,
        server: PeerId,
        block: IpAddr,
        reached: Option<Multiaddr>,
        peers: PeerBlocks,
    ) {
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
        if let Some(is_public) = self.agreed(peers) {
            self.is_public = Some((is_public, now + RESULT_AGE_MAX));
            self.restored.clear();
        }
    }

    /// What the newest answers from different address blocks agree on. Servers beside this node may
    /// be behind the same router; one is enough if there is no other block.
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

    /// Believes what the last run of this node found out a few minutes ago.
    pub fn restore(&mut self, now: Time, addresses: Vec<Multiaddr>) {
        if self.is_public.is_none() && !addresses.is_empty() {
            self.is_public = Some((true, now + RESTORED_FOR));
            self.restored = addresses;
        }
    }

    /// This node has lost an IP address: nothing is known of the one that it has now.
    pub fn forget(&mut self, lost: IpAddr) {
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

    /// Where others reached this node.
    pub fn reached_at(&self) -> impl Iterator<Item = &Multiaddr> {
        let results = self.results.values();
        let reached = results.filter_map(|result| result.reached.as_ref());
        reached.chain(&self.restored)
    }

    /// Whether strangers can dial this node, if that is known.
    pub fn is_public(&self, now: Time) -> Option<bool> {
        let (is_public, until) = self.is_public?;
        (now < until).then_some(is_public)
    }

    /// `yes`, `no`, `relayed` or `unknown`.
    pub fn summary(&self, now: Time) -> &'static str {
        match self.is_public(now) {
            Some(true) => "yes",
            _ if self.is_relayed => "relayed",
            Some(false) => "no",
            None => "unknown",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: &str = "/ip4/203.0.113.9/tcp/4801";

    fn block(third: u8) -> IpAddr {
        IpAddr::from([198, 51, third, 0])
    }

    /// A test by a new server in this block.
    fn test(reach: &mut Reachability, second: u64, third: u8, ok: bool) {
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
        let mut reach = Reachability::default();
        test(&mut reach, 0, 0, true);
        test(&mut reach, 1, 1, true);
        test(&mut reach, 2, 1, true);
        assert_eq!(reach.summary(Time::from_secs(2)), "unknown");
        test(&mut reach, 3, 2, true);
        assert_eq!(reach.summary(Time::from_secs(3)), "yes");
        assert_eq!(reach.summary(Time::from_secs(604)), "unknown");
    }

    #[test]
    fn one_server_is_enough_where_all_others_are_in_one_block() {
        let peers = PeerBlocks {
            own_block: Some(block(0)),
            other_blocks: 1,
        };
        let mut reach = Reachability::default();
        reach.record(Time::ZERO, PeerId::random(), block(1), None, peers);
        assert_eq!(reach.summary(Time::ZERO), "no");
        reach.is_relayed = true;
        assert_eq!(reach.summary(Time::ZERO), "relayed");
    }

    #[test]
    fn the_newest_answers_count_and_one_alone_changes_nothing() {
        let mut reach = Reachability::default();
        test(&mut reach, 0, 1, true);
        test(&mut reach, 1, 2, true);
        test(&mut reach, 60, 3, false);
        assert_eq!(reach.summary(Time::from_secs(60)), "yes");
        test(&mut reach, 120, 1, false);
        assert_eq!(reach.summary(Time::from_secs(120)), "no");
    }

    #[test]
    fn a_lost_address_is_forgotten_with_what_it_proved() {
        let mut reach = Reachability::default();
        test(&mut reach, 0, 1, true);
        test(&mut reach, 1, 2, true);
        reach.forget("203.0.113.10".parse().unwrap());
        assert_eq!(reach.reached_at().count(), 2);
        reach.forget("203.0.113.9".parse().unwrap());
        assert_eq!(reach.summary(Time::from_secs(1)), "unknown");
        assert_eq!(reach.reached_at().count(), 0);
    }

    #[test]
    fn the_last_run_is_believed_for_five_minutes() {
        let mut reach = Reachability::default();
        reach.restore(Time::ZERO, vec![HERE.parse().unwrap()]);
        assert_eq!(reach.summary(Time::from_secs(299)), "yes");
        assert_eq!(reach.summary(Time::from_secs(300)), "unknown");
        test(&mut reach, 10, 1, false);
        test(&mut reach, 11, 2, false);
        assert_eq!(reach.summary(Time::from_secs(11)), "no");
        assert_eq!(reach.reached_at().count(), 0);
    }
}
