//! One connection of HTTP/1 or HTTP/2.

use std::{
    convert::Infallible,
    error::Error,
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering::Relaxed},
    task::Poll,
};

use bytes::{Bytes, BytesMut};
use hyper::{
    Method, Request, Response, Version,
    body::{Body, Incoming},
    header::CONTENT_LENGTH,
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite},
    time::{Instant, Sleep, sleep},
};

use crate::{
    watchdog::{Dialect, Pressure, Ruling, Terms, Watchdog},
    watched::{InProgress, Traces, WatchedBody, WatchedStream},
};

/// The first bytes of HTTP/2 (RFC 9113, 3.4).
const PREFACE: &[u8] = b"PRI ";
/// Concurrent requests of HTTP/2, as in nginx. Overflow: the client waits.
const STREAMS_MAX: u32 = 128;
/// Bytes of one response that wait for the connection, besides its last frame.
const STREAM_BUFFER_BYTES: usize = 32 << 10;
/// Unread bytes of one upload: half of the connection's, so that it cannot block the others.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;

/// Answers the requests of one connection.
pub trait Responder: Send + Sync + 'static {
    /// The body of its responses.
    type Body: Body<Data = Bytes, Error: Error + Send + Sync> + Send + Unpin + 'static;

    /// Returns the response. For `HEAD`, its body is omitted.
    fn respond(
        &self,
        request: Request<Incoming>,
    ) -> impl Future<Output = Response<Self::Body>> + Send;

    /// Called once for each [`Terms::tick`].
    fn on_tick(&self) -> Pressure {
        Pressure::Calm
    }
}

/// Serves a connection until it ends or is upgraded. Errors: it has failed, or has had its time.
pub async fn serve<R: Responder>(
    mut stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    terms: Terms,
    responder: Arc<R>,
) -> io::Result<()> {
    let mut driver = ConnectionDriver {
        terms,
        responder: Arc::clone(&responder),
        traces: Traces::of_new_connection(),
        watchdog: Watchdog::default(),
        tick: Box::pin(sleep(terms.tick)),
        is_http2: false,
    };
    let first = match terms.dialect {
        Dialect::Both => driver.run(pin!(read_first(&mut stream)), |_| ()).await??,
        Dialect::OneRequest | Dialect::Http1 => Bytes::new(),
    };
    driver.is_http2 = first.starts_with(PREFACE);

    let traces = Arc::clone(&driver.traces);
    let mut stream = WatchedStream::new(stream, &traces, first);
    let service = service_fn(move |request| {
        answer(Arc::clone(&responder), request, InProgress::new(&traces))
    });

    let ended = if driver.is_http2 {
        stream.cork();
        let connection = http2::Builder::new(TokioExecutor::new())
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(terms.head_bytes)
            .max_send_buf_size(STREAM_BUFFER_BYTES)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .serve_connection(TokioIo::new(stream), service);
        driver
            .run(
                Box::pin(connection).as_mut(),
                http2::Connection::graceful_shutdown,
            )
            .await?
    } else {
        let is_lasting = terms.dialect != Dialect::OneRequest;
        if !is_lasting {
            stream.linger();
        }
        let connection = http1::Builder::new()
            .header_read_timeout(None)
            .max_buf_size(terms.head_bytes as usize)
            .half_close(true)
            .keep_alive(is_lasting)
            .title_case_headers(is_lasting)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        driver
            .run(
                pin!(connection),
                http1::UpgradeableConnection::graceful_shutdown,
            )
            .await?
    };
    ended.map_err(io::Error::other)
}

/// Reads enough to tell the versions apart.
async fn read_first(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let mut first = BytesMut::with_capacity(1_024);
    while first.len() < PREFACE.len() && stream.read_buf(&mut first).await? > 0 {}
    Ok(first.freeze())
}

async fn answer<R: Responder>(
    responder: Arc<R>,
    request: Request<Incoming>,
    in_progress: InProgress,
) -> Result<Response<WatchedBody<R::Body>>, Infallible> {
    // hyper omits the body only for HTTP/1.
    let omits_body = request.method() == Method::HEAD && request.version() == Version::HTTP_2;
    let mut response = responder.respond(request).await;
    if omits_body && let Some(length @ 1..) = response.body().size_hint().exact() {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
    }

    Ok(response.map(|body| WatchedBody::new((!omits_body).then_some(body), in_progress)))
}

struct ConnectionDriver<R> {
    terms: Terms,
    responder: Arc<R>,
    traces: Arc<Traces>,
    watchdog: Watchdog,
    tick: Pin<Box<Sleep>>,
    is_http2: bool,
}

impl<R: Responder> ConnectionDriver<R> {
    /// Polls `work` under the watchdog, which may have it `finish`.
    async fn run<F: Future>(
        &mut self,
        mut work: Pin<&mut F>,
        finish: fn(Pin<&mut F>),
    ) -> io::Result<F::Output> {
        poll_fn(|cx| {
            while self.tick.as_mut().poll(cx).is_ready() {
                self.tick.as_mut().reset(Instant::now() + self.terms.tick);
                let seen = self.traces.take_activity(self.is_http2);
                match self
                    .watchdog
                    .check(&self.terms, seen, self.responder.on_tick())
                {
                    Ruling::Keep => {}
                    Ruling::Finish => finish(work.as_mut()),
                    Ruling::Cut => return Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
                }
            }

            let mut polled = work.as_mut().poll(cx);
            if self.is_http2 && polled.is_pending() && self.traces.has_corked_bytes.load(Relaxed) {
                // Each poll ends with a flush.
                self.traces.must_uncork.store(true, Relaxed);
                polled = work.as_mut().poll(cx);
                self.traces.must_uncork.store(false, Relaxed);
            }
            polled.map(Ok)
        })
        .await
    }
}
