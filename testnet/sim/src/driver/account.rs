//! Per-node traffic accounting.
//!
//! A message costs its encoded body plus 28 bytes for each started 1,200, which cover the packet
//! headers. A dial costs each side 2,500 bytes in each direction for the Noise handshake and
//! protocol negotiation. A failed dial costs only what the dialler sent.
//!
//! A lost message counts as sent, and a duplicated one as received twice. A message that finds no
//! connection is not received. Frames are not counted here. A relay receives and sends the
//! messages and handshakes of its circuits.

use opus_core::Time;

/// Header bytes per packet of up to [`PACKET_BYTES`].
pub const HEADER_BYTES: u64 = 28;
/// Body bytes per packet: the minimum IPv6 MTU of 1,280, less headers.
pub const PACKET_BYTES: u64 = 1_200;
/// Cost of a dial for each side. The total of about 5 kB is an estimate.
pub const DIAL_BYTES: u64 = 2_500;

/// Traffic totals of one node over all its incarnations. Subtract two snapshots to get a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Message and dial bytes sent.
    pub sent: u64,
    /// Message and dial bytes received.
    pub received: u64,
    /// Messages sent.
    pub messages_sent: u64,
    /// Dials that the node took part in, including failed ones.
    pub dials: u64,
}

/// The totals of all nodes at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// Time of the snapshot.
    pub at: Time,
    /// By node.
    pub nodes: Vec<Traffic>,
}

/// Message and dial traffic in a window, in bytes per second and node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// Mean send rate of the selected nodes.
    pub sent_mean: f64,
    /// Highest send or receive rate of any selected node.
    pub worst: f64,
    /// The node with that rate, or `None` if the selection is empty.
    pub worst_node: Option<usize>,
}

/// Returns the wire size of a message with a body of `body` bytes.
pub const fn wire_bytes(body: usize) -> u64 {
    let body = body as u64;
    let packets = body.div_ceil(PACKET_BYTES);
    // An empty message is a packet too.
    let packets = if packets == 0 { 1 } else { packets };
    body + packets * HEADER_BYTES
}

impl Traffic {
    /// Returns the traffic since `earlier`, a previous state of the same node.
    #[must_use]
    pub const fn since(&self, earlier: &Self) -> Self {
        Self {
            sent: self.sent - earlier.sent,
            received: self.received - earlier.received,
            messages_sent: self.messages_sent - earlier.messages_sent,
            dials: self.dials - earlier.dials,
        }
    }

    pub(super) const fn message_sent(&mut self, body: usize) {
        self.sent += wire_bytes(body);
        self.messages_sent += 1;
    }

    pub(super) const fn message_received(&mut self, body: usize) {
        self.received += wire_bytes(body);
    }

    /// Counts bytes that pass this node on a circuit.
    pub(super) const fn forwarded(&mut self, bytes: u64) {
        self.received += bytes;
        self.sent += bytes;
    }

    /// Counts one side of a dial. `answered` is true if the other side responded.
    pub(super) const fn dialled(&mut self, answered: bool) {
        self.sent += DIAL_BYTES;
        if answered {
            self.received += DIAL_BYTES;
        }
        self.dials += 1;
    }
}

impl Snapshot {
    /// Returns the usage of the nodes in `of` since `earlier`. The result is zero if no time passed
    /// or `of` is empty. Panics if a node is missing from either snapshot.
    pub fn usage(&self, earlier: &Self, of: impl IntoIterator<Item = usize>) -> Usage {
        let seconds = self.at.since(earlier.at).as_secs_f64();
        let mut usage = Usage::default();
        if seconds <= 0.0 {
            return usage;
        }
        let (mut count, mut sent, mut worst) = (0_u64, 0, 0);
        for node in of {
            let passed = self.nodes[node].since(&earlier.nodes[node]);
            count += 1;
            sent += passed.sent;
            let max = passed.sent.max(passed.received);
            if usage.worst_node.is_none() || max > worst {
                worst = max;
                usage.worst_node = Some(node);
            }
        }
        if count > 0 {
            usage.sent_mean = sent as f64 / count as f64 / seconds;
            usage.worst = worst as f64 / seconds;
        }
        usage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_started_packet_has_headers() {
        let rows = [
            (0, 28),
            (1, 29),
            (1_200, 1_228),
            (1_201, 1_257),
            (8_192, 8_388),
        ];
        for (body, bytes) in rows {
            assert_eq!(wire_bytes(body), bytes, "{body}");
        }
    }

    #[test]
    fn usage_reports_rates_and_the_busiest_node() {
        let traffic = |sent, received| Traffic {
            sent,
            received,
            ..Traffic::default()
        };
        let snapshot = |at, nodes: [(u64, u64); 3]| Snapshot {
            at: Time::from_secs(at),
            nodes: nodes.map(|(sent, received)| traffic(sent, received)).into(),
        };
        let before = snapshot(10, [(5, 5), (1_000, 0), (0, 0)]);
        let after = snapshot(20, [(105, 5), (1_100, 600), (9_999, 9_999)]);
        let usage = after.usage(&before, [0, 1]);
        assert_eq!(
            usage,
            Usage {
                sent_mean: 10.0,
                worst: 60.0,
                worst_node: Some(1),
            }
        );
        assert_eq!(after.usage(&before, []), Usage::default());
        assert_eq!(after.usage(&after, [0]), Usage::default());
    }
}
