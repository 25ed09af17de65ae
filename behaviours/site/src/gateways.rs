//! Several gateways for one name: their answers in DNS, and their turns at the authority.
//!
//! Each gateway sends its [`GatewayState`] to the peers that its operator has named, and accepts
//! only theirs. A healthy one answers with its own addresses, so the resolver's choice of a name
//! server is also the choice of a gateway.
//!
//! All present the challenge with the lowest ticket, and a ticket is higher than any seen before.
//! An order proceeds when every live peer presents its challenge.
//!
//! Source: Opus 3.4 (request routing); Ricart and Agrawala 1981 (mutual exclusion).

use core::net::IpAddr;
use std::{collections::BTreeMap, time::Duration};

use opus_core::{Limits, Malformed, NodeId, Time, Wire};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;

/// Interval at which an unchanged state is sent.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum addresses of a gateway.
pub const ADDRESSES_MAX: usize = 8;
/// Maximum names in one message.
pub const NAMES_MAX: usize = 32;
/// A peer counts as dead after this silence. With a TTL of 20 s, visitors leave it within 30 s.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// The upload that a gateway offers while its line is unknown, bytes per second: 100 Mbit/s.
const SPARE_UNKNOWN: u64 = 12_500_000;

/// The message of the protocol `gateway`: the sender's state for each name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayReport(pub Vec<(String, GatewayState)>);

/// The state of one gateway for one name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayState {
    health: GatewayHealth,
    /// The ticket and the challenge of its pending order.
    claim: Option<(u64, ByteArray<32>)>,
    presented: Option<ByteArray<32>>,
}

/// Whether and where a gateway takes visitors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayHealth {
    /// At most [`ADDRESSES_MAX`].
    pub addresses: Vec<IpAddr>,
    /// Whether it has the content and a certificate, and does not drain.
    pub can_serve: bool,
    /// Its unused upload, bytes per second. 0 if it is full.
    pub spare: u64,
}

/// The gateways of one name, as one of them knows them.
#[derive(Debug)]
pub struct GatewayGroup {
    me: NodeId,
    own: GatewayState,
    /// Each named peer: its last state, and the time of that or of its naming.
    peers: BTreeMap<NodeId, (Time, Option<GatewayState>)>,
}

impl GatewayGroup {
    /// A group without peers.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            own: GatewayState::default(),
            peers: BTreeMap::new(),
        }
    }

    /// Sets the nodes that the operator has named, which may include this one.
    pub fn set_peers(&mut self, now: Time, named: &[NodeId]) {
        self.peers.retain(|peer, _| named.contains(peer));
        for &peer in named.iter().filter(|&&peer| peer != self.me) {
            self.peers.entry(peer).or_insert((now, None));
        }
    }

    /// Records the state of a named peer.
    pub fn on_state(&mut self, now: Time, from: NodeId, state: GatewayState) {
        if let Some(known) = self.peers.get_mut(&from) {
            *known = (now, Some(state));
        }
    }

    /// Takes this gateway's health and its pending challenge. Returns the state for its peers.
    pub fn update(
        &mut self,
        now: Time,
        health: GatewayHealth,
        challenge: Option<[u8; 32]>,
    ) -> &GatewayState {
        self.own.health = health;
        if self.own.claim.map(|(_, own)| *own) != challenge {
            let tickets = self.live(now).filter_map(|(_, state)| Some(state.claim?.0));
            let ticket = tickets.max().unwrap_or(0).saturating_add(1);
            self.own.claim = challenge.map(|challenge| (ticket, challenge.into()));
        }

        let first = self.live(now).filter_map(|(_, state)| state.claim).min();
        self.own.presented = first.map(|(_, challenge)| challenge);
        &self.own
    }

    /// The challenge to present.
    pub fn presented(&self) -> Option<[u8; 32]> {
        self.own.presented.map(ByteArray::into_array)
    }

    /// Whether all live peers present it too. A new peer first gets the time to answer.
    pub fn is_unanimous(&self, now: Time) -> bool {
        self.peers.values().all(|(at, state)| {
            now.since(*at) >= SILENCE_MAX
                || state
                    .as_ref()
                    .is_some_and(|state| state.presented == self.own.presented)
        })
    }

    /// The named peers.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.keys().copied()
    }

    /// A peer that is down, or that has not named this node.
    pub fn silent_peer(&self, now: Time) -> Option<NodeId> {
        self.peers()
            .find(|peer| now.since(self.peers[peer].0) >= SILENCE_MAX)
    }

    /// Whether another gateway can take the visitors.
    pub fn has_successor(&self, now: Time) -> bool {
        self.live(now)
            .any(|(node, state)| node != self.me && state.health.can_serve)
    }

    /// The last known addresses of all gateways, which are also the name servers.
    pub fn servers(&self) -> impl Iterator<Item = (NodeId, &[IpAddr])> {
        let peers = self.peers.iter().map(|(&node, (_, state))| {
            (
                node,
                state
                    .as_ref()
                    .map_or(&[][..], |state| &state.health.addresses),
            )
        });
        [(self.me, &self.own.health.addresses[..])]
            .into_iter()
            .chain(peers)
    }

    /// The addresses for a visitor. `random` is uniform.
    pub fn answer(&self, now: Time, random: u64) -> &[IpAddr] {
        let own = &self.own.health;
        if own.can_serve && own.spare > 0 {
            return &own.addresses;
        }

        // A full gateway is still better than one that cannot serve.
        let weight = |health: &GatewayHealth| match health.spare {
            _ if !health.can_serve => 0,
            0 => u64::from(!own.can_serve),
            spare => spare.min(u32::MAX.into()),
        };
        let all = || self.live(now).map(|(_, state)| &state.health);
        let mut point = random % all().map(weight).sum::<u64>().max(1);
        for health in all() {
            match point.checked_sub(weight(health)) {
                Some(rest) => point = rest,
                None => return &health.addresses,
            }
        }
        &own.addresses
    }

    /// This gateway, and the peers that have reported recently.
    fn live(&self, now: Time) -> impl Iterator<Item = (NodeId, &GatewayState)> {
        let peers = self
            .peers
            .iter()
            .filter(move |(_, (at, _))| now < *at + SILENCE_MAX);
        let peers = peers.filter_map(|(&node, (_, state))| Some((node, state.as_ref()?)));
        [(self.me, &self.own)].into_iter().chain(peers)
    }
}

/// The unused part of a line, which is full at 90 %. All values are bytes per second.
pub fn spare_upload(capacity: Option<u64>, used: u64) -> u64 {
    capacity.map_or(SPARE_UNKNOWN, |capacity| {
        (capacity / 10 * 9).saturating_sub(used)
    })
}

impl Wire for GatewayReport {
    const LIMITS: Limits = Limits {
        bytes: 32 << 10,
        depth: 8,
        items: 8_192,
        text_keys: true,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        self.0.truncate(NAMES_MAX);
        for (_, state) in &mut self.0 {
            state.health.addresses.truncate(ADDRESSES_MAX);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{
        Seed, codec,
        testing::{node, test_seed},
    };
    use rand::RngExt as _;

    use super::*;

    fn group(index: u8) -> GatewayGroup {
        let mut group = GatewayGroup::new(node(index.into()));
        group.set_peers(Time::ZERO, &[0, 1, 2].map(node));
        group
    }

    fn health(index: u8, can_serve: bool, spare: u64) -> GatewayHealth {
        GatewayHealth {
            addresses: vec![[192, 0, 2, index].into()],
            can_serve,
            spare,
        }
    }

    #[test]
    fn only_a_full_or_failing_gateway_names_its_live_peers() {
        let mut own = group(0);
        // Node 3 is a stranger.
        for (index, spare) in [(1, 1), (2, 3), (3, 99)] {
            let state = group(index)
                .update(Time::ZERO, health(index, true, spare), None)
                .clone();
            own.on_state(Time::ZERO, node(index.into()), state);
        }

        for (now_s, can_serve, used, expected) in [
            (1, true, 89, [0; 4]),
            (1, true, 90, [1, 2, 2, 2]),
            (1, false, 0, [1, 2, 2, 2]),
            (5, false, 0, [0; 4]),
        ] {
            let now = Time::from_secs(now_s);
            own.update(
                now,
                health(0, can_serve, spare_upload(Some(100), used)),
                None,
            );
            assert_eq!(
                [0, 1, 2, 3].map(|random| own.answer(now, random)[0]),
                expected.map(|index| IpAddr::from([192, 0, 2, index]))
            );
        }
    }

    #[test]
    fn all_present_a_challenge_throughout_its_validation() {
        for seed in 0..50 {
            let mut rng = Seed::new(test_seed(seed)).rng();
            let mut groups = [0, 1, 2].map(group);
            let starts = [(); 3].map(|()| rng.random_range(0..30));
            let mut steps_left = [10; 3];

            for step in 0..2_000 {
                let index = rng.random_range(0..3_u8);
                let at = usize::from(index);
                let challenge = (step >= starts[at] && steps_left[at] > 0).then_some([index; 32]);
                let state = groups[at]
                    .update(Time::ZERO, health(index, true, 1), challenge)
                    .clone();
                groups[rng.random_range(0..3)].on_state(Time::ZERO, node(index.into()), state);

                let may_begin =
                    groups[at].presented() == challenge && groups[at].is_unanimous(Time::ZERO);
                if challenge.is_some() && (may_begin || steps_left[at] < 10) {
                    assert!(
                        groups.iter().all(|group| group.presented() == challenge),
                        "seed {seed}"
                    );
                    steps_left[at] -= 1;
                }
            }
            assert_eq!(steps_left, [0; 3]);
        }
    }

    #[test]
    fn largest_report_decodes() {
        let health = GatewayHealth {
            addresses: vec![[255_u8; 16].into(); ADDRESSES_MAX],
            can_serve: true,
            spare: u64::MAX,
        };
        let state = group(0).update(Time::ZERO, health, Some([1; 32])).clone();
        let report = GatewayReport(vec![("a".repeat(253), state); NAMES_MAX]);
        assert_eq!(
            codec::decode_wire::<GatewayReport>(&codec::encode(&report)).unwrap(),
            report
        );
    }
}
