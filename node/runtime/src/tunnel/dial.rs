//! Opens the tunnels to other nodes, in the newest version that each supports.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use libp2p::Stream;
use opus_core::NodeId;
use opus_site::routes::{Replica, Target, Unreached};
use opus_swarm::streams::DIRECT_WAIT;
use opus_transport::traffic::{Payload, SendReason};
use opus_tunnel::{Budget, Via};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    compat::LegacyTunnel,
    end::End,
    muxer::Muxer,
    sessions::{Sessions, supervise},
    substream,
};
use crate::runtime::Handle;

/// Timeout for opening a tunnel of an older version.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying after that has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Bits of a session's id that hold the node's time in microseconds. The rest count its starts.
const TIME_BITS: u32 = 44;

/// The tunnels to other nodes. A tunnel closes after a minute without use.
#[derive(Debug, Default)]
pub(super) struct Outbound(Mutex<BTreeMap<NodeId, OutboundTunnel>>);

/// The tunnel to one node. Its task holds the senders until the tunnel has ended.
#[derive(Clone, Debug)]
pub(super) struct OutboundTunnel {
    version: watch::Receiver<TunnelVersion>,
    pub(super) path: watch::Receiver<Via>,
}

#[derive(Clone, Debug)]
enum TunnelVersion {
    Session(Muxer),
    Legacy(LegacyTunnel),
}

impl Outbound {
    /// Returns the tunnel to `peer`, which may still lack a path.
    pub(super) fn to(
        &self,
        handle: &Handle,
        budget: &Budget,
        sessions: &Sessions,
        peer: NodeId,
    ) -> OutboundTunnel {
        let mut tunnels = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tunnels.retain(|_, tunnel| tunnel.path.has_changed().is_ok());
        let tunnel = tunnels.entry(peer).or_insert_with(|| {
            let id = (u64::from(handle.boots()) << TIME_BITS) ^ handle.clock().now().as_micros();
            let muxer = Muxer::new(handle.clock(), Some(id), budget, None);
            let task = TunnelTask {
                handle: handle.clone(),
                budget: budget.clone(),
                peer,
                version: watch::Sender::new(TunnelVersion::Session(muxer.clone())),
                path: watch::Sender::new(Via::Waiting),
            };
            let tunnel = OutboundTunnel {
                version: task.version.subscribe(),
                path: task.path.subscribe(),
            };
            sessions.insert(peer, &muxer, tunnel.path.clone());
            opus_transport::task::spawn(task.run(muxer));
            tunnel
        });
        tunnel.clone()
    }
}

impl OutboundTunnel {
    /// Connects to the replica, as soon as the tunnel has a path. Has no timeout.
    pub(super) async fn reach(
        &mut self,
        handle: &Handle,
        replica: &Replica,
        target: Target,
        client: Option<SocketAddr>,
    ) -> Result<Box<dyn End>, Unreached> {
        if *self.path.borrow() == Via::Waiting {
            let to = replica.contact.clone();
            handle.order(move |core| core.paths().introduce(&to, target.service));
            let found = self.path.wait_for(|via| *via != Via::Waiting).await;
            found.map_err(|_| Unreached::Unavailable)?;
        }
        let version = self.version.borrow().clone();
        let payload = Payload::own(
            target.service,
            SendReason::Gateway,
            Some(replica.contact.id),
        );
        match version {
            TunnelVersion::Session(muxer) => {
                let channel = muxer.open(target, client).await?;
                Ok(Box::new(channel.counted(handle.traffic(), payload)))
            }
            TunnelVersion::Legacy(tunnel) => tunnel.reach(handle, replica, target, payload).await,
        }
    }
}

struct TunnelTask {
    handle: Handle,
    budget: Budget,
    peer: NodeId,
    version: watch::Sender<TunnelVersion>,
    path: watch::Sender<Via>,
}

impl TunnelTask {
    async fn run(self, muxer: Muxer) {
        let ended = supervise(&self.handle, self.peer, muxer, &self.path).await;
        if ended.is_err() && self.run_older().await.is_none() {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Runs a tunnel of version 2 or 1. Returns `None` if it does not open.
    async fn run_older(&self) -> Option<()> {
        // These versions cannot leave a circuit, so hole punching gets a moment.
        let direct = async {
            while !self.is_direct().await {
                sleep(DIRECT_WAIT / 30).await;
            }
        };
        timeout(DIRECT_WAIT, direct).await.ok();
        if let Some(socket) = self.open(false).await.ok()? {
            let muxer = Muxer::new(self.handle.clock(), None, &self.budget, None);
            self.publish(TunnelVersion::Session(muxer.clone())).await;
            substream::run_alone(muxer, socket).await;
        } else {
            let socket = self.open(true).await.ok()??;
            let growth = self.handle.traffic().admission().borrow().window_growth;
            let (tunnel, task) = LegacyTunnel::new(socket, growth);
            self.publish(TunnelVersion::Legacy(tunnel)).await;
            task.await;
        }
        Some(())
    }

    /// Returns `None` if the peer lacks that version.
    async fn open(&self, is_legacy: bool) -> Result<Option<Stream>, Unreached> {
        let peer = self.peer;
        let opening = self
            .handle
            .ask(move |core| core.paths().open_older(peer, is_legacy));
        let opening = opening.await.ok().flatten().ok_or(Unreached::Unavailable)?;
        let opened = timeout(OPEN_TIMEOUT, opening).await.ok();
        opened.and_then(Result::ok).ok_or(Unreached::Unavailable)
    }

    async fn is_direct(&self) -> bool {
        let peer = self.peer;
        self.handle
            .ask(move |core| core.paths().is_direct(peer))
            .await
            == Ok(true)
    }

    async fn publish(&self, version: TunnelVersion) {
        let via = if self.is_direct().await {
            Via::Direct
        } else {
            Via::Relay
        };
        self.version.send_replace(version);
        self.path.send_replace(via);
    }
}
