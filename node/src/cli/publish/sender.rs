//! Sends batches as one source, across restarts of the node.
//!
//! A batch is *accepted* when the node has buffered it, and *confirmed* when a flush has shown that
//! the sinks have it. A crash of the node loses accepted frames, so the sender keeps each batch
//! until it is confirmed. After attaching again, it resends them as possible duplicates.

use std::{collections::VecDeque, mem, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{Fuse, FusedFuture, LocalBoxFuture},
    stream::FuturesOrdered,
};
use opus_ipc::{
    Code, Fault,
    client::{CallError, Client},
    message::{
        AppDetach, AttachParams, Attached, FramesFlush, FramesSend, MembersParams, SendParams, Sent,
    },
};
use tokio::time::sleep;

use super::batch::Batch;
use crate::cli::{
    connect::has_feature,
    session::{is_transient, retry},
};

/// Calls in flight: one that the node works on, and one that waits behind it.
const CALLS_MAX: usize = 2;

/// Payload bytes of unconfirmed batches: twice the 8 MiB by which a sink may fall behind before its
/// source waits. Overflow: the oldest count as confirmed.
const UNCONFIRMED_BYTES_MAX: usize = 16 << 20;

/// Unconfirmed frames, with the same overflow policy. A source waits at 2,048 or sooner.
const UNCONFIRMED_FRAMES_MAX: usize = 16_384;

/// Pause before a flush in mid-stream, which limits their rate.
const FLUSH_PAUSE: Duration = Duration::from_millis(10);

type Pending<T> = LocalBoxFuture<'static, T>;

/// Totals of a sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::cli) struct Totals {
    /// Messages, each counted once. A long line is one message.
    pub(in crate::cli) frames: u64,
    pub(in crate::cli) bytes: u64,
    /// Messages that were sent again.
    pub(super) resent: u64,
    /// Sequence numbers of the first and the latest accepted frame.
    pub(super) first: Option<u64>,
    pub(super) last: Option<u64>,
}

/// A source's attachment, and the batches that its sinks may still lack.
///
/// After an error from [`Sender::send`] or [`Sender::progress`], call [`Sender::reattach`] and
/// [`Sender::resend`].
pub(in crate::cli) struct Sender {
    client: Client,
    params: AttachParams,
    flow: u8,
    pub(in crate::cli) attached: Attached,
    pub(in crate::cli) totals: Totals,
    window: Window,
    /// Replies for the batches after the accepted ones.
    replies: FuturesOrdered<Pending<Result<Sent, CallError>>>,
    /// The flush in flight. It yields the number of batches that it confirms, from the first one.
    flush: Fuse<Pending<Result<u64, CallError>>>,
    /// Completes when the attachment has ended, so that an idle source notices it too.
    ended: Fuse<Pending<CallError>>,
    /// Whether the node has denied a call since it last accepted frames.
    was_denied: bool,
}

impl Sender {
    /// Attaches with `params`, to send on `flow`. A standby waits until it is the source.
    pub(in crate::cli) async fn attach(
        client: Client,
        mut params: AttachParams,
        flow: u8,
    ) -> Result<Self, CallError> {
        let attached = client.attach_with(params.clone()).await?.attached();
        params.app.clone_from(&attached.app);
        Ok(Self {
            ended: wait_for_end(client.clone(), attached.att),
            client,
            params,
            flow,
            attached,
            totals: Totals::default(),
            window: Window::default(),
            replies: FuturesOrdered::new(),
            flush: Fuse::terminated(),
            was_denied: false,
        })
    }

    /// Starts sending `batch`, and keeps it even after an error. Requires [`Sender::has_room`].
    pub(in crate::cli) async fn send(&mut self, batch: Batch) -> Result<(), CallError> {
        self.totals.frames += batch.messages();
        self.totals.bytes += batch.bytes as u64;
        self.window.push(batch.clone());
        self.begin(batch, false).await
    }

    /// Waits for the next reply from the node, or for the end of the attachment. Cancel safe.
    pub(in crate::cli) async fn progress(&mut self) -> Result<(), CallError> {
        if self.flush.is_terminated() && self.window.has_unconfirmed() {
            self.start_flush();
        }
        tokio::select! {
            biased;
            Some(sent) = self.replies.next() => self.on_reply(sent?),
            confirmed = &mut self.flush => {
                self.window.confirm(confirmed?);
                Ok(())
            }
            error = &mut self.ended => Err(error),
        }
    }

    /// Attaches again after `error`, waiting up to `patience` for the node.
    ///
    /// Errors: `error` itself if it is permanent; the node stays away; another source took over.
    pub(in crate::cli) async fn reattach(
        &mut self,
        error: CallError,
        patience: Duration,
    ) -> Result<(), CallError> {
        // A node that shuts down denies frames just before it reports the end of the attachment.
        let code = error.fault().map(|fault| fault.code);
        let is_first_denial =
            code == Some(Code::Denied) && !mem::replace(&mut self.was_denied, true);
        // `busy` means that the group has no room for another sender.
        if !(is_transient(&error) || is_first_denial) || code == Some(Code::Busy) {
            return Err(error);
        }
        self.replies = FuturesOrdered::new();
        self.flush = Fuse::terminated();
        let att = self.attached.att;
        if let Err(CallError::Connect(error)) = self.client.call(&AppDetach { att }).await {
            return Err(error.into());
        }
        self.attach_again(false, patience).await
    }

    /// Attaches after [`Sender::reattach`] has found another source, once that source has ended.
    pub(super) async fn stand_by(&mut self, patience: Duration) -> Result<(), CallError> {
        self.attach_again(true, patience).await
    }

    /// Sends all unconfirmed batches again. Returns the number of their messages.
    pub(in crate::cli) async fn resend(&mut self) -> Result<u64, CallError> {
        let batches = self.window.rewind();
        let messages = batches.iter().map(Batch::messages).sum();
        self.totals.resent += messages;
        for batch in batches {
            while !self.has_room() {
                self.progress().await?;
            }
            self.begin(batch, has_feature(&self.client, "keep")).await?;
        }
        Ok(messages)
    }

    /// Drops the unconfirmed batches, because they are out of date.
    pub(in crate::cli) fn forget(&mut self) {
        self.window = Window::default();
    }

    /// Ends the attachment. Its frames stay on their way.
    pub(in crate::cli) async fn detach(self) {
        let detach = AppDetach {
            att: self.attached.att,
        };
        tokio::select! {
            biased;
            () = self.client.lost() => {}
            _ = self.client.call(&detach) => {}
        }
    }

    /// Whether another batch may start.
    pub(in crate::cli) fn has_room(&self) -> bool {
        self.replies.len() < CALLS_MAX
    }

    /// Whether all batches are confirmed.
    pub(in crate::cli) fn is_settled(&self) -> bool {
        self.window.batches.is_empty()
    }

    async fn attach_again(&mut self, standby: bool, patience: Duration) -> Result<(), CallError> {
        self.params.standby = standby;
        // `busy` is final here: another source has taken over.
        let attach = async || match self.client.attach_with(self.params.clone()).await {
            Err(CallError::Fault(fault)) if fault.code == Code::Busy => Ok(Err(fault)),
            attached => attached.map(Ok),
        };
        self.attached = retry(patience, attach).await??.attached();
        self.ended = wait_for_end(self.client.clone(), self.attached.att);
        Ok(())
    }

    /// Calls by id, not through an `Attachment`, which would hide a lost connection.
    async fn begin(&mut self, batch: Batch, again: bool) -> Result<(), CallError> {
        let frames = FramesSend::of(self.attached.att, batch.frames, batch.last);
        let mut params = SendParams::from(frames);
        params.flow = (self.flow != 0).then_some(self.flow);
        (params.more, params.again) = (batch.more, again);
        let answer = self.client.begin(&params).await?;
        self.replies.push_back(answer.wait().boxed_local());
        Ok(())
    }

    fn on_reply(&mut self, sent: Sent) -> Result<(), CallError> {
        self.was_denied = false;
        let batch = self.window.accept();
        let count = batch.frames.len() as u64;
        if sent.n != count {
            let why = format!("the node accepted only {} of {count} frames", sent.n);
            return Err(Fault::new(Code::Internal, why).into());
        }
        if let Some(offset) = batch.messages().checked_sub(1) {
            self.totals.first = self.totals.first.or(Some(sent.seq));
            self.totals.last = Some(sent.seq.saturating_add(offset));
        }
        self.window.trim();
        Ok(())
    }

    fn start_flush(&mut self) {
        let (accepted, is_final) = (self.window.accepted, self.window.is_accepted_to_the_end());
        // On a released node, a flush holds up later frames. It would not mark duplicates either.
        if !is_final && !has_feature(&self.client, "keep") {
            return self.window.confirm(accepted);
        }
        let (client, att, flow) = (self.client.clone(), self.attached.att, Some(self.flow));
        let flush = async move {
            if !is_final {
                sleep(FLUSH_PAUSE).await;
            }
            match client.call(&FramesFlush { att, flow }).await {
                Err(CallError::Fault(fault)) if fault.code == Code::Unsupported => Ok(accepted),
                done => done.map(|_| accepted),
            }
        };
        self.flush = flush.boxed_local().fuse();
    }
}

/// The node ends the membership stream together with its attachment.
fn wait_for_end(client: Client, att: u64) -> Fuse<Pending<CallError>> {
    let ended = async move {
        let mut members = match client.watch(&MembersParams::new(att)).await {
            Ok(members) => members,
            Err(error) => return error,
        };
        while let Some(item) = members.next().await {
            if let Some(error) = item.err().filter(is_transient) {
                return error;
            }
        }
        client.lost().await;
        CallError::Lost(None)
    };
    ended.boxed_local().fuse()
}

/// The batches that are not confirmed yet. It always starts at the start of a message.
///
/// Positions count batches from the first one ever sent.
#[derive(Debug, Default)]
struct Window {
    batches: VecDeque<Batch>,
    /// Position of the first of `batches`.
    start: u64,
    confirmed: u64,
    accepted: u64,
    bytes: usize,
    frames: usize,
}

impl Window {
    fn push(&mut self, batch: Batch) {
        self.bytes += batch.bytes;
        self.frames += batch.frames.len();
        self.batches.push_back(batch);
    }

    /// Marks the next batch as accepted, and returns it.
    fn accept(&mut self) -> &Batch {
        let index = usize::try_from(self.accepted - self.start).expect("the window is bounded");
        self.accepted += 1;
        &self.batches[index]
    }

    /// Confirms the batches before `position`.
    fn confirm(&mut self, position: u64) {
        self.confirmed = self.confirmed.max(position);
        self.trim();
    }

    /// Removes confirmed messages, and accepted ones beyond the limits.
    fn trim(&mut self) {
        while let Some(index) = self.batches.iter().position(|batch| !batch.more) {
            let end = self.start + index as u64 + 1;
            let is_full =
                self.bytes > UNCONFIRMED_BYTES_MAX || self.frames > UNCONFIRMED_FRAMES_MAX;
            if end
                > if is_full {
                    self.accepted
                } else {
                    self.confirmed
                }
            {
                return;
            }
            for batch in self.batches.drain(..=index) {
                self.bytes -= batch.bytes;
                self.frames -= batch.frames.len();
            }
            self.start = end;
        }
    }

    /// Returns all batches, which count as unsent again.
    fn rewind(&mut self) -> VecDeque<Batch> {
        (self.confirmed, self.accepted) = (self.start, self.start);
        self.batches.clone()
    }

    fn has_unconfirmed(&self) -> bool {
        self.confirmed < self.accepted
    }

    fn is_accepted_to_the_end(&self) -> bool {
        let has_end = self.batches.back().is_some_and(|batch| batch.last);
        has_end && self.accepted == self.start + self.batches.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn accepted_window(batches: impl IntoIterator<Item = (Bytes, bool)>) -> Window {
        let mut window = Window::default();
        for (frame, more) in batches {
            let mut batch = Batch::default();
            batch.push(frame);
            batch.more = more;
            window.push(batch);
            window.accept();
            window.trim();
        }
        window
    }

    #[test]
    fn partly_confirmed_message_is_resent_from_its_start() {
        let parts = [("a", false), ("b1", true), ("b2", true), ("b3", false)];
        let mut window = accepted_window(parts.map(|(text, more)| (text.into(), more)));
        window.confirm(3);
        let resent = window.rewind().into_iter().flat_map(|batch| batch.frames);
        assert_eq!(resent.collect::<Vec<_>>(), ["b1", "b2", "b3"]);
        assert_eq!(window.accept().frames, ["b1"]);
    }

    #[test]
    fn window_stays_bounded_without_confirmations() {
        let large = accepted_window(vec![(vec![0; 1 << 16].into(), false); 1_000]);
        assert_eq!(large.bytes, UNCONFIRMED_BYTES_MAX);
        let small = accepted_window(vec![(Bytes::new(), false); 20_000]);
        assert_eq!(small.frames, UNCONFIRMED_FRAMES_MAX);
    }
}
