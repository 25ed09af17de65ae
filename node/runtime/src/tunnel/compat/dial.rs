//! The gateway's end of a tunnel of version 1.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use opus_core::OverlayId;
use opus_site::routes::{Replica, Target, Unreached};
use opus_transport::traffic::{Counted, Payload};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::interval,
};
use yamux::{Connection, Mode, Stream};

use super::stream::{ACCEPTED, LegacyStream, POLL_INTERVAL, REFUSED, config};
use crate::{runtime::Handle, tunnel::end::End};

/// Clients of one tunnel that an older node serves. Overflow: [`Unreached::Full`].
const SERVED_MAX: u32 = 256;

/// Poll intervals without a new client after which an empty tunnel closes.
const UNUSED_POLLS_MAX: u32 = 12;

/// Total growth of the receive windows at the gateway, for large downloads over long paths, bytes.
/// Each window starts at yamux's 256 KiB.
const DOWNLOAD_WINDOW_GROWTH: usize = 64 << 20;

/// A request for a new stream.
type StreamRequest = oneshot::Sender<Stream>;

/// The gateway's end of a tunnel. Clones share it.
#[derive(Clone, Debug)]
pub(in crate::tunnel) struct LegacyTunnel {
    requests: mpsc::Sender<StreamRequest>,
    /// Closed when the tunnel has ended.
    permits: Arc<Semaphore>,
}

impl LegacyTunnel {
    /// Returns the tunnel, and the task that runs it until the node is gone or it is unused.
    /// `growth`: bytes by which its windows may grow together.
    pub(in crate::tunnel) fn new<T>(socket: T, growth: usize) -> (Self, impl Future<Output = ()>)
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

    /// Connects to the replica, and counts the client's bytes as `payload`.
    pub(in crate::tunnel) async fn reach(
        &self,
        handle: &Handle,
        replica: &Replica,
        target: Target,
        payload: Payload,
    ) -> Result<Box<dyn End>, Unreached> {
        if !is_first_tcp_port(replica, target) {
            return Err(Unreached::NoPort);
        }

        let (stream, permit) = self.open(target.service).await?;
        let stream = Counted::new(stream, handle.traffic(), Some(payload));
        Ok(Box::new(LegacyStream::new(stream, Some(permit))))
    }

    /// Opens a stream to the replica of `service`.
    async fn open(&self, service: OverlayId) -> Result<(Stream, OwnedSemaphorePermit), Unreached> {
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

/// Whether `target` is the only port that version 1 reaches. A replica may keep it to itself.
fn is_first_tcp_port(replica: &Replica, target: Target) -> bool {
    let first = replica.ports.iter().find(|port| !port.udp);
    let both = first.zip(target.port);
    !target.is_udp && both.is_none_or(|(first, wanted)| first.port == wanted)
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
