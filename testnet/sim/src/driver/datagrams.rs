//! Connectionless messages, which model datagrams on the node's own socket.
//!
//! They are subject to the link's delay, jitter and loss, and have the fixed size of a sealed
//! datagram. A hidden node behaves as if behind a NAT: it only receives from peers to which it
//! recently sent.

use std::time::Duration;

use opus_core::datagram;

use super::{
    Driver, Host,
    account::wire_bytes,
    parcels::{Content, Parcel},
};

/// Connection number of a datagram. Real connection numbers start at 1.
// RENAME ALONE NO_CONNECTION
pub(super) const ALONE: u32 = 0;

/// Lifetime of a NAT mapping after an outgoing datagram. This is the minimum among common routers.
// RENAME LET_IN NAT_MAPPING_LIFETIME
const LET_IN: Duration = Duration::from_secs(30);

impl<H: Host> Driver<H> {
    /// Sends a message without a connection.
    // RENAME throw send_datagram
    pub(super) fn throw(&mut self, from: usize, to: usize, mut message: H::Message) {
        self.tampered(from, &mut message);
        let mut bytes = self.parcels.scratch();
        H::encode_into(&message, &mut bytes);
        self.counts.messages += 1;
        self.counts.datagrams += 1;
        self.counts.message_bytes += datagram::BYTES as u64;
        self.nodes[from].traffic.message_sent(datagram::BYTES);
        let on_wire = wire_bytes(datagram::BYTES);
        self.tally(from, to, H::tally(&message), on_wire);
        if self.nodes[from].hidden {
            let now = self.now;
            let thrown = &mut self.nodes[from].thrown;
            thrown.retain(|_, at| now.since(*at) < LET_IN);
            thrown.insert(to, now);
        }
        let content = if self.options.encode {
            Content::Encoded
        } else {
            Content::Message(message)
        };
        let parcel = self.parcels.put(Parcel { bytes, content });
        self.carry(from, to, ALONE, parcel);
    }

    /// Whether a datagram from `from` passes the NAT of `to` and finds a running host.
    // RENAME lets_in accepts_datagram
    pub(super) fn lets_in(&self, from: usize, to: usize) -> bool {
        let node = &self.nodes[to];
        let asked = node.thrown.get(&from);
        let open = !node.hidden || asked.is_some_and(|at| self.now.since(*at) < LET_IN);
        open && node.host.is_some()
    }
}
