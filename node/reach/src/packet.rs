//! Reads, builds and rewrites the frames of a TUN device: a virtio-net header and an IPv4 packet.
//!
//! The header lets the kernel pass large segments, and leave their checksums uncomputed.

use core::net::{Ipv4Addr, SocketAddrV4};

use etherparse::{
    Icmpv4Type, IpNumber, Ipv4Header, Ipv4HeaderSlice, Ipv4Slice, PacketBuilder, TcpHeader,
    TcpOptionElement, TcpSlice, checksum::Sum16BitWords,
};

/// Size of `virtio_net_hdr`, and the positions of its fields.
pub(crate) const HEADER: usize = 10;
const GSO_TYPE: usize = 1;
const HEADERS_LENGTH: usize = 2;
const GSO_SIZE: usize = 4;
const CHECKSUM_START: usize = 6;
const CHECKSUM_OFFSET: usize = 8;
const NEEDS_CHECKSUM: u8 = 1;
const GSO_UDP: u8 = 5;

pub const FRAME_BYTES_MAX: usize = HEADER + u16::MAX as usize;
/// An ICMP error quotes the IP header and eight bytes.
const QUOTED: usize = Ipv4Header::MIN_LEN + 8;
const TCP_CHECKSUM: u16 = 16;
const TTL: u8 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// A whole IPv4 packet.
#[derive(Debug)]
pub(crate) struct Packet<'a> {
    pub(crate) from: Ipv4Addr,
    pub(crate) to: Ipv4Addr,
    pub(crate) number: IpNumber,
    pub(crate) body: &'a [u8],
    /// The size of each datagram, if a program has sent several at once.
    pub(crate) datagram_bytes: Option<usize>,
}

/// The header of a TCP segment, without its options.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Segment {
    pub(crate) from: SocketAddrV4,
    pub(crate) to: SocketAddrV4,
    pub(crate) sequence: u32,
    pub(crate) ack: Option<u32>,
    /// The sequence number after this segment.
    pub(crate) next: u32,
    pub(crate) is_fin: bool,
    pub(crate) is_reset: bool,
    /// Present if it has the flag SYN.
    pub(crate) offer: Option<SynOffer>,
}

/// What a SYN offers to its peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SynOffer {
    pub(crate) sequence: u32,
    window: u16,
    segment_bytes: Option<u16>,
    scale: Option<u8>,
    has_sack: bool,
    timestamp: Option<u32>,
}

impl<'a> Packet<'a> {
    /// `None`: it is malformed, a fragment, or not IPv4.
    pub(crate) fn read(frame: &'a [u8]) -> Option<Self> {
        let (header, packet) = frame.split_first_chunk::<HEADER>()?;
        let ip = Ipv4Slice::from_slice(packet).ok()?;
        let size = u16::from_ne_bytes([header[GSO_SIZE], header[GSO_SIZE + 1]]);

        let is_plain = !ip.is_payload_fragmented() && ip.extensions().is_empty();
        is_plain.then(|| Self {
            from: ip.header().source_addr(),
            to: ip.header().destination_addr(),
            number: ip.payload_ip_number(),
            body: ip.payload().payload,
            datagram_bytes: (header[GSO_TYPE] == GSO_UDP && size > 0).then_some(size.into()),
        })
    }
}

impl Segment {
    pub(crate) fn read(packet: &Packet<'_>) -> Option<Self> {
        let tcp = TcpSlice::from_slice(packet.body).ok()?;
        let length = u32::try_from(tcp.payload().len()).ok()?;
        let length = length + u32::from(tcp.syn()) + u32::from(tcp.fin());

        Some(Self {
            from: SocketAddrV4::new(packet.from, tcp.source_port()),
            to: SocketAddrV4::new(packet.to, tcp.destination_port()),
            sequence: tcp.sequence_number(),
            ack: tcp.ack().then(|| tcp.acknowledgment_number()),
            next: tcp.sequence_number().wrapping_add(length),
            is_fin: tcp.fin(),
            is_reset: tcp.rst(),
            offer: tcp.syn().then(|| SynOffer::read(&tcp)),
        })
    }

    /// Its offer, if it begins a connection.
    pub(crate) fn opening(&self) -> Option<SynOffer> {
        self.offer.filter(|_| self.ack.is_none() && !self.is_reset)
    }

    /// The reply of a closed port (RFC 9293, section 3.10.7.1).
    pub(crate) fn reset(&self) -> Option<Vec<u8>> {
        let reset = match self.ack {
            _ if self.is_reset => return None,
            Some(ack) => tcp(self.to, self.from, ack, |header| header.rst = true),
            None => refusal(self.to, self.from, self.next),
        };
        Some(reset)
    }
}

impl SynOffer {
    fn read(tcp: &TcpSlice<'_>) -> Self {
        let mut offer = Self {
            sequence: tcp.sequence_number(),
            window: tcp.window_size(),
            ..Self::default()
        };
        // Linux puts the options that the library lacks, such as Fast Open, after these.
        for option in tcp.options_iterator().map_while(Result::ok) {
            match option {
                TcpOptionElement::MaximumSegmentSize(bytes) => offer.segment_bytes = Some(bytes),
                TcpOptionElement::WindowScale(scale) => offer.scale = Some(scale),
                TcpOptionElement::SelectiveAcknowledgementPermitted => offer.has_sack = true,
                TcpOptionElement::Timestamp(time, _) => offer.timestamp = Some(time),
                TcpOptionElement::Noop | TcpOptionElement::SelectiveAcknowledgement(..) => {}
            }
        }
        offer
    }

    /// Turns this offer into the SYN-ACK for `asked`, with the options that both have.
    pub(crate) fn accept(self, asked: Self, from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
        let timestamps = self.timestamp.zip(asked.timestamp);
        let options = [
            self.segment_bytes.map(TcpOptionElement::MaximumSegmentSize),
            asked
                .scale
                .and(self.scale)
                .map(TcpOptionElement::WindowScale),
            (self.has_sack && asked.has_sack)
                .then_some(TcpOptionElement::SelectiveAcknowledgementPermitted),
            timestamps.map(|(own, echo)| TcpOptionElement::Timestamp(own, echo)),
        ];
        let options: Vec<_> = options.into_iter().flatten().collect();

        tcp(from, to, self.sequence, |header| {
            (header.syn, header.ack, header.window_size) = (true, true, self.window);
            header.acknowledgment_number = asked.sequence.wrapping_add(1);
            header.set_options(&options).expect("these four fit");
        })
    }
}

/// A segment without payload.
pub(crate) fn tcp(
    from: SocketAddrV4,
    to: SocketAddrV4,
    sequence: u32,
    complete: impl FnOnce(&mut TcpHeader),
) -> Vec<u8> {
    let mut header = TcpHeader::new(from.port(), to.port(), sequence, 0);
    complete(&mut header);

    let mut frame = vec![0; HEADER];
    let builder = PacketBuilder::ipv4(from.ip().octets(), to.ip().octets(), TTL);
    let built = builder.tcp_header(header).write_to_vec(&mut frame, &[]);
    built.expect("a header fits into a packet");
    frame
}

/// The reset for a SYN, which ended before `next`.
pub(crate) fn refusal(from: SocketAddrV4, to: SocketAddrV4, next: u32) -> Vec<u8> {
    tcp(from, to, 0, |header| {
        (header.rst, header.ack, header.acknowledgment_number) = (true, true, next);
    })
}

/// `None`: the payload is too long.
pub(crate) fn udp(from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Option<Vec<u8>> {
    let mut frame = vec![0; HEADER];
    let builder = PacketBuilder::ipv4(from.ip().octets(), to.ip().octets(), TTL);
    let builder = builder.udp(from.port(), to.port());
    builder.write_to_vec(&mut frame, payload).ok()?;
    Some(frame)
}

/// `None`: the payload is too long.
pub(crate) fn icmp(from: Ipv4Addr, to: Ipv4Addr, kind: Icmpv4Type, body: &[u8]) -> Option<Vec<u8>> {
    let mut frame = vec![0; HEADER];
    let builder = PacketBuilder::ipv4(from.octets(), to.octets(), TTL).icmpv4(kind);
    builder.write_to_vec(&mut frame, body).ok()?;
    Some(frame)
}

/// The ICMP error for `frame`, which this module has built.
pub(crate) fn error_for(frame: &[u8], kind: Icmpv4Type) -> Option<Vec<u8>> {
    let packet = Packet::read(frame)?;
    icmp(packet.to, packet.from, kind, &frame[HEADER..][..QUOTED])
}

/// The protocol, the source and the destination of the packet that an ICMP error quotes.
pub(crate) fn quoted(body: &[u8]) -> Option<(Protocol, SocketAddrV4, SocketAddrV4)> {
    let ip = Ipv4HeaderSlice::from_slice(body).ok()?;
    let [a, b, c, d] = *body.get(ip.slice().len()..)?.first_chunk()?;
    let protocol = match ip.protocol() {
        IpNumber::TCP => Protocol::Tcp,
        IpNumber::UDP => Protocol::Udp,
        _ => return None,
    };

    let from = SocketAddrV4::new(ip.source_addr(), u16::from_be_bytes([a, b]));
    let to = SocketAddrV4::new(ip.destination_addr(), u16::from_be_bytes([c, d]));
    Some((protocol, from, to))
}

/// Gives a TCP segment other addresses, without touching its payload.
///
/// Its checksum then covers only the pseudo-header. The kernel trusts such a segment, and completes
/// the checksum if it sends the segment on.
pub(crate) fn readdress(frame: &mut [u8], from: SocketAddrV4, to: SocketAddrV4) -> Option<()> {
    let (header, packet) = frame.split_first_chunk_mut::<HEADER>()?;
    let (mut ip, body) = Ipv4Header::from_slice(packet).ok()?;
    let tcp_bytes = TcpSlice::from_slice(body).ok()?.header_len();
    (ip.source, ip.destination) = (from.ip().octets(), to.ip().octets());
    ip.header_checksum = ip.calc_header_checksum();

    let pseudo = Sum16BitWords::new()
        .add_4bytes(ip.source)
        .add_4bytes(ip.destination)
        .add_2bytes([0, IpNumber::TCP.0])
        .add_2bytes(ip.payload_len().ok()?.to_be_bytes());
    let (ip_bytes, tcp) = packet.split_at_mut(ip.header_len());
    ip_bytes.copy_from_slice(&ip.to_bytes());
    put(tcp, 0, from.port().to_be_bytes());
    put(tcp, 2, to.port().to_be_bytes());
    put(
        tcp,
        TCP_CHECKSUM.into(),
        (!pseudo.ones_complement()).to_ne_bytes(),
    );

    let [start, length] = [0, tcp_bytes].map(|more| u16::try_from(ip.header_len() + more));
    header[0] = NEEDS_CHECKSUM;
    put(header, HEADERS_LENGTH, length.ok()?.to_ne_bytes());
    put(header, CHECKSUM_START, start.ok()?.to_ne_bytes());
    put(header, CHECKSUM_OFFSET, TCP_CHECKSUM.to_ne_bytes());
    Some(())
}

fn put(bytes: &mut [u8], at: usize, value: [u8; 2]) {
    bytes[at..at + 2].copy_from_slice(&value);
}
