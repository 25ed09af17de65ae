//! Runs a tunnel of version 2 over its substream, and gives each client a handle to its channel.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{AsyncRead, AsyncWrite};
use opus_site::routes::{Target, Unreached};
use opus_transport::traffic::{Payload, Traffic};
use tokio::{task::coop, time::interval};

use super::{
    budget::Budget,
    channels::Channels,
    end::{Chunk, End, Space},
    frame::{Frame, HEADER},
};

/// Interval of the housekeeping. It also polls the substream, because closing a connection locally
/// does not wake its readers.
const TICK: Duration = Duration::from_secs(1);
/// Ticks without a client after which the dialling node closes a tunnel.
const UNUSED_TICKS_MAX: u32 = 60;
/// Size of one read from the substream, bytes.
const READ_BYTES: usize = 64 << 10;

/// A tunnel. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Muxer(Arc<Mutex<Channels>>);

/// One client's channel.
#[derive(Debug)]
pub(super) struct Channel {
    muxer: Muxer,
    id: u32,
    /// Where and how the sent bytes are recorded.
    account: Option<(Traffic, Payload)>,
}

/// Receives each channel that the peer opens.
pub(super) type Acceptor = Box<dyn FnMut(Channel, Target) + Send>;

impl Muxer {
    pub(super) fn new(budget: Budget) -> Self {
        Self(Arc::new(Mutex::new(Channels::new(budget))))
    }

    /// Opens a channel, and waits until the peer has connected it to a replica.
    pub(super) async fn open(&self, target: Target) -> Result<Channel, Unreached> {
        let id = self.lock().open(target).ok_or(Unreached::Unavailable)?;
        let channel = self.channel(id);
        poll_fn(|cx| self.lock().poll_reply(id, cx)).await?;
        Ok(channel)
    }

    /// Carries the frames. When it ends or is dropped, all channels are cut.
    ///
    /// The dialling node has no `acceptor`, and ends the tunnel when it is unused.
    pub(super) async fn run(
        self,
        socket: impl AsyncRead + AsyncWrite + Unpin,
        acceptor: Option<Acceptor>,
    ) {
        let mut driver = Driver {
            muxer: self,
            socket,
            acceptor,
            input: vec![0; READ_BYTES],
            input_len: 0,
            body: None,
            batch: Vec::new(),
            batch_sent: 0,
        };
        let mut ticks = interval(TICK);
        let (mut last_id, mut unused_ticks) = (0, 0);
        loop {
            tokio::select! {
                error = poll_fn(|cx| driver.poll(cx)) => {
                    return tracing::debug!(%error, "tunnel closed");
                }
                _ = ticks.tick() => {}
            }
            driver.batch.shrink_to_fit();
            let mut channels = driver.muxer.lock();
            channels.tick();
            let is_unused = channels.is_empty() && channels.last_id() == last_id;
            unused_ticks = if is_unused { unused_ticks + 1 } else { 0 };
            last_id = channels.last_id();
            if unused_ticks > UNUSED_TICKS_MAX && driver.acceptor.is_none() {
                return channels.close();
            }
        }
    }

    fn channel(&self, id: u32) -> Channel {
        Channel {
            muxer: self.clone(),
            id,
            account: None,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Channels> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Channel {
    /// Answers the peer's request to open this channel.
    pub(super) fn reply(&self, reply: Result<(), Unreached>) {
        self.muxer.lock().reply(self.id, reply);
    }

    /// Records all bytes sent from now on as `payload`.
    pub(super) fn counted(mut self, traffic: &Traffic, payload: Payload) -> Self {
        self.account = Some((traffic.clone(), payload));
        self
    }
}

impl End for Channel {
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>> {
        self.muxer.lock().poll_read(self.id, cx, to.memory()?)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
        let count = ready!(self.muxer.lock().poll_write(self.id, cx, from.memory()?))?;
        if let Some((traffic, payload)) = &self.account {
            let bytes = count as u64;
            traffic.note(Payload { bytes, ..*payload });
        }
        Poll::Ready(Ok(count))
    }

    fn poll_finish(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.muxer.lock().finish(self.id))
    }

    fn check(&mut self) -> io::Result<()> {
        self.muxer.lock().check(self.id)
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.muxer.lock().remove(self.id);
    }
}

/// The owner of the substream.
struct Driver<T> {
    muxer: Muxer,
    socket: T,
    acceptor: Option<Acceptor>,
    input: Vec<u8>,
    /// Bytes at the start of `input` that are an incomplete header.
    input_len: usize,
    /// The channel of the body that is arriving, and its missing bytes.
    body: Option<(u32, usize)>,
    /// Frames that are being sent.
    batch: Vec<u8>,
    batch_sent: usize,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Driver<T> {
    /// Ready with the reason when the tunnel has ended.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            let turn = ready!(coop::poll_proceed(cx));
            match (self.poll_receive(cx), self.poll_send(cx)) {
                (Poll::Ready(Err(error)), _) | (_, Poll::Ready(Err(error))) => {
                    return Poll::Ready(error);
                }
                (Poll::Pending, Poll::Pending) => return Poll::Pending,
                _ => turn.made_progress(),
            }
        }
    }

    /// Sends a part of the queued frames.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let socket = Pin::new(&mut self.socket);
        if self.batch.is_empty()
            && self
                .muxer
                .lock()
                .poll_batch(cx, &mut self.batch)
                .is_pending()
        {
            ready!(socket.poll_flush(cx))?;
            return Poll::Pending;
        }
        match ready!(socket.poll_write(cx, &self.batch[self.batch_sent..]))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            count => self.batch_sent += count,
        }
        if self.batch_sent == self.batch.len() {
            self.batch.clear();
            self.batch_sent = 0;
        }
        Poll::Ready(Ok(()))
    }

    /// Reads once, and handles the frames.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let space = &mut self.input[self.input_len..];
        let count = ready!(Pin::new(&mut self.socket).poll_read(cx, space))?;
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        let mut input = std::mem::take(&mut self.input);
        let end = self.input_len + count;
        let rest = self.handle(&input[..end]);
        let rest = rest.filter(|_| !self.muxer.lock().is_congested());
        self.input_len = rest.ok_or_else(|| io::Error::other("the peer violated the protocol"))?;
        input.copy_within(end - self.input_len..end, 0);
        self.input = input;
        Poll::Ready(Ok(()))
    }

    /// Returns the length of the incomplete header at the end, or `None` for an invalid frame.
    fn handle(&mut self, mut input: &[u8]) -> Option<usize> {
        loop {
            if let Some((id, missing)) = self.body.take() {
                let (part, rest) = input.split_at(missing.min(input.len()));
                let frame = Frame::Data(part.len());
                self.muxer.lock().on_frame(id, frame, part).then_some(())?;
                self.body = (part.len() < missing).then_some((id, missing - part.len()));
                input = rest;
            }
            let Some((header, rest)) = input.split_first_chunk::<HEADER>() else {
                return Some(input.len());
            };
            input = rest;
            match (Frame::decode(*header)?, &mut self.acceptor) {
                ((id, Frame::Data(length)), _) => self.body = Some((id, length)),
                ((id, Frame::Open(target)), Some(accept)) => {
                    self.muxer.lock().insert(id).then_some(())?;
                    accept(self.muxer.channel(id), target);
                }
                ((_, Frame::Open(_)), None) => return None,
                ((id, frame), _) => self.muxer.lock().on_frame(id, frame, &[]).then_some(())?,
            }
        }
    }
}

impl<T> Drop for Driver<T> {
    fn drop(&mut self) {
        self.muxer.lock().close();
    }
}

#[cfg(test)]
mod tests;
