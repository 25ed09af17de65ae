//! A unidirectional stream that is reset at its deadline, so that QUIC repairs no useless bytes.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{AsyncWrite, FutureExt, future::BoxFuture};
use opus_congestion::timed_priority;
use quinn::{Connection, SendStream};
use tokio::time::{Sleep, sleep, sleep_until};

use super::settings::NO_ERROR;
use crate::task::spawn;

/// Dropping it before it is closed resets it too, so the receiver never takes a part for the whole.
pub(crate) struct TimedStream {
    opening: Option<BoxFuture<'static, io::Result<SendStream>>>,
    stream: Option<SendStream>,
    /// The first byte, until it is written.
    inbox: Option<u8>,
    deadline: Pin<Box<Sleep>>,
}

impl TimedStream {
    pub(super) fn open(connection: Connection, inbox: u8, lifetime: Duration) -> Self {
        let opening = async move {
            let stream = connection.open_uni().await?;
            stream.set_priority(timed_priority(stream.id().index()))?;

            Ok(stream)
        };

        Self {
            opening: Some(opening.boxed()),
            stream: None,
            inbox: Some(inbox),
            deadline: Box::pin(sleep(lifetime)),
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if let Some(opening) = &mut self.opening {
            let opened = ready!(opening.poll_unpin(cx));
            self.opening = None;
            self.stream = Some(opened?);
        }

        let mut stream = Pin::new(self.stream.as_mut().ok_or(io::ErrorKind::BrokenPipe)?);
        if let Some(inbox) = self.inbox {
            ready!(AsyncWrite::poll_write(stream.as_mut(), cx, &[inbox]))?;
            self.inbox = None;
        }

        AsyncWrite::poll_write(stream, cx, bytes)
    }
}

impl AsyncWrite for TimedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(written) = self.poll_send(cx, bytes) {
            return Poll::Ready(written);
        }

        ready!(self.deadline.poll_unpin(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(mut stream) = self.stream.take() {
            stream.finish()?;

            let deadline = self.deadline.deadline();
            spawn(async move {
                // A delivered stream ignores the reset. `stopped` would leak memory after one.
                sleep_until(deadline).await;
                reset(&mut stream);
            });
        }

        Poll::Ready(Ok(()))
    }
}

impl Drop for TimedStream {
    fn drop(&mut self) {
        if let Some(stream) = &mut self.stream {
            reset(stream);
        }
    }
}

fn reset(stream: &mut SendStream) {
    let (Ok(()) | Err(quinn::ClosedStream { .. })) = stream.reset(NO_ERROR);
}
