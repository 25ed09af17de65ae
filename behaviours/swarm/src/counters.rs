//! Counters shared between a behaviour and its handlers.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Totals over all peers since the behaviour was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats<T = u64> {
    /// Messages written to a substream, or handed to the node as datagrams.
    pub sent: T,
    /// Messages received, decoded and checked.
    pub received: T,
    /// Bytes written to substreams, including length prefixes. Excludes the overhead of Noise,
    /// yamux and the transport.
    pub bytes_sent: T,
    /// Bytes read from substreams, including length prefixes and rejected messages.
    pub bytes_received: T,
    /// Messages dropped because their lane was full, the oldest first.
    pub dropped: T,
    /// Outgoing messages that exceeded the protocol's limit or had no connected receiver.
    pub unsendable: T,
    /// Incoming messages rejected as malformed.
    pub malformed: T,
    /// Inbound substreams refused because the peer opened too many.
    pub refused: T,
    /// Outbound substreams that broke or failed to open.
    pub broken: T,
}

/// The atomic counters behind [`Stats`].
pub(crate) type Counters = Stats<AtomicU64>;

impl Counters {
    pub(crate) fn stats(&self) -> Stats {
        Stats {
            sent: self.sent.load(Relaxed),
            received: self.received.load(Relaxed),
            bytes_sent: self.bytes_sent.load(Relaxed),
            bytes_received: self.bytes_received.load(Relaxed),
            dropped: self.dropped.load(Relaxed),
            unsendable: self.unsendable.load(Relaxed),
            malformed: self.malformed.load(Relaxed),
            refused: self.refused.load(Relaxed),
            broken: self.broken.load(Relaxed),
        }
    }
}

/// Adds to a counter. Relaxed ordering suffices, because counters do not synchronise other data.
pub(crate) fn add(counter: &AtomicU64, count: u64) {
    counter.fetch_add(count, Relaxed);
}
