//! Estimates the wire cost of payload: headers, acknowledgements and retransmissions.

use std::time::Duration;

/// Payload of a full packet. Slightly below that of Ethernet, as on DSL lines and in tunnels.
const PACKET_BYTES: u64 = 1_400;
/// The short header of QUIC, its tag, and the header of a frame.
const QUIC_HEADER_BYTES: u64 = 11 + 16 + 11;
/// Allowance for retransmissions, percent of the bytes on the wire.
const RETRANSMITTED_PERCENT: u64 = 3;
/// Keep-alive traffic of a connection in each direction, bytes per second. QUIC sends a packet
/// each 5 s and yamux a ping each 10 s; both ends do, and both acknowledge.
const IDLE_BYTES_PER_S: u32 = 36;

/// The network location of a connection's remote end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zone {
    /// On this machine. Never limited.
    Loopback,
    /// At a private address in one of the node's own subnets.
    Local,
    /// Anywhere else.
    Remote,
}

/// The protocol that carries the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// Plain TCP.
    Tcp,
    /// TCP with Noise or TLS, and yamux.
    Yamux,
    /// QUIC.
    Quic,
    /// Plain UDP.
    Udp,
}

/// Sending or receiving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From this node.
    Up,
    /// To this node.
    Down,
}

/// The properties of a connection that determine its wire cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// Location of the remote end.
    pub zone: Zone,
    /// The protocol.
    pub transport: Transport,
    /// Whether packets have IPv6 headers, which are 20 bytes longer.
    pub is_ipv6: bool,
}

/// Bytes on the wire, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) up: u32,
    pub(super) down: u32,
}

impl Cost {
    const fn directed(direction: Direction, forward: u32, back: u32) -> Self {
        let (up, down) = match direction {
            Direction::Up => (forward, back),
            Direction::Down => (back, forward),
        };
        Self { up, down }
    }

    /// The retransmissions beyond the allowance that all payload has paid.
    pub(super) fn of_loss(sent: u64, lost: u64) -> Self {
        Self {
            up: saturate(lost.saturating_sub(sent * RETRANSMITTED_PERCENT / 100)),
            down: 0,
        }
    }

    /// The cost of keeping a connection open for `time`.
    pub(super) fn idle(time: Duration) -> Self {
        let bytes = (time * IDLE_BYTES_PER_S).as_secs();
        Self {
            up: saturate(bytes),
            down: saturate(bytes),
        }
    }
}

impl Direction {
    pub(super) const fn opposite(self) -> Self {
        match self {
            Self::Up => Self::Down,
            Self::Down => Self::Up,
        }
    }
}

impl Route {
    /// The cost of `bytes` of payload. `begins_packet`: they do not continue an earlier read or
    /// write, so they need at least one packet.
    pub(super) fn cost(self, direction: Direction, bytes: usize, begins_packet: bool) -> Cost {
        let (bytes, header) = (bytes as u64, self.header_bytes());
        if self.zone == Zone::Loopback {
            return self.loopback_cost(direction, bytes, begins_packet);
        }

        // Both in 1/PACKET_BYTES of a packet. Receivers acknowledge every second packet.
        let packets = bytes + if begins_packet { PACKET_BYTES } else { 0 };
        let acknowledgements = match self.transport {
            Transport::Udp => 0,
            Transport::Tcp | Transport::Yamux | Transport::Quic => packets / 2,
        };
        let framing = if begins_packet && self.transport == Transport::Yamux {
            // The header of yamux, and the length and tag of Noise.
            12 + 18
        } else {
            0
        };
        let wire = bytes + framing + (packets * header).div_ceil(PACKET_BYTES);
        let forward = saturate(wire + wire * RETRANSMITTED_PERCENT / 100);
        let back = saturate((acknowledgements * header).div_ceil(PACKET_BYTES));
        Cost::directed(direction, forward, back)
    }

    /// Loopback loses nothing, and carries a batch of packets with one set of outer headers and one
    /// acknowledgement.
    fn loopback_cost(self, direction: Direction, bytes: u64, begins_packet: bool) -> Cost {
        let (batch_bytes, inner) = match self.transport {
            Transport::Quic => (10 * PACKET_BYTES, bytes * QUIC_HEADER_BYTES / PACKET_BYTES),
            Transport::Tcp | Transport::Yamux => (64 << 10, 0),
            Transport::Udp => (PACKET_BYTES, 0),
        };
        let batches = bytes + if begins_packet { batch_bytes } else { 0 };
        let headers = (batches * self.header_bytes()).div_ceil(batch_bytes);
        let back = if self.transport == Transport::Udp {
            0
        } else {
            headers / 2
        };

        Cost::directed(direction, saturate(bytes + inner + headers), saturate(back))
    }

    /// The cost of the first packet of a dial.
    pub(super) fn dial(self) -> Cost {
        let payload = if self.transport == Transport::Quic {
            1_200
        } else {
            8
        };
        Cost {
            up: saturate(payload + self.header_bytes()),
            down: 0,
        }
    }

    /// The cost of opening and closing a connection. QUIC pads its first packets to 1,200 bytes,
    /// and then probes the path's MTU with four more. `probes_mtu`: whether this end does.
    pub(super) fn handshake(self, probes_mtu: bool) -> Cost {
        let bytes = match self.transport {
            Transport::Udp => 0,
            Transport::Tcp => 300,
            Transport::Yamux => 1_200,
            Transport::Quic => 2_500,
        };
        let probes = if self.transport == Transport::Quic {
            5_500
        } else {
            0
        };
        Cost {
            up: bytes + if probes_mtu { probes } else { 0 },
            down: bytes + probes,
        }
    }

    /// Headers of one packet, from Ethernet upwards.
    fn header_bytes(self) -> u64 {
        let ip = 14 + if self.is_ipv6 { 40 } else { 20 };
        ip + match self.transport {
            // With the timestamp option.
            Transport::Tcp | Transport::Yamux => 32,
            Transport::Quic => 8 + QUIC_HEADER_BYTES,
            Transport::Udp => 8,
        }
    }
}

fn saturate(bytes: u64) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}
