//! Attachments with end-to-end encrypted payloads.
//!
//! A sealed payload is bound to its sequence number, which the node assigns. The client therefore
//! sends the number that it expects (feature `seq`). On a mismatch, the node rejects the batch and
//! returns the correct number, and the client seals the batch again.
//!
//! The upper bits of [`Place::flow`] bind a frame to its part in a long message and to its path, so
//! that no node can split, join or truncate messages. The plaintext of a direct frame starts with
//! the recipient's id, so that no node can redirect it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use opus_core::NodeId;

use super::{Attachment, CallError, call_on, connection::Connection};
use crate::{
    message::{Code, Fault, Frame, FramesSend, Sent},
    seal::{Place, Seal},
};

/// Maximum attempts per batch. The first frame and a node restart each cause one mismatch. More
/// mismatches mean that another program sends on this attachment.
const TRIES: usize = 4;

/// Maximum number of remembered sequences. Beyond it, the idle ones are forgotten, and each costs
/// one mismatch at its next use.
const SEQUENCES_MAX: usize = 1_024;

/// Bit of [`Place::flow`]: the message continues in the next frame.
const MORE: u8 = 0x10;
/// Bit of [`Place::flow`]: the frame is for one member.
const DIRECT: u8 = 0x20;
/// Bit of [`Place::flow`]: the frame continues the previous one.
const CONTINUES: u8 = 0x40;

/// The state of an attachment with a [`Seal`].
#[derive(Debug)]
pub(super) struct Sealing {
    seal: Arc<dyn Seal>,
    /// The next frame of each flow and recipient.
    sequences: Mutex<BTreeMap<(u8, Option<NodeId>), SharedNext>>,
    /// Number of frames that failed authentication.
    refused: AtomicU64,
}

/// Locked while sending, because the next batch depends on the reply.
type SharedNext = Arc<tokio::sync::Mutex<Next>>;

/// The next frame of one sequence.
#[derive(Clone, Copy, Debug, Default)]
struct Next {
    seq: u64,
    /// Whether it belongs to an unfinished message.
    continues: bool,
}

impl Attachment {
    /// Seals all payloads sent from now on, and opens those received. All ends must enable it.
    ///
    /// Frames that fail authentication are dropped and counted by [`Attachment::refused`]. Sends on
    /// one flow are serialised, and frames can only be received per flow. The payload of a direct
    /// frame grows by 32 bytes in addition to what the seal adds.
    #[must_use]
    pub fn sealed(mut self, seal: Arc<dyn Seal>) -> Self {
        self.sealing = Some(Sealing {
            seal,
            sequences: Mutex::default(),
            refused: AtomicU64::new(0),
        });
        self
    }

    /// Returns the number of received frames that were modified, moved to another place or sealed
    /// with another key. It is 0 without a seal.
    pub fn refused(&self) -> u64 {
        let refused = self.sealing.as_ref().map(|sealing| &sealing.refused);
        refused.map_or(0, |refused| refused.load(Ordering::Relaxed))
    }
}

impl Sealing {
    /// Seals and sends one batch of the program `source`.
    pub(super) async fn send(
        &self,
        link: &Arc<Connection>,
        source: NodeId,
        plain: &FramesSend,
    ) -> Result<Sent, CallError> {
        let next = self.sequence(plain.flow.unwrap_or(0), plain.to);
        let mut next = next.lock().await;
        for _ in 0..TRIES {
            let first = *next;
            let sealed = FramesSend {
                data: self.seal_batch(source, first, plain),
                seq: Some(first.seq),
                ..plain.clone()
            };
            let sent = call_on(link, &sealed, None).await.inspect_err(|error| {
                // Only a busy node keeps an unfinished message.
                next.continues &= error.fault().is_some_and(|fault| fault.code == Code::Busy);
            })?;
            let is_match = sent.seq == first.seq;
            *next = Next {
                seq: sent.seq.saturating_add(sent.n),
                continues: is_match
                    && if sent.n == 0 {
                        first.continues
                    } else {
                        plain.more
                    },
            };
            if is_match {
                return Ok(sent);
            }
        }
        let msg = "cannot send sealed frames: another program is sending on this attachment";
        Err(Fault::new(Code::Busy, msg).into())
    }

    /// Decrypts a frame for the program `own`. Returns `None` if authentication fails.
    ///
    /// `continues`: the previous frame of the sequence has arrived, and announced this one.
    pub(super) fn open(
        &self,
        own: NodeId,
        flow: u8,
        continues: bool,
        mut frame: Frame,
    ) -> Option<Frame> {
        let is_direct = frame.flags & Frame::DIRECT != 0;
        let flow = flow | bit(frame.flags & Frame::MORE != 0, MORE) | bit(is_direct, DIRECT);
        let open = |flow| {
            let (source, seq) = (frame.src, frame.seq);
            let data = self.seal.open(Place { source, flow, seq }, &frame.data)?;
            let recipient: &[u8] = if is_direct { &own.0 } else { &[] };
            data.starts_with(recipient)
                .then(|| data.slice(recipient.len()..))
        };
        let part = continues.then(|| open(flow | CONTINUES)).flatten();
        // A new message in place of the announced part means that the sender gave up the old one.
        let cut = if continues && part.is_none() {
            Frame::LOST
        } else {
            0
        };
        let Some(data) = part.or_else(|| open(flow)) else {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        frame.flags |= cut;
        frame.data = data;
        Some(frame)
    }

    fn seal_batch(&self, source: NodeId, first: Next, plain: &FramesSend) -> Vec<Bytes> {
        let flow =
            plain.flow.unwrap_or(0) | bit(plain.more, MORE) | bit(plain.to.is_some(), DIRECT);
        let seal = |(payload, n): (&Bytes, u64)| {
            let continues = if n == 0 { first.continues } else { plain.more };
            let at = Place {
                source,
                flow: flow | bit(continues, CONTINUES),
                seq: first.seq.wrapping_add(n),
            };
            match plain.to {
                Some(to) => self.seal.seal(at, &[&to.0[..], payload].concat()),
                None => self.seal.seal(at, payload),
            }
        };
        plain.data.iter().zip(0..).map(seal).collect()
    }

    fn sequence(&self, flow: u8, to: Option<NodeId>) -> SharedNext {
        let mut sequences = self
            .sequences
            .lock()
            .expect("no holder of this lock panics");
        if sequences.len() >= SEQUENCES_MAX {
            sequences.retain(|_, next| {
                Arc::strong_count(next) > 1 || next.try_lock().is_ok_and(|next| next.continues)
            });
        }
        Arc::clone(sequences.entry((flow, to)).or_default())
    }
}

fn bit(is_set: bool, bit: u8) -> u8 {
    if is_set { bit } else { 0 }
}
