//! A node with only a data plane, and helpers that place it in a tree.

use std::{
    net::Ipv4Addr,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt;
use libp2p::{
    Multiaddr, Swarm,
    identity::Keypair,
    swarm::{self, SwarmEvent, dial_opts::DialOpts},
};
use opus_core::{NodeId, OverlayId, Time};
use opus_model::Class;
use opus_relay::{Command, Config, Forward};
use opus_swarm::{
    Clock,
    frames::{Behaviour, Plane},
};
use opus_transport::{
    data::{Data, SendBatch},
    net::{Guard, addr::Policy, transport},
    traffic::Traffic,
};
use tokio::sync::Notify;

use crate::time::{keep_pace, until};

pub(crate) const OVERLAY: OverlayId = OverlayId(7);
const KEY: [u8; 32] = [9; 32];
/// Time after which a connection  closes. No machine keeps it open here.
const IDLE: Duration = Duration::from_hours(1);
/// Attachment id of the only sink.
const ATT: u32 = 1;

/// The transport that nodes listen on.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Over {
    Tcp,
    Quic,
}

/// How the nodes of a test are connected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) over: Over,
    pub(crate) ip: Ipv4Addr,
    pub(crate) clock: Clock,
    /// Whether the source of a pair dials the sink, instead of the reverse.
    pub(crate) source_dials: bool,
}

pub(crate) fn on_loopback(over: Over) -> Link {
    Link {
        over,
        ip: Ipv4Addr::LOCALHOST,
        clock: keep_pace(),
        source_dials: false,
    }
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    clock: Clock,
    pub(crate) data: Arc<Data>,
    pub(crate) address: Multiaddr,
    /// When notified, the node stops polling its connections.
    pub(crate) freeze: Arc<Notify>,
}

impl Node {
    /// Starts a node. `plane` can wrap its data plane to intercept frames.
    pub(crate) async fn start<P: Plane>(
        link: Link,
        index: u8,
        dial: &[(NodeId, Multiaddr)],
        plane: impl FnOnce(Arc<Data>) -> Arc<P>,
    ) -> Self {
        let keypair = Keypair::ed25519_from_bytes([index + 1; 32]).unwrap();
        let peer = keypair.public().to_peer_id();
        let id = opus_swarm::node_id(&peer).unwrap();
        let core = Forward::new(Config::default(), id);
        let data = Arc::new(Data::new(core, link.clock, Traffic::default()));
        let guard = Guard::new(Policy::Any, &[]);
        let (transport, _) = transport::real(&keypair, None, false, guard).unwrap();
        // Without an executor, stopping the swarm also stops all reads.
        let config = swarm::Config::without_executor().with_idle_connection_timeout(IDLE);
        let behaviour = Behaviour::new(plane(Arc::clone(&data)), id);
        let mut swarm = Swarm::new(transport, behaviour, peer, config);
        let ip = link.ip;
        let listen = match link.over {
            Over::Tcp => format!("/ip4/{ip}/tcp/0"),
            Over::Quic => format!("/ip4/{ip}/udp/0/quic-v1"),
        };
        swarm.listen_on(listen.parse().unwrap()).unwrap();
        let address = loop {
            if let SwarmEvent::NewListenAddr { address, .. } = swarm.select_next_some().await {
                break address;
            }
        };
        for (to, address) in dial {
            let to = DialOpts::peer_id(opus_swarm::peer_id(to));
            swarm
                .dial(to.addresses(vec![address.clone()]).build())
                .unwrap();
        }
        let freeze = Arc::new(Notify::new());
        let frozen = Arc::clone(&freeze);
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    () = frozen.notified() => std::future::pending().await,
                    _event = swarm.select_next_some() => {}
                }
            }
        });
        let timers = Arc::clone(&data);
        tokio::spawn(async move { timers.run().await });
        Self {
            id,
            clock: link.clock,
            data,
            address,
            freeze,
        }
    }

    /// Sets the node's position in the tree of an overlay of `class` with source `source`.
    pub(crate) fn join_tree(
        &self,
        class: Class,
        source: NodeId,
        parent: Option<NodeId>,
        children: &[NodeId],
    ) {
        let overlay = OVERLAY;
        let open = Command::Open {
            overlay,
            class,
            key: KEY,
        };
        let mut commands = vec![open, Command::Root { overlay, source }];
        commands.push(Command::Edges {
            overlay,
            parent,
            children: children.to_vec(),
        });
        if source == self.id {
            commands.push(Command::Source {
                overlay,
                seq_first: 1,
            });
        }
        for command in commands {
            self.data.command(command);
        }
    }

    /// Sets the one-way delay to a neighbour.
    pub(crate) fn measured(&self, peer: NodeId, one_way: Duration) {
        self.data.command(Command::Delay { peer, one_way });
    }

    /// Waits until there is a channel to `peer`.
    pub(crate) async fn until_up(&self, peer: NodeId) {
        let is_up = || self.data.inspect(|core| core.is_up(peer));
        until("a channel is up", is_up).await;
    }

    /// Opens a sink, which records each frame and its latency.
    pub(crate) fn receive(&self) -> Received {
        self.data.open_queue(ATT);
        self.data.command(Command::Sink {
            overlay: OVERLAY,
            att: ATT,
            resume: None,
        });
        let received = Received::default();
        let (taken, data, clock) = (received.clone(), Arc::clone(&self.data), self.clock);
        tokio::spawn(async move {
            let deliveries = data.deliveries(ATT).unwrap();
            while let Some(batch) = deliveries.next(64).await {
                let now = clock.now();
                let mut taken = taken.0.lock().unwrap();
                taken.extend(batch.iter().map(|frame| Arrived::read(now, &frame.data)));
            }
        });
        received
    }

    /// Sends frame `number`, of `length` bytes.
    pub(crate) async fn send(&self, number: u64, length: usize) {
        let frame = [payload(number, self.clock.now(), length)];
        let sent = self.data.send(OVERLAY, 0, SendBatch::of(&frame)).await;
        assert_eq!(sent.unwrap().n, 1);
    }
}

/// Frames in the order of their delivery.
#[derive(Clone, Debug, Default)]
pub(crate) struct Received(pub(crate) Arc<Mutex<Vec<Arrived>>>);

/// A frame with an intact payload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrived {
    pub(crate) number: u64,
    pub(crate) took: Duration,
}

impl Received {
    pub(crate) fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }
}

/// Encodes the frame's number and send time, padded with bytes derived from the number.
fn payload(number: u64, now: Time, length: usize) -> Bytes {
    let mut bytes = [number.to_le_bytes(), now.0.to_le_bytes()].concat();
    bytes.resize(length.max(16), u8::try_from(number % 251).unwrap());
    bytes.into()
}

impl Arrived {
    pub(crate) fn read(now: Time, payload: &Bytes) -> Self {
        let word = |at: usize| u64::from_le_bytes(payload[at..at + 8].try_into().unwrap());
        let (number, sent) = (word(0), Time(word(8)));
        assert_eq!(*payload, self::payload(number, sent, payload.len()));
        let took = now - sent;
        Self { number, took }
    }
}
