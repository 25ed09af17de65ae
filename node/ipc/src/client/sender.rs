//! Sends batches as one source, across restarts of the node.
//!
//! A batch is *accepted* when the node has buffered it, and *confirmed* when a flush has shown that
//! the sinks have it. A crash of the node loses accepted frames, so the sender keeps each batch
//! until it is confirmed. After attaching again, it resends them, with a mark by which a
//! [`Receiver`](super::Receiver) drops those that it has.
//! It also names the last confirmed frame, so that a sink which was left behind sees a gap.
//! Of a file, it keeps only the position.

mod window;

use std::{collections::BTreeMap, fmt, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Fuse, FusedFuture},
    stream::FuturesOrdered,
};
use tokio::time::{Instant, sleep};

use self::window::KeptBatches;
use super::{Batch, CallError, Client, stream::SentStream};
use crate::{
    message::{
        After, AppDetach, AttachParams, Attached, Code, Fault, Flushed, FramesFlush, FramesSend,
        MembershipWatch, Sent,
        crowd::{BeginFile, FileLine},
    },
    wire::MESSAGE_MAX,
};

/// Calls in flight: one that the node works on, and one that waits behind it.
const CALLS_MAX: usize = 2;

/// Pause before a flush in mid-stream, which limits their rate.
const FLUSH_PAUSE: Duration = Duration::from_millis(10);

type Pending<T> = BoxFuture<'static, T>;

/// Totals of a sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SendTotals {
    /// Messages, each counted once. A long line is one message.
    pub frames: u64,
    /// Their payload bytes.
    pub bytes: u64,
    /// Messages that were sent again.
    pub resent: u64,
    /// Sequence number of the first accepted frame.
    pub first: Option<u64>,
    /// Sequence number of the latest accepted frame.
    pub last: Option<u64>,
    /// Whether a receiver may lack frames: it has not confirmed them within the spec's patience,
    /// and has not reported since that it has the whole stream.
    pub left_behind: bool,
}

/// A source's attachment, and the batches that its sinks may still lack.
///
/// [`Sender::publish`], [`Sender::flush`] and [`Sender::close`] wait for a node that restarts, up
/// to the client's patience. They are not cancel safe, and only they resend frames: flush before a
/// long pause. A program with its own loop uses [`Sender::send`] and [`Sender::progress`] instead,
/// and after an error [`Sender::reattach`] and [`Sender::resend`].
pub struct Sender {
    client: Client,
    params: AttachParams,
    flow: u8,
    attached: Attached,
    totals: SendTotals,
    window: KeptBatches,
    /// Replies for the batches after the accepted ones.
    replies: FuturesOrdered<Pending<Result<Sent, CallError>>>,
    /// The flush in flight. It yields the number of batches that it confirms, from the first one.
    flush: Fuse<Pending<Result<(u64, Flushed), CallError>>>,
    /// Completes when the attachment has ended, so that an idle source notices it too.
    ended: Fuse<Pending<CallError>>,
    /// When a group first refused frames since it last accepted some.
    busy_since: Option<Instant>,
    file: Option<SentFile>,
    stream: SentStream,
    /// Frames of the stream, including those that are not sent again yet.
    frames: u64,
    receipts: SenderReceipts,
}

/// What the flushes have reported about the receivers.
#[derive(Debug, Default)]
struct SenderReceipts {
    /// The latest flush of the present attachment.
    latest: Flushed,
    /// See [`Sender::receivers`]. A restarted node has forgotten these.
    earlier: BTreeMap<String, bool>,
    /// The last frame that a receiver lacked at the end of an earlier attachment.
    earlier_behind: Option<u64>,
    /// The last frame for which [`Sender::flush`] has failed.
    reported_behind: Option<u64>,
}

/// The file that a sender has begun. Offsets count its payload bytes.
#[derive(Clone, Copy, Debug, Default)]
struct SentFile {
    bytes: u64,
    /// Start of the next batch.
    offset: u64,
    /// Batches below this offset were sent before.
    offset_max: u64,
    /// Whether the current attachment has declared it.
    is_declared: bool,
    /// See [`Sender::await_receivers`].
    awaited: Option<(u64, Duration)>,
}

impl Sender {
    /// Attaches with `params`, to send on `flow`. A standby waits until it is the source.
    ///
    /// `client` must have no other attachment, because ids start again when the node restarts.
    pub async fn attach(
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
            totals: SendTotals::default(),
            window: KeptBatches::default(),
            replies: FuturesOrdered::new(),
            flush: Fuse::terminated(),
            busy_since: None,
            file: None,
            stream: SentStream::new(),
            frames: 0,
            receipts: SenderReceipts::default(),
        })
    }

    /// Sends a message of up to 1 MiB. Returns once it is on its way.
    pub async fn publish(&mut self, message: Bytes) -> Result<(), CallError> {
        if message.len() > MESSAGE_MAX {
            let msg = format!(
                "a message of {} bytes; at most {MESSAGE_MAX}",
                message.len()
            );
            return Err(Fault::new(Code::TooLarge, msg).into());
        }
        let mut batches = Vec::new();
        Batch::append(&mut batches, message);
        for batch in batches {
            self.enqueue(batch).await?;
        }
        Ok(())
    }

    /// Waits until all messages so far are confirmed.
    ///
    /// Errors: also `slow_consumer` if a receiver was left behind since the last flush. The sender
    /// stays usable then.
    pub async fn flush(&mut self) -> Result<(), CallError> {
        while !self.is_settled() {
            let step = self.progress().await;
            self.recover(step).await?;
        }

        let behind = self.receipts.behind();
        if behind > self.receipts.reported_behind {
            self.receipts.reported_behind = behind;
            return Err(left_behind());
        }
        Ok(())
    }

    /// Ends the stream, waits until all of it is confirmed, and ends the attachment.
    ///
    /// Errors: those of [`Sender::flush`].
    pub async fn close(mut self) -> Result<SendTotals, CallError> {
        self.enqueue(Batch::end()).await?;
        let flushed = self.flush().await;
        let totals = self.totals;
        self.detach().await;
        flushed.map(|()| totals)
    }

    /// Starts sending `batch`, and keeps it even after an error. Requires [`Sender::has_room`].
    pub async fn send(&mut self, batch: Batch) -> Result<(), CallError> {
        let mut is_repeated = false;
        if let Some(file) = &mut self.file {
            is_repeated = file.offset < file.offset_max;
            file.offset += batch.bytes as u64;
            file.offset_max = file.offset_max.max(file.offset);
            self.window.push_outline(&batch);
        } else {
            self.window.push(batch.clone());
        }

        self.frames += batch.frames.len() as u64;
        if is_repeated {
            self.totals.resent += batch.messages();
        } else {
            self.stream.add(&batch);
            self.totals.frames += batch.messages();
            self.totals.bytes += batch.bytes as u64;
        }
        self.begin(batch, is_repeated).await
    }

    /// Declares the rest of the stream as a file of `bytes`, which receivers fetch from each other.
    /// Only the first call counts.
    ///
    /// It must precede all batches, and the sender keeps none of them. The program then needs
    /// its own loop, with [`Sender::rewind_file`] in place of [`Sender::resend`].
    pub fn begin_file(&mut self, bytes: u64) {
        self.file.get_or_insert(SentFile {
            bytes,
            ..SentFile::default()
        });
        self.stream.bytes.get_or_insert(bytes);
    }

    /// After [`Sender::begin_file`], keeps the file open until `count` nodes have begun to receive
    /// it, for up to `wait`. Its end is not confirmed before.
    pub fn await_receivers(&mut self, count: u64, wait: Duration) {
        if let Some(file) = &mut self.file {
            file.awaited = Some((count, wait));
        }
    }

    /// After [`Sender::reattach`], returns the offset from which the program must send the same
    /// batches of its file again. `None` without a file.
    pub fn rewind_file(&mut self) -> Option<u64> {
        let file = self.file.as_mut()?;
        file.offset = file.offset.saturating_sub(self.window.bytes);
        self.frames -= self.window.frames();
        self.stream.offset = self.frames;
        self.window.clear();
        Some(file.offset)
    }

    /// Confirms batches by a report of [`Client::crowd`]. Flushes confirm a file in large steps,
    /// because the node takes it far ahead of the slowest receiver.
    pub fn confirm_file(&mut self, file: &FileLine) {
        let is_own = file.src == self.attached.id && file.flow == self.flow;
        if is_own && let Some(stable) = file.stable {
            self.window.confirm_frames(&(file.first..=stable));
        }
    }

    /// Waits for the next reply from the node, or for the end of the attachment. Cancel safe.
    pub async fn progress(&mut self) -> Result<(), CallError> {
        if self.flush.is_terminated() && self.window.has_unconfirmed() {
            self.start_flush();
        }
        tokio::select! {
            biased;
            Some(sent) = self.replies.next() => self.on_reply(sent?),
            confirmed = &mut self.flush => {
                let (batches, flushed) = confirmed?;
                self.window.confirm(batches);
                self.receipts.latest = flushed;
                self.totals.left_behind = self.receipts.behind().is_some();
                Ok(())
            }
            error = &mut self.ended => Err(error),
        }
    }

    /// Attaches again after `error`, waiting up to the client's patience for the node.
    ///
    /// Errors: `error` itself if it is permanent; the node stays away; another source took over;
    /// a group does not admit the sender for as long.
    pub async fn reattach(&mut self, error: CallError) -> Result<(), CallError> {
        let code = error.fault().map(|fault| fault.code);
        // A group is `busy` while it is full, and also while its root is out of reach.
        let stays_busy = code == Some(Code::Busy)
            && self.busy_since.get_or_insert_with(Instant::now).elapsed() >= self.client.patience();
        if !error.is_transient() || stays_busy {
            return Err(error);
        }
        self.replies = FuturesOrdered::new();
        self.flush = Fuse::terminated();
        let att = self.attached.att;
        if let Err(CallError::Connect(error)) = self.client.call(&AppDetach { att }).await {
            return Err(error.into());
        }
        self.attach_again(false).await
    }

    /// Attaches after [`Sender::reattach`] has found another source, once that source has ended.
    pub async fn stand_by(&mut self) -> Result<(), CallError> {
        self.attach_again(true).await
    }

    /// Sends all unconfirmed batches again. Returns the number of their messages.
    pub async fn resend(&mut self) -> Result<u64, CallError> {
        if self.file.is_some() {
            let msg = "the batches of a file are not kept; call rewind_file, and send them again";
            return Err(Fault::new(Code::BadRequest, msg).into());
        }

        self.stream.offset = self.frames - self.window.frames();
        let batches = self.window.rewind();
        let messages = batches.iter().map(Batch::messages).sum();
        self.totals.resent += messages;
        for batch in batches {
            while !self.has_room() {
                self.progress().await?;
            }
            self.begin(batch, true).await?;
        }
        Ok(messages)
    }

    /// Drops the unconfirmed batches, because they are out of date. Another stream follows.
    pub fn forget(&mut self) {
        self.window = KeptBatches::default();
        (self.stream, self.frames) = (SentStream::new(), 0);
    }

    /// Ends the attachment. Its frames stay on their way.
    pub async fn detach(self) {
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
    pub fn has_room(&self) -> bool {
        self.replies.len() < CALLS_MAX
    }

    /// Whether all batches are confirmed.
    pub fn is_settled(&self) -> bool {
        self.window.is_empty()
    }

    /// The result of the most recent attach.
    pub fn attached(&self) -> &Attached {
        &self.attached
    }

    /// What was sent so far.
    pub fn totals(&self) -> SendTotals {
        self.totals
    }

    /// The peer ids of the nodes that have begun the stream, ended it or fallen behind, and whether
    /// each has it whole. A node reports at most 256.
    pub fn receivers(&self) -> BTreeMap<String, bool> {
        let mut receivers = self.receipts.earlier.clone();
        let latest = self.receipts.latest.receivers.iter();
        receivers.extend(latest.map(|line| (line.node.clone(), line.whole)));
        receivers
    }

    /// Payload bytes that are confirmed.
    pub fn confirmed_bytes(&self) -> u64 {
        let sent = self.file.map_or(self.totals.bytes, |file| file.offset);
        sent.saturating_sub(self.window.bytes)
    }

    async fn enqueue(&mut self, batch: Batch) -> Result<(), CallError> {
        while !self.has_room() {
            let step = self.progress().await;
            self.recover(step).await?;
        }
        let step = self.send(batch).await;
        self.recover(step).await
    }

    async fn recover(&mut self, mut step: Result<(), CallError>) -> Result<(), CallError> {
        while let Err(error) = step {
            self.reattach(error).await?;
            step = self.resend().await.map(drop);
        }
        Ok(())
    }

    async fn attach_again(&mut self, standby: bool) -> Result<(), CallError> {
        self.params.standby = standby;
        let (client, window, flow) = (&self.client, &self.window, self.flow);
        let nothing_accepted = After {
            src: self.attached.id,
            seq: 0,
            age_ms: 0,
        };
        let attach = || {
            let mut params = self.params.clone();
            async move {
                // A standby's frames are older than those of the source that it waits for.
                let after = window.after().unwrap_or(nothing_accepted);
                params.after = (flow == 0 && !standby).then_some(after);
                match client.attach_with(params).await {
                    // `busy` is final here: another source has taken over.
                    Err(CallError::Fault(fault)) if fault.code == Code::Busy => Ok(Err(fault)),
                    attached => attached.map(Ok),
                }
            }
        };
        self.attached = client
            .retry_for(&self.params.app, attach)
            .await??
            .attached();
        self.ended = wait_for_end(self.client.clone(), self.attached.att);
        if let Some(file) = &mut self.file {
            file.is_declared = false;
        }

        self.stream.is_marked = false;
        self.receipts.earlier = self.receivers();
        self.receipts.earlier_behind = self.receipts.behind();
        self.receipts.latest = Flushed::default();
        Ok(())
    }

    /// Calls by id, not through an `Attachment`, which would hide a lost connection.
    async fn begin(&mut self, batch: Batch, again: bool) -> Result<(), CallError> {
        if let Some(file) = self.file.filter(|file| !file.is_declared) {
            self.declare(file).await?;
        }

        let mark = self.stream.mark(&batch);
        let mut params = FramesSend::of(self.attached.att, batch.frames, batch.last);
        params.mark = mark.map(|mark| mark.encode());
        params.flow = (self.flow != 0).then_some(self.flow);
        (params.more, params.again) = (batch.more, again);
        let answer = self.client.begin(&params).await?;
        self.replies.push_back(answer.wait().boxed());
        Ok(())
    }

    /// Declares the unconfirmed part of the file, which is all that this attachment will send.
    async fn declare(&mut self, file: SentFile) -> Result<(), CallError> {
        let confirmed = self.confirmed_bytes();
        let finished = self
            .receivers()
            .into_values()
            .filter(|&is_whole| is_whole)
            .count();
        let params = BeginFile {
            receivers: file
                .awaited
                .map(|(count, _)| count.saturating_sub(finished as u64)),
            wait_ms: file
                .awaited
                .and_then(|(_, wait)| wait.as_millis().try_into().ok()),
            att: self.attached.att,
            flow: (self.flow != 0).then_some(self.flow),
            bytes: file.bytes.saturating_sub(confirmed),
        };
        self.client.begin_file(&params).await?;

        self.file = Some(SentFile {
            is_declared: true,
            ..file
        });
        Ok(())
    }

    fn on_reply(&mut self, sent: Sent) -> Result<(), CallError> {
        self.busy_since = None;
        let batch = self.window.accept(self.attached.id, sent.seq);
        let count = batch.frames as u64;
        if sent.n != count {
            let why = format!("the node accepted only {} of {count} frames", sent.n);
            return Err(Fault::new(Code::Internal, why).into());
        }
        if let Some(offset) = batch.messages.checked_sub(1) {
            self.totals.first = self.totals.first.or(Some(sent.seq));
            self.totals.last = Some(sent.seq.saturating_add(offset));
        }
        self.window.trim();
        if self.window.is_accepted_to_the_end() {
            // The final flush replaces one that may still pause.
            self.start_flush();
        }
        Ok(())
    }

    fn start_flush(&mut self) {
        let (accepted, is_final) = (self.window.accepted, self.window.is_accepted_to_the_end());
        let (client, att, flow) = (self.client.clone(), self.attached.att, Some(self.flow));
        let flush = async move {
            if !is_final {
                sleep(FLUSH_PAUSE).await;
            }
            Ok((accepted, client.call(&FramesFlush { att, flow }).await?))
        };
        self.flush = flush.boxed().fuse();
    }
}

impl SenderReceipts {
    fn behind(&self) -> Option<u64> {
        self.latest.left_behind.max(self.earlier_behind)
    }
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Sender");
        fields
            .field("attached", &self.attached)
            .finish_non_exhaustive()
    }
}

/// The error of a flush that has gone on without a receiver.
pub(super) fn left_behind() -> CallError {
    let msg = "a receiver was left behind, and may lack messages";
    let help = "to wait longer, raise stall_ms or patience_ms in the spec's [delivery]";
    Fault::new(Code::SlowConsumer, msg).help(help).into()
}

/// The node ends the membership stream together with its attachment.
fn wait_for_end(client: Client, att: u64) -> Fuse<Pending<CallError>> {
    let ended = async move {
        let mut members = match client.watch(&MembershipWatch { att }).await {
            Ok(members) => members,
            Err(error) => return error,
        };
        while let Some(item) = members.next().await {
            if let Some(error) = item.err().filter(CallError::is_transient) {
                return error;
            }
        }
        client.lost().await;
        CallError::Lost(None)
    };
    ended.boxed().fuse()
}
