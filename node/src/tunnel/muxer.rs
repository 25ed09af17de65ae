//! Multiplexes the clients of a tunnel over one substream.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{AsyncRead, AsyncWrite};
use opus_core::{Contact, OverlayId};
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::{interval, sleep, timeout},
};
use yamux::{Config, Connection, Mode, Stream};

use super::protocol::CLIENTS_MAX;
use crate::runtime::Handle;

/// A request for a new stream.
pub(super) type StreamRequest = oneshot::Sender<Stream>;

/// Poll interval. Closing a connection locally does not wake its readers, so they must poll.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Poll intervals without a new client after which an empty tunnel closes.
const UNUSED_POLLS_MAX: u32 = 12;

/// Delay before retrying an unreachable node.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Timeout for opening a tunnel.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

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

/// Runs the gateway's end: connects to a node, and opens a stream for each request. Closes
/// `permits` and returns when the node is gone or the tunnel is unused.
pub(super) async fn dial(
    handle: Handle,
    (to, service): (Contact, OverlayId),
    mut requests: mpsc::Receiver<StreamRequest>,
    permits: Arc<Semaphore>,
) {
    let opening = handle
        .ask(move |core| core.open_tunnels(&to, service))
        .await;
    let growth = DOWNLOAD_WINDOW_GROWTH.min(handle.traffic().admission().borrow().window_growth);
    // Holding the handle would keep the node running.
    drop(handle);
    let Ok(opening) = opening else { return };
    let Ok(Ok(socket)) = timeout(OPEN_TIMEOUT, opening).await else {
        // Fail pending and new requests.
        drop(requests);
        sleep(RETRY_DELAY).await;
        permits.close();
        return;
    };
    let mut dialer = Dialer {
        muxer: Connection::new(socket, config(growth), Mode::Client),
        next: None,
        opened: 0,
    };
    let mut ticks = interval(POLL_INTERVAL);
    let (mut seen, mut unused) = (0, 0);
    loop {
        tokio::select! {
            () = poll_fn(|cx| dialer.poll(&mut requests, cx)) => break,
            _ = ticks.tick() => {
                unused = if seen == dialer.opened { unused + 1 } else { 0 };
                seen = dialer.opened;
                let all = u32::try_from(CLIENTS_MAX).unwrap_or(u32::MAX);
                // A taken permit means that a client is connected or about to connect.
                if unused > UNUSED_POLLS_MAX && let Ok(_all) = permits.try_acquire_many(all) {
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
