//! Opens a tunnel for each client that `forward` carries itself, and follows its events.

use std::{io, net::SocketAddr, pin::pin, time::Duration};

use futures::future::{Either, select};
use opus_ipc::{
    Code,
    client::{CallError, Client, TunnelEvents},
    message::{Fault, Role, TunnelEvent, TunnelOpen},
    tunnel::Tunnel,
};
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};

use super::report::{NODE_STOPPED, Reporter};
use crate::exit::Failure;

/// Tunnels that are requested at once; further clients wait. Until its reply, each request counts
/// against the 256 connections that the node allows a user.
const OPENING_MAX: usize = 128;

/// Longest wait of a client for its tunnel, including a restart of the node.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest wait for the cause of a cut, which the node sends right after it.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause before a request is repeated, after the node went away.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The cause of a cut that the node does not explain.
const NO_CAUSE: &str = "the local node reports no cause";

/// Opens the tunnels of one command.
#[derive(Debug)]
pub(super) struct Opener {
    pub(super) node: Client,
    pub(super) reporter: Reporter,
    opening: Semaphore,
}

/// The replica's end of an open tunnel.
#[derive(Debug)]
pub(super) struct FarEnd {
    pub(super) peer: String,
    /// `None` for a component, which may call only `tunnel.open`.
    events: Option<TunnelEvents>,
}

impl Opener {
    pub(super) fn new(node: Client, reporter: Reporter) -> Self {
        Self {
            node,
            reporter,
            opening: Semaphore::new(OPENING_MAX),
        }
    }

    /// Runs `carry` on a new tunnel, and reports a refusal or a cut. Returns whether the tunnel
    /// was opened.
    pub(super) async fn serve<F: Future<Output = io::Result<()>>>(
        &self,
        target: &TunnelOpen,
        client: SocketAddr,
        carry: impl FnOnce(Tunnel) -> F,
    ) -> bool {
        let client = SocketAddr::new(client.ip().to_canonical(), client.port());
        let (tunnel, mut far) = match self.open(target, Some(client)).await {
            Ok(opened) => opened,
            Err(why) => {
                self.reporter.refused(target, &client.to_string(), &why);
                return false;
            }
        };
        if let Err(why) = self.follow(&mut far, carry(tunnel)).await {
            self.reporter
                .cut(target, &client.to_string(), &far.peer, &why);
        }
        true
    }

    /// Returns a tunnel to a replica, and reports its path.
    pub(super) async fn open(
        &self,
        target: &TunnelOpen,
        client: Option<SocketAddr>,
    ) -> Result<(Tunnel, FarEnd), Failure> {
        Ok(self.try_open(target, client).await?)
    }

    /// Like [`Self::open`], with the code of a refusal.
    pub(super) async fn try_open(
        &self,
        target: &TunnelOpen,
        client: Option<SocketAddr>,
    ) -> Result<(Tunnel, FarEnd), CallError> {
        let attempts = async {
            let _permit = self.opening.acquire().await;
            loop {
                match self.request(target, client).await {
                    // No byte of the client has been sent, so repeating is safe.
                    Err(CallError::Lost(_) | CallError::Connect(_)) => sleep(RETRY_DELAY).await,
                    done => return done,
                }
            }
        };
        timeout(OPEN_TIMEOUT, attempts).await.unwrap_or_else(|_| {
            let message = format!("no reply from the node within {OPEN_TIMEOUT:?}");
            Err(Fault::new(Code::Deadline, message).into())
        })
    }

    /// Reports changes of the path while `carried` runs. Errors: it has failed, for this cause.
    pub(super) async fn follow<T>(
        &self,
        far: &mut FarEnd,
        carried: impl Future<Output = io::Result<T>>,
    ) -> Result<T, String> {
        let cause = async {
            let events = far.events.as_mut()?;
            loop {
                match events.next().await {
                    Some(TunnelEvent::Path { peer, via }) => self.reporter.path(&peer, via),
                    Some(TunnelEvent::Closed { cut, .. }) => return cut,
                    Some(_) => {}
                    None => return Some(NODE_STOPPED.to_owned()),
                }
            }
        };
        let done = match select(pin!(carried), pin!(cause)).await {
            Either::Left((Ok(done), _)) => Ok(done),
            Either::Left((Err(_), cause)) => {
                Err(timeout(CAUSE_TIMEOUT, cause).await.ok().flatten())
            }
            Either::Right((cause, carried)) => carried.await.map_err(|_| cause),
        };
        done.map_err(|cause| cause.unwrap_or_else(|| NO_CAUSE.to_owned()))
    }

    async fn request(
        &self,
        target: &TunnelOpen,
        client: Option<SocketAddr>,
    ) -> Result<(Tunnel, FarEnd), CallError> {
        let (opened, tunnel, events) = match self.node.forward_client(target, client).await {
            Ok((opened, tunnel, mut events)) => {
                // A short connection could end before its first event is read.
                if let Some(TunnelEvent::Path { peer, via }) = events.next().await {
                    self.reporter.path(&peer, via);
                }
                (opened, tunnel, Some(events))
            }
            // A component may call only `tunnel.open`.
            Err(CallError::Fault(fault))
                if fault.code == Code::Denied && self.node.welcome().role == Role::Component =>
            {
                let (opened, tunnel) = self.node.tunnel(target).await?;
                (opened, tunnel, None)
            }
            Err(error) => return Err(error),
        };
        Ok((
            tunnel,
            FarEnd {
                peer: opened.node,
                events,
            },
        ))
    }
}
