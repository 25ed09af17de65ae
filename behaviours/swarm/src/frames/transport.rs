//! What a transport offers for timed frames, beyond libp2p's substreams.

use std::time::Duration;

use bytes::Bytes;
use futures::{AsyncRead, AsyncWrite, stream::BoxStream};

/// A stream to the peer. It is reset unless it is closed and delivered within its lifetime.
pub type TimedWriter = Box<dyn AsyncWrite + Send + Unpin>;

/// A stream or a datagram from the peer. A reset is an error.
pub type TimedReader = Box<dyn AsyncRead + Send + Unpin>;

/// All streams and datagrams from the peer.
pub type Arrivals = BoxStream<'static, TimedReader>;

/// The unidirectional streams and the datagrams of one QUIC connection.
pub trait TimedTransport: Send {
    /// Sends or drops a datagram. Returns `false` if it does not fit into a packet.
    fn send_datagram(&mut self, bytes: &[u8]) -> bool;

    /// Opens a stream.
    fn open(&self, lifetime: Duration) -> TimedWriter;

    /// Starts to receive, and ends the result of an earlier call.
    fn arrivals(&self) -> Arrivals;
}

/// Length-prefixed frames that travel together.
#[derive(Clone, Debug)]
pub struct TimedBatch {
    /// The frames.
    pub bytes: Bytes,
    /// The time after which they are useless.
    pub lifetime: Duration,
}
