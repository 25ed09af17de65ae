//! Connectionless messages, which model datagrams on the node's own socket.
//!
//! They are subject to the link's delay, jitter and loss, and have the fixed size of a sealed
//! datagram. A hidden node behaves as if behind a NAT: it only receives from peers to which it
//! recently sent.

use std::time::Duration;

use opus_core::{Time, datagram};

use super::{
    Driver, Host,
    account::wire_bytes,
    packets::{Content, Packet},
};

/// Connection number of a datagram. Real connection numbers start at 1.
pub(super) const NO_CONNECTION: u32 = 0;

/// Lifetime of a NAT mapping after an outgoing datagram. This is the minimum among common routers.
const NAT_MAPPING_LIFETIME: Duration = Duration::from_secs(30);

impl<H: Host> Driver<H> {
    /// Sends a message without a connection.
    pub(super) fn send_datagram(
        &mut self,
        from: usize,
        to: usize,
        mut message: H::Message,
        encoded: Option<&[u8]>,
    ) {
        let bytes = self.bytes_of(from, &mut message, encoded);
        self.counts.messages += 1;
        self.counts.message_bytes += datagram::BYTES as u64;
        self.nodes[from].traffic.message_sent(datagram::BYTES);
        let on_wire = wire_bytes(datagram::BYTES);
        self.tally(from, to, H::tally(&message), on_wire);
        if self.is_hidden(from) {
            let now = self.now;
            let thrown = &mut self.nodes[from].nat_mappings;
            thrown.retain(|_, at| now.since(*at) < NAT_MAPPING_LIFETIME);
            thrown.insert(to, now);
        }
        let content = if self.options.encode {
            Content::Encoded
        } else {
            Content::Message(message)
        };
        let packet = self.packets.put(Packet { bytes, content });
        self.transmit(from, to, NO_CONNECTION, packet);
    }

    /// Whether a datagram from `from` passes the NAT of `to` and finds a running host.
    pub(super) fn accepts_datagram(&self, now: Time, from: usize, to: usize) -> bool {
        let node = &self.nodes[to];
        let asked = node.nat_mappings.get(&from);
        let open =
            node.router.is_none() || asked.is_some_and(|at| now.since(*at) < NAT_MAPPING_LIFETIME);
        open && node.host.is_some()
    }
}
