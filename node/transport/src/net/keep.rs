//! A connection handler that keeps its connection open on request, and checks its liveness.
//!
//! Routers and providers drop connections silently. Both ends then still consider them open, and
//! skip new dials to the same peer. libp2p's periodic pings take up to 100 s to notice. On request,
//! this handler sends an immediate ping on its own substream. Every libp2p node replies to it.

use std::{
    io,
    task::{Context, Poll},
    time::Duration,
};

use futures::{AsyncReadExt, AsyncWriteExt, FutureExt, future::BoxFuture};
use futures_timer::Delay;
use libp2p::{
    Stream, StreamProtocol,
    core::upgrade::{DeniedUpgrade, ReadyUpgrade},
    ping,
    swarm::{
        ConnectionHandler, ConnectionHandlerEvent, StreamUpgradeError, SubstreamProtocol,
        handler::{ConnectionEvent, DialUpgradeError, FullyNegotiatedOutbound},
    },
};

/// Ping timeout. With a 300 ms round trip and 5 % loss, one reply in a thousand takes over 4 s.
const PING_TIMEOUT: Duration = Duration::from_secs(4);
/// Size of a ping in libp2p's protocol, bytes.
const PING_BYTES: usize = 32;

/// A request to a [`Keep`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepCommand {
    /// Sets whether the connection stays open while unused.
    Keep(bool),
    /// Checks whether the peer still responds.
    Check,
}

/// The peer did not respond on this connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unresponsive;

#[derive(Default)]
enum Check {
    #[default]
    None,
    Wanted,
    /// The substream is opening, or the reply is pending.
    Running(Delay, Option<BoxFuture<'static, io::Result<()>>>),
}

/// The keep-alive and liveness handler of one connection.
#[derive(Default)]
pub struct Keep {
    keep: bool,
    check: Check,
}

impl std::fmt::Debug for Keep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keep")
            .field("keep", &self.keep)
            .finish_non_exhaustive()
    }
}

async fn ping(mut stream: Stream) -> io::Result<()> {
    stream.ignore_for_keep_alive();
    // The content does not matter: Noise or TLS has authenticated the peer.
    stream.write_all(&[0; PING_BYTES]).await?;
    stream.flush().await?;
    stream.read_exact(&mut [0; PING_BYTES]).await?;
    stream.close().await
}

impl ConnectionHandler for Keep {
    type FromBehaviour = KeepCommand;
    type ToBehaviour = Unresponsive;
    type InboundProtocol = DeniedUpgrade;
    type OutboundProtocol = ReadyUpgrade<StreamProtocol>;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = ();

    fn listen_protocol(&self) -> SubstreamProtocol<DeniedUpgrade> {
        SubstreamProtocol::new(DeniedUpgrade, ())
    }

    fn connection_keep_alive(&self) -> bool {
        self.keep
    }

    fn on_behaviour_event(&mut self, command: KeepCommand) {
        match command {
            KeepCommand::Keep(keep) => self.keep = keep,
            KeepCommand::Check if matches!(self.check, Check::None) => self.check = Check::Wanted,
            KeepCommand::Check => {}
        }
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<ReadyUpgrade<StreamProtocol>, (), Unresponsive>> {
        match &mut self.check {
            Check::None => Poll::Pending,
            Check::Wanted => {
                self.check = Check::Running(Delay::new(PING_TIMEOUT), None);
                let upgrade = ReadyUpgrade::new(ping::PROTOCOL_NAME);
                let protocol = SubstreamProtocol::new(upgrade, ()).with_timeout(PING_TIMEOUT);
                Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol })
            }
            Check::Running(limit, reply) => {
                let polled = reply.as_mut().map(|reply| reply.poll_unpin(cx));
                let dead = match polled {
                    Some(Poll::Ready(result)) => result.is_err(),
                    Some(Poll::Pending) | None => {
                        std::task::ready!(limit.poll_unpin(cx));
                        true
                    }
                };
                self.check = Check::None;
                if dead {
                    Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(Unresponsive))
                } else {
                    Poll::Pending
                }
            }
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "ConnectionEvent is non-exhaustive; only outbound substreams concern this handler"
    )]
    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<'_, DeniedUpgrade, ReadyUpgrade<StreamProtocol>>,
    ) {
        let Check::Running(_, reply) = &mut self.check else {
            return;
        };
        match event {
            ConnectionEvent::FullyNegotiatedOutbound(FullyNegotiatedOutbound {
                protocol: stream,
                ..
            }) => *reply = Some(ping(stream).boxed()),
            // A refusal also proves that the peer is alive.
            ConnectionEvent::DialUpgradeError(DialUpgradeError {
                error: StreamUpgradeError::NegotiationFailed,
                ..
            }) => self.check = Check::None,
            _ => {}
        }
    }
}
