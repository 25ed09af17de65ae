//! The calls to the local node. They outlast its restarts, for the client's patience.

use std::time::Duration;

use opus_apps::PeerName;
use opus_core::NodeId;
use opus_fetch::offer::Opening;
use opus_ipc::{
    Code,
    client::{CallError, Client},
    message::{
        NodePeers,
        transfers::{TransferAccept, TransferOpen},
    },
    tunnel::Tunnel,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::sleep,
};

use crate::error::TransferError;

/// Pause before another attempt at a link or a call.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A link from another node.
#[derive(Debug)]
pub(crate) struct AcceptedLink {
    pub(crate) peer: NodeId,
    pub(crate) opening: Opening,
    pub(crate) tunnel: Tunnel,
}

/// Runs `work`, unless the node stays away for longer than the client's patience.
pub(crate) async fn while_node_lives<T>(
    client: &Client,
    work: impl Future<Output = Result<T, TransferError>>,
) -> Result<T, TransferError> {
    let lost = async {
        loop {
            client.lost().await;
            if let Err(error @ CallError::Connect(_)) = client.call(&NodePeers::default()).await {
                return error;
            }
        }
    };
    tokio::select! {
        done = work => done,
        error = lost => Err(error.into()),
    }
}

/// Repeats `attempt` until it succeeds, or the node refuses it for good.
pub(crate) async fn insist<T>(
    mut attempt: impl AsyncFnMut() -> Result<T, CallError>,
) -> Result<T, CallError> {
    loop {
        match attempt().await {
            Err(error) if !is_final(&error) => sleep(RETRY_PAUSE).await,
            done => return done,
        }
    }
}

pub(crate) fn is_final(error: &CallError) -> bool {
    let codes = [Code::Denied, Code::BadRequest, Code::Unsupported];
    error
        .fault()
        .is_some_and(|fault| codes.contains(&fault.code))
}

/// Opens a link. One between receivers must be direct: a circuit would load the relay as much as
/// the sender's does, and spare nobody.
pub(crate) async fn open_link(
    client: &Client,
    peer: NodeId,
    opening: Opening,
) -> Result<Tunnel, CallError> {
    let params = TransferOpen {
        peer: PeerName(peer).to_string(),
        direct: !opening.is_offer,
    };
    let mut tunnel = client.open_transfer(&params).await?;

    let written = tunnel.write_all(&opening.encode()).await;
    written.map_err(|_| CallError::Lost(None))?;
    Ok(tunnel)
}

pub(crate) async fn accept_link(
    client: &Client,
    params: &TransferAccept,
) -> Result<AcceptedLink, CallError> {
    insist(async || {
        let (peer, mut tunnel) = client.accept_transfer(params).await?;
        let mut first = [0; Opening::BYTES];
        match (peer.parse(), tunnel.read_exact(&mut first).await) {
            (Ok(PeerName(peer)), Ok(_)) => Ok(AcceptedLink {
                peer,
                opening: Opening::decode(first),
                tunnel,
            }),
            _ => Err(CallError::Lost(None)),
        }
    })
    .await
}
