//! Tunnel version 1, for older nodes: yamux over one substream, with a stream for each client.
//!
//! A stream begins with the service's overlay id (8 bytes, big endian). The other end connects to
//! the replica's first TCP port and replies with one byte, [`ACCEPTED`] or any other value. The
//! client's data follows. Older nodes take a cut for a clean end, and serve 256 clients per peer.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use opus_core::OverlayId;
use opus_site::routes::Unreached;
use opus_transport::traffic::Counted;
use opus_tunnel::Cut;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::{interval, timeout},
};
use yamux::{Config, Connection, Mode, Stream};

use super::{
    end::{Chunk, End, Space},
    muxer::error_of,
};

/// Reply: the program accepted the connection.
pub(super) const ACCEPTED: u8 = 1;
/// Reply: there is no such program, or it does not respond.
pub(super) const REFUSED: u8 = 0;
/// Clients that an older node opens through one tunnel.
const CLIENTS_MAX: usize = 512;
/// Clients of one tunnel that an older node serves. Overflow: [`Unreached::Full`].
const SERVED_MAX: u32 = 256;

/// Poll interval. Closing a connection locally does not wake its readers, so they must poll.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Poll intervals without a new client after which an empty tunnel closes.
const UNUSED_POLLS_MAX: u32 = 12;

/// A request for a new stream.
type StreamRequest = oneshot::Sender<Stream>;

/// Maximum yamux streams. Yamux closes a connection that exceeds it, and counts streams slightly
/// longer than their clients exist.
const STREAMS_MAX: usize = 2 * CLIENTS_MAX;
/// Total growth of the receive windows at the gateway, for large downloads over long paths, bytes.
/// Each window starts at yamux's 256 KiB.
const DOWNLOAD_WINDOW_GROWTH: usize = 64 << 20;
/// The same at the replica's node. It is lower, because an untrusted peer influences the measured
/// round trip.
const UPLOAD_WINDOW_GROWTH: usize = 4 << 20;

fn config(growth: usize) -> Config {
    let mut config = Config::default();
    config.set_max_num_streams(STREAMS_MAX);
    let window = STREAMS_MAX * (256 << 10) + growth;
    config.set_max_connection_receive_window(Some(window));
    config
}

/// Runs the replica's end. Passes each new stream to `client` until the tunnel closes.
pub(super) async fn accept<T>(socket: T, mut client: impl FnMut(Stream))
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let mut muxer = Connection::new(socket, config(UPLOAD_WINDOW_GROWTH), Mode::Server);
    loop {
        match timeout(POLL_INTERVAL, poll_fn(|cx| muxer.poll_next_inbound(cx))).await {
            Ok(Some(Ok(stream))) => client(stream),
            Ok(Some(Err(_)) | None) => return,
            Err(_) => {}
        }
    }
}

/// The gateway's end of a tunnel. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct LegacyTunnel {
    requests: mpsc::Sender<StreamRequest>,
    /// Closed when the tunnel has ended.
    permits: Arc<Semaphore>,
}

impl LegacyTunnel {
    /// Returns the tunnel, and the task that runs it until the node is gone or it is unused.
    /// `growth`: bytes by which its windows may grow together.
    pub(super) fn new<T>(socket: T, growth: usize) -> (Self, impl Future<Output = ()>)
    where
        T: AsyncRead + AsyncWrite + Unpin,
    {
        let (requests, receiver) = mpsc::channel(1);
        let permits = Arc::new(Semaphore::new(SERVED_MAX as usize));
        let config = config(growth.min(DOWNLOAD_WINDOW_GROWTH));
        let dialer = Dialer {
            muxer: Connection::new(socket, config, Mode::Client),
            next: None,
            opened: 0,
        };
        let task = run(dialer, receiver, Arc::clone(&permits));
        (Self { requests, permits }, task)
    }

    /// Opens a stream to the replica of `service`.
    pub(super) async fn open(
        &self,
        service: OverlayId,
    ) -> Result<(Stream, OwnedSemaphorePermit), Unreached> {
        if self.permits.available_permits() == 0 {
            return Err(Unreached::Full);
        }
        let opening = async {
            let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
            let (request, reply) = oneshot::channel();
            self.requests.send(request).await.ok()?;
            let (mut stream, mut answer) = (reply.await.ok()?, [REFUSED]);
            stream.write_all(&service.0.to_be_bytes()).await.ok()?;
            stream.read_exact(&mut answer).await.ok()?;
            (answer == [ACCEPTED]).then_some((stream, permit))
        };
        opening.await.ok_or(Unreached::Unavailable)
    }
}

async fn run<T: AsyncRead + AsyncWrite + Unpin>(
    mut dialer: Dialer<T>,
    mut requests: mpsc::Receiver<StreamRequest>,
    permits: Arc<Semaphore>,
) {
    let mut ticks = interval(POLL_INTERVAL);
    let (mut seen, mut unused) = (0, 0);
    loop {
        tokio::select! {
            () = poll_fn(|cx| dialer.poll(&mut requests, cx)) => break,
            _ = ticks.tick() => {
                unused = if seen == dialer.opened { unused + 1 } else { 0 };
                seen = dialer.opened;
                // A taken permit means that a client is connected or about to connect.
                if unused > UNUSED_POLLS_MAX
                    && let Ok(_all) = permits.try_acquire_many(SERVED_MAX)
                {
                    permits.close();
                    break;
                }
            }
        }
    }
    permits.close();
}

/// A client's stream as an end of a proxied connection.
///
/// Yamux reports a reset as the end of the stream. Until this end has finished, the stream's state
/// tells the two apart. After that, only the loss of the whole tunnel is recognised.
pub(super) struct LegacyStream {
    stream: Counted<Stream>,
    /// At the gateway: the client's place in the tunnel.
    permit: Option<OwnedSemaphorePermit>,
    has_finished: bool,
}

impl LegacyStream {
    pub(super) const fn new(stream: Counted<Stream>, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self {
            stream,
            permit,
            has_finished: false,
        }
    }
}

impl End for LegacyStream {
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.stream).poll_read(cx, to.memory()?))?;
        if count == 0 {
            self.check()?;
        }
        Poll::Ready(Ok(count))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, from.memory()?)
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.has_finished = true;
        Pin::new(&mut self.stream).poll_close(cx)
    }

    fn check(&mut self) -> io::Result<()> {
        let is_reset = !self.has_finished && self.stream.get_ref().is_closed();
        let is_lost = self
            .permit
            .as_ref()
            .is_some_and(|it| it.semaphore().is_closed());
        if is_reset || is_lost {
            return Err(error_of(if is_lost {
                Cut::NotResumable
            } else {
                Cut::Reset
            }));
        }
        Ok(())
    }
}

struct Dialer<T> {
    muxer: Connection<T>,
    /// A request that waits until the muxer can open a stream.
    next: Option<StreamRequest>,
    /// Number of streams opened.
    opened: u64,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Dialer<T> {
    /// Ready when the connection or the request channel has closed.
    fn poll(
        &mut self,
        requests: &mut mpsc::Receiver<StreamRequest>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        loop {
            // The other end opens no streams. But this call drives the I/O, and a new stream needs
            // it once before it can wake the task.
            while let Poll::Ready(inbound) = self.muxer.poll_next_inbound(cx) {
                if !matches!(inbound, Some(Ok(_))) {
                    return Poll::Ready(());
                }
            }
            if self.next.is_none() {
                match ready!(requests.poll_recv(cx)) {
                    Some(request) => self.next = Some(request),
                    None => return Poll::Ready(()),
                }
            }
            let Ok(stream) = ready!(self.muxer.poll_new_outbound(cx)) else {
                return Poll::Ready(());
            };
            self.opened += 1;
            if let Some(request) = self.next.take() {
                // The caller may have given up.
                drop(request.send(stream));
            }
        }
    }
}
