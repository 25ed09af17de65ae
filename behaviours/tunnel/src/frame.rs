//! The frames of the protocol `tunnel`.
//!
//! A header is a kind (1 byte), three *extra* bytes, a channel (4 bytes) and a value (8 bytes), big
//! endian. Kinds 1 to 10 are *logged*: a lane's *position* counts their bytes, with the headers.
//!
//! | kind | frame | value |
//! |---|---|---|
//! | 1 | open | the service. Extra: flags, and the port; without its flag, port 0 is the first |
//! | 2 | accept | 0 |
//! | 3 | refuse | 1: no such port; 2: too many clients; 3: no permit; otherwise unavailable |
//! | 4 | data | the length of the body, at most the sender's credit |
//! | 5 | end | 0. The sender's direction has ended cleanly |
//! | 6 | reset | 0. Both directions are cut |
//! | 7 | credit | further bytes that the peer may send |
//! | 8 | release | unused credit that the sender gives back |
//! | 9 | open for | as `open`. The body is the client's IPv6 or mapped address, and its port |
//! | 10 | after | on the bulk lane: the position that the urgent lane must reach first |
//! | 11 | hello | the session. Extra: slot, 1 if new, 1 if shared. The channel is the generation |
//! | 12 | start | the position of the next logged frame on this substream |
//! | 13 | ack | the position received. Extra: 0 for urgent, 1 for bulk, 2 for datagrams |
//! | 14 | ping | the sender's time. Requests a `pong` and an `ack` on the same substream |
//! | 15 | datagram | the bytes of all datagram frames so far. Extra: 0, and the body's length |
//! | 16 | close | 0: unknown session; 1: stopping; 2: unused; 3: no path; otherwise a violation |
//! | 17 | pong | the value of the last `ping` |
//! | 18 | report | milliseconds to the sender's nearest relay. Extra: 0, 0, and flags |
//!
//! The services 0, 1 and 2 stand for a transfer, the machine, and its LAN. For the last one, the
//! body of `open for` is the destination.

use core::net::{IpAddr, Ipv6Addr, SocketAddr};

use opus_core::OverlayId;
use opus_site::routes::{Target, Unreached};

use crate::{cut::Cut, report::PathReport};

/// Size of a frame without its body, bytes.
pub const HEADER: usize = 16;
/// Size of a client's address, bytes.
const ADDRESS: usize = 18;
const HELLO: u8 = 11;
/// The flags of a target: its port is UDP; it is [`Target::OWN_PORT`], and not just any.
const UDP_FLAG: u8 = 1;
const OWN_PORT_FLAG: u8 = 2;

/// The purpose of a substream: a lane or a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot(u8);

impl Slot {
    pub const URGENT: Self = Self(0);
    pub const BULK: Self = Self(1);
    /// The listener's only substream, which asks whether the dialler still has the session.
    /// The dialler opens it only to measure a connection, and writes nothing.
    pub const QUERY: Self = Self(3);
    pub(crate) const LANES: [Self; 2] = [Self::URGENT, Self::BULK];
    /// Stands for all datagrams in an `ack`. They have no substream of their own.
    pub(crate) const DATAGRAMS: Self = Self(2);

    pub(crate) fn is_lane(self) -> bool {
        self <= Self::BULK
    }

    pub(crate) const fn index(self) -> usize {
        self.0 as usize
    }
}

/// The first frame of a substream, from the node that has opened it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    pub session: u64,
    pub slot: Slot,
    /// Whether the listener has never answered, and may therefore create the session.
    pub is_new: bool,
    /// Whether both lanes use one connection.
    pub(crate) is_shared: bool,
    /// Orders the substreams, whose hellos may overtake each other.
    pub(crate) generation: u32,
}

impl Hello {
    pub fn decode(header: [u8; HEADER]) -> Option<Self> {
        let [kind, slot, is_new, is_shared, c0, c1, c2, c3, value @ ..] = header;
        let is_valid = kind == HELLO && (Slot(slot).is_lane() || Slot(slot) == Slot::QUERY);
        is_valid.then(|| Self {
            session: u64::from_be_bytes(value),
            slot: Slot(slot),
            is_new: is_new != 0,
            is_shared: is_shared != 0,
            generation: u32::from_be_bytes([c0, c1, c2, c3]),
        })
    }

    pub(crate) fn encode(self) -> [u8; HEADER] {
        let extra = [self.slot.0, self.is_new.into(), self.is_shared.into()];
        header(HELLO, extra, self.generation, self.session)
    }
}

/// The reply to a [`Hello`] for a session that this node does not have.
pub fn unknown_session() -> [u8; HEADER] {
    SessionFrame::Close(Cut::Restarted).encode(0)
}

/// A logged frame, without its channel and its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LaneFrame {
    Open(Target),
    OpenFor(Target),
    Accept,
    Refuse(Unreached),
    Data(usize),
    End,
    Reset,
    Credit(usize),
    Release(usize),
    After(u64),
}

/// Any frame after the hello, without its channel and its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionFrame {
    Logged(LaneFrame),
    Start(u64),
    Ack(Slot, u64),
    Ping(u64),
    Pong(u64),
    Report(PathReport),
    Datagram { length: u16, position: u64 },
    Close(Cut),
}

impl LaneFrame {
    pub(crate) fn encode(self, channel: u32) -> [u8; HEADER] {
        let (kind, value) = match self {
            Self::Open(target) => (1, target.service.0),
            Self::Accept => (2, 0),
            Self::Refuse(Unreached::Unavailable) => (3, 0),
            Self::Refuse(Unreached::NoPort) => (3, 1),
            Self::Refuse(Unreached::Full) => (3, 2),
            Self::Refuse(Unreached::Denied) => (3, 3),
            Self::Data(bytes) => (4, bytes as u64),
            Self::End => (5, 0),
            Self::Reset => (6, 0),
            Self::Credit(bytes) => (7, bytes as u64),
            Self::Release(bytes) => (8, bytes as u64),
            Self::OpenFor(target) => (9, target.service.0),
            Self::After(position) => (10, position),
        };
        let mut extra = [0; 3];
        if let Self::Open(target) | Self::OpenFor(target) = self {
            let [high, low] = target.port.unwrap_or(0).to_be_bytes();
            let is_own = target.port == Some(Target::OWN_PORT);
            let flags = (u8::from(target.is_udp) * UDP_FLAG) | (u8::from(is_own) * OWN_PORT_FLAG);
            extra = [flags, high, low];
        }
        header(kind, extra, channel, value)
    }
}

impl SessionFrame {
    pub(crate) fn encode(self, channel: u32) -> [u8; HEADER] {
        match self {
            Self::Logged(frame) => frame.encode(channel),
            Self::Start(position) => header(12, [0; 3], 0, position),
            Self::Ack(slot, position) => header(13, [slot.0, 0, 0], 0, position),
            Self::Ping(time) => header(14, [0; 3], 0, time),
            Self::Report(report) => header(18, [0, 0, report.flags()], 0, report.relay_rtt_ms()),
            Self::Pong(time) => header(17, [0; 3], 0, time),
            Self::Datagram { length, position } => {
                let [high, low] = length.to_be_bytes();
                header(15, [0, high, low], channel, position)
            }
            Self::Close(cut) => {
                let code = match cut {
                    Cut::Restarted => 0,
                    Cut::Stopping | Cut::PeerStopped => 1,
                    Cut::Unused => 2,
                    Cut::NoPath | Cut::Expelled => 3,
                    Cut::Violation | Cut::Reset => 4,
                };
                header(16, [0; 3], 0, code)
            }
        }
    }

    /// Returns the channel and the frame, or `None` for an unknown kind or an absurd length.
    pub(crate) fn decode(header: [u8; HEADER]) -> Option<(u32, Self)> {
        let [kind, flag, high, low, c0, c1, c2, c3, value @ ..] = header;
        let value = u64::from_be_bytes(value);
        let number = u16::from_be_bytes([high, low]);
        let bytes = u32::try_from(value).ok().map(|bytes| bytes as usize);
        let target = Target {
            service: OverlayId(value),
            port: (number != 0 || flag & OWN_PORT_FLAG != 0).then_some(number),
            is_udp: flag & UDP_FLAG != 0,
        };
        let frame = match kind {
            1 => Self::Logged(LaneFrame::Open(target)),
            2 => Self::Logged(LaneFrame::Accept),
            3 => Self::Logged(LaneFrame::Refuse(match value {
                1 => Unreached::NoPort,
                2 => Unreached::Full,
                3 => Unreached::Denied,
                _ => Unreached::Unavailable,
            })),
            4 => Self::Logged(LaneFrame::Data(bytes?)),
            5 => Self::Logged(LaneFrame::End),
            6 => Self::Logged(LaneFrame::Reset),
            7 => Self::Logged(LaneFrame::Credit(bytes?)),
            8 => Self::Logged(LaneFrame::Release(bytes?)),
            9 => Self::Logged(LaneFrame::OpenFor(target)),
            10 => Self::Logged(LaneFrame::After(value)),
            12 => Self::Start(value),
            13 if Slot(flag) <= Slot::DATAGRAMS => Self::Ack(Slot(flag), value),
            14 => Self::Ping(value),
            15 => Self::Datagram {
                length: number,
                position: value,
            },
            16 => Self::Close(match value {
                0 => Cut::Restarted,
                1 => Cut::PeerStopped,
                2 => Cut::Unused,
                3 => Cut::NoPath,
                _ => Cut::Violation,
            }),
            17 => Self::Pong(value),
            18 => Self::Report(PathReport::decode(low, value)),
            _ => return None,
        };
        Some((u32::from_be_bytes([c0, c1, c2, c3]), frame))
    }

    /// The length of the body, bytes.
    pub(crate) const fn body(self) -> usize {
        match self {
            Self::Logged(LaneFrame::Data(bytes)) => bytes,
            Self::Logged(LaneFrame::OpenFor(_)) => ADDRESS,
            Self::Datagram { length, .. } => length as usize,
            Self::Logged(_)
            | Self::Start(_)
            | Self::Ack(..)
            | Self::Ping(_)
            | Self::Pong(_)
            | Self::Report(_)
            | Self::Close(_) => 0,
        }
    }
}

pub(crate) fn encode_address(address: SocketAddr) -> Vec<u8> {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    [&ip.octets()[..], &address.port().to_be_bytes()].concat()
}

pub(crate) fn decode_address(body: &[u8]) -> Option<SocketAddr> {
    let [ip @ .., high, low] = <[u8; ADDRESS]>::try_from(body).ok()?;
    let ip = Ipv6Addr::from(ip).to_canonical();
    Some(SocketAddr::new(ip, u16::from_be_bytes([high, low])))
}

fn header(kind: u8, extra: [u8; 3], channel: u32, value: u64) -> [u8; HEADER] {
    let mut header = [kind; HEADER];
    header[1..4].copy_from_slice(&extra);
    header[4..8].copy_from_slice(&channel.to_be_bytes());
    header[8..].copy_from_slice(&value.to_be_bytes());
    header
}

#[cfg(test)]
mod tests {
    use opus_core::testing::Golden;

    use super::*;

    #[test]
    fn frames_have_their_golden_bytes() {
        let target = Target {
            service: OverlayId(0x0102),
            port: Some(8_080),
            is_udp: true,
        };
        let refusals = [
            Unreached::Unavailable,
            Unreached::NoPort,
            Unreached::Full,
            Unreached::Denied,
        ];
        let logged = [
            LaneFrame::Open(target),
            LaneFrame::OpenFor(target),
            LaneFrame::Accept,
            LaneFrame::Data(3),
            LaneFrame::End,
            LaneFrame::Reset,
            LaneFrame::Credit(4),
            LaneFrame::Release(5),
            LaneFrame::After(6),
        ];
        let logged = logged.into_iter().chain(refusals.map(LaneFrame::Refuse));
        let cuts = [
            Cut::Restarted,
            Cut::PeerStopped,
            Cut::Unused,
            Cut::NoPath,
            Cut::Violation,
        ];
        let others = [
            SessionFrame::Start(7),
            SessionFrame::Ack(Slot::DATAGRAMS, 8),
            SessionFrame::Ping(9),
            SessionFrame::Pong(10),
            SessionFrame::Report(PathReport::decode(0b1_0101, 11)),
            SessionFrame::Datagram {
                length: 12,
                position: 13,
            },
        ];
        let hello = Hello {
            session: 14,
            slot: Slot::QUERY,
            is_new: true,
            is_shared: false,
            generation: 15,
        };
        assert_eq!(Hello::decode(hello.encode()), Some(hello));

        let client = "192.0.2.1:4000".parse().unwrap();
        let mut golden = Golden::new("tunnel")
            .bytes("Hello", &hello.encode())
            .bytes("client", &encode_address(client));
        let frames = logged.map(SessionFrame::Logged).chain(others);
        for frame in frames.chain(cuts.map(SessionFrame::Close)) {
            let bytes = frame.encode(1);
            assert_eq!(SessionFrame::decode(bytes).unwrap().1, frame);
            golden = golden.bytes(&format!("kind-{}", bytes[0]), &bytes);
        }
        golden.check();
    }

    #[test]
    fn frames_have_the_documented_layout() {
        let open = SessionFrame::Logged(LaneFrame::Open(Target {
            service: OverlayId(0x0102),
            port: Some(8_080),
            is_udp: true,
        }));
        let datagram = SessionFrame::Datagram {
            length: 0x0304,
            position: 0x0102,
        };
        let cases = [
            (open, [1, 1, 0x1f, 0x90], 7),
            (datagram, [15, 0, 3, 4], 7),
            (SessionFrame::Start(0x0102), [12, 0, 0, 0], 0),
            (SessionFrame::Ack(Slot::BULK, 0x0102), [13, 1, 0, 0], 0),
        ];
        for (frame, start, channel) in cases {
            let bytes = frame.encode(channel.into());
            assert_eq!(bytes[..4], start);
            assert_eq!(bytes[4..], [0, 0, 0, channel, 0, 0, 0, 0, 0, 0, 1, 2]);
            assert_eq!(SessionFrame::decode(bytes), Some((channel.into(), frame)));
        }
    }
}
