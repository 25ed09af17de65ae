//! The circuit relay's quota, and its queue of requests.
//!
//! libp2p's own limits cannot change while it runs, and count a renewal as one more reservation, so
//! all holders of a full relay would lose theirs. It also asks a node to accept any number of
//! circuits at once, but drops the requests beyond ten without freeing their places.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use libp2p::{
    Multiaddr, PeerId, relay,
    swarm::{
        ConnectionId, FromSwarm, NetworkBehaviour, NotifyHandler, THandlerInEvent,
        THandlerOutEvent, ToSwarm, derive_prelude::Either,
    },
};
use opus_site::circuits::RelayQuota;
use web_time::Instant;

use super::{Corrected, Correction, Output};
use crate::net::{addr::is_relayed, circuit_dials::REQUESTS_MAX};

/// Longest wait of a request, after which its dial has timed out. libp2p's client would drop its
/// reservation after a minute without a reply.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The messages of the relay's handler, whose module is private.
type HandlerCommand = <THandlerInEvent<relay::Behaviour> as LeftSide>::Left;
type HandlerEvent = <THandlerOutEvent<relay::Behaviour> as LeftSide>::Left;

/// The use of a circuit relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RelayLoad {
    /// Its limits.
    pub quota: RelayQuota,
    /// Nodes with a reservation.
    pub members: usize,
    /// Open and requested circuits.
    pub circuits: usize,
    /// Reservations and circuits that the quota has refused since the start.
    pub refusals: u64,
    /// Circuits since the start that failed because their member had too many.
    pub overflows: u64,
}

/// The state of the relay, shared with its rate limiters.
#[derive(Clone, Debug, Default)]
pub struct BoundedRelay(Arc<Mutex<RelayState>>);

#[derive(Debug, Default)]
struct RelayState {
    quota: RelayQuota,
    refusals: u64,
    overflows: u64,
    reservations: BTreeMap<ConnectionId, PeerId>,
    /// The connection whose event the relay handles. libp2p does not pass it to rate limiters.
    current: Option<ConnectionId>,
    /// The callers of the open circuits to each node.
    circuits: BTreeMap<PeerId, Vec<PeerId>>,
    /// By the connection to the called node. The quota of circuits bounds them.
    queues: BTreeMap<ConnectionId, RequestQueue>,
}

/// The requests for circuits to one node.
#[derive(Debug)]
struct RequestQueue {
    peer: PeerId,
    waiting: VecDeque<WaitingRequest>,
    unanswered: usize,
}

#[derive(Debug)]
struct WaitingRequest {
    since: Instant,
    output: Output<relay::Behaviour>,
}

impl BoundedRelay {
    /// A relay within the default quota, which replaces the counts in `config`.
    pub fn relay(me: PeerId, mut config: relay::Config) -> Corrected<Self> {
        config.max_reservations = usize::MAX;
        config.max_circuits = usize::MAX;
        config.max_circuits_per_peer = RelayQuota::CIRCUITS_PER_PEER;

        // As the last limiters, these see only requests that all others have admitted.
        let correction = Self::default();
        let (members, circuits) = (correction.clone(), correction.clone());
        let admit_member = move |peer, _: &Multiaddr, _| members.state().admit_member(peer);
        let admit_circuit = move |_, _: &Multiaddr, _| circuits.state().admit_circuit();
        config
            .reservation_rate_limiters
            .push(Box::new(admit_member));
        config
            .circuit_src_rate_limiters
            .push(Box::new(admit_circuit));

        Corrected::new(relay::Behaviour::new(me, config), correction)
    }

    fn state(&self) -> MutexGuard<'_, RelayState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Corrected<BoundedRelay> {
    /// Applies `quota` to new members and circuits.
    pub fn set_quota(&mut self, quota: RelayQuota) {
        self.correction.state().quota = quota;
    }

    /// The current use of the relay.
    pub fn load(&self) -> RelayLoad {
        let state = self.correction.state();
        RelayLoad {
            quota: state.quota,
            members: state.members().len(),
            circuits: state.circuit_count(),
            refusals: state.refusals,
            overflows: state.overflows,
        }
    }
}

impl Correction for BoundedRelay {
    type Inner = relay::Behaviour;
    type Handler = libp2p::swarm::THandler<Self::Inner>;

    /// Hides relayed connections. The relay gives them a dummy handler, but sends each change of
    /// its status to all connections that it knows, and a dummy handler then panics.
    fn passes_event(&mut self, _: &mut Self::Inner, event: FromSwarm<'_>) -> bool {
        if let FromSwarm::ConnectionClosed(down) = event {
            let mut state = self.state();
            state.reservations.remove(&down.connection_id);
            state.queues.remove(&down.connection_id);
            if down.remaining_established == 0 {
                state.forget_circuits(down.peer_id);
            }
            return !down.endpoint.is_relayed();
        }
        // The relay would offer its own circuits to its holders, but circuits cannot be nested.
        if let FromSwarm::ExternalAddrConfirmed(confirmed) = event {
            return !is_relayed(confirmed.addr);
        }
        !matches!(event, FromSwarm::ConnectionEstablished(up) if up.endpoint.is_relayed())
    }

    fn before_handler_event(
        &mut self,
        _: &mut Self::Inner,
        _: PeerId,
        id: ConnectionId,
        event: &THandlerOutEvent<Self::Inner>,
    ) {
        let mut state = self.state();
        state.current = Some(id);

        let is_answer = matches!(
            event,
            Either::Left(
                HandlerEvent::OutboundConnectNegotiated { .. }
                    | HandlerEvent::OutboundConnectNegotiationFailed { .. }
            )
        );
        if is_answer && let Some(queue) = state.queues.get_mut(&id) {
            queue.unanswered = queue.unanswered.saturating_sub(1);
            if queue.unanswered == 0 && queue.waiting.is_empty() {
                state.queues.remove(&id);
            }
        }
    }

    fn passes_output(&mut self, _: &mut Self::Inner, output: &Output<Self::Inner>) -> bool {
        if let ToSwarm::GenerateEvent(event) = output {
            self.state().on_event(event);
        }

        !matches!(
            output,
            ToSwarm::NotifyHandler {
                event: Either::Left(HandlerCommand::NegotiateOutboundConnect { .. }),
                ..
            }
        )
    }

    fn withhold(&mut self, request: Output<Self::Inner>) {
        let ToSwarm::NotifyHandler {
            peer_id,
            handler: NotifyHandler::One(connection),
            ..
        } = request
        else {
            return;
        };

        let mut state = self.state();
        let queue = state.queues.entry(connection).or_insert(RequestQueue {
            peer: peer_id,
            waiting: VecDeque::new(),
            unanswered: 0,
        });
        queue.waiting.push_back(WaitingRequest {
            since: Instant::now(),
            output: request,
        });
    }

    fn release(&mut self) -> Option<Output<Self::Inner>> {
        let state = &mut *self.state();
        let queue = state.queues.values_mut().find(|queue| {
            !queue.waiting.is_empty()
                && queue.unanswered < REQUESTS_MAX
                && circuits_of(&state.circuits, queue.peer) < RelayQuota::CIRCUITS_PER_PEER
        })?;

        queue.unanswered += 1;
        queue.waiting.pop_front().map(|request| request.output)
    }

    /// Drops the requests that have waited too long. libp2p frees their places if they pass for
    /// circuits that have closed.
    fn on_idle(&mut self, inner: &mut Self::Inner) {
        let state = &mut *self.state();
        for queue in state.queues.values_mut() {
            let expired = queue
                .waiting
                .partition_point(|request| request.since.elapsed() >= WAIT_MAX);
            if expired > 0
                && circuits_of(&state.circuits, queue.peer) >= RelayQuota::CIRCUITS_PER_PEER
            {
                state.overflows += expired as u64;
            }

            for request in queue.waiting.drain(..expired) {
                if let ToSwarm::NotifyHandler { event, .. } = request.output
                    && let Either::Left(HandlerCommand::NegotiateOutboundConnect {
                        circuit_id,
                        src_peer_id,
                        src_connection_id,
                        ..
                    }) = event
                {
                    state
                        .circuits
                        .entry(queue.peer)
                        .or_default()
                        .push(src_peer_id);
                    let closed = HandlerEvent::CircuitClosed {
                        circuit_id,
                        dst_peer_id: queue.peer,
                        error: None,
                    };
                    inner.on_connection_handler_event(
                        src_peer_id,
                        src_connection_id,
                        Either::Left(closed),
                    );
                }
            }
        }
    }
}

impl RelayState {
    fn admit_member(&mut self, peer: PeerId) -> bool {
        let members = self.members();
        let is_admitted = members.contains(&peer) || members.len() < self.quota.members;

        if is_admitted && let Some(connection) = self.current {
            self.reservations.insert(connection, peer);
        }
        self.refusals += u64::from(!is_admitted);
        is_admitted
    }

    fn admit_circuit(&mut self) -> bool {
        let is_admitted = self.circuit_count() < self.quota.circuits;
        self.refusals += u64::from(!is_admitted);
        is_admitted
    }

    fn on_event(&mut self, event: &relay::Event) {
        if let relay::Event::ReservationTimedOut { src_peer_id } = event {
            self.reservations.retain(|_, peer| peer != src_peer_id);
        } else if let relay::Event::CircuitReqAccepted {
            src_peer_id,
            dst_peer_id,
        } = event
        {
            self.circuits
                .entry(*dst_peer_id)
                .or_default()
                .push(*src_peer_id);
        } else if let relay::Event::CircuitClosed {
            src_peer_id,
            dst_peer_id,
            ..
        } = event
            && let Some(callers) = self.circuits.get_mut(dst_peer_id)
            && let Some(index) = callers.iter().position(|caller| caller == src_peer_id)
        {
            callers.swap_remove(index);
        }
    }

    fn forget_circuits(&mut self, gone: PeerId) {
        self.circuits.retain(|&called, callers| {
            callers.retain(|&caller| caller != gone);
            called != gone && !callers.is_empty()
        });
    }

    fn members(&self) -> BTreeSet<&PeerId> {
        self.reservations.values().collect()
    }

    fn circuit_count(&self) -> usize {
        let requested = self
            .queues
            .values()
            .map(|queue| queue.waiting.len() + queue.unanswered);
        self.circuits.values().map(Vec::len).chain(requested).sum()
    }
}

/// The circuits to and from `peer`. Both take substreams of its connection, such as those of a
/// replica that also dials its clients back.
fn circuits_of(circuits: &BTreeMap<PeerId, Vec<PeerId>>, peer: PeerId) -> usize {
    let outgoing = circuits
        .values()
        .flatten()
        .filter(|&&caller| caller == peer);
    circuits.get(&peer).map_or(0, Vec::len) + outgoing.count()
}

/// Names the left type of an [`Either`].
trait LeftSide {
    type Left;
}

impl<L, R> LeftSide for Either<L, R> {
    type Left = L;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn circuits_count_for_both_ends() {
        let [replica, client, other] = [(); 3].map(|()| PeerId::random());
        let circuits = [(replica, vec![client, other]), (client, vec![replica])].into();
        assert_eq!(
            [replica, client, other].map(|peer| circuits_of(&circuits, peer)),
            [3, 2, 1]
        );
    }
}
