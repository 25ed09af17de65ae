//! Many clients over one substream.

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

use super::CLIENTS_MAX;
use crate::runtime::Handle;

/// Where a new stream goes.
pub(super) type Order = oneshot::Sender<Stream>;

/// A connection that this node closes by itself wakes nobody who reads from it: so one looks.
const LOOK: Duration = Duration::from_secs(5);
/// A way is given up after so many looks without a new client, once all have gone.
const UNUSED: u32 = 12;

/// Who could not be reached is left alone for so long.
const REST: Duration = Duration::from_secs(3);
/// A way is open by then, or never.
const OPENING: Duration = Duration::from_secs(5);

/// A muxer closes its connection if it is full, and remembers streams a little longer than their
/// users.
const STREAMS_MAX: usize = 2 * CLIENTS_MAX;
/// What all receive windows of a connection may grow by, where clients take much over a long way.
/// Each begins with 256 KiB, as yamux has it.
const TAKEN_GROWS: usize = 64 << 20;
/// The same for what clients bring: a stranger's node says how long the way is.
const BROUGHT_GROWS: usize = 4 << 20;

fn config(grows: usize) -> Config {
    let mut config = Config::default();
    config.set_max_num_streams(STREAMS_MAX);
    let window = STREAMS_MAX * (256 << 10) + grows;
    config.set_max_connection_receive_window(Some(window));
    config
}

/// The end that accepts clients. Gives them to `client` until the other end is gone.
pub(super) async fn accept<T>(socket: T, mut client: impl FnMut(Stream))
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let mut muxer = Connection::new(socket, config(BROUGHT_GROWS), Mode::Server);
    loop {
        match timeout(LOOK, poll_fn(|cx| muxer.poll_next_inbound(cx))).await {
            Ok(Some(Ok(stream))) => client(stream),
            Ok(Some(Err(_)) | None) => return,
            Err(_) => {}
        }
    }
}

/// The end that brings clients: connects to a node, and gives a stream for each order. Ends when
/// the node is gone, or nobody needs it any more; `places` are closed then.
pub(super) async fn lead(
    handle: Handle,
    (to, service): (Contact, OverlayId),
    mut orders: mpsc::Receiver<Order>,
    places: Arc<Semaphore>,
) {
    let opening = handle
        .ask(move |core| core.open_tunnels(&to, service))
        .await;
    let grows = TAKEN_GROWS.min(handle.traffic().admission().borrow().window_growth);
    // From here on it does not keep the node running.
    drop(handle);
    let Ok(opening) = opening else { return };
    let Ok(Ok(socket)) = timeout(OPENING, opening).await else {
        // Whoever waits is told, and whoever comes now.
        drop(orders);
        sleep(REST).await;
        places.close();
        return;
    };
    let mut lead = Lead {
        muxer: Connection::new(socket, config(grows), Mode::Client),
        next: None,
        opened: 0,
    };
    let mut looks = interval(LOOK);
    let (mut seen, mut unused) = (0, 0);
    loop {
        tokio::select! {
            () = poll_fn(|cx| lead.poll(&mut orders, cx)) => break,
            _ = looks.tick() => {
                unused = if seen == lead.opened { unused + 1 } else { 0 };
                seen = lead.opened;
                let all = u32::try_from(CLIENTS_MAX).unwrap_or(u32::MAX);
                // Who has a place is here, or about to order.
                if unused > UNUSED && let Ok(_all) = places.try_acquire_many(all) {
                    places.close();
                    break;
                }
            }
        }
    }
    places.close();
}

struct Lead<T> {
    muxer: Connection<T>,
    /// An order that waits until the muxer takes more.
    next: Option<Order>,
    /// Streams so far.
    opened: u64,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Lead<T> {
    /// Ready when the connection is gone, or all who might order.
    fn poll(&mut self, orders: &mut mpsc::Receiver<Order>, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            // The other end opens none; but this is what moves the bytes, and what a new stream
            // needs once before it wakes us.
            while let Poll::Ready(stranger) = self.muxer.poll_next_inbound(cx) {
                if !matches!(stranger, Some(Ok(_))) {
                    return Poll::Ready(());
                }
            }
            if self.next.is_none() {
                match ready!(orders.poll_recv(cx)) {
                    Some(order) => self.next = Some(order),
                    None => return Poll::Ready(()),
                }
            }
            let Ok(stream) = ready!(self.muxer.poll_new_outbound(cx)) else {
                return Poll::Ready(());
            };
            self.opened += 1;
            if let Some(order) = self.next.take() {
                // Who gave up gets none.
                drop(order.send(stream));
            }
        }
    }
}
