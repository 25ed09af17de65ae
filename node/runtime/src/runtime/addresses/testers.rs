//! Finds the reachability tests that connected peers can perform, and runs them.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use libp2p::{
    Multiaddr, PeerId,
    autonat::v1::{OutboundProbeError, OutboundProbeEvent, ResponseError},
    swarm::dial_opts::{DialOpts, PeerCondition},
};
use opus_core::{Rng, Time};
use opus_transport::net::addr::{
    Reach, Stack, block_of, ip_of, is_global, port_of, reach_of, without_peer,
};
use rand::seq::{IteratorRandom, SliceRandom};

use super::{
    reachability::{BLOCKS_MIN, RESULT_AGE_MAX},
    stacks::{ReachTest, Stacks, blocks_of},
};
use crate::runtime::{ctx::RuntimeCtx, peers::PeerConnection};

/// Maximum ports in one request.
const PORTS_MAX: usize = 4;
/// Waits after the first, second and later dials for a family without a server. A server that
/// awaits a dial-back refuses a dial. An unused connection soon ends.
const CONNECT_WAITS_S: [u64; 3] = [5, 15, 75];

/// Starts tests, and connects to servers for the address family that has too few.
#[derive(Debug)]
pub(super) struct Testers {
    rng: Rng,
    /// For IPv4 and IPv6.
    dials: [FamilyDials; 2],
}

#[derive(Debug, Default)]
struct FamilyDials {
    last_at: Option<Time>,
    /// Index into [`CONNECT_WAITS_S`].
    repeats: usize,
}

impl Testers {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            rng,
            dials: Default::default(),
        }
    }

    /// `mapped`: the public addresses that the router forwards.
    pub(super) fn poll(
        &mut self,
        ctx: &mut RuntimeCtx,
        stacks: &mut Stacks,
        mapped: impl Iterator<Item = Multiaddr>,
    ) {
        renew_dialled_hosts(ctx);
        let now = ctx.now();
        let mut possible = possible(ctx);
        // Otherwise all nodes would begin with the same server.
        possible.shuffle(&mut self.rng);
        if let Some(test) = stacks.next(now, &possible) {
            // The listener's own port may lead to another node in this home.
            let mut ports: Vec<_> = mapped
                .filter(|at| Stack::of(at) == Some(test.stack))
                .take(PORTS_MAX)
                .collect();
            if ports.is_empty() {
                ports = listeners(ctx, test.stack);
            }
            let autonat = ctx.behaviour().reach.autonat.as_mut();
            if autonat.is_some_and(|it| it.request_test(test.server, ports)) {
                stacks.on_started(now, test);
            }
            return;
        }
        // A new connection would change the family of a test that its server has yet to receive.
        if stacks.has_just_started(now) {
            return;
        }
        for (is_v6, dials) in [false, true].into_iter().zip(&mut self.dials) {
            let wait = match blocks_of(&possible, is_v6).other_blocks {
                0 => Duration::from_secs(CONNECT_WAITS_S[dials.repeats]),
                1..BLOCKS_MIN => RESULT_AGE_MAX,
                _ => continue,
            };
            if dials.last_at.is_none_or(|at| now - at >= wait) && connect(ctx, is_v6, &mut self.rng)
            {
                if dials.last_at.replace(now).is_some() {
                    dials.repeats = (dials.repeats + 1).min(CONNECT_WAITS_S.len() - 1);
                }
                return;
            }
        }
    }
}

/// Handles a step of a test. Returns whether it had a result.
pub(super) fn on_probe(
    ctx: &mut RuntimeCtx,
    stacks: &mut Stacks,
    event: OutboundProbeEvent,
) -> bool {
    let (server, outcome) = match event {
        OutboundProbeEvent::Request { peer, .. } => {
            ctx.behaviour().links.peers.expect_dial_back(peer);
            return false;
        }
        OutboundProbeEvent::Response { peer, address, .. } => (peer, Ok(without_peer(address))),
        OutboundProbeEvent::Error {
            peer: Some(peer),
            error,
            ..
        } => (peer, Err(error)),
        OutboundProbeEvent::Error { peer: None, .. } => return false,
    };
    if outcome.is_err() {
        ctx.behaviour().links.peers.forget_dial_back(server);
    }
    let Some(test) = stacks.on_ended(ctx.now(), server) else {
        return false;
    };
    tracing::debug!(?test, ?outcome, "reachability test finished");
    let has_result = match &outcome {
        Ok(at) => {
            Stack::of(at) == Some(test.stack)
                && ip_of(at).is_some_and(|ip| is_own(ip, &ctx.peers.observed()))
        }
        // Other errors do not depend on this node's reachability.
        Err(error) => matches!(
            error,
            OutboundProbeError::Response(ResponseError::DialError)
        ),
    };
    if has_result {
        stacks.record(ctx.now(), test, outcome.ok(), &possible(ctx));
    }
    has_result
}

/// One listener of `stack` for each port. A server dials them at the IP address it observes.
fn listeners(ctx: &RuntimeCtx, stack: Stack) -> Vec<Multiaddr> {
    let all = ctx.swarm.listeners();
    let own =
        all.filter(|at| Stack::of(at) == Some(stack) && reach_of(at) != Some(Reach::Loopback));
    let by_port: BTreeMap<_, _> = own.map(|at| (port_of(at), at)).collect();
    by_port.into_values().take(PORTS_MAX).cloned().collect()
}

/// All possible tests. A server tests the address family of its newest connection to this node.
fn possible(ctx: &RuntimeCtx) -> Vec<ReachTest> {
    let mut stacks = Stack::ALL.to_vec();
    stacks.retain(|stack| !listeners(ctx, *stack).is_empty());
    let public = ctx
        .swarm
        .listeners()
        .filter(|at| Stack::of(at).is_some() && is_global(at));
    let untranslated: Vec<IpAddr> = public.filter_map(ip_of).filter(IpAddr::is_ipv4).collect();
    let dialled = ctx.guard.dialled_hosts();
    let mut tests = Vec::new();
    for (&server, state) in ctx.peers.iter().filter(|(_, it)| it.is_autonat_server) {
        let ips = state
            .direct()
            .filter_map(|end| ip_of(&remote(ctx, &server, end)?));
        let Some(ip) = ips.last() else {
            continue;
        };
        let observed = state.direct().filter_map(|end| end.observed);
        let own = observed.filter(|own| own.is_ipv6() == ip.is_ipv6()).last();
        if own.is_none() && !state.direct().any(|end| end.is_called_by_name) {
            continue;
        }

        let is_untranslated =
            own.map_or(!untranslated.is_empty(), |own| untranslated.contains(&own));
        for &stack in stacks.iter().filter(|it| it.is_v6 == ip.is_ipv6()) {
            tests.push(ReachTest {
                server,
                stack,
                block: block_of(ip),
                is_nearby: own.is_some_and(|own| block_of(ip) == block_of(own)),
                is_stranger: is_untranslated || !dialled.contains(ip, stack),
            });
        }
    }
    tests
}

/// A connection keeps a router's filter open for as long as it lasts.
fn renew_dialled_hosts(ctx: &RuntimeCtx) {
    let mut dialled = ctx.guard.dialled_hosts();
    for (peer, state) in ctx.peers.iter() {
        for address in state.direct().filter_map(|end| remote(ctx, peer, end)) {
            let host = ip_of(&address).zip(Stack::of(&address));
            if host.is_some_and(|(ip, stack)| dialled.contains(ip, stack)) {
                dialled.insert(&address);
            }
        }
    }
}

/// Dials a connected server over the other address family, so that it can test that one. Returns
/// whether a dial began.
fn connect(ctx: &mut RuntimeCtx, is_v6: bool, rng: &mut Rng) -> bool {
    if !super::swarm::has_family(ctx, is_v6) {
        return false;
    }
    let servers = ctx.peers.iter().filter(|(_, it)| it.is_autonat_server);
    let candidates = servers.filter_map(|(peer, state)| {
        let used = state
            .direct()
            .filter_map(|end| Stack::of(&remote(ctx, peer, end)?));
        let used: Vec<Stack> = used.collect();
        if used.iter().any(|stack| stack.is_v6 == is_v6) {
            return None;
        }
        // One transport alone, so that the server remains a stranger on the other.
        let stack = Stack {
            is_v6,
            ..*used.first()?
        };
        let mut addresses = ctx.book().addresses(peer);
        addresses.retain(|at| is_global(at) && Stack::of(at) == Some(stack));
        (!addresses.is_empty()).then_some((*peer, addresses))
    });
    let Some((peer, addresses)) = candidates.choose(rng) else {
        return false;
    };
    let opts = DialOpts::peer_id(peer).condition(PeerCondition::Always);
    ctx.swarm.dial(opts.addresses(addresses).build()).is_ok()
}

/// The public address of a connection's remote end.
fn remote(ctx: &RuntimeCtx, peer: &PeerId, end: &PeerConnection) -> Option<Multiaddr> {
    Some(ctx.guard.resolve(peer, &end.address)).filter(is_global)
}

/// Whether `ip` belongs to this node. Two peers must observe it, or one if there is only one
/// observer for that address family. The check is needed because a server can claim any address.
/// Peers that have dialled a name observe none, so the test itself has to do.
fn is_own(ip: IpAddr, observed: &BTreeMap<IpAddr, usize>) -> bool {
    let family = observed
        .iter()
        .filter(|(other, _)| other.is_ipv4() == ip.is_ipv4());
    let observers: usize = family.map(|(_, peers)| *peers).sum();
    let peers = observed.get(&ip).copied().unwrap_or(0);
    peers >= observers.min(2)
}
