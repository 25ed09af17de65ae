//! Detects an identity that runs twice, as on two machines created from one image.
//!
//! Only a common neighbour can notice: it has two connections to one peer. It asks on each for a
//! *token*, in which the process signs its random instance number and the time. If the instances
//! differ, it passes each process the token of the other. Boot counts would not do, because copies
//! start from the same count.
//!
//! A node accepts a token only if its own key signed it for another instance after this process
//! started. An attacker can therefore neither forge a detection nor replay a token from an earlier
//! run.

mod handler;
mod token;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use libp2p::{
    Multiaddr, PeerId,
    core::{Endpoint, transport::PortUse},
    identity::Keypair,
    swarm::{ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, NotifyHandler, ToSwarm},
};
use opus_core::Time;

use self::{
    handler::{Exchanged, Handler},
    token::{Instance, NO_TOKEN, Token},
};

/// A second connection that lasts this long is examined. Most end sooner, or replace a dead one.
const FIRST_WAIT: Duration = Duration::from_secs(3);
/// Interval at which known twins are examined and notified again.
pub const REPEAT: Duration = Duration::from_secs(30);

/// A detected duplicate identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// This node's identity runs in another process too.
    Own,
    /// The identity of this peer runs twice.
    Peer(PeerId),
}

/// Compares the instances behind multiple connections to one peer.
#[derive(Debug)]
pub struct Behaviour {
    instance: Arc<Instance>,
    /// Bounded by the swarm's connection limits.
    peers: BTreeMap<PeerId, Peer>,
    actions: VecDeque<ToSwarm<Event, Token>>,
}

#[derive(Debug, Default)]
struct Peer {
    /// With the token that each has returned in the current examination. Boxed, because
    /// examinations are rare and each map has room for eleven entries.
    connections: BTreeMap<ConnectionId, Option<Box<Token>>>,
    exam: Exam,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Exam {
    /// The connections belong to one process, as far as is known.
    #[default]
    None,
    /// There is a new connection next to others.
    Wanted,
    Due(Time),
    /// Tokens were requested.
    Running,
    /// Twins were found and notified.
    Notified,
}

impl Behaviour {
    /// For the process with the random instance `number`.
    pub fn new(keypair: Keypair, number: u64) -> Self {
        Self {
            instance: Arc::new(Instance::new(keypair, number)),
            peers: BTreeMap::new(),
            actions: VecDeque::new(),
        }
    }

    /// Examines the peers that are due. Call it about once a second.
    pub fn tick(&mut self, now: Time) {
        for (id, peer) in &mut self.peers {
            peer.exam = match peer.exam {
                _ if peer.connections.len() < 2 => Exam::None,
                Exam::Wanted => Exam::Due(now + FIRST_WAIT),
                Exam::Notified => Exam::Due(now + REPEAT),
                Exam::Due(at) if at <= now => {
                    for (connection, token) in &mut peer.connections {
                        *token = None;
                        self.actions.push_back(send(*id, *connection, NO_TOKEN));
                    }
                    Exam::Running
                }
                exam @ (Exam::None | Exam::Due(_) | Exam::Running) => exam,
            };
        }
    }

    fn on_token(&mut self, id: PeerId, connection: ConnectionId, token: Token) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let (Exam::Running, Some(slot)) = (peer.exam, peer.connections.get_mut(&connection)) else {
            return;
        };
        *slot = Some(Box::new(token));
        let mut answered = peer
            .connections
            .iter()
            .filter_map(|(at, it)| Some((*at, *it.as_deref()?)));
        if let Some((other, theirs)) = answered.find(|(_, theirs)| theirs[..8] != token[..8]) {
            peer.exam = Exam::Notified;
            self.actions.extend([
                send(id, connection, theirs),
                send(id, other, token),
                ToSwarm::GenerateEvent(Event::Peer(id)),
            ]);
        }
    }
}

const fn send(peer_id: PeerId, connection: ConnectionId, token: Token) -> ToSwarm<Event, Token> {
    ToSwarm::NotifyHandler {
        peer_id,
        handler: NotifyHandler::One(connection),
        event: token,
    }
}

impl NetworkBehaviour for Behaviour {
    type ConnectionHandler = Handler;
    type ToSwarm = Event;

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(Handler::new(Arc::clone(&self.instance)))
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(Handler::new(Arc::clone(&self.instance)))
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "FromSwarm is non-exhaustive; only connections concern this behaviour"
    )]
    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            FromSwarm::ConnectionEstablished(up) => {
                let peer = self.peers.entry(up.peer_id).or_default();
                peer.connections.insert(up.connection_id, None);
                if matches!(peer.exam, Exam::None | Exam::Running) {
                    peer.exam = Exam::Wanted;
                }
            }
            FromSwarm::ConnectionClosed(closed) if closed.remaining_established == 0 => {
                self.peers.remove(&closed.peer_id);
            }
            FromSwarm::ConnectionClosed(closed) => {
                if let Some(peer) = self.peers.get_mut(&closed.peer_id) {
                    peer.connections.remove(&closed.connection_id);
                }
            }
            _ => {}
        }
    }

    fn on_connection_handler_event(&mut self, peer: PeerId, id: ConnectionId, event: Exchanged) {
        match event {
            Exchanged::Token(token) => self.on_token(peer, id, token),
            Exchanged::Twin => self.actions.push_back(ToSwarm::GenerateEvent(Event::Own)),
        }
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Event, Token>> {
        // The loop polls the swarm after each tick, and the swarm polls after each callback.
        self.actions.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}
