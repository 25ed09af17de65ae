//! Copies bytes between a client and a program until both directions have ended.

use std::{
    future::poll_fn,
    io,
    mem::replace,
    pin::pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use opus_tunnel::Loan;
use tokio::{
    task::coop,
    time::{Instant, sleep},
};

use super::{
    clients::Clients,
    end::{Chunk, End, Space},
};
use crate::sys::pipe::Pipe;

/// Size of a direction's buffer, bytes. It doubles whenever a read fills it.
const BUFFER_MIN: usize = 4 << 10;
const BUFFER_MAX: usize = 256 << 10;
/// Buffer size from which a transfer counts as bulk and uses a pipe, if both ends can.
const SPLICE_FROM: usize = 32 << 10;
/// Interval of the checks for a cut, for idleness and for unused memory.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a connection that only waits for data and has no idle timeout.
const CHECK_INTERVAL_QUIET: Duration = Duration::from_secs(30);

/// Forwards data and half-closes in both directions. Calls `on_request` for each exchange of
/// bytes after the first, and at each check while they flow one way.
///
/// Errors: either end was cut, or `limits.idle_s` has passed. Dropping the ends then cuts both.
pub(super) async fn proxy(
    client: &mut dyn End,
    program: &mut dyn End,
    clients: &Clients,
    on_request: impl Fn(),
) -> io::Result<()> {
    let [mut up, mut down] = [(); 2].map(|()| Pump::new(clients.budget.loan()));
    let mut timer = pin!(sleep(CHECK_INTERVAL));
    let (mut active_at, mut is_quiet) = (Instant::now(), false);
    let mut counted = (0, 0);
    let mut refusal = None;
    poll_fn(|cx| {
        let mut is_up_done = false;
        if refusal.is_none() {
            match up.poll(cx, client, program) {
                // A server that refuses an upload replies and closes. The reply must still pass.
                Poll::Ready(Err(error)) if matches!(up.state, PumpState::Writing { .. }) => {
                    refusal = Some(error);
                    down.is_source_cut = true;
                    timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
                }
                Poll::Ready(result) => is_up_done = result.map(|()| true)?,
                Poll::Pending => {}
            }
        }
        if down.poll(cx, program, client)?.is_ready() && (is_up_done || refusal.is_some()) {
            return Poll::Ready(refusal.take().map_or(Ok(()), Err));
        }

        let writes = (up.writes, down.writes);
        if writes.0 > counted.0 && writes.1 > counted.1 && replace(&mut counted, writes).0 > 0 {
            on_request();
        }
        if is_quiet && !(up.is_quiet() && down.is_quiet()) {
            is_quiet = false;
            timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        }
        loop {
            ready!(timer.as_mut().poll(cx));
            refusal.take().map_or(Ok(()), Err)?;
            let now = Instant::now();
            if up.take_activity() | down.take_activity() {
                active_at = now;
                if counted != writes {
                    on_request();
                }
            }
            let idle_timeout = clients.idle_timeout();
            if idle_timeout.is_some_and(|timeout| now - active_at >= timeout) {
                return Poll::Ready(Err(io::Error::other("limits.idle_s has passed")));
            }
            up.check(client)?;
            down.check(program)?;
            is_quiet = idle_timeout.is_none() && up.is_quiet() && down.is_quiet();
            let interval = if is_quiet {
                CHECK_INTERVAL_QUIET
            } else {
                CHECK_INTERVAL
            };
            timer.as_mut().reset(now + interval);
        }
    })
    .await
}

/// One direction of a connection.
struct Pump {
    buffer: Vec<u8>,
    /// The part of `buffer` beyond [`BUFFER_MIN`].
    loan: Loan,
    /// Replaces `buffer` during a bulk transfer.
    pipe: Option<Pipe>,
    state: PumpState,
    /// Whether data has moved since the last check.
    is_active: bool,
    /// Whether a write to the source has failed. That takes its error, so its end looks clean.
    is_source_cut: bool,
    writes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PumpState {
    Reading,
    Writing { written: usize, read: usize },
    Flushing,
    Finishing,
    Done,
}

impl Pump {
    fn new(loan: Loan) -> Self {
        Self {
            buffer: vec![0; BUFFER_MIN],
            loan,
            pipe: None,
            state: PumpState::Reading,
            is_active: false,
            is_source_cut: false,
            writes: 0,
        }
    }

    /// Ready when `from` has ended cleanly and `to` has been finished.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut dyn End,
        to: &mut dyn End,
    ) -> Poll<io::Result<()>> {
        loop {
            self.state = match self.state {
                PumpState::Reading => {
                    // Two fast ends would otherwise keep the thread for themselves.
                    let turn = ready!(coop::poll_proceed(cx));
                    let memory = Space::Memory(&mut self.buffer);
                    let space = self.pipe.as_ref().map_or(memory, Space::Pipe);
                    let read = ready!(from.poll_read(cx, space))?;
                    turn.made_progress();
                    match read {
                        0 if self.is_source_cut => PumpState::Done,
                        0 => PumpState::Finishing,
                        read => PumpState::Writing { written: 0, read },
                    }
                }
                PumpState::Writing { written, read } if written == read => {
                    if self.pipe.is_none() && read == self.buffer.len() {
                        self.grow(from.can_splice() && to.can_splice());
                    }
                    PumpState::Flushing
                }
                PumpState::Writing { written, read } => {
                    let chunk = match &self.pipe {
                        Some(pipe) => Chunk::Pipe(pipe, read - written),
                        None => Chunk::Memory(&self.buffer[written..read]),
                    };
                    let count = ready!(to.poll_write(cx, chunk))?;
                    if count == 0 {
                        return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                    }
                    self.is_active = true;
                    self.writes += 1;
                    let written = written + count;
                    PumpState::Writing { written, read }
                }
                PumpState::Flushing => {
                    ready!(to.poll_flush(cx))?;
                    PumpState::Reading
                }
                PumpState::Finishing => {
                    ready!(to.poll_finish(cx))?;
                    PumpState::Done
                }
                PumpState::Done => return Poll::Ready(Ok(())),
            };
        }
    }

    fn grow(&mut self, can_splice: bool) {
        let doubled = 2 * self.buffer.len();
        if can_splice && doubled > SPLICE_FROM {
            self.pipe = Pipe::open();
        }
        if self.pipe.is_none() && doubled <= BUFFER_MAX.min(self.loan.share()) {
            self.resize(doubled);
        }
    }

    fn resize(&mut self, bytes: usize) {
        self.buffer = vec![0; bytes];
        self.loan.resize(bytes - BUFFER_MIN);
    }

    /// Returns whether data has moved since the last call. If not, frees what a burst has left.
    fn take_activity(&mut self) -> bool {
        let is_empty = matches!(self.state, PumpState::Reading | PumpState::Done);
        if !self.is_active && is_empty && self.buffer.len() > BUFFER_MIN {
            self.resize(BUFFER_MIN);
            self.pipe = None;
        }
        std::mem::take(&mut self.is_active)
    }

    /// Checks the source for a cut, unless a pending read would report it.
    fn check(&self, from: &mut dyn End) -> io::Result<()> {
        if self.state == PumpState::Reading {
            return Ok(());
        }
        from.check()
    }

    fn is_quiet(&self) -> bool {
        self.state == PumpState::Reading && self.buffer.len() == BUFFER_MIN
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
        task::JoinHandle,
    };

    use super::*;
    use crate::tunnel::end::Plain;

    const HOUR: Duration = Duration::from_secs(3_600);
    thread_local!(static REQUESTS: std::cell::Cell<u32> = 0.into());

    /// Returns a client, a program, and the proxy task between them.
    fn between(idle: Option<Duration>) -> (DuplexStream, DuplexStream, JoinHandle<io::Result<()>>) {
        let ((client, near), (far, program)) = (duplex(1 << 14), duplex(1 << 14));
        let task = opus_transport::task::spawn(async move {
            let clients = Clients::default();
            clients.configure(1, idle);
            let count = || REQUESTS.set(REQUESTS.get() + 1);
            proxy(&mut Plain(near), &mut Plain(far), &clients, count).await
        });
        (client, program, task)
    }

    #[tokio::test(start_paused = true)]
    async fn counts_further_requests_of_a_kept_connection() {
        let (mut client, mut program, _task) = between(None);
        for _ in 0..5 {
            client.write_u8(1).await.unwrap();
            program.read_u8().await.unwrap();
            program.write_u8(2).await.unwrap();
            client.read_u8().await.unwrap();
        }
        sleep(HOUR).await;
        assert_eq!(REQUESTS.get(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_half_closed_client_gets_the_whole_reply() {
        let (mut client, mut program, task) = between(None);
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let mut received = Vec::new();
        program.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"question");
        let reply: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
        let sent = reply.clone();
        opus_transport::task::spawn(async move { program.write_all(&sent).await.unwrap() });
        sleep(HOUR).await;
        received.clear();
        client.read_to_end(&mut received).await.unwrap();
        assert!(received == reply);
        task.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn idle_timeout_counts_from_the_last_traffic() {
        let idle = Duration::from_secs(10);
        let (mut client, _program, task) = between(Some(idle));
        for _ in 0..5 {
            sleep(idle / 2).await;
            client.write_all(b"x").await.unwrap();
        }
        let last = Instant::now();
        assert!(task.await.unwrap().is_err());
        assert!((idle..=idle + CHECK_INTERVAL).contains(&last.elapsed()));
    }
}
