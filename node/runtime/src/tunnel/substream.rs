//! Moves the frames of a session over one of its substreams.

use std::{
    future::poll_fn,
    io,
    ops::Range,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use futures::{AsyncRead, AsyncWrite, AsyncWriteExt};
use opus_tunnel::{Slot, SubstreamId};
use tokio::{task::coop, time::timeout};

use super::muxer::Muxer;

/// Size of one read, bytes: on the bulk lane, and on other substreams.
const READ_BYTES_BULK: usize = 128 << 10;
const READ_BYTES: usize = 4 << 10;
/// Time for the last frames of a substream to reach the peer.
const FAREWELL_TIME: Duration = Duration::from_secs(2);

/// Carries frames until the substream ends or is replaced, or the session ends.
pub(super) async fn run(
    muxer: Muxer,
    substream: SubstreamId,
    socket: impl AsyncRead + AsyncWrite + Unpin,
) {
    let size = if substream.slot == Slot::BULK {
        READ_BYTES_BULK
    } else {
        READ_BYTES
    };
    let mut driver = Driver {
        muxer: &muxer,
        substream,
        socket,
        input: vec![0; size],
        unhandled: 0..0,
        output: Bytes::new(),
    };
    let error = poll_fn(|cx| driver.poll(cx)).await;
    tracing::debug!(?substream, %error, "tunnel substream ended");
    let last = muxer.with(|session| {
        let last = session
            .end()
            .map(|_| session.transmit(muxer.now(), substream));
        session.detach(substream);
        last
    });
    if let Some(last) = last.filter(|last| !last.is_empty()) {
        finish(driver.socket, &[driver.output, last].concat()).await;
    }
}

/// Sends the last bytes, and waits for the peer to close, because a reset could overtake them.
pub(super) async fn finish(mut socket: impl AsyncRead + AsyncWrite + Unpin, last: &[u8]) {
    let farewell = async {
        socket.write_all(last).await?;
        socket.close().await?;
        futures::io::copy(socket, &mut futures::io::sink()).await
    };
    drop(timeout(FAREWELL_TIME, farewell).await);
}

struct Driver<'a, T> {
    muxer: &'a Muxer,
    substream: SubstreamId,
    socket: T,
    input: Vec<u8>,
    /// The part of `input` that the session has not taken.
    unhandled: Range<usize>,
    output: Bytes,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Driver<'_, T> {
    /// Ready with the reason when the substream has ended.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            let turn = ready!(coop::poll_proceed(cx));
            match self.step(cx) {
                Ok(true) => turn.made_progress(),
                Ok(false) => return Poll::Pending,
                Err(error) => return Poll::Ready(error),
            }
        }
    }

    /// Reads once, exchanges frames with the session, and writes once. Returns whether bytes moved.
    fn step(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let mut socket = Pin::new(&mut self.socket);
        if self.unhandled.is_empty() {
            match socket.as_mut().poll_read(cx, &mut self.input)? {
                Poll::Ready(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Poll::Ready(count) => self.unhandled = 0..count,
                Poll::Pending => {}
            }
        }
        let input = &self.input[self.unhandled.clone()];
        let mut taken = 0;
        let end = self.muxer.with_substream(cx, self.substream, |session| {
            let now = self.muxer.now();
            if !input.is_empty() {
                taken = session.receive(now, self.substream, input);
            }
            if self.output.is_empty() && session.end().is_none() {
                self.output = session.transmit(now, self.substream);
            }
            session.end()
        });
        if let Some(cut) = end.ok_or_else(|| io::Error::other("replaced"))? {
            return Err(io::Error::other(cut));
        }
        self.unhandled.start += taken;
        if self.output.is_empty() {
            let _is_flushed = socket.poll_flush(cx)?.is_ready();
            return Ok(taken > 0);
        }
        match socket.poll_write(cx, &self.output)? {
            Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
            Poll::Ready(count) => self.output.advance(count),
            Poll::Pending => return Ok(taken > 0),
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests;
