//! The sending end of an attachment.

use std::time::Duration;

use bytes::Bytes;
use opus_core::OverlayId;
use opus_relay::SendError as Refused;
use tokio::time::timeout;

use super::Data;

/// Timeout for the root to list a new sender. It takes seconds, unless the list is full.
const LISTING_TIMEOUT: Duration = Duration::from_secs(20);

/// Why sending failed. The remaining frames of the batch were not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The attachment is not, or no longer, the source of the overlay.
    #[error("this attachment is not the source of its application")]
    NotSource,
    /// The overlay has reached its maximum number of senders.
    #[error("the application's overlay has reached its maximum number of senders")]
    Unlisted,
    /// A payload is over the limit.
    #[error("a payload is larger than 64 KiB")]
    TooLarge,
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
}

impl<'a> SendBatch<'a> {
    /// A batch that waits for buffer space, accepts any sequence number and leaves the stream open.
    pub const fn of(payloads: &'a [Bytes]) -> Self {
        Self {
            payloads,
            last: false,
            at_once: false,
            seq: None,
        }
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
    /// Sends frames of `flow`. Returns once the node has buffered them all, which provides
    /// back-pressure.
    ///
    /// If the required sequence number is not the next one, accepts nothing and returns the next
    /// one.
    pub async fn send(
        &self,
        overlay: OverlayId,
        flow: u8,
        sending: SendBatch<'_>,
    ) -> Result<Taken, SendError> {
        let SendBatch {
            payloads,
            last,
            at_once,
            seq,
        } = sending;
        let wait_until_listed =
            timeout(LISTING_TIMEOUT, self.wait_until_listed(overlay, at_once)).await;
        wait_until_listed.map_err(|_| SendError::Unlisted)?;
        if let Some(seq) = seq {
            let next = self.mutate(|forward, now| forward.next_seq(now, overlay, flow));
            let next = next.ok_or(SendError::NotSource)?;
            if next != seq {
                return Ok(Taken { seq: next, n: 0 });
            }
        }
        let mut taken = Taken { seq: 0, n: 0 };
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            // Register before trying, so that no wakeup is lost.
            progress.as_mut().enable();
            let rest = &payloads[taken.n..];
            let sent = self.mutate(|forward, now| {
                // A batch is accepted in parts, with consecutive sequence numbers.
                forward.send(now, overlay, flow, rest, last, true)
            });
            match sent {
                Ok(sent) => {
                    if taken.n == 0 {
                        taken.seq = sent.seq;
                    }
                    taken.n += sent.n;
                    let end = sent.seq + sent.n as u64 - 1;
                    self.lock().sent.insert((overlay, flow), end);
                }
                Err(Refused::Blocked | Refused::Empty) => {}
                // The overlay's root is another node, which has yet to list this sender.
                Err(Refused::NoSource) if self.lock().awaited.contains(&overlay) => {}
                Err(Refused::NoSource) => return Err(SendError::NotSource),
                Err(Refused::TooLarge) => return Err(SendError::TooLarge),
            }
            if taken.n == payloads.len() || at_once {
                if taken.n == 0 {
                    let sent = self.lock().sent.get(&(overlay, flow)).copied();
                    taken.seq = sent.map_or(0, |last| last + 1);
                }
                return Ok(taken);
            }
            progress.await;
        }
    }

    /// Registers a local sender in a multi-sender overlay. Its sends wait until the root lists it.
    pub fn await_source(&self, overlay: OverlayId) {
        self.lock().awaited.insert(overlay);
    }

    async fn wait_until_listed(&self, overlay: OverlayId, at_once: bool) {
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            {
                let inner = self.lock();
                let waits = inner.awaited.contains(&overlay) && !inner.sources.contains(&overlay);
                if at_once || !waits {
                    return;
                }
            }
            progress.await;
        }
    }

    /// Overlays with a local source.
    pub fn sources(&self) -> Vec<OverlayId> {
        self.lock().sources.iter().copied().collect()
    }

    /// The achievable fraction of frames in time for a local source, if it is below the target.
    pub fn attainable(&self, overlay: OverlayId) -> Option<f64> {
        self.lock().attainable.get(&overlay).copied()
    }

    /// See [`Data::attainable`].
    pub fn set_attainable(&self, overlay: OverlayId, share: Option<f64>) {
        let mut inner = self.lock();
        match share.filter(|_| inner.sources.contains(&overlay)) {
            Some(share) => {
                inner.attainable.insert(overlay, share);
            }
            None => {
                inner.attainable.remove(&overlay);
            }
        }
    }

    /// Waits until every joined sink has acknowledged all frames of `flow` sent so far. Returns at
    /// once for timed flows, which have no acknowledgements, and if nothing was sent.
    pub async fn flush(&self, overlay: OverlayId, flow: u8) -> Result<(), SendError> {
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            {
                let inner = self.lock();
                if inner.awaited.contains(&overlay) {
                    // Multi-sender overlays carry only timed frames.
                    return Ok(());
                }
                if !inner.sources.contains(&overlay) {
                    return Err(SendError::NotSource);
                }
                let sent = inner.sent.get(&(overlay, flow)).copied().unwrap_or(0);
                let stable = inner.stable.get(&(overlay, flow)).copied().unwrap_or(0);
                if stable >= sent || !inner.complete.contains(&overlay) {
                    return Ok(());
                }
            }
            progress.await;
        }
    }
}
