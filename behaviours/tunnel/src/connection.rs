//! The connections that can carry a session.

/// The kind of a connection, in the bulk lane's order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Carrier {
    /// TCP within one machine, which loses no packets and is cheapest for both lanes.
    Loopback,
    Quic,
    Tcp,
    /// QUIC with a round trip of a few milliseconds at most.
    LocalQuic,
    Circuit,
}

impl Carrier {
    /// Whether substreams wait neither for each other's buffers nor for their lost packets.
    pub const fn is_quic(self) -> bool {
        matches!(self, Self::Quic | Self::LocalQuic)
    }
}

/// A connection to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection<Id> {
    pub id: Id,
    pub carrier: Carrier,
}
