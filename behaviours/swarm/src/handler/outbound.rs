//! Opens, writes and closes the outbound substream.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{AsyncWrite, FutureExt};
use futures_timer::Delay;
use libp2p::{Stream, swarm::ConnectionId};

use crate::{
    counters::{Counters, add},
    mailbox::{Mailbox, SendStatus},
    retry::Retry,
};

/// Bytes taken from the mailbox per batch.
const BATCH_BYTES: usize = 16 << 10;
/// Maximum batches per poll, so that other handlers can run.
const BATCHES_MAX: usize = 16;

/// The state of the outbound substream.
#[derive(Debug)]
pub(super) struct Outbound {
    /// Idle timeout of the substream if the machine does not want the peer.
    linger: Duration,
    retry: Retry,
    state: State,
}

#[derive(Debug)]
enum State {
    Idle,
    /// The substream failed and is reopened after the delay.
    Waiting(Delay),
    Opening,
    /// Boxed, because most protocols have no substream on most connections.
    Open(Box<Open>),
    Closing(Box<Stream>),
}

#[derive(Debug)]
struct Open {
    stream: Stream,
    /// At most a batch and one message.
    buffer: Vec<u8>,
    written: usize,
    idle_timer: Option<Delay>,
}

/// The handler's next action.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Pending,
    Request,
    Gone,
}

enum Progress {
    /// Some bytes were written.
    Wrote,
    /// The substream can be closed.
    Finished,
}

impl Outbound {
    pub(super) fn new(linger: Duration) -> Self {
        Self {
            linger,
            retry: Retry::default(),
            state: State::Idle,
        }
    }

    pub(super) fn opened(&mut self, mut stream: Stream) {
        // The machine's interest keeps this end alive, and the inbound substream keeps the peer's
        // end alive.
        stream.ignore_for_keep_alive();
        self.state = State::Open(Box::new(Open {
            stream,
            buffer: Vec::new(),
            written: 0,
            idle_timer: None,
        }));
    }

    /// Records that the substream broke or failed to open. Returns `None` if no retry is left.
    pub(super) fn failed(&mut self, counters: &Counters) -> Option<()> {
        add(&counters.broken, 1);
        self.state = State::Idle;
        let delay = self.retry.failed()?;
        self.state = State::Waiting(Delay::new(delay));
        Some(())
    }

    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        id: ConnectionId,
        mailbox: &Mailbox,
        counters: &Counters,
    ) -> Step {
        for _ in 0..BATCHES_MAX {
            let status = mailbox.status(id, cx);
            match &mut self.state {
                State::Idle if status.active && (status.wanted || status.waiting) => {
                    self.state = State::Opening;
                    return Step::Request;
                }
                State::Idle | State::Opening => return Step::Pending,
                State::Waiting(delay) => match delay.poll_unpin(cx) {
                    Poll::Ready(()) => self.state = State::Idle,
                    Poll::Pending => return Step::Pending,
                },
                State::Open(open) => {
                    let take = |out: &mut Vec<u8>| mailbox.take(id, out, BATCH_BYTES);
                    match open.poll(cx, status, self.linger, take, counters) {
                        Poll::Pending => return Step::Pending,
                        Poll::Ready(Ok(Progress::Wrote)) => {}
                        Poll::Ready(Ok(Progress::Finished)) => self.close(),
                        Poll::Ready(Err(error)) => {
                            tracing::debug!(%id, %error, "outbound substream broke");
                            if self.failed(counters).is_none() {
                                return Step::Gone;
                            }
                        }
                    }
                }
                State::Closing(stream) => match Pin::new(stream).poll_close(cx) {
                    Poll::Ready(Ok(()) | Err(_)) => self.state = State::Idle,
                    Poll::Pending => return Step::Pending,
                },
            }
        }
        cx.waker().wake_by_ref();
        Step::Pending
    }

    fn close(&mut self) {
        if let State::Open(open) = std::mem::replace(&mut self.state, State::Idle) {
            self.state = State::Closing(Box::new(open.stream));
        }
    }
}

impl Open {
    /// Writes the current batch or takes the next one. With an empty mailbox, flushes and checks
    /// the idle timeout.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        status: SendStatus,
        linger: Duration,
        take: impl FnOnce(&mut Vec<u8>) -> u64,
        counters: &Counters,
    ) -> Poll<io::Result<Progress>> {
        if self.written == self.buffer.len() {
            self.buffer.clear();
            self.written = 0;
            add(&counters.sent, take(&mut self.buffer));
            add(&counters.bytes_sent, self.buffer.len() as u64);
        }
        if self.buffer.is_empty() {
            // An idle substream holds no buffer.
            self.buffer = Vec::new();
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            return self.poll_idle(cx, status, linger).map(Ok);
        }
        self.idle_timer = None;
        let rest = &self.buffer[self.written..];
        let count = ready!(Pin::new(&mut self.stream).poll_write(cx, rest))?;
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.written += count;
        Poll::Ready(Ok(Progress::Wrote))
    }

    fn poll_idle(
        &mut self,
        cx: &mut Context<'_>,
        status: SendStatus,
        linger: Duration,
    ) -> Poll<Progress> {
        if !status.active {
            return Poll::Ready(Progress::Finished);
        }
        if status.wanted {
            self.idle_timer = None;
            return Poll::Pending;
        }
        let closes = self.idle_timer.get_or_insert_with(|| Delay::new(linger));
        ready!(closes.poll_unpin(cx));
        Poll::Ready(Progress::Finished)
    }
}
