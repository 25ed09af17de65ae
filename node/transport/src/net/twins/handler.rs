//! The exchange on one connection: the opener writes a token, and the other end replies with its
//! own.

use std::{
    io,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    AsyncReadExt, AsyncWriteExt, FutureExt,
    future::{BoxFuture, Either, select},
};
use futures_timer::Delay;
use libp2p::{
    Stream, StreamProtocol,
    core::upgrade::ReadyUpgrade,
    swarm::{
        ConnectionHandler, ConnectionHandlerEvent, SubstreamProtocol, handler::ConnectionEvent,
    },
};
use opus_core::Bucket;
use opus_swarm::Clock;

use super::token::{Instance, NO_TOKEN, Token, now_ms};

const PROTOCOL: StreamProtocol = StreamProtocol::new(opus_core::protocol!("instance"));
/// Longest time for an exchange.
const EXCHANGE_MAX: Duration = Duration::from_secs(10);

type Upgrade = ReadyUpgrade<StreamProtocol>;

/// The result of an exchange.
#[derive(Debug)]
pub enum Exchanged {
    /// The peer replied with this token.
    Token(Token),
    /// The peer sent proof that this node has a twin.
    Twin,
}

/// Runs at most one exchange per direction. A new exchange replaces the previous one.
pub struct Handler {
    instance: Arc<Instance>,
    /// To be sent when a substream is open.
    wanted: Option<Box<Token>>,
    /// Inbound and outbound.
    exchanges: [Option<BoxFuture<'static, Option<Exchanged>>>; 2],
    /// Replies cost a signature each. An examination needs two.
    replies: (Clock, Bucket),
}

impl std::fmt::Debug for Handler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handler").finish_non_exhaustive()
    }
}

impl Handler {
    pub(super) fn new(instance: Arc<Instance>) -> Self {
        Self {
            instance,
            wanted: None,
            exchanges: [None, None],
            replies: (Clock::new(), Bucket::new(1, 4)),
        }
    }
}

async fn request(mut stream: Stream, token: Box<Token>) -> io::Result<Option<Exchanged>> {
    stream.ignore_for_keep_alive();
    stream.write_all(&*token).await?;
    stream.flush().await?;
    let mut reply = NO_TOKEN;
    stream.read_exact(&mut reply).await?;
    Ok(Some(Exchanged::Token(reply)))
}

async fn reply(mut stream: Stream, instance: Arc<Instance>) -> io::Result<Option<Exchanged>> {
    stream.ignore_for_keep_alive();
    let mut token = NO_TOKEN;
    stream.read_exact(&mut token).await?;
    stream.write_all(&instance.token(now_ms())).await?;
    // The peer may have dropped its end already; the token counts all the same.
    drop(stream.close().await);
    Ok(instance.is_twin(&token).then_some(Exchanged::Twin))
}

/// Applies the timeout. A failed exchange has no result: its connection is broken.
async fn bounded(
    exchange: impl Future<Output = io::Result<Option<Exchanged>>>,
) -> Option<Exchanged> {
    match select(pin!(exchange), Delay::new(EXCHANGE_MAX)).await {
        Either::Left((result, _)) => result.ok()?,
        Either::Right(_) => None,
    }
}

impl ConnectionHandler for Handler {
    type FromBehaviour = Token;
    type ToBehaviour = Exchanged;
    type InboundProtocol = Upgrade;
    type OutboundProtocol = Upgrade;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = Box<Token>;

    fn listen_protocol(&self) -> SubstreamProtocol<Upgrade> {
        SubstreamProtocol::new(ReadyUpgrade::new(PROTOCOL), ())
    }

    fn on_behaviour_event(&mut self, token: Token) {
        self.wanted = Some(Box::new(token));
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Upgrade, Box<Token>, Exchanged>> {
        if let Some(token) = self.wanted.take() {
            let protocol = SubstreamProtocol::new(ReadyUpgrade::new(PROTOCOL), token);
            return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol });
        }
        for exchange in &mut self.exchanges {
            if let Some(Poll::Ready(result)) = exchange.as_mut().map(|it| it.poll_unpin(cx)) {
                *exchange = None;
                if let Some(exchanged) = result {
                    return Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(exchanged));
                }
            }
        }
        Poll::Pending
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "ConnectionEvent is non-exhaustive; only new substreams concern this handler"
    )]
    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<'_, Upgrade, Upgrade, (), Box<Token>>,
    ) {
        match event {
            ConnectionEvent::FullyNegotiatedInbound(opened) => {
                let (clock, replies) = &mut self.replies;
                if replies.take(clock.now()) {
                    let exchange = reply(opened.protocol, Arc::clone(&self.instance));
                    self.exchanges[0] = Some(bounded(exchange).boxed());
                }
            }
            ConnectionEvent::FullyNegotiatedOutbound(opened) => {
                let exchange = request(opened.protocol, opened.info);
                self.exchanges[1] = Some(bounded(exchange).boxed());
            }
            _ => {}
        }
    }
}
