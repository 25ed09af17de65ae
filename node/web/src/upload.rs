//! The body of a request that may be answered before it is read.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming};
use tokio::time::timeout;

const DISCARD_TIME_MAX: Duration = Duration::from_secs(30);

/// Discards its rest when dropped. Closing a connection with unread bytes would reset it, and the
/// client would lose the response.
#[derive(Debug)]
pub struct DrainedBody(Option<Incoming>);

impl From<Incoming> for DrainedBody {
    fn from(body: Incoming) -> Self {
        Self(Some(body))
    }
}

impl Body for DrainedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let body = self.0.as_mut();
        body.map_or(Poll::Ready(None), |it| Pin::new(it).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Incoming::is_end_stream)
    }
}

impl Drop for DrainedBody {
    fn drop(&mut self) {
        if let Some(mut body) = self.0.take_if(|it| !it.is_end_stream())
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            runtime.spawn(timeout(DISCARD_TIME_MAX, discard));
        }
    }
}
