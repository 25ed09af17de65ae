//! The client's side of `tunnel.forward`.

use std::net::SocketAddr;

use bytes::BytesMut;
use tokio::net::UnixStream;

use super::{CallError, Client};
use crate::{
    body::{Body, Raw},
    message::{Code, Empty, Fault, TunnelEvent, TunnelForward, TunnelOpen, TunnelOpened},
    method::Method,
    sys::{AsFd, BorrowedFd},
    tunnel::{BlockReader, Tunnel, descriptor},
};

/// The events of one `tunnel.forward`.
#[derive(Debug)]
pub struct TunnelEvents(BlockReader<UnixStream>);

impl TunnelEvents {
    /// Returns the next event, or `None` when the node has closed the connection. Cancel safe.
    pub async fn next(&mut self) -> Option<TunnelEvent> {
        let block = self.0.datagram().await.ok()??;
        Some(TunnelEvent::read(&block).unwrap_or(TunnelEvent::Unknown))
    }
}

impl Client {
    /// Like [`Self::tunnel`], with events, and for a client whose address the replica may learn.
    pub async fn forward_client(
        &self,
        target: &TunnelOpen,
        client: Option<SocketAddr>,
    ) -> Result<(TunnelOpened, Tunnel, TunnelEvents), CallError> {
        let (opened, control) = self.forward(target, client, None).await?;
        let passed = descriptor::receive(&control).await;
        let socket = (passed.map_err(|_| CallError::Lost(None))?)
            .and_then(|socket| UnixStream::from_std(socket.into()).ok())
            .ok_or_else(|| Fault::new(Code::Quota, "this program has too many open files"))?;
        let tunnel = Tunnel::new(socket, BytesMut::new());
        Ok((opened, tunnel, TunnelEvents(BlockReader::new(control))))
    }

    /// Lets the node accept the clients of `listener`, which becomes non-blocking and must stay so.
    /// Dropping the events resets these clients. For admins.
    pub async fn forward_listener(
        &self,
        target: &TunnelOpen,
        listener: &std::net::TcpListener,
    ) -> Result<TunnelEvents, CallError> {
        let (_, control) = self.forward(target, None, Some(listener.as_fd())).await?;
        Ok(TunnelEvents(BlockReader::new(control)))
    }

    /// Gives the node a TUN device with offloads, which it serves until either end closes the
    /// returned socket. For admins.
    pub async fn attach_device(&self, device: BorrowedFd<'_>) -> Result<UnixStream, CallError> {
        let passed = self.pass(Method::ReachAttach, Raw::of(&Empty {}), Some(device));
        Ok(passed.await?.1)
    }

    async fn forward(
        &self,
        target: &TunnelOpen,
        client: Option<SocketAddr>,
        listener: Option<BorrowedFd<'_>>,
    ) -> Result<(TunnelOpened, UnixStream), CallError> {
        let params = Raw::of(&TunnelForward {
            app: target.app.clone(),
            port: target.port,
            proto: target.proto,
            client: client.map(|address| address.to_string()),
            listen: listener.is_some(),
        });
        self.pass(Method::TunnelForward, params, listener).await
    }

    /// Calls a method that takes a descriptor after its reply.
    async fn pass(
        &self,
        method: Method,
        params: Raw,
        passed: Option<BorrowedFd<'_>>,
    ) -> Result<(TunnelOpened, UnixStream), CallError> {
        let (opened, tunnel) = self.take_over(method, params).await?;
        let no_socket = || format!("{} needs a Unix socket", method.name());
        let (control, _) = tunnel
            .into_raw()
            .map_err(|_| Fault::new(Code::Unsupported, no_socket()))?;
        let sent = descriptor::send(&control, passed).await;
        sent.map_err(|_| CallError::Lost(None))?;
        Ok((opened, control))
    }
}
