//! The TCP ports of `forward`. The node accepts their clients if it can, which saves a hop.

use std::{
    collections::BTreeMap,
    io,
    net::{Shutdown, TcpListener},
    sync::Arc,
};

use opus_ipc::{
    Code,
    client::{CallError, ConnectError, TunnelEvents},
    message::{TunnelEvent, TunnelOpen},
};
use opus_runtime::tunnel::{accept, carry};
use socket2::SockRef;
use tokio::time::sleep;

use super::{
    opener::{Opener, RETRY_DELAY},
    report::{NODE_STOPPED, Reporter},
};

/// A listener whose port closes when it is dropped, even while the node still has its copy.
#[derive(Debug)]
pub(super) struct SharedListener(pub(super) TcpListener);

impl Drop for SharedListener {
    fn drop(&mut self) {
        drop(SockRef::from(&self.0).shutdown(Shutdown::Both));
    }
}

/// Serves the clients of `listener`. While the node restarts, they wait in the backlog.
pub(super) async fn serve(listener: SharedListener, opener: Arc<Opener>, target: TunnelOpen) -> ! {
    let reporter = &opener.reporter;
    loop {
        match opener.node.forward_listener(&target, &listener.0).await {
            Ok(events) => follow(events, reporter, &target).await,
            // Only an admin may pass a listener.
            Err(CallError::Fault(fault)) if fault.code == Code::Denied => {
                if let Err(error) = carry_clients(&listener.0, &opener, &target).await {
                    reporter.warn(&format!("cannot accept a client: {error}"));
                }
            }
            Err(CallError::Lost(_) | CallError::Connect(ConnectError::NoNode { .. })) => {}
            Err(error) => reporter.warn(&format!("cannot pass a port to the node: {error}")),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Reports the events of a listener until the node stops, which cuts the remaining clients.
async fn follow(mut events: TunnelEvents, reporter: &Reporter, target: &TunnelOpen) {
    // The peer of each connected client; at most `limits.clients`.
    let mut peers = BTreeMap::new();
    loop {
        match events.next().await {
            // Only a connected client waits for a path.
            Some(TunnelEvent::Path { peer, via })
                if via.is_some() || peers.values().any(|it| *it == peer) =>
            {
                reporter.path(&peer, via);
            }
            Some(TunnelEvent::Opened { client, peer }) => drop(peers.insert(client, peer)),
            Some(TunnelEvent::Closed {
                client: Some(client),
                cut,
            }) => {
                let peer = peers.remove(&client).unwrap_or_default();
                if let Some(why) = cut {
                    reporter.cut(target, &client, &peer, &why);
                }
            }
            Some(TunnelEvent::Refused { client, fault }) => match client {
                Some(client) => reporter.refused(target, &client, &fault.into()),
                None => reporter.warn(&fault.msg),
            },
            Some(_) => {}
            None => break,
        }
    }
    for (client, peer) in peers {
        reporter.cut(target, &client, &peer, NODE_STOPPED);
    }
}

/// Accepts clients in this process, and opens a tunnel for each.
async fn carry_clients(
    listener: &TcpListener,
    opener: &Arc<Opener>,
    target: &TunnelOpen,
) -> io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener.try_clone()?)?;
    loop {
        let (socket, client) = accept(&listener).await?;
        let opener = Arc::clone(opener);
        let target = target.clone();
        tokio::spawn(async move {
            opener
                .serve(&target, client, |tunnel| carry(socket, tunnel))
                .await
        });
    }
}
