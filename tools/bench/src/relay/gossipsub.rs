//! The gossipsub side, over TCP with Noise and yamux. By default, the source signs messages and
//! every server verifies them.
//!
//! The programs run inside the first and last server without a socket, as is usual for a library.
//! Queue timeouts are raised so that no frame is dropped.

use std::time::Duration;

use anyhow::{Context, bail};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use libp2p::{
    Multiaddr, Swarm, SwarmBuilder, gossipsub,
    gossipsub::{Behaviour, ConfigBuilder, Event, IdentTopic, MessageAuthenticity, PublishError},
    noise,
    swarm::SwarmEvent,
    tcp, yamux,
};
use tokio::sync::{mpsc, oneshot};

use super::{
    host::Host,
    line::{Line, Publisher, Subscriber},
};

const TOPIC: &str = "line";
/// Longer than a measurement takes.
const QUEUE: Duration = Duration::from_secs(60);
/// Batches between a program and its server.
const BATCHES_MAX: usize = 64;

/// Nodes in a line, `relays` of them between the first and the last.
pub(super) async fn start(relays: usize) -> anyhow::Result<Line> {
    let (publish, to_publish) = mpsc::channel(BATCHES_MAX);
    let (deliver, delivered) = mpsc::channel(BATCHES_MAX);
    let (mut to_publish, mut deliver) = (Some(to_publish), Some(deliver));
    let (running, _) = tokio::sync::watch::channel(());
    let mut hosts: Vec<Host> = Vec::new();
    let mut above: Option<Multiaddr> = None;
    for index in 0..relays + 2 {
        let (ready, listening) = oneshot::channel();
        let node = GossipNode {
            above: above.take(),
            ready: Some(ready),
            publish: to_publish.take().filter(|_| index == 0),
            deliver: if index == relays + 1 {
                deliver.take()
            } else {
                None
            },
        };
        let mut end = running.subscribe();
        hosts.push(Host::start(
            &format!("gossip-{index}"),
            move || async move {
                tokio::select! {
                    // An error shows up as a stalled line.
                    _ = node.run() => {}
                    _ = end.changed() => {}
                }
            },
        )?);
        above = Some(listening.await.context("a node did not start")?);
    }
    let meters = hosts[1..=relays].iter().map(Host::meter).collect();
    Ok(Line::new(
        GossipSource(publish),
        Sink(delivered),
        meters,
        (hosts, running),
    ))
}

struct GossipNode {
    /// The address of the upstream node.
    above: Option<Multiaddr>,
    /// Receives this node's listen address.
    ready: Option<oneshot::Sender<Multiaddr>>,
    /// Batches to publish, on the first node.
    publish: Option<mpsc::Receiver<Vec<Bytes>>>,
    /// Sink for received frames, on the last node.
    deliver: Option<mpsc::Sender<Bytes>>,
}

impl GossipNode {
    /// Runs until dropped.
    async fn run(mut self) -> anyhow::Result<()> {
        let mut swarm = swarm()?;
        let topic = IdentTopic::new(TOPIC);
        swarm.behaviour_mut().subscribe(&topic)?;
        swarm.listen_on("/ip4/127.0.0.1/tcp/0".parse()?)?;
        if let Some(above) = self.above.take() {
            swarm.dial(above)?;
        }
        loop {
            let publish = async {
                match &mut self.publish {
                    Some(publish) => publish.recv().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                event = swarm.select_next_some() => match event {
                    SwarmEvent::NewListenAddr { address, .. } => {
                        if let Some(ready) = self.ready.take() {
                            drop(ready.send(address));
                        }
                    }
                    SwarmEvent::Behaviour(Event::Message { message, .. }) => {
                        if let Some(deliver) = &self.deliver {
                            deliver.send(message.data.into()).await?;
                        }
                    }
                    _ => {}
                },
                batch = publish => {
                    for payload in batch.context("the program has ended")? {
                        match swarm.behaviour_mut().publish(topic.hash(), payload) {
                            // This happens until the mesh has formed.
                            Ok(_) | Err(PublishError::NoPeersSubscribedToTopic) => {}
                            Err(error) => bail!(error),
                        }
                    }
                }
            }
        }
    }
}

fn swarm() -> anyhow::Result<Swarm<Behaviour>> {
    let swarm = SwarmBuilder::with_new_identity()
        .with_tokio()
        .with_tcp(
            tcp::Config::default().nodelay(true),
            noise::Config::new,
            yamux::Config::default,
        )?
        .with_behaviour(|key| {
            let config = ConfigBuilder::default()
                .publish_queue_duration(QUEUE)
                .forward_queue_duration(QUEUE)
                .max_transmit_size(2 * gossipsub::Config::default_max_transmit_size())
                .build()?;
            Ok(Behaviour::new(
                MessageAuthenticity::Signed(key.clone()),
                config,
            )?)
        })?
        .with_swarm_config(|config| config.with_idle_connection_timeout(QUEUE))
        .build();
    Ok(swarm)
}

struct GossipSource(mpsc::Sender<Vec<Bytes>>);

#[async_trait]
impl Publisher for GossipSource {
    async fn publish(&mut self, payloads: &[Bytes]) -> anyhow::Result<()> {
        let sent = self.0.send(payloads.to_vec()).await;
        sent.context("the first node has ended")
    }
}

struct Sink(mpsc::Receiver<Bytes>);

#[async_trait]
impl Subscriber for Sink {
    async fn next(&mut self, payloads: &mut Vec<Bytes>) -> anyhow::Result<()> {
        match self.0.recv_many(payloads, BATCHES_MAX).await {
            0 => bail!("the last node has ended"),
            _ => Ok(()),
        }
    }
}
