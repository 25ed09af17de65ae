//! Attachments with end-to-end encrypted payloads.
//!
//! A sealed payload is bound to its sequence number, which the node assigns. The client therefore
//! sends the number that it expects (feature `seq`). On a mismatch, the node rejects the batch and
//! returns the correct number, and the client seals the batch again.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use tokio::sync::Mutex;

use super::{Attachment, CallError, call_on};
use crate::{
    message::{Code, Fault, Frame, FramesSend, Sent},
    seal::{Place, Seal},
};

/// Maximum attempts per batch. The first frame and a node restart each cause one mismatch. More
/// mismatches mean that another program sends on this attachment.
const TRIES: usize = 4;

/// The state of an attachment with a [`Seal`].
#[derive(Debug)]
pub(super) struct Sealing {
    seal: Arc<dyn Seal>,
    /// Next sequence number of each flow. Locked while sending, because the next batch depends on
    /// it.
    next: [Mutex<u64>; 16],
    /// Number of frames that failed authentication.
    refused: AtomicU64,
}

impl Attachment {
    /// Seals all payloads sent from now on, and opens those received. Both ends must enable it.
    ///
    /// Frames that fail authentication are dropped and counted by [`Attachment::refused`]. Sends on
    /// one flow are serialised, and frames can only be received per flow.
    #[must_use]
    pub fn sealed(mut self, seal: Arc<dyn Seal>) -> Self {
        self.sealing = Some(Sealing {
            seal,
            next: Default::default(),
            refused: AtomicU64::new(0),
        });
        self
    }

    /// Returns the number of received frames that were modified, replayed or sealed with another
    /// key. It is 0 without a seal.
    pub fn refused(&self) -> u64 {
        let refused = self.sealing.as_ref().map(|sealing| &sealing.refused);
        refused.map_or(0, |refused| refused.load(Ordering::Relaxed))
    }

    pub(super) async fn send_sealed(
        &self,
        sealing: &Sealing,
        params: impl FnOnce(u64) -> FramesSend,
    ) -> Result<Sent, CallError> {
        let (link, att) = self.att().await?;
        if !link.welcome.features.iter().any(|known| known == "seq") {
            let msg = "this node cannot carry sealed frames: it lacks the feature seq";
            return Err(Fault::new(Code::Unsupported, msg).into());
        }
        let plain = params(att);
        let flow = plain.flow.unwrap_or(0);
        let Some(next) = sealing.next.get(usize::from(flow)) else {
            return Err(Fault::new(Code::BadRequest, "flow is 0 to 15").into());
        };
        let source = self.attached().id;
        let mut next = next.lock().await;
        for _ in 0..TRIES {
            let first = *next;
            let places = (0..).map(|n| Place {
                source,
                flow,
                seq: first.wrapping_add(n),
            });
            let sealed = plain.data.iter().zip(places);
            let sealed = FramesSend {
                data: sealed
                    .map(|(payload, at)| sealing.seal.seal(at, payload))
                    .collect(),
                seq: Some(first),
                ..plain.clone()
            };
            let sent = call_on(&link, &sealed, None).await?;
            *next = sent.seq.saturating_add(sent.n);
            if sent.seq == first {
                return Ok(sent);
            }
        }
        let msg = "cannot send sealed frames: another program is sending on this attachment";
        Err(Fault::new(Code::Busy, msg).into())
    }
}

impl Sealing {
    /// Decrypts a frame's payload. Returns `None` if authentication fails.
    pub(super) fn open(&self, flow: u8, mut frame: Frame) -> Option<Frame> {
        let at = Place {
            source: frame.src,
            flow,
            seq: frame.seq,
        };
        let Some(data) = self.seal.open(at, &frame.data) else {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        frame.data = data;
        Some(frame)
    }
}
