//! The interface of a protocol: a state machine without I/O.
//!
//! The contract, which `testing::contract` checks for any machine:
//!
//! 1. *One mutation, then drain*: after [`Machine::handle`] or [`Machine::handle_timeout`], the
//!    driver calls [`Machine::poll_output`] until it returns `None`.
//! 2. *Monotonic time*: `now` never decreases. An early `handle_timeout` is a no-op. After a due
//!    one, [`Machine::poll_timeout`] is later than `now`, or the driver would spin.
//! 3. *Determinism*: the same seed, configuration and inputs give the same outputs, byte for byte.
//! 4. *Explicit refusal*: every command carries an id, and a refusal is an event with that id.
//! 5. *Timers are state*: a table of named optional deadlines ([`crate::Timers`]), cancelled by
//!    assignment.

use std::fmt::Debug;

use crate::{
    codec::Wire,
    id::NodeId,
    time::{Deadline, Time},
};

/// A protocol state machine. See the module documentation for the contract.
pub trait Machine {
    /// The libp2p protocol name, from [`crate::protocol!`].
    const PROTOCOL: &'static str;
    /// A request from the local node.
    type Command: Debug + Send + 'static;
    /// A message exchanged with the same machine on other nodes.
    type Message: Wire;
    /// A notification for the local node.
    type Event: Debug + Send + 'static;

    /// Takes one input.
    fn handle(&mut self, now: Time, input: Input<Self::Command, Self::Message>);

    /// Fires every timer that is due; a no-op when none is.
    fn handle_timeout(&mut self, now: Time);

    /// The next deadline for `handle_timeout`, if any.
    fn poll_timeout(&self) -> Option<Deadline>;

    /// The next output, until `None`.
    fn poll_output(&mut self) -> Option<Output<Self::Message, Self::Event>>;
}

/// An input from the driver to a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input<C, M> {
    /// A request from the local node.
    Command(C),
    /// The first connection to this peer is up. Delivered to every machine of the node.
    Connected(NodeId),
    /// The last connection to this peer has closed.
    Disconnected(NodeId),
    /// A dial that this machine asked for failed; the peer is not connected.
    DialFailed(NodeId),
    /// A message, decoded and checked ([`Wire::check`]).
    Received {
        /// The authenticated sender.
        from: NodeId,
        /// The message.
        message: M,
    },
}

/// An output from a machine to its driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output<M, E> {
    /// Send a message. The driver drops it if the peer is not connected, unless the lane is
    /// [`Lane::Datagram`].
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: M,
        /// Its lane.
        lane: Lane,
    },
    /// Connect to this peer if needed, and keep the connection until `Release`. Answered by
    /// `Connected` or `DialFailed`, unless the peer is already connected.
    Dial(NodeId),
    /// Undo `Dial`. The connection may close once no machine keeps it.
    Release(NodeId),
    /// The peer broke the protocol.
    Penalise(NodeId, Offence),
    /// A notification for the local node.
    Event(E),
}

impl<M, E> Output<M, E> {
    /// Converts the message of a `Send`, for a machine that wraps another.
    pub fn map_message<N>(self, convert: impl FnOnce(M) -> N) -> Output<N, E> {
        match self {
            Self::Send { to, message, lane } => {
                let message = convert(message);
                Output::Send { to, message, lane }
            }
            Self::Dial(peer) => Output::Dial(peer),
            Self::Release(peer) => Output::Release(peer),
            Self::Penalise(peer, offence) => Output::Penalise(peer, offence),
            Self::Event(event) => Output::Event(event),
        }
    }
}

/// The send priority of a message. Each lane of a connection has its own bounded queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Small and urgent: sent first. A full lane drops its oldest message.
    Control,
    /// Messages that can wait. A full lane drops its oldest message.
    Bulk,
    /// Sent without a connection, and never causes a dial. The message may be silently lost,
    /// duplicated, reordered or replayed, but its sender is authenticated. Limited to
    /// [`crate::datagram::BODY_BYTES`].
    Datagram,
}

/// A kind of protocol violation. The driver keeps a score per peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Offence {
    /// Bytes that do not decode, or values that no honest peer sends.
    Malformed,
    /// A rate above the protocol's limit.
    Flood,
    /// An invalid signature or a false identity.
    Forged,
    /// A message that is invalid in the current protocol state.
    Protocol,
}
