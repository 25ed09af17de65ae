//! The body of a response that another program produces, and that may therefore fail.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

use crate::reply::Body;

/// Keeps `guard` until `body` is sent, and sends what precedes an error. hyper would drop even the
/// headers, and a proxy would then take the request for lost and repeat it.
pub fn streamed(body: Body, guard: impl Send + Unpin + 'static) -> Body {
    Body::new(StreamedBody {
        body,
        error: None,
        _guard: guard,
    })
}

struct StreamedBody<G> {
    body: Body,
    error: Option<io::Error>,
    _guard: G,
}

impl<G: Unpin> hyper::body::Body for StreamedBody<G> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Some(error) = self.error.take() {
            return Poll::Ready(Some(Err(error)));
        }

        match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Err(error)) => {
                // hyper flushes when a body has nothing ready.
                self.error = Some(error);
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            frame => Poll::Ready(frame),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.error.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
