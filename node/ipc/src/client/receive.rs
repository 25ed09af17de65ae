//! Receives frames, and reassembles long messages from them.

use std::collections::BTreeMap;

use bytes::BytesMut;
use opus_core::NodeId;

use super::{Attachment, CallError, Items, watch_on};
use crate::{
    message::{Code, Fault, Frame, FramesRecv},
    wire::MESSAGE_MAX,
};

/// Maximum number of unfinished messages: 64 senders, each to all and to this member. A further
/// one evicts the oldest.
const UNFINISHED_MAX: usize = 128;

impl Attachment {
    /// Receives the frames of one flow or all flows, with up to `credit` frames in flight. Resuming
    /// without a gap after a reconnect only works for a single flow.
    pub fn frames(&self, flow: Option<u8>, credit: u32) -> Frames<'_> {
        Frames {
            attachment: self,
            flow,
            credit,
            items: None,
        }
    }

    /// Like [`Attachment::frames`], but joins the frames of long messages. Without a `flow`, each
    /// sender must use only one.
    pub fn messages(&self, flow: Option<u8>, credit: u32) -> Messages<'_> {
        Messages {
            frames: self.frames(flow, credit),
            parts: Parts::default(),
        }
    }
}

/// A stream of received frames that resumes after a reconnect.
#[derive(Debug)]
pub struct Frames<'a> {
    attachment: &'a Attachment,
    flow: Option<u8>,
    credit: u32,
    items: Option<Items<Frame>>,
}

impl Frames<'_> {
    /// Returns the next frame, or `None` once the node ends the stream. Cancel safe.
    ///
    /// Fails on a fault from the node, or if reconnecting fails. The next call then reopens the
    /// stream.
    pub async fn next(&mut self) -> Option<Result<Frame, CallError>> {
        loop {
            if self.items.is_none() {
                // Boxed, because the caller moves this future for each frame.
                match Box::pin(self.open()).await {
                    Ok(items) => self.items = Some(items),
                    Err(CallError::Lost(_)) => continue,
                    Err(error) => return Some(Err(error)),
                }
            }
            let items = self.items.as_mut()?;
            match items.next().await {
                Some(Ok(frame)) => {
                    if let Some(frame) = self.admit(frame) {
                        return Some(Ok(frame));
                    }
                }
                Some(Err(CallError::Lost(_))) => self.items = None,
                Some(Err(error)) => {
                    self.items = None;
                    return Some(Err(error));
                }
                None => return None,
            }
        }
    }

    async fn open(&self) -> Result<Items<Frame>, CallError> {
        if self.attachment.sealing.is_some() && self.flow.is_none() {
            let msg = "sealed frames can be received by flow only";
            return Err(Fault::new(Code::BadRequest, msg).into());
        }
        let (link, att) = self.attachment.att().await?;
        let params = FramesRecv {
            att,
            flow: self.flow,
            credit: Some(u64::from(self.credit)),
        };
        watch_on(&link, &params)
    }

    /// Decrypts and records a frame. Returns `None` if it is repeated or not authentic.
    fn admit(&self, mut frame: Frame) -> Option<Frame> {
        if frame.flags & Frame::NOTICE != 0 {
            return Some(frame);
        }
        let mut received = self.attachment.received();
        if received.has_seen(self.flow, &frame) {
            return None;
        }
        if let (Some(sealing), Some(flow)) = (&self.attachment.sealing, self.flow) {
            let continues = received.continues(self.flow, &frame);
            frame = sealing.open(self.attachment.id(), flow, continues, frame)?;
        }
        received.record(self.flow, &frame);
        Some(frame)
    }
}

/// A stream of whole messages that resumes after a reconnect.
#[derive(Debug)]
pub struct Messages<'a> {
    frames: Frames<'a>,
    parts: Parts,
}

impl Messages<'_> {
    /// Returns the next message, with the sequence number of its first frame and the flags of all.
    /// Ends and fails like [`Frames::next`]. Cancel safe.
    ///
    /// An incomplete message is dropped, and the sender's next one has [`Frame::LOST`].
    pub async fn next(&mut self) -> Option<Result<Frame, CallError>> {
        loop {
            match self.frames.next().await? {
                Ok(frame) => {
                    if let Some(message) = self.parts.push(frame) {
                        return Some(Ok(message));
                    }
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

/// The unfinished messages, by sender and [`Frame::DIRECT`].
#[derive(Debug, Default)]
struct Parts {
    unfinished: BTreeMap<(NodeId, u32), Unfinished>,
    /// Number of messages started so far.
    started: u64,
}

#[derive(Debug)]
struct Unfinished {
    first: u64,
    /// The frame that continues it, or `None` if an oversized message has just ended.
    next: Option<u64>,
    flags: u32,
    /// `None` once the message is over the size limit.
    data: Option<BytesMut>,
    /// [`Parts::started`] at its first frame.
    order: u64,
}

impl Parts {
    /// Adds a frame, and returns the message that it completes.
    fn push(&mut self, mut frame: Frame) -> Option<Frame> {
        if frame.flags & Frame::NOTICE != 0 {
            return Some(frame);
        }
        let key = (frame.src, frame.flags & Frame::DIRECT);
        let has_more = frame.flags & Frame::MORE != 0;
        let mut earlier = self.unfinished.remove(&key);
        let is_cut = |earlier: &mut Unfinished| {
            earlier.next != Some(frame.seq) || frame.flags & Frame::LOST != 0
        };
        if earlier.take_if(is_cut).is_some() {
            frame.flags |= Frame::LOST;
        }
        if earlier.is_none() && !has_more {
            return Some(frame);
        }
        let mut message = earlier.unwrap_or_else(|| self.start(frame.seq));
        message.next = has_more.then(|| frame.seq.wrapping_add(1));
        message.flags |= frame.flags & !Frame::MORE;
        let fits = |data: &BytesMut| data.len() + frame.data.len() <= MESSAGE_MAX;
        message.data = message.data.filter(fits).map(|mut data| {
            data.extend_from_slice(&frame.data);
            data
        });
        if let Some(data) = message.data.take_if(|_| !has_more) {
            return Some(Frame {
                src: frame.src,
                seq: message.first,
                flags: message.flags,
                data: data.freeze(),
            });
        }
        self.unfinished.insert(key, message);
        None
    }

    fn start(&mut self, first: u64) -> Unfinished {
        if self.unfinished.len() >= UNFINISHED_MAX
            && let Some((&oldest, _)) = self.unfinished.iter().min_by_key(|(_, it)| it.order)
        {
            self.unfinished.remove(&oldest);
        }
        self.started += 1;
        Unfinished {
            first,
            next: None,
            flags: 0,
            data: Some(BytesMut::new()),
            order: self.started,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const MORE: u32 = Frame::MORE;
    const LOST: u32 = Frame::LOST;

    /// Pushes frames given as sender, sequence number, flags and data.
    fn joined(frames: &[(u8, u64, u32, &str)]) -> Vec<(u64, u32, String)> {
        let mut parts = Parts::default();
        let frame = |&(src, seq, flags, data): &(u8, u64, u32, &str)| Frame {
            src: NodeId([src; 32]),
            seq,
            flags,
            data: Bytes::copy_from_slice(data.as_bytes()),
        };
        let messages = frames.iter().filter_map(|it| parts.push(frame(it)));
        let shown = |it: Frame| (it.seq, it.flags, String::from_utf8(it.data.into()).unwrap());
        messages.map(shown).collect()
    }

    #[test]
    fn joins_interleaved_messages_by_sender_and_path() {
        let messages = joined(&[
            (1, 5, MORE, "a"),
            (2, 5, MORE, "x"),
            (1, 9, Frame::DIRECT, "psst"),
            (1, 6, Frame::LAST, "b"),
            (2, 6, 0, "y"),
        ]);
        let expected = [
            (9, Frame::DIRECT, "psst"),
            (5, Frame::LAST, "ab"),
            (5, 0, "xy"),
        ];
        assert_eq!(messages, expected.map(|it| (it.0, it.1, it.2.to_owned())));
    }

    #[test]
    fn drops_cut_message_and_reports_the_gap() {
        for next in [(1, 2, LOST, "new"), (1, 3, 0, "new")] {
            let messages = joined(&[(1, 1, MORE, "cut"), next]);
            assert_eq!(messages, [(next.1, LOST, "new".to_owned())]);
        }
    }

    #[test]
    fn drops_all_parts_of_oversized_message() {
        let full = "x".repeat(MESSAGE_MAX);
        let messages = joined(&[
            (1, 1, MORE, &full),
            (1, 2, MORE, "over"),
            (1, 3, 0, "tail"),
            (1, 4, 0, "next"),
        ]);
        assert_eq!(messages, [(4, LOST, "next".to_owned())]);
    }
}
