//! A connection handler that keeps its connection on request, and finds out whether it is alive.
//!
//! Routers and providers end connections silently: both ends go on to hold them, and dials of the
//! same peer do nothing meanwhile. libp2p's own pings notice that after up to 100 s. This handler
//! sends one at once, over a substream of its own, when another part of the node has a reason to
//! doubt the connection. Every libp2p node answers such a ping.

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

/// Time for the answer. 4 s: with a round trip of 300 ms and 5 % loss, an answer that takes longer
/// is one in a thousand.
const ANSWER_MAX: Duration = Duration::from_secs(4);
/// Bytes of a ping, as libp2p's protocol has it.
const PING_BYTES: usize = 32;

/// A request to a [`Keep`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Whether the connection stays open although nothing uses it.
    Keep(bool),
    /// Check whether the peer still answers on it.
    Check,
}

/// The peer does not answer on this connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dead;

#[derive(Default)]
enum Check {
    #[default]
    None,
    Wanted,
    /// A substream is being opened, or the answer is awaited.
    Running(Delay, Option<BoxFuture<'static, io::Result<()>>>),
}

/// See the module.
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
    type FromBehaviour = Order;
    type ToBehaviour = Dead;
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

    fn on_behaviour_event(&mut self, order: Order) {
        match order {
            Order::Keep(keep) => self.keep = keep,
            Order::Check if matches!(self.check, Check::None) => self.check = Check::Wanted,
            Order::Check => {}
        }
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<ReadyUpgrade<StreamProtocol>, (), Dead>> {
        match &mut self.check {
            Check::None => Poll::Pending,
            Check::Wanted => {
                self.check = Check::Running(Delay::new(ANSWER_MAX), None);
                let upgrade = ReadyUpgrade::new(ping::PROTOCOL_NAME);
                let protocol = SubstreamProtocol::new(upgrade, ()).with_timeout(ANSWER_MAX);
                Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol })
            }
            Check::Running(limit, answer) => {
                let answered = answer.as_mut().map(|answer| answer.poll_unpin(cx));
                let dead = match answered {
                    Some(Poll::Ready(result)) => result.is_err(),
                    Some(Poll::Pending) | None => {
                        std::task::ready!(limit.poll_unpin(cx));
                        true
                    }
                };
                self.check = Check::None;
                if dead {
                    Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(Dead))
                } else {
                    Poll::Pending
                }
            }
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "libp2p's enum is open; only our own substreams concern this handler"
    )]
    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<'_, DeniedUpgrade, ReadyUpgrade<StreamProtocol>>,
    ) {
        let Check::Running(_, answer) = &mut self.check else {
            return;
        };
        match event {
            ConnectionEvent::FullyNegotiatedOutbound(FullyNegotiatedOutbound {
                protocol: stream,
                ..
            }) => *answer = Some(ping(stream).boxed()),
            // A refusal also proves that the peer is alive.
            ConnectionEvent::DialUpgradeError(DialUpgradeError {
                error: StreamUpgradeError::NegotiationFailed,
                ..
            }) => self.check = Check::None,
            _ => {}
        }
    }
}
