//! The TCP listener of a bridge: the data of each read is a frame, and frames go to all clients.
//!
//! Each client has its own queue, and the fastest one sets the pace. A client whose queue overflows
//! is reset, so that it cannot mistake a stream with a hole for a whole one.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::select_all};
use opus_ipc::wire::PAYLOAD_MAX;
use opus_places::{Claimant, Places};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufWriter},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::queue::{Consumer, Producer, queue};

/// Clients at once. Overflow: one that has closed its side makes room, or else one of the greediest
/// address is reset.
const CLIENTS_MAX: usize = 256;

/// How long the stream waits if all clients have full queues.
const STALL_MAX: Duration = Duration::from_secs(1);

/// Pause after a failed `accept`, such as for lack of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// Idle time until keepalive probes look for a dead client.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// A listener and its clients.
#[derive(Debug)]
pub(super) struct Tcp {
    listener: TcpListener,
    clients: RefCell<Vec<TcpClient>>,
    places: Places,
    dropped: Cell<u64>,
}

/// A connected client. Dropping it resets the connection.
#[derive(Debug)]
struct TcpClient {
    /// `None` once the stream has ended.
    queue: Option<Producer>,
    /// Whether the client has closed its side. It may still be reading.
    is_half_closed: Arc<AtomicBool>,
    task: JoinHandle<io::Result<()>>,
}

impl Tcp {
    pub(super) async fn listen(at: SocketAddr) -> io::Result<Self> {
        Ok(Self {
            listener: TcpListener::bind(at).await?,
            clients: RefCell::default(),
            places: Places::default(),
            dropped: Cell::new(0),
        })
    }

    /// Accepts clients. Their data goes to `inbound`, or is discarded without one. Unless
    /// `is_delivering`, a connection ends with the client's data.
    #[expect(clippy::infinite_loop, reason = "runs until it is dropped")]
    pub(super) async fn accept(
        &self,
        inbound: Option<Producer>,
        is_delivering: bool,
    ) -> Infallible {
        loop {
            match self.listener.accept().await {
                Ok((stream, from)) => self.add(stream, from, inbound.clone(), is_delivering),
                Err(_) => sleep(ACCEPT_DELAY).await,
            }
        }
    }

    /// Queues `data` for all clients.
    pub(super) async fn send(&self, data: &[u8]) {
        if self.clients.borrow().is_empty() {
            return;
        }
        // A slice would keep the node's whole read buffer alive, beyond the queue's accounting.
        let data = Bytes::copy_from_slice(data);
        self.wait_for_fastest(&data).await;
        self.clients.borrow_mut().retain(|client| {
            let Some(queue) = client.queue.as_ref().filter(|queue| !queue.is_closed()) else {
                return false;
            };
            let is_queued = queue.try_push(data.clone());
            self.dropped.set(self.dropped.get() + u64::from(!is_queued));
            is_queued
        });
    }

    /// Resets all connections, because the stream has a hole.
    pub(super) fn reset_clients(&self) {
        self.clients.borrow_mut().clear();
    }

    /// Writes the queued data, and closes all connections cleanly.
    pub(super) async fn close(&self) {
        let mut clients = self.clients.take();
        for client in &mut clients {
            client.queue = None;
        }
        for client in &mut clients {
            drop((&mut client.task).await);
        }
    }

    pub(super) fn at(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Number of clients that were reset because they fell behind.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.get()
    }

    async fn wait_for_fastest(&self, data: &Bytes) {
        let queues: Vec<Producer> = {
            let clients = self.clients.borrow();
            let open = clients.iter().filter_map(|client| client.queue.as_ref());
            let open = open.filter(|queue| !queue.is_closed());
            if open.clone().any(|queue| queue.has_room(data)) {
                return;
            }
            open.cloned().collect()
        };
        if !queues.is_empty() {
            let waits = queues.iter().map(|queue| queue.wait_for_room(data).boxed());
            drop(timeout(STALL_MAX, select_all(waits)).await);
        }
    }

    fn add(
        &self,
        stream: TcpStream,
        from: SocketAddr,
        inbound: Option<Producer>,
        is_delivering: bool,
    ) {
        let mut clients = self.clients.borrow_mut();
        clients.retain(|client| !client.task.is_finished());
        if configure(&stream).is_err() {
            return;
        }

        let claimant = Claimant::visitor(from.ip());
        if clients.len() >= CLIENTS_MAX {
            let is_closed = |client: &TcpClient| client.is_half_closed.load(Ordering::Relaxed);
            if let Some(index) = clients.iter().position(is_closed) {
                clients.remove(index);
            } else if !self.places.displace_for(claimant) {
                return;
            }
        }

        let place = self.places.add(claimant);
        let (queue, outbound) = queue();
        let is_half_closed = Arc::default();
        let flag = Arc::clone(&is_half_closed);
        clients.push(TcpClient {
            queue: Some(queue),
            is_half_closed,
            task: tokio::spawn(async move {
                place
                    .during(serve(stream, inbound, outbound, is_delivering, flag))
                    .await
            }),
        });
    }
}

impl Drop for TcpClient {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Without a linger time, closing resets the connection, even if this process is killed.
fn configure(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_linger(Some(Duration::ZERO))?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    stream.set_nodelay(true)
}

async fn serve(
    mut stream: TcpStream,
    inbound: Option<Producer>,
    outbound: Consumer,
    is_delivering: bool,
    is_half_closed: Arc<AtomicBool>,
) -> io::Result<()> {
    let (reader, writer) = stream.split();
    let read = async {
        read_all(reader, inbound).await?;
        is_half_closed.store(true, Ordering::Relaxed);
        if is_delivering {
            std::future::pending::<()>().await;
        }
        Ok(())
    };
    tokio::select! {
        done = read => done,
        done = write_all(writer, outbound) => done,
    }?;
    SockRef::from(&stream).set_linger(None)
}

async fn read_all(mut from: ReadHalf<'_>, to: Option<Producer>) -> io::Result<()> {
    let mut buffer = vec![0; PAYLOAD_MAX];
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        if let Some(to) = &to {
            to.push(Bytes::copy_from_slice(&buffer[..length])).await;
        }
    }
}

async fn write_all(to: WriteHalf<'_>, mut from: Consumer) -> io::Result<()> {
    let mut to = BufWriter::new(to);
    while let Some(data) = from.pop().await {
        to.write_all(&data).await?;
        while let Some(data) = from.try_pop() {
            to.write_all(&data).await?;
        }
        to.flush().await?;
    }
    Ok(())
}
