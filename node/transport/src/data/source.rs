//! The sending end of an attachment.

use std::time::Duration;

use bytes::Bytes;
use opus_core::{NodeId, OverlayId};
use opus_relay::{FlowId, MARK_BYTES, Predecessor, Receipt, SendError as Refused, SendOptions};
use tokio::time::{Instant, timeout_at};

use super::{Data, flags};

/// Timeout for the root to list a new sender. It takes seconds, unless the list is full.
pub const LISTING_TIMEOUT: Duration = Duration::from_secs(20);

/// Why sending failed. The remaining frames of the batch were not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The attachment is not, or no longer, the source of the overlay.
    #[error("this attachment is not the source of its application")]
    NotSource,
    /// The root of a group has not listed the sender in time.
    #[error("the group has not admitted this sender yet; it may be full, or its root unreachable")]
    Unlisted,
    /// A payload is over the limit.
    #[error("a payload is larger than 64 KiB")]
    TooLarge,
    /// The spool has lost a part of the flow's file, so receivers may lack it.
    #[error(
        "the node failed to read the file back from its data directory; see `opus-node logs`, \
         check that disk, and send the file again"
    )]
    Unreadable,
}

/// A batch of frames to send, in order.
#[derive(Clone, Copy, Debug)]
pub struct SendBatch<'a> {
    /// The payloads.
    pub payloads: &'a [Bytes],
    /// Whether the last payload ends the stream.
    pub last: bool,
    /// Whether to accept only the frames that fit, instead of waiting.
    pub at_once: bool,
    /// Required sequence number of the first frame.
    pub seq: Option<u64>,
    /// Whether the sender is in a group, where it waits until the root has listed it.
    pub awaits_listing: bool,
    /// What the receivers learn about the frames.
    pub marks: FrameMarks,
    /// Travels beside the first payload, unless that is a direct frame.
    pub stream_mark: Option<[u8; MARK_BYTES]>,
}

/// Properties of the frames of a batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct FrameMarks {
    /// The message of each frame continues in the next one.
    pub more: bool,
    /// The first frame continues a message. Otherwise, an unfinished message is abandoned.
    pub continues: bool,
    /// The frames may have been sent before.
    pub again: bool,
}

impl<'a> SendBatch<'a> {
    /// A batch that waits for buffer space, accepts any sequence number and leaves the stream open.
    pub fn of(payloads: &'a [Bytes]) -> Self {
        Self {
            payloads,
            last: false,
            at_once: false,
            seq: None,
            awaits_listing: false,
            marks: FrameMarks::default(),
            stream_mark: None,
        }
    }

    /// The flags of the payload at `index`, as a direct frame.
    pub fn flags_of(&self, index: usize) -> u8 {
        let marks = self.marks;
        let continues = if index == 0 {
            marks.continues
        } else {
            marks.more
        };
        let all = [
            (self.last && index + 1 == self.payloads.len(), flags::LAST),
            (marks.again, flags::DUPLICATE),
            (marks.more, flags::MORE),
            (continues, flags::CONTINUED),
        ];
        all.iter().filter(|it| it.0).map(|it| it.1).sum()
    }
}

/// The result of a send: `n` frames were accepted, starting at `seq`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Taken {
    /// Sequence number of the first frame, or of the next frame if `n` is 0.
    pub seq: u64,
    /// Number of accepted frames.
    pub n: usize,
}

impl Data {
    /// Like [`Data::send_as`], for the program that has the node's id.
    pub async fn send(
        &self,
        overlay: OverlayId,
        flow: u8,
        batch: SendBatch<'_>,
    ) -> Result<Taken, SendError> {
        let source = self.lock().senders.me();
        self.send_as(
            FlowId {
                overlay,
                source,
                flow,
            },
            batch,
        )
        .await
    }

    /// Sends frames of a local program's flow. Returns once the node has buffered them all, which
    /// provides back-pressure.
    ///
    /// If the required sequence number is not the next one, accepts nothing and returns the next
    /// one.
    pub async fn send_as(&self, flow: FlowId, batch: SendBatch<'_>) -> Result<Taken, SendError> {
        let mut taken = Taken { seq: 0, n: 0 };
        let mut listed_by = None;
        loop {
            // It completes at any progress from here on, so that no wakeup is lost.
            let progress = self.progress.notified();
            match self.try_send(flow, &batch, &mut taken) {
                Ok(true) => return Ok(taken),
                Ok(false) | Err(SendError::Unlisted) if batch.at_once => return Ok(taken),
                Ok(false) => {
                    listed_by = None;
                    progress.await;
                }
                Err(SendError::Unlisted) => {
                    let at = *listed_by.get_or_insert_with(|| Instant::now() + LISTING_TIMEOUT);
                    if timeout_at(at, progress).await.is_err() {
                        return (taken.n > 0).then_some(taken).ok_or(SendError::Unlisted);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Passes the core as much of the rest of a batch as it accepts. Returns whether the call is
    /// finished.
    fn try_send(
        &self,
        flow: FlowId,
        batch: &SendBatch<'_>,
        taken: &mut Taken,
    ) -> Result<bool, SendError> {
        let no_source = if batch.awaits_listing {
            SendError::Unlisted
        } else {
            SendError::NotSource
        };
        let mut inner = self.lock();
        let now = self.clock.now();
        if taken.n == 0 {
            taken.seq = inner.forward.next_seq_of(now, flow).ok_or(no_source)?;
            if batch.seq.is_some_and(|required| required != taken.seq) {
                return Ok(true);
            }
            if !batch.marks.continues {
                inner.forward.abandon_message(flow);
            }
        }
        let result = loop {
            let rest = &batch.payloads[taken.n..];
            if rest.is_empty() {
                break Ok(true);
            }
            // The core sets `more` on the final frame of a call only.
            let frames = if batch.marks.more { &rest[..1] } else { rest };
            let options = SendOptions {
                last: batch.last,
                more: batch.marks.more,
                duplicate: batch.marks.again,
                partial_ok: true,
                mark: if taken.n == 0 {
                    batch.stream_mark
                } else {
                    None
                },
            };
            match inner.forward.send_as(now, flow, frames, options) {
                Ok(sent) => {
                    taken.n += sent.n;
                    inner.senders.record_sent(flow, sent);
                }
                Err(Refused::Blocked | Refused::Empty) => break Ok(false),
                Err(Refused::NoSource) => break Err(no_source),
                Err(Refused::TooLarge) => break Err(SendError::TooLarge),
            }
        };
        self.drain_outputs(&mut inner);
        result
    }

    /// See [`opus_relay::Forward::set_predecessor`].
    pub fn set_predecessor(&self, overlay: OverlayId, source: NodeId, predecessor: Predecessor) {
        self.mutate(|forward, now| forward.set_predecessor(now, overlay, source, predecessor));
    }

    /// See [`opus_relay::Forward::continue_stream`].
    pub fn continue_stream(&self, overlay: OverlayId, source: NodeId) {
        self.lock().forward.continue_stream(FlowId {
            overlay,
            source,
            flow: 0,
        });
    }

    /// Overlays with a local source.
    pub fn sources(&self) -> Vec<OverlayId> {
        self.lock().senders.overlays()
    }

    /// The achievable fraction of frames in time for a local source, if it is below the target.
    pub fn attainable(&self, overlay: OverlayId) -> Option<f64> {
        self.lock().senders.attainable(overlay)
    }

    /// See [`Data::attainable`].
    pub fn set_attainable(&self, overlay: OverlayId, share: Option<f64>) {
        self.lock().senders.set_attainable(overlay, share);
    }

    /// The last frame of a local flow that receivers will acknowledge. `None` if nothing was sent,
    /// and for timed flows, which have no acknowledgements.
    pub fn last_sent(&self, flow: FlowId) -> Option<u64> {
        self.lock().senders.last_sent(flow)
    }

    /// The receipts for the frames that the present program has sent on `flow`.
    pub fn receipts(&self, flow: FlowId) -> Vec<Receipt> {
        let inner = self.lock();
        let first = inner.senders.first_sent(flow);
        first.map_or_else(Vec::new, |first| inner.forward.receipts(flow, first))
    }

    /// Waits until every joined sink has acknowledged the frames of `flow` up to `seq`.
    ///
    /// Errors: the sender was removed first, or its file is unreadable.
    pub async fn wait_until_stable(&self, flow: FlowId, seq: u64) -> Result<(), SendError> {
        loop {
            let progress = self.progress.notified();
            if self.stable(flow)? >= seq {
                return Ok(());
            }
            progress.await;
        }
    }

    fn stable(&self, flow: FlowId) -> Result<u64, SendError> {
        let inner = self.lock();
        let stable = inner.senders.stable(flow).ok_or(SendError::NotSource)?;
        if inner
            .forward
            .file(flow)
            .is_some_and(|file| file.is_unreadable)
        {
            return Err(SendError::Unreadable);
        }
        Ok(stable)
    }
}
