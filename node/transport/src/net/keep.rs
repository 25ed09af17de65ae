//! A connection handler that keeps its connection open on request, and checks its liveness.
//!
//! Routers and providers drop connections silently. Both ends then still consider them open, and
//! skip new dials to the same peer. libp2p's periodic pings take up to 100 s to notice. On request,
//! this handler proposes an unknown protocol, which every libp2p node refuses at once. A second
//! ping would end the substream of the periodic ones, because libp2p keeps only one.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use libp2p::{
    StreamProtocol,
    core::upgrade::{DeniedUpgrade, ReadyUpgrade},
    swarm::{
        ConnectionHandler, ConnectionHandlerEvent, StreamUpgradeError, SubstreamProtocol,
        handler::{ConnectionEvent, DialUpgradeError},
    },
};

/// Ping timeout. With a 300 ms round trip and 5 % loss, one reply in a thousand takes over 4 s.
const PING_TIMEOUT: Duration = Duration::from_secs(4);
/// The protocol that a check proposes.
pub(crate) const LIVENESS_PROTOCOL: &str = opus_core::protocol!("alive");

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

#[derive(Debug, Default)]
enum Check {
    #[default]
    None,
    Wanted,
    Running,
    Failed,
}

/// The keep-alive and liveness handler of one connection.
#[derive(Debug, Default)]
pub struct Keep {
    keep: bool,
    check: Check,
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
        _: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<ReadyUpgrade<StreamProtocol>, (), Unresponsive>> {
        match self.check {
            Check::None | Check::Running => Poll::Pending,
            Check::Wanted => {
                self.check = Check::Running;
                let upgrade = ReadyUpgrade::new(StreamProtocol::new(LIVENESS_PROTOCOL));
                let protocol = SubstreamProtocol::new(upgrade, ()).with_timeout(PING_TIMEOUT);
                Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol })
            }
            Check::Failed => {
                self.check = Check::None;
                Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(Unresponsive))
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
        match event {
            ConnectionEvent::FullyNegotiatedOutbound(_)
            | ConnectionEvent::DialUpgradeError(DialUpgradeError {
                error: StreamUpgradeError::NegotiationFailed,
                ..
            }) => self.check = Check::None,
            ConnectionEvent::DialUpgradeError(_) => self.check = Check::Failed,
            _ => {}
        }
    }
}
