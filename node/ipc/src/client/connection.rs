//! One client connection, from HELLO until it closes.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker},
};

use bytes::{Buf, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, WriteHalf},
    sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::timeout,
};

use super::{CallError, ConnectError, Io};
use crate::{
    body::Raw,
    message::{Code, End, Fault, FromClient, FromNode, Hello, Welcome, frame::Named},
    wire::{FRAME_MAX, HELLO, ReadError, Reader, Refusal},
};

/// One connection. Its task ends when [`Connection::close`] is called or the node closes.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) welcome: Welcome,
    state: Mutex<State>,
    /// Wakes the writer when there is data to send or the connection closes.
    writer: Notify,
    /// Ends the reader.
    closed: Notify,
    /// Wakes all callers of [`Connection::until_closed`].
    watchers: Notify,
    /// Keeps calls within the node's in-flight limit, so that CREDIT and CANCEL still get through.
    inflight: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct State {
    /// Send buffer. It holds at most `inflight` requests, plus small control frames.
    out: BytesMut,
    calls: BTreeMap<u32, Waiting>,
    last: u32,
    closed: bool,
    fault: Option<Fault>,
    /// The socket, while the writer has nothing to send.
    idle: Option<IdleSocket>,
}

struct IdleSocket(WriteHalf<Box<dyn Io>>);

impl std::fmt::Debug for IdleSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IdleSocket").finish_non_exhaustive()
    }
}

/// Drops the idle socket with the connection's task, even if its runtime ends first.
struct SocketGuard<'a>(&'a Connection);

impl Drop for SocketGuard<'_> {
    fn drop(&mut self) {
        self.0.state().idle = None;
    }
}

impl State {
    /// Writes as much of the send buffer as an idle socket takes. The writer handles the rest, and
    /// all errors.
    fn write_now(&mut self) {
        let mut cx = Context::from_waker(Waker::noop());
        if let Some(IdleSocket(socket)) = &mut self.idle
            && let Poll::Ready(Ok(count)) = Pin::new(socket).poll_write(&mut cx, &self.out)
        {
            self.out.advance(count);
        }
    }
}

/// The receiver of a call's reply.
#[derive(Debug)]
enum Waiting {
    Call {
        answer: oneshot::Sender<Result<Raw, CallError>>,
        #[expect(dead_code, reason = "releases the in-flight permit when dropped")]
        permit: OwnedSemaphorePermit,
    },
    Stream(mpsc::Sender<StreamEvent>),
}

/// An event on a stream.
#[derive(Debug)]
pub(super) enum StreamEvent {
    Item(Raw),
    End(Option<Fault>),
}

/// A requested stream.
#[derive(Debug)]
pub(super) struct Opened {
    pub(super) call: u32,
    pub(super) window: u32,
    pub(super) events: mpsc::Receiver<StreamEvent>,
}

impl Connection {
    /// Sends HELLO, waits for WELCOME and starts the connection's task.
    pub(super) async fn open(io: Box<dyn Io>, hello: &Hello) -> Result<Arc<Self>, ConnectError> {
        let (read, mut write) = tokio::io::split(io);
        let mut out = BytesMut::new();
        FromClient::Hello(hello.clone()).write(&mut out);
        // A node that refuses us may already have closed, but its reason can still be read.
        let written = write.write_all(&out).await;
        let mut reader = Reader::new(read, FRAME_MAX);
        let welcome = greet(&mut reader, written).await?;
        let link = Arc::new(Self {
            inflight: Arc::new(Semaphore::new(inflight_max(&welcome))),
            welcome,
            state: Mutex::default(),
            writer: Notify::new(),
            closed: Notify::new(),
            watchers: Notify::new(),
        });
        let task = Arc::clone(&link);
        tokio::spawn(async move {
            let guard = SocketGuard(&task);
            tokio::join!(task.read(reader), task.write(write));
            drop(guard);
        });
        Ok(link)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state().closed
    }

    /// Waits until the connection is closed.
    pub(super) async fn until_closed(&self) {
        let closed = self.watchers.notified();
        if !self.is_closed() {
            closed.await;
        }
    }

    /// Closes the connection and fails all pending calls.
    pub(super) fn close(&self, fault: Option<&Fault>) {
        let mut state = self.state();
        if state.closed {
            return;
        }
        state.closed = true;
        state.fault = fault.cloned();
        let calls = std::mem::take(&mut state.calls);
        drop(state);
        for waiting in calls.into_values() {
            // Streams see their channel close instead.
            if let Waiting::Call { answer, .. } = waiting {
                deliver(answer, Err(CallError::Lost(fault.cloned())));
            }
        }
        self.writer.notify_one();
        self.closed.notify_one();
        self.watchers.notify_waiters();
    }

    /// Returns the error for a lost connection, with the node's reason if it sent one.
    pub(super) fn lost(&self) -> CallError {
        CallError::Lost(self.state().fault.clone())
    }

    pub(super) async fn call(
        self: &Arc<Self>,
        method: Named,
        params: Raw,
    ) -> Result<Raw, CallError> {
        self.begin(method, params).await?.answer().await
    }

    /// Appends a request to the send buffer without waiting for the reply.
    pub(super) async fn begin(
        self: &Arc<Self>,
        method: Named,
        params: Raw,
    ) -> Result<PendingCall, CallError> {
        let permit = Arc::clone(&self.inflight).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        let (answer, reply) = oneshot::channel();
        let call = self.request(method, params, Waiting::Call { answer, permit })?;
        Ok(PendingCall {
            link: Arc::clone(self),
            call: Some(call),
            reply,
        })
    }

    pub(super) fn stream(
        &self,
        method: Named,
        params: Raw,
        window: u32,
    ) -> Result<Opened, CallError> {
        // The node sends as many items as it has credit for, and one END.
        let room = usize::try_from(window)
            .unwrap_or(usize::MAX)
            .saturating_add(1);
        let (sender, events) = mpsc::channel(room.min(1 << 16));
        let call = self.request(method, params, Waiting::Stream(sender))?;
        Ok(Opened {
            call,
            window,
            events,
        })
    }

    pub(super) fn credit(&self, call: u32, n: u32) {
        self.send_frame(&FromClient::Credit {
            call,
            n: u64::from(n),
        });
    }

    pub(super) fn cancel(&self, call: u32) {
        self.send_frame(&FromClient::Cancel { call });
    }

    fn request(&self, method: Named, params: Raw, waiting: Waiting) -> Result<u32, CallError> {
        if params.0.len() + method.name().len() + 32 > FRAME_MAX {
            return Err(Fault::new(Code::TooLarge, "the request is over limits.frame").into());
        }
        let mut state = self.state();
        if state.closed || state.last == u32::MAX {
            drop(state);
            self.close(None);
            return Err(self.lost());
        }
        state.last += 1;
        let call = state.last;
        state.calls.insert(call, waiting);
        let request = FromClient::Req {
            call,
            method,
            params,
        };
        request.write(&mut state.out);
        // A single call saves the wake-up of the writer. Pipelined calls share its writes instead.
        if self.inflight.available_permits() + 1 == inflight_max(&self.welcome) {
            state.write_now();
        }
        let is_sent = state.out.is_empty();
        drop(state);
        if !is_sent {
            self.writer.notify_one();
        }
        Ok(call)
    }

    fn send_frame(&self, frame: &FromClient) {
        let mut state = self.state();
        if !state.closed {
            frame.write(&mut state.out);
            drop(state);
            self.writer.notify_one();
        }
    }

    async fn read<R: AsyncRead + Unpin>(&self, mut reader: Reader<R>) {
        loop {
            let frame = if let Some(frame) = reader.buffered().transpose() {
                frame.map_err(ReadError::Refused)
            } else {
                tokio::select! {
                    biased;
                    () = self.closed.notified() => return,
                    frame = reader.next() => frame,
                }
            };
            let handled = match frame {
                Ok(frame) => FromNode::read(&frame).and_then(|frame| self.handle_frame(frame)),
                Err(ReadError::Refused(refusal)) => Err(refusal),
                Err(ReadError::Closed | ReadError::Io(_)) => return self.close(None),
            };
            if let Err(refusal) = handled {
                return self.close(Some(&refusal.into()));
            }
        }
    }

    /// Handles a frame from the node. Fails on a protocol violation.
    fn handle_frame(&self, frame: FromNode) -> Result<(), Refusal> {
        match frame {
            FromNode::Res { call, result } => self.answer(call, Ok(result)),
            FromNode::Err { call: 0, fault } => self.close(Some(&fault)),
            FromNode::Err { call, fault } => self.answer(call, Err(fault)),
            FromNode::Item { call, item } => return self.item(call, item),
            FromNode::End { call, end } => self.end(call, end),
            FromNode::Goaway(goaway) => {
                tracing::debug!(goaway.reason, goaway.drain_ms, "node is shutting down");
            }
            FromNode::Welcome(_) => {
                return Err(Refusal::new(Code::BadRequest, "a second WELCOME"));
            }
        }
        Ok(())
    }

    fn answer(&self, call: u32, answer: Result<Raw, Fault>) {
        let waiting = self.state().calls.remove(&call);
        match waiting {
            Some(Waiting::Call { answer: to, .. }) => deliver(to, answer.map_err(CallError::Fault)),
            Some(Waiting::Stream(events)) => finish(&events, answer.err()),
            None => {}
        }
    }

    fn item(&self, call: u32, item: Raw) -> Result<(), Refusal> {
        let state = self.state();
        let Some(Waiting::Stream(events)) = state.calls.get(&call) else {
            return Ok(());
        };
        match events.try_send(StreamEvent::Item(item)) {
            // A stream that was dropped has sent its CANCEL.
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err(Refusal::new(Code::BadRequest, "more items than credit"))
            }
        }
    }

    fn end(&self, call: u32, end: End) {
        let waiting = self.state().calls.remove(&call);
        if let Some(Waiting::Stream(events)) = waiting {
            let fault = end
                .code
                .map(|code| Fault::new(code, end.msg.unwrap_or_default()));
            finish(&events, fault);
        }
    }

    async fn write(&self, mut write: WriteHalf<Box<dyn Io>>) {
        let mut chunk = BytesMut::new();
        loop {
            let closed = {
                let mut state = self.state();
                chunk.clear();
                std::mem::swap(&mut state.out, &mut chunk);
                state.closed
            };
            if closed {
                break;
            }
            if chunk.is_empty() {
                self.state().idle = Some(IdleSocket(write));
                self.writer.notified().await;
                let idle = self.state().idle.take();
                write = idle.expect("only the writer takes the socket").0;
                continue;
            }
            let done = tokio::select! {
                done = write.write_all(&chunk) => done,
                () = self.until_closed() => break,
            };
            if done.is_err() {
                // The reader may still find the node's reason.
                break;
            }
        }
        if let Err(error) = write.shutdown().await {
            tracing::debug!(%error, "shutdown");
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }
}

/// A call awaiting its reply. Dropping it cancels the call.
#[derive(Debug)]
pub(super) struct PendingCall {
    link: Arc<Connection>,
    /// `None` once the reply has arrived.
    call: Option<u32>,
    reply: oneshot::Receiver<Result<Raw, CallError>>,
}

impl PendingCall {
    pub(super) async fn answer(mut self) -> Result<Raw, CallError> {
        let answer = (&mut self.reply).await;
        self.call = None;
        answer.unwrap_or_else(|_| Err(self.link.lost()))
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if let Some(call) = self.call {
            self.link.cancel(call);
        }
    }
}

/// Reads WELCOME. `written` is the result of sending HELLO.
pub(super) async fn greet<R: AsyncRead + Unpin>(
    reader: &mut Reader<R>,
    written: std::io::Result<()>,
) -> Result<Welcome, ConnectError> {
    let frame = match timeout(HELLO, reader.next()).await {
        Ok(Ok(frame)) => frame,
        Ok(Err(error)) => {
            let error = written.err().map_or(error, ReadError::Io);
            return Err(ConnectError::Protocol(error));
        }
        Err(_) => {
            let late = Refusal::new(Code::Deadline, "no WELCOME within 5 s");
            return Err(ConnectError::Protocol(late.into()));
        }
    };
    match FromNode::read(&frame) {
        Ok(FromNode::Welcome(welcome)) => Ok(welcome),
        Ok(FromNode::Err { fault, .. }) => Err(ConnectError::Refused(fault)),
        Ok(
            FromNode::Res { .. }
            | FromNode::Item { .. }
            | FromNode::End { .. }
            | FromNode::Goaway(_),
        ) => {
            let other = Refusal::new(Code::BadRequest, "WELCOME comes first");
            Err(ConnectError::Protocol(other.into()))
        }
        Err(refusal) => Err(ConnectError::Protocol(refusal.into())),
    }
}

fn inflight_max(welcome: &Welcome) -> usize {
    let limit = usize::try_from(welcome.limits.inflight).unwrap_or(usize::MAX);
    limit.clamp(1, 1 << 16)
}

fn deliver(answer: oneshot::Sender<Result<Raw, CallError>>, result: Result<Raw, CallError>) {
    // The caller may have stopped waiting.
    drop(answer.send(result));
}

fn finish(events: &mpsc::Sender<StreamEvent>, fault: Option<Fault>) {
    // The channel is only full if the node exceeded its credit. Closing it then ends the stream.
    drop(events.try_send(StreamEvent::End(fault)));
}
