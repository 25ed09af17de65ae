//! The records of the protocol `direct`. Numbers are big endian.
//!
//! The node that opened the substream sends [`DirectFrame`]s, and the other one replies with
//! [`Ack`]s. Both begin with their [`Channel`]: overlay (8), sender (32), recipient (32), flow (1).
//!
//! | record | after the channel |
//! |---|---|
//! | frame | base (8), sequence number (8), flags (1), length (4), payload |
//! | acknowledgement | sequence number (8), outcome (1) |

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{AsyncRead, AsyncReadExt};
use opus_core::{NodeId, OverlayId};
use opus_ipc::wire::PAYLOAD_MAX;

const CHANNEL_BYTES: usize = 8 + 32 + 32 + 1;
/// Bytes of a frame before its payload.
pub(super) const HEADER_BYTES: usize = CHANNEL_BYTES + 8 + 8 + 1 + 4;
const ACK_BYTES: usize = CHANNEL_BYTES + 8 + 1;
const FLOW_MAX: u8 = 15;

/// The frames of one flow from one program to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Channel {
    /// The application's overlay.
    pub overlay: OverlayId,
    /// Id of the sending program.
    pub from: NodeId,
    /// Id of the receiving program.
    pub to: NodeId,
    /// 0 to 15.
    pub flow: u8,
}

/// One frame of a channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DirectFrame {
    pub(super) channel: Channel,
    /// The oldest frame that the sender still holds, at most `seq`.
    pub(super) base: u64,
    pub(super) seq: u64,
    /// Delivery flags.
    pub(super) flags: u8,
    pub(super) payload: Bytes,
}

/// The reply to the frame `seq`. Accepting a frame acknowledges all earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ack {
    pub(super) channel: Channel,
    pub(super) seq: u64,
    pub(super) outcome: AckOutcome,
}

/// What the recipient's node did with a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AckOutcome {
    /// It is queued for the program, or was queued before.
    Accepted = 0,
    /// The program's queue is full.
    Full = 1,
    /// The member list does not name the sender at its node, perhaps not yet.
    Unlisted = 2,
    /// The recipient is not attached.
    Gone = 3,
}

impl Channel {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.overlay.0);
        out.put_slice(&self.from.0);
        out.put_slice(&self.to.0);
        out.put_u8(self.flow);
    }

    /// `bytes` has at least [`CHANNEL_BYTES`].
    fn get(bytes: &mut &[u8]) -> io::Result<Self> {
        let overlay = OverlayId(bytes.get_u64());
        let (mut from, mut to) = (NodeId([0; 32]), NodeId([0; 32]));
        bytes.copy_to_slice(&mut from.0);
        bytes.copy_to_slice(&mut to.0);
        let flow = bytes.get_u8();
        if flow > FLOW_MAX {
            return Err(invalid("flow above 15"));
        }
        Ok(Self {
            overlay,
            from,
            to,
            flow,
        })
    }
}

impl DirectFrame {
    pub(super) fn put(&self, out: &mut BytesMut) {
        self.channel.put(out);
        out.put_u64(self.base);
        out.put_u64(self.seq);
        out.put_u8(self.flags);
        out.put_u32(u32::try_from(self.payload.len()).expect("a payload has at most 64 KiB"));
        out.put_slice(&self.payload);
    }

    /// Errors: the substream ended, or the record is invalid.
    pub(super) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut header = [0; HEADER_BYTES];
        from.read_exact(&mut header).await?;
        let mut header = &header[..];
        let channel = Channel::get(&mut header)?;
        let (base, seq, flags) = (header.get_u64(), header.get_u64(), header.get_u8());
        let length = header.get_u32() as usize;
        if length > PAYLOAD_MAX || base > seq || seq == u64::MAX {
            return Err(invalid("length or sequence number out of range"));
        }
        let mut payload = vec![0; length];
        from.read_exact(&mut payload).await?;
        Ok(Self {
            channel,
            base,
            seq,
            flags,
            payload: payload.into(),
        })
    }
}

impl Ack {
    pub(super) fn put(&self, out: &mut BytesMut) {
        self.channel.put(out);
        out.put_u64(self.seq);
        out.put_u8(self.outcome as u8);
    }

    /// Errors: the substream ended, or the record is invalid.
    pub(super) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut record = [0; ACK_BYTES];
        from.read_exact(&mut record).await?;
        let mut record = &record[..];
        let (channel, seq) = (Channel::get(&mut record)?, record.get_u64());
        let outcome = match record.get_u8() {
            0 => AckOutcome::Accepted,
            1 => AckOutcome::Full,
            2 => AckOutcome::Unlisted,
            3 => AckOutcome::Gone,
            _ => return Err(invalid("unknown outcome")),
        };
        Ok(Self {
            channel,
            seq,
            outcome,
        })
    }
}

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use opus_core::testing::Golden;

    use super::*;

    fn frame() -> DirectFrame {
        DirectFrame {
            channel: Channel {
                overlay: OverlayId(7),
                from: NodeId([1; 32]),
                to: NodeId([2; 32]),
                flow: 3,
            },
            base: 4,
            seq: 5,
            flags: 32,
            payload: Bytes::from_static(b"psst"),
        }
    }

    fn encoded(frame: &DirectFrame) -> BytesMut {
        let mut out = BytesMut::new();
        frame.put(&mut out);
        out
    }

    #[test]
    fn reads_a_written_frame_and_rejects_each_truncation() {
        let bytes = encoded(&frame());
        let read = |mut bytes: &[u8]| block_on(DirectFrame::read(&mut bytes));
        assert_eq!(read(&bytes).unwrap(), frame());
        assert!((0..bytes.len()).all(|end| read(&bytes[..end]).is_err()));
    }

    #[test]
    fn rejects_fields_out_of_range() {
        let changes: [fn(&mut DirectFrame); 4] = [
            |frame| frame.channel.flow = 16,
            |frame| frame.base = 6,
            |frame| frame.seq = u64::MAX,
            |frame| frame.payload = vec![0; PAYLOAD_MAX + 1].into(),
        ];
        for change in changes {
            let mut frame = frame();
            change(&mut frame);
            let error = block_on(DirectFrame::read(&mut &encoded(&frame)[..])).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }

    #[test]
    fn records_keep_their_golden_bytes() {
        let mut golden = Golden::new("direct").bytes("DirectFrame", &encoded(&frame()));

        // Each outcome that can be read gets a sample.
        let mut bytes = BytesMut::new();
        let (channel, outcome) = (frame().channel, AckOutcome::Accepted);
        Ack {
            channel,
            seq: 5,
            outcome,
        }
        .put(&mut bytes);
        for outcome in 0..=u8::MAX {
            bytes[ACK_BYTES - 1] = outcome;
            if let Ok(ack) = block_on(Ack::read(&mut &bytes[..])) {
                let mut written = BytesMut::new();
                ack.put(&mut written);
                golden = golden.bytes(&format!("Ack::{:?}", ack.outcome), &written);
            }
        }
        golden.check();
    }
}
