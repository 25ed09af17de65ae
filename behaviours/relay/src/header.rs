//! The 64-byte frame header. All fields are little-endian.
//!
//! Bytes 0 to 19 are per-hop fields, which each node rewrites. Bytes 20 to 47 and the payload are
//! covered by the authentication tag in bytes 48 to 63. The source computes the tag with the
//! overlay's key, and nodes with sinks verify it.
//!
//! Every frame has a full header, so it can be decoded without earlier frames. A compressed header
//! would still need about 28 bytes, and would save only about 3 % of the traffic at 1 KiB.

use std::{ops::Range, time::Duration};

use aegis::aegis256::Aegis256Mac;
use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, OverlayId, Time};

/// Maximum size of a payload.
pub(crate) const PAYLOAD_MAX: usize = 64 * 1024;
/// Bytes that follow the payload of a signed frame.
pub(crate) const SIGNATURE_BYTES: usize = ed25519_dalek::SIGNATURE_LENGTH;
/// Bytes that follow the encrypted payload of a sealed frame, before any signature.
pub(crate) const SEAL_BYTES: usize = 32;
/// Bytes of a program's mark, which follows the payload inside any seal. Nodes do not read it.
pub const MARK_BYTES: usize = 40;
/// Header size including the length field.
pub const HEADER_BYTES: usize = 64;
/// Header size without the length field, which the transport strips.
pub(crate) const BODY_BYTES: usize = HEADER_BYTES - 4;
/// Maximum value of the length field, which only a marked, sealed and signed frame may reach.
pub const FRAME_MAX: usize = BODY_BYTES + PAYLOAD_MAX + MARK_BYTES + SEAL_BYTES + SIGNATURE_BYTES;
/// The same for a piece, which adds its own signature, and in a stream a few fields and a second
/// one for parity. Only partners get such frames.
pub const PIECE_MAX: usize = FRAME_MAX + 160;
/// Position of the fields that no hop changes, in a header without its length field.
pub(crate) const SOURCE_FIELDS: Range<usize> = 16..44;

/// Position of the authentication tag in a header without its length field.
pub(crate) const TAG_FIELD: Range<usize> = 44..60;

/// The version in byte 20.
const VERSION: u8 = 1;
/// Unit of [`Header::left`] in microseconds.
pub(crate) const LEFT_UNIT_US: u64 = 10;
/// Six hours in units of `left`. Complete frames have no deadline and start with this value, so
/// their remaining time gives their age.
pub(crate) const LEFT_MAX: u32 = 6 * 3_600 * 100_000;

/// Hop flag in byte 17: the sender permits a delayed acknowledgement.
pub(crate) const DELAY_ACK: u8 = 1;
/// Hop flag in byte 17: the frame used a parallel stream and has no hop sequence number.
pub(crate) const PARALLEL: u8 = 2;
/// Hop flag in byte 17: a kept frame of a timed flow, sent on request. `left` gives its age.
pub(crate) const KEPT: u8 = 4;
/// Position of a complete frame's [`DelayBound`] in byte 17, above the hop flags.
const DELAY_BOUND_SHIFT: u32 = 4;
/// The smallest [`DelayBound`]. The largest is 8 s.
const DELAY_BOUND_MIN_US: u64 = 250;

/// The copy was sent by the standby rule.
pub const FLAG_STANDBY: u16 = 1;
/// The receiver must reply immediately.
pub const FLAG_ACK_NOW: u16 = 2;
/// The flow is of the complete class.
pub const FLAG_COMPLETE: u16 = 4;
/// The last frame of a stream.
pub const FLAG_LAST: u16 = 8;
/// The sender's node has encrypted the payload for the application's audience.
pub const FLAG_SEALED: u16 = 16;
/// The application may have sent this payload before.
pub(crate) const FLAG_DUPLICATE: u16 = 32;
/// The message continues in the next frame.
pub(crate) const FLAG_MORE: u16 = 64;
/// The frame continues the message of the previous one.
pub(crate) const FLAG_CONTINUED: u16 = 128;
/// The tag field of a top holds the statement of a restarted source.
pub(crate) const FLAG_PREDECESSOR: u16 = 256;
/// The sequence number of a top is the one at which the source's program stopped sending.
pub(crate) const FLAG_STOPPED: u16 = 512;
/// The sender of a top has no way to the source, which may keep more frames than the top offers.
pub(crate) const FLAG_DETACHED: u16 = 1024;
/// Earlier frames belong to the same stream of the source's program.
pub(crate) const FLAG_MIDSTREAM: u16 = 2048;
/// The payload ends with a mark of [`MARK_BYTES`].
pub(crate) const FLAG_MARKED: u16 = 4096;

/// The data frame is a piece; see [`crate::bulk::piece`].
pub(crate) const FLAG_PIECE: u16 = 8192;
/// The piece is the parity of those before it.
pub(crate) const FLAG_PARITY: u16 = 16384;

/// Delivery flag: the sink lost frames before this one.
pub(crate) const DELIVERY_GAP: u8 = 2;
/// Delivery flag for [`FLAG_LAST`].
pub(crate) const DELIVERY_LAST: u8 = 4;
/// Delivery flag for [`FLAG_DUPLICATE`].
pub(crate) const DELIVERY_DUPLICATE: u8 = 16;
/// Delivery flag for [`FLAG_MORE`].
pub(crate) const DELIVERY_MORE: u8 = 32;
/// Delivery flag for [`FLAG_CONTINUED`]. It is removed before a sink sees it.
pub(crate) const DELIVERY_CONTINUED: u8 = 64;

/// Frame type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// A payload.
    Data = 0,
    /// Acknowledges a frame of a planned flow. The payload is a bitmap of the 64 preceding frames.
    Ack = 1,
    /// Reports lost frames of a planned flow. The payload is a bitmap of 64 hop sequence numbers,
    /// descending from the header's `seq`.
    Nack = 2,
    /// The sender cannot forward this frame of a planned flow.
    Cannot = 3,
    /// Cumulative acknowledgement of a complete flow, sent towards the source.
    Digest = 4,
    /// Advertisement of available frames, sent away from the source.
    Top = 5,
}

/// The header fields that the forwarding core reads. Other bytes pass through unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Low 32 bits of the link's frame counter.
    pub hop_seq: u32,
    /// The sender's clock when the frame was written, microseconds, low 32 bits.
    pub hop_clock: u32,
    /// Time remaining until the deadline, in units of 10 us.
    pub left: u32,
    /// Hops that the frame may still take.
    pub hop_limit: u8,
    /// Frame type.
    pub kind: FrameKind,
    /// `FLAG_*`.
    pub flags: u16,
    /// [`flow_tag`].
    pub flow: u64,
    /// Sequence number within the flow.
    pub seq: u64,
    /// Low 16 bits of the epoch of the plan that the frame follows; 0 if it follows none.
    pub epoch: u16,
    /// Milliseconds since the flow's first frame, measured at the source. A complete flow starts
    /// again at 0 whenever its source holds no earlier frame.
    pub ms: u32,
}

/// Why a header failed to parse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadFrame {
    /// Shorter than a header or longer than the largest frame.
    #[error("invalid frame length: {0} bytes")]
    Length(usize),
    /// The version is not supported.
    #[error("unsupported frame version {0}")]
    Version(u8),
    /// The frame type is not defined.
    #[error("unknown frame kind {0}")]
    Kind(u8),
}

impl Header {
    /// The header of a single-hop control frame that is written at `now`.
    pub(crate) fn control(now: Time, hop_seq: u64, kind: FrameKind, flow: u64) -> Self {
        Self {
            hop_seq: low(hop_seq),
            hop_clock: low(now.0),
            left: 0,
            hop_limit: 1,
            kind,
            flags: 0,
            flow,
            seq: 0,
            epoch: 0,
            ms: 0,
        }
    }

    /// Reads the header of `body`, a frame without its length field.
    ///
    /// Errors: [`BadFrame`].
    pub fn read(body: &[u8]) -> Result<Self, BadFrame> {
        let len = body.len();
        let head: &[u8; BODY_BYTES] = match body.first_chunk() {
            Some(head) if len <= FRAME_MAX || (len <= PIECE_MAX && is_piece(head)) => head,
            Some(_) | None => return Err(BadFrame::Length(len)),
        };
        if head[16] != VERSION {
            return Err(BadFrame::Version(head[16]));
        }
        Ok(Self {
            hop_seq: u32_at(head, 0),
            hop_clock: u32_at(head, 4),
            left: u32_at(head, 8).min(LEFT_MAX),
            hop_limit: head[12],
            kind: kind_of(head[17])?,
            flags: u16::from_le_bytes([head[18], head[19]]),
            flow: u64_at(head, 20),
            seq: u64_at(head, 28),
            epoch: u16::from_le_bytes([head[36], head[37]]),
            ms: u32_at(head, 40),
        })
    }

    /// Encodes the header for a payload of `payload` bytes, leaving the authentication tag zero.
    pub fn write(&self, payload: usize) -> [u8; HEADER_BYTES] {
        let mut head = [0; HEADER_BYTES];
        let length = u32::try_from(BODY_BYTES + payload).unwrap_or(u32::MAX);
        head[0..4].copy_from_slice(&length.to_le_bytes());
        head[4..8].copy_from_slice(&self.hop_seq.to_le_bytes());
        head[8..12].copy_from_slice(&self.hop_clock.to_le_bytes());
        head[12..16].copy_from_slice(&self.left.to_le_bytes());
        head[16] = self.hop_limit;
        head[20] = VERSION;
        head[21] = self.kind as u8;
        head[22..24].copy_from_slice(&self.flags.to_le_bytes());
        head[24..32].copy_from_slice(&self.flow.to_le_bytes());
        head[32..40].copy_from_slice(&self.seq.to_le_bytes());
        head[40..42].copy_from_slice(&self.epoch.to_le_bytes());
        head[44..48].copy_from_slice(&self.ms.to_le_bytes());
        head
    }
}

/// The per-hop fields, which a node rewrites in each copy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hop {
    pub(crate) seq: u64,
    pub(crate) clock_us: u64,
    pub(crate) left: u32,
    pub(crate) limit: u8,
    /// [`DELAY_ACK`], [`PARALLEL`], or a [`DelayBound`].
    pub(crate) flags: u8,
}

/// An upper bound of the estimated delay of each link that a complete frame has crossed, as a
/// binary exponent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DelayBound(u8);

impl DelayBound {
    /// The bound of the frame `body`, which has arrived over a link with this estimated `delay`.
    pub(crate) fn after_link(body: &[u8], delay: Duration) -> Self {
        let before = body.get(13).map_or(0, |flags| flags >> DELAY_BOUND_SHIFT);
        let largest = u8::MAX >> DELAY_BOUND_SHIFT;
        let covering = (before..largest).find(|&it| Self(it).duration() >= delay);
        Self(covering.unwrap_or(largest))
    }

    pub(crate) const fn duration(self) -> Duration {
        Duration::from_micros(DELAY_BOUND_MIN_US << self.0)
    }

    pub(crate) const fn hop_flags(self) -> u8 {
        self.0 << DELAY_BOUND_SHIFT
    }
}

/// Returns the header of `body` with new hop fields. The caller appends the unchanged payload.
pub(crate) fn rewrite(body: &[u8], hop: Hop) -> [u8; HEADER_BYTES] {
    let mut head = [0; HEADER_BYTES];
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    head[0..4].copy_from_slice(&length.to_le_bytes());
    head[4..64].copy_from_slice(&body[..BODY_BYTES]);
    head[4..8].copy_from_slice(&low(hop.seq).to_le_bytes());
    head[8..12].copy_from_slice(&low(hop.clock_us).to_le_bytes());
    head[12..16].copy_from_slice(&hop.left.to_le_bytes());
    head[16] = hop.limit;
    head[17] = hop.flags;
    head
}

/// Flow tag and sequence number of `body`, which must hold a whole header.
pub(crate) fn tag_and_seq(body: &[u8]) -> (u64, u64) {
    (u64_at(body, 20), u64_at(body, 28))
}

/// Payload bytes of a frame that this node has written, and its flow tag if it is a data frame.
pub(crate) fn data_of(head: &[u8; HEADER_BYTES]) -> (usize, Option<u64>) {
    let [a, b, c, d, body @ ..] = head;
    let length = u32::from_le_bytes([*a, *b, *c, *d]) as usize;
    let tag = (body[17] == FrameKind::Data as u8).then(|| u64_at(body, 20));
    (length.saturating_sub(BODY_BYTES), tag)
}

/// The delivery flags that the source set in `body`, which must hold a whole header.
pub(crate) fn delivery_flags(body: &[u8]) -> u8 {
    // Each of these flags is one bit lower in a delivery than in the header.
    body[18] >> 1 & (DELIVERY_LAST | DELIVERY_DUPLICATE | DELIVERY_MORE | DELIVERY_CONTINUED)
}

/// Whether the frame `body`, which must hold a whole header, is a piece.
pub(crate) fn is_piece(body: &[u8]) -> bool {
    u16::from_le_bytes([body[18], body[19]]) & FLAG_PIECE != 0
}

/// Whether `body`, which must hold a whole header, has [`FLAG_MIDSTREAM`].
pub(crate) fn is_midstream(body: &[u8]) -> bool {
    u16::from_le_bytes([body[18], body[19]]) & FLAG_MIDSTREAM != 0
}

/// Bytes of the mark in `body`, which must hold a whole header.
pub(crate) fn mark_bytes(body: &[u8]) -> usize {
    let is_marked = u16::from_le_bytes([body[18], body[19]]) & FLAG_MARKED != 0;
    if is_marked { MARK_BYTES } else { 0 }
}

/// Removes the mark from the opened `payload` of the frame `body`, if it has one.
pub(crate) fn take_mark(body: &[u8], payload: &mut Bytes) -> Option<Bytes> {
    if mark_bytes(body) == 0 {
        return None;
    }
    Some(payload.split_off(payload.len().checked_sub(MARK_BYTES)?))
}

/// Whether `body` is a kept frame that was sent on request.
pub(crate) fn is_kept(body: &[u8]) -> bool {
    body.get(13).is_some_and(|flags| flags & KEPT != 0)
}

/// Whether the sender of `body` permits a delayed acknowledgement.
pub(crate) fn allows_delayed_ack(body: &[u8]) -> bool {
    body.get(13).is_some_and(|flags| flags & DELAY_ACK != 0)
}

/// Whether `body` arrived on a parallel stream.
pub(crate) fn is_parallel(body: &[u8]) -> bool {
    body.get(13).is_some_and(|flags| flags & PARALLEL != 0)
}

/// A flow's id on the wire: the first 8 bytes of a hash of overlay, source and flow number.
pub fn flow_tag(overlay: OverlayId, source: NodeId, flow: u8) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"opus/flow/1\0");
    hasher.update(&overlay.0.to_le_bytes());
    hasher.update(&source.0);
    hasher.update(&[flow]);
    u64_at(hasher.finalize().as_bytes(), 0)
}

/// The [`flow_tag`], inverted in a signed overlay. A node that expects no signatures thus ignores
/// signed frames, and cannot deliver a signature as payload.
pub(crate) fn wire_tag(overlay: OverlayId, source: NodeId, flow: u8, is_signed: bool) -> u64 {
    let tag = flow_tag(overlay, source, flow);
    if is_signed { !tag } else { tag }
}

/// MAC state over header bytes 20 to 47 and the payload. For 1 KiB, AEGIS-256 takes an eighth of
/// the time of keyed BLAKE3.
fn frame_mac(key: &[u8; 32], body: &[u8]) -> Aegis256Mac<16> {
    absorb(Aegis256Mac::new(key), body)
}

fn absorb(mut mac: Aegis256Mac<16>, body: &[u8]) -> Aegis256Mac<16> {
    mac.update(&body[SOURCE_FIELDS]);
    mac.update(&body[BODY_BYTES..]);
    mac
}

/// Verifies the tag of `body` in constant time. `body` must hold a whole header.
pub(crate) fn is_authentic(key: &[u8; 32], body: &[u8]) -> bool {
    let tag = body[TAG_FIELD].first_chunk();
    tag.is_some_and(|tag| frame_mac(key, body).verify(tag).is_ok())
}

/// Builds an authenticated frame at the source, without the length field.
pub(crate) fn sealed(key: &[u8; 32], header: &Header, payload: &[u8]) -> Bytes {
    let mut body = Vec::with_capacity(BODY_BYTES + payload.len());
    body.extend_from_slice(&header.write(payload.len())[4..]);
    body.extend_from_slice(payload);
    let tag = frame_mac(key, &body).finalize();
    body[TAG_FIELD].copy_from_slice(&tag);
    Bytes::from(body)
}

/// Like [`sealed`], for a batch. The frames share one allocation and one setup of the key.
pub(crate) struct Sealer {
    keyed: Aegis256Mac<16>,
    buffer: BytesMut,
}

impl Sealer {
    /// Prepares to seal `payloads`.
    pub(crate) fn new(key: &[u8; 32], payloads: &[Bytes]) -> Self {
        let bytes = payloads.iter().map(|it| BODY_BYTES + it.len()).sum();
        Self {
            keyed: Aegis256Mac::new(key),
            buffer: BytesMut::with_capacity(bytes),
        }
    }

    pub(crate) fn seal(&mut self, header: &Header, payload: &[u8]) -> Bytes {
        let body = &mut self.buffer;
        body.extend_from_slice(&header.write(payload.len())[4..]);
        body.extend_from_slice(payload);
        let tag = absorb(self.keyed.clone(), body).finalize();
        body[TAG_FIELD].copy_from_slice(&tag);
        body.split().freeze()
    }
}

/// Returns `body` with its tag under the key `to`, provided that it is authentic under `from`.
pub(crate) fn resealed(from: &[u8; 32], to: &[u8; 32], body: &[u8]) -> Option<Bytes> {
    is_authentic(from, body).then(|| {
        let mut copy = body.to_vec();
        copy[TAG_FIELD].copy_from_slice(&frame_mac(to, body).finalize());
        Bytes::from(copy)
    })
}

/// The age that `left` stands for in a frame without a deadline.
pub(crate) fn age_of(left: u32) -> Duration {
    Duration::from_micros(u64::from(LEFT_MAX.saturating_sub(left)) * LEFT_UNIT_US)
}

/// The low 32 bits. Hop sequence numbers and clocks wrap on the wire.
pub(crate) const fn low(value: u64) -> u32 {
    (value & 0xffff_ffff) as u32
}

fn kind_of(byte: u8) -> Result<FrameKind, BadFrame> {
    Ok(match byte {
        0 => FrameKind::Data,
        1 => FrameKind::Ack,
        2 => FrameKind::Nack,
        3 => FrameKind::Cannot,
        4 => FrameKind::Digest,
        5 => FrameKind::Top,
        other => return Err(BadFrame::Kind(other)),
    })
}

/// Reads four bytes at `at`. Panics if they are out of bounds.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

/// Reads eight bytes at `at`. Panics if they are out of bounds.
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Header {
        Header {
            hop_seq: 7,
            hop_clock: 9,
            left: 40_000,
            hop_limit: 64,
            kind: FrameKind::Data,
            flags: FLAG_LAST,
            flow: 0x0102_0304_0506_0708,
            seq: 3 << 40 | 1,
            epoch: 0x0201,
            ms: 77,
        }
    }

    #[test]
    fn header_survives_its_encoding() {
        assert_eq!(Header::read(&header().write(2)[4..]), Ok(header()));
    }

    #[test]
    fn tag_covers_everything_except_hop_fields() {
        let key = [5; 32];
        let body = sealed(&key, &header(), b"payload");
        let mut sealer = Sealer::new(&key, &[]);
        assert_eq!(
            [(); 2].map(|()| sealer.seal(&header(), b"payload")),
            [&body; 2].map(Bytes::clone)
        );
        let hop = Hop {
            seq: 1 << 32 | 5,
            clock_us: 6,
            left: 3,
            limit: 9,
            flags: DELAY_ACK,
        };
        let head = rewrite(&body, hop);
        let mut copy = head[4..].to_vec();
        copy.extend_from_slice(&body[BODY_BYTES..]);
        assert!(
            is_authentic(&key, &copy) && allows_delayed_ack(&copy) && !allows_delayed_ack(&body)
        );
        assert_eq!(Header::read(&copy).unwrap().hop_seq, 5);
        for at in [16, 20, 28, 40, 43, 44, 59, 60, 66] {
            let mut changed = copy.clone();
            changed[at] ^= 1;
            assert!(
                !is_authentic(&key, &changed),
                "byte {at} is not covered by the tag"
            );
        }
        assert!(!is_authentic(&[6; 32], &copy));
    }

    #[test]
    fn rejects_invalid_length_version_and_kind() {
        let body = sealed(&[0; 32], &header(), &[0; 10]);
        assert_eq!(Header::read(&body[..59]), Err(BadFrame::Length(59)));
        let long = vec![0; FRAME_MAX + 1];
        assert_eq!(Header::read(&long), Err(BadFrame::Length(FRAME_MAX + 1)));
        let mut other = body.to_vec();
        other[16] = 2;
        assert_eq!(Header::read(&other), Err(BadFrame::Version(2)));
        other[16] = 1;
        other[17] = 6;
        assert_eq!(Header::read(&other), Err(BadFrame::Kind(6)));
    }

    #[test]
    fn clamps_remaining_time_from_a_peer() {
        let mut body = sealed(&[0; 32], &header(), &[]).to_vec();
        body[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(Header::read(&body).unwrap().left, LEFT_MAX);
    }
}
