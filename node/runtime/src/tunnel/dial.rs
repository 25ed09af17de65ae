//! Opens the tunnels to other nodes, in the newest version that each supports.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use libp2p::Stream;
use opus_core::{Contact, NodeId, OverlayId};
use opus_site::routes::{Replica, Target, Unreached};
use opus_transport::traffic::{Counted, Payload, SendReason};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    budget::Budget,
    end::End,
    legacy::{LegacyStream, LegacyTunnel},
    muxer::Muxer,
};
use crate::runtime::Handle;

/// Timeout for opening a tunnel.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying an unreachable node.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The tunnels to other nodes. A tunnel closes after a minute without use.
#[derive(Debug, Default)]
pub(super) struct Outbound(Mutex<BTreeMap<NodeId, watch::Receiver<Tunnel>>>);

/// The tunnel to one node. Its task holds the sender until the tunnel has ended.
#[derive(Clone, Debug)]
enum Tunnel {
    Opening,
    Failed,
    Current(Muxer),
    Legacy(LegacyTunnel),
}

impl Outbound {
    /// Connects to a replica at another node. Has no timeout.
    pub(super) async fn reach(
        &self,
        handle: &Handle,
        budget: &Budget,
        replica: &Replica,
        target: Target,
    ) -> Result<Box<dyn End>, Unreached> {
        let mut tunnel = self.tunnel_to(handle, budget, &replica.contact, target.service);
        let opened = tunnel.wait_for(|it| !matches!(it, Tunnel::Opening)).await;
        let tunnel = opened.map_or(Tunnel::Failed, |tunnel| tunnel.clone());
        let (traffic, node) = (handle.traffic(), Some(replica.contact.id));
        let payload = Payload::own(target.service, SendReason::Gateway, node);
        match tunnel {
            Tunnel::Opening | Tunnel::Failed => Err(Unreached::Unavailable),
            Tunnel::Current(muxer) => {
                let channel = muxer.open(target).await?;
                Ok(Box::new(channel.counted(traffic, payload)))
            }
            Tunnel::Legacy(_) if !is_first_tcp_port(replica, target) => Err(Unreached::NoPort),
            Tunnel::Legacy(tunnel) => {
                let (stream, permit) = tunnel.open(target.service).await?;
                let stream = Counted::new(stream, traffic, Some(payload));
                Ok(Box::new(LegacyStream::new(stream, Some(permit))))
            }
        }
    }

    fn tunnel_to(
        &self,
        handle: &Handle,
        budget: &Budget,
        to: &Contact,
        service: OverlayId,
    ) -> watch::Receiver<Tunnel> {
        let mut tunnels = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tunnels.retain(|_, tunnel| tunnel.has_changed().is_ok());
        let create = || {
            let (state, tunnel) = watch::channel(Tunnel::Opening);
            let (handle, budget) = (handle.clone(), budget.clone());
            opus_transport::task::spawn(run(handle, budget, (to.clone(), service), state));
            tunnel
        };
        tunnels.entry(to.id).or_insert_with(create).clone()
    }
}

/// Whether `target` is the only port that version 1 reaches. A replica may keep it to itself.
fn is_first_tcp_port(replica: &Replica, target: Target) -> bool {
    let first = replica.ports.iter().find(|port| !port.udp);
    let both = first.zip(target.port);
    !target.is_udp && both.is_none_or(|(first, wanted)| first.port == wanted)
}

async fn run(
    handle: Handle,
    budget: Budget,
    (to, service): (Contact, OverlayId),
    state: watch::Sender<Tunnel>,
) {
    let opened = timeout(OPEN_TIMEOUT, open(&handle, &to, service)).await;
    let growth = handle.traffic().admission().borrow().window_growth;
    // Holding the handle would keep the node running.
    drop(handle);
    match opened.ok().flatten() {
        Some(Substream::Current(socket)) => {
            let muxer = Muxer::new(budget);
            state.send_replace(Tunnel::Current(muxer.clone()));
            muxer.run(socket, None).await;
        }
        Some(Substream::Legacy(socket)) => {
            let (tunnel, task) = LegacyTunnel::new(socket, growth);
            state.send_replace(Tunnel::Legacy(tunnel));
            task.await;
        }
        None => {
            state.send_replace(Tunnel::Failed);
            sleep(RETRY_DELAY).await;
        }
    }
}

enum Substream {
    Current(Stream),
    Legacy(Stream),
}

async fn open(handle: &Handle, to: &Contact, service: OverlayId) -> Option<Substream> {
    let open = |is_legacy| {
        let to = to.clone();
        let opening = handle.ask(move |core| core.replicas().open_tunnel(&to, service, is_legacy));
        async { opening.await.ok()?.await.ok() }
    };
    if let Some(socket) = open(false).await {
        return Some(Substream::Current(socket));
    }
    let legacy = Substream::Legacy(open(true).await?);
    // The first attempt also fails if its connection closes, so only a second one is conclusive.
    Some(open(false).await.map_or(legacy, Substream::Current))
}
