//! Opens the tunnels to other nodes.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Mutex, PoisonError},
};

use opus_core::{Contact, NodeId, OverlayId};
use opus_site::routes::{Replica, Target, Unreached};
use opus_transport::traffic::{Payload, SendReason};
use opus_tunnel::{Budget, Via};
use tokio::sync::watch;

use super::{
    end::End,
    muxer::Muxer,
    sessions::{Sessions, supervise},
};
use crate::runtime::Handle;

/// Bits of a session's id that hold the node's time in microseconds. The rest count its starts.
const TIME_BITS: u32 = 44;

/// The tunnels to other nodes. A tunnel closes after a minute without use.
#[derive(Debug, Default)]
pub(super) struct Outbound(Mutex<BTreeMap<NodeId, OutboundTunnel>>);

/// The tunnel to one node. Its task holds the sender of `path` until the tunnel has ended.
#[derive(Clone, Debug)]
pub(super) struct OutboundTunnel {
    pub(super) muxer: Muxer,
    pub(super) path: watch::Receiver<Via>,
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
            let muxer = Muxer::new(handle.clock(), id, budget, None);
            let (sender, path) = watch::channel(Via::Waiting);
            sessions.insert(peer, &muxer, path.clone());

            let task = supervise(handle.clone(), peer, muxer.clone(), sender);
            opus_transport::task::spawn(task);
            OutboundTunnel { muxer, path }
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
        let has_path = |via| via != Via::Waiting;
        (self.find_path(handle, &replica.contact, target, has_path)).await?;

        let payload = Payload::own(
            target.service,
            SendReason::Gateway,
            Some(replica.contact.id),
        );
        let channel = self.muxer.open(target, client).await?;
        Ok(Box::new(channel.counted(handle.traffic(), payload)))
    }

    /// Waits for a path that `is_good`. Errors: the tunnel has ended without one.
    pub(super) async fn find_path(
        &mut self,
        handle: &Handle,
        to: &Contact,
        target: Target,
        is_good: impl Fn(Via) -> bool,
    ) -> Result<(), Unreached> {
        if !is_good(*self.path.borrow()) {
            let to = to.clone();
            handle.order(move |core| core.paths().introduce(&to, target.service));
            let found = self.path.wait_for(|&via| is_good(via)).await;
            found.map_err(|_| Unreached::Unavailable)?;
        }
        Ok(())
    }
}

/// The account of bytes for `peer` that belong to no application.
pub(super) const fn payload_for(peer: NodeId) -> Payload {
    Payload {
        overlay: None,
        ..Payload::own(OverlayId(0), SendReason::Attached, Some(peer))
    }
}
