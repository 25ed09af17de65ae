//! The peers of this network that were turned away because they have another wire.

use std::time::Duration;

use opus_core::{BoundedMap, NodeId, Time, wire};
use opus_transport::net::{book::BACKOFF_MAX, greeting};

/// Peers that are remembered: more than a network's server carries. Overflow: the new one is not.
const PEERS_MAX: usize = 1_024;

/// Both nodes retry after [`BACKOFF_MAX`], so a peer that misses two attempts is gone or upgraded.
const LIFETIME: Duration = BACKOFF_MAX.saturating_mul(3);

/// What divides a peer from this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherWire {
    /// Whether the peer has the higher number.
    pub is_newer: bool,
    /// The peer's version of Opus, if it states a plausible one.
    pub version: Option<String>,
}

/// Each such peer, with the time of its last connection.
#[derive(Debug)]
pub(super) struct OtherWires(BoundedMap<NodeId, (Time, OtherWire)>);

impl OtherWire {
    pub(super) fn new(number: u8, agent: &str) -> Self {
        Self {
            is_newer: number > wire::NUMBER,
            version: greeting::version_of(agent).map(str::to_owned),
        }
    }

    /// Returns the cause and the remedy, for the peer called `name`.
    pub fn explain(&self, name: &str) -> (String, String) {
        let (age, whom) = if self.is_newer {
            ("a newer version", "this node")
        } else {
            ("an older version", "it")
        };
        let version = self.version.as_deref().unwrap_or(age);
        let fix = format!(
            "the two cannot connect until both run the newer version; this node runs {}. Upgrade \
             remote machines first, then servers, and your own machine last",
            env!("CARGO_PKG_VERSION")
        );
        (format!("{name} runs {version}; upgrade {whom}"), fix)
    }
}

impl Default for OtherWires {
    fn default() -> Self {
        Self(BoundedMap::new(PEERS_MAX))
    }
}

impl OtherWires {
    /// Records a peer. Returns whether this is news.
    pub(super) fn insert(&mut self, now: Time, peer: NodeId, other: OtherWire) -> bool {
        self.0.retain(|_, (at, _)| now.since(*at) < LIFETIME);
        self.0.insert(peer, (now, other)) == Ok(None)
    }

    /// Forgets a peer that has come back with this node's wire.
    pub(super) fn remove(&mut self, peer: NodeId) {
        self.0.remove(&peer);
    }

    pub(super) fn iter(&self, now: Time) -> impl Iterator<Item = (NodeId, &OtherWire)> {
        let recent = self
            .0
            .iter()
            .filter(move |(_, (at, _))| now.since(*at) < LIFETIME);
        recent.map(|(peer, (_, other))| (*peer, other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_named_while_it_retries_and_until_it_upgrades() {
        let (peer, old) = (NodeId::from_index(1), OtherWire::new(1, "opus-node/0.4.0"));
        let mut others = OtherWires::default();
        assert!(others.insert(Time::ZERO, peer, old.clone()));
        assert!(!others.insert(Time::from_secs(60), peer, old.clone()));

        assert_eq!(others.iter(Time::from_secs(239)).next(), Some((peer, &old)));
        assert_eq!(others.iter(Time::from_secs(240)).next(), None);
        others.remove(peer);
        assert_eq!(others.iter(Time::from_secs(61)).next(), None);
    }

    #[test]
    fn cause_names_the_node_to_upgrade() {
        let cause = |number, agent| OtherWire::new(number, agent).explain("nas").0;
        assert_eq!(cause(1, "opus-node/0.4.0"), "nas runs 0.4.0; upgrade it");
        assert_eq!(
            cause(wire::NUMBER + 1, "?"),
            "nas runs a newer version; upgrade this node"
        );
    }
}
