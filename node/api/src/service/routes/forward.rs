//! `tunnel.forward`: carries the clients of a program, and reports their paths and ends to it.
//!
//! The program either passes its listener, so that clients and their bytes bypass it, or requests a
//! tunnel for one client.

use std::{future::pending, io, net::SocketAddr, sync::Arc};

use bytes::BytesMut;
use futures::FutureExt;
use opus_core::Bucket;
use opus_ipc::{
    Raw,
    message::{
        self, Code, Fault, Proto, Role, TunnelEvent, TunnelForward, TunnelOpen, TunnelOpened,
    },
    serve::{Conn, TunnelReply},
    tunnel::{BlockWriter, Tunnel, descriptor},
};
use opus_runtime::{
    Subscription,
    sys::AsFd,
    tunnel::{ClientPermit, Reached, Tunnels, Via, has_left},
};
use opus_swarm::Clock;
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter},
    net::{TcpListener, TcpStream, UnixStream},
    sync::{Notify, OnceCell, mpsc, watch},
    task::JoinSet,
    time::sleep,
};

use super::tunnel::{admit, connect, reach, service_of};
use crate::service::{ctx::ServiceCtx, reach};

/// Events that wait for the program. Overflow: new clients wait, and connected ones continue.
const EVENTS_MAX: usize = 4_096;
/// Writes of events per second, and at once. A busy port thus rarely wakes the program, whereas the
/// events of a quiet one leave before a crash of the node can lose them.
const WRITES_PER_S: u32 = 100;
const WRITES_BURST: u32 = 16;
/// Send buffer of a UDP client's tunnel, bytes. Small, because datagrams would age in it.
const DATAGRAM_BUFFER: usize = 32 << 10;

type Events = mpsc::Sender<TunnelEvent>;

pub(in crate::service) async fn forward(
    ctx: &Arc<ServiceCtx>,
    conn: &Arc<Conn>,
    params: TunnelForward,
    reply: TunnelReply,
) {
    let served = if !params.listen {
        serve_client(ctx, conn, &params, reply).await
    } else if conn.peer.role == Role::Admin {
        serve_listener(ctx, conn, params.target(), reply).await
    } else {
        // The program shares the listener's flags, so it could make `accept` block the node.
        return reply.err(Fault::new(Code::Denied, "only admins may pass a listener"));
    };
    if let Err(error) = served {
        tracing::debug!(app = params.app, %error, "failed to forward a program's clients");
    }
}

async fn serve_client(
    ctx: &ServiceCtx,
    conn: &Conn,
    params: &TunnelForward,
    reply: TunnelReply,
) -> io::Result<()> {
    let (ours, theirs) = UnixStream::pair()?;
    let is_udp = params.proto == Some(Proto::Udp);
    if is_udp {
        SockRef::from(&theirs).set_send_buffer_size(DATAGRAM_BUFFER)?;
    }
    let Some(connected) = connect(
        ctx,
        conn,
        &params.target(),
        None,
        params.client_address(),
        reply,
    )
    .await
    else {
        return Ok(());
    };
    let control = socket_of(connected.program)?;
    descriptor::receive_from_program(&control).await?;
    descriptor::send(&control, Some(theirs.as_fd())).await?;
    drop(theirs);
    let (events, queue) = mpsc::channel(EVENTS_MAX);
    let replica = connected.replica;
    let carried = async move {
        let mut path = PathReport::new(&replica, &events);
        path.send().await;
        let tunnel = Tunnel::new(ours, BytesMut::new());
        let carried = path.during(
            connected
                .permit
                .during(ctx.tunnels.carry_program(tunnel, is_udp, replica)),
        );
        let cut = carried.await.err().map(|error| error.to_string());
        drop(events.send(TunnelEvent::Closed { client: None, cut }).await);
    };
    // The program may leave while its last bytes are on their way.
    tokio::join!(carried, write_events(queue, control)).1
}

/// Accepts clients until the program closes its connection, and then resets them.
async fn serve_listener(
    ctx: &Arc<ServiceCtx>,
    conn: &Arc<Conn>,
    target: TunnelOpen,
    reply: TunnelReply,
) -> io::Result<()> {
    let opened = TunnelOpened {
        app: target.app.clone(),
        node: opus_swarm::peer_id(&ctx.handle.me()).to_string(),
    };
    let Some(program) = reply.accept(&opened).await else {
        return Ok(());
    };
    let mut control = socket_of(program)?;
    let listener = receive_listener(&control).await;
    let (events, queue) = mpsc::channel(EVENTS_MAX);
    let port = Arc::new(ForwardedPort {
        ctx: Arc::clone(ctx),
        conn: Arc::clone(conn),
        target,
        service: OnceCell::new(),
        events,
        next_client: Notify::new(),
    });
    let accepted = async move {
        let error = match listener {
            Ok(listener) => port.accept(&listener).await,
            Err(error) => error,
        };
        let msg = format!("the node cannot use the listener: {error}");
        port.refuse(None, Fault::new(Code::BadRequest, msg)).await;
    };
    let (mut read, write) = control.split();
    tokio::select! {
        written = async { tokio::join!(accepted, write_events(queue, write)).1 } => written,
        _ = read.read_u8() => Ok(()),
    }
}

fn socket_of(program: Tunnel) -> io::Result<UnixStream> {
    let (socket, _) = program.into_raw().map_err(|_| io::ErrorKind::Unsupported)?;
    Ok(socket)
}

async fn receive_listener(control: &UnixStream) -> io::Result<TcpListener> {
    let passed = descriptor::receive_from_program(control).await?;
    let passed =
        passed.ok_or_else(|| io::Error::other("none arrived; check the limit on files"))?;
    let listener = std::net::TcpListener::from(passed);
    if listener.local_addr().is_err() || SockRef::from(&listener).tcp_nodelay().is_err() {
        return Err(io::Error::other("it is not a TCP socket"));
    }
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

async fn write_events(
    mut queue: mpsc::Receiver<TunnelEvent>,
    to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut writer = BlockWriter::new(BufWriter::new(to));
    let mut batch = Vec::new();
    let (clock, mut budget) = (Clock::new(), Bucket::new(WRITES_PER_S, WRITES_BURST));

    while queue.recv_many(&mut batch, EVENTS_MAX).await > 0 {
        for event in batch.drain(..) {
            writer.datagram(&Raw::of(&event).0).await?;
        }
        writer.flush().await?;

        let now = clock.now();
        budget.overdraw(now, 1);
        if budget.tokens(now) < 1 {
            sleep(budget.next(now).since(now)).await;
        }
    }
    Ok(())
}

/// The state that the clients of one listener share.
struct ForwardedPort {
    ctx: Arc<ServiceCtx>,
    conn: Arc<Conn>,
    target: TunnelOpen,
    /// Kept from the first client on, so that later ones do not wait for the event loop.
    service: OnceCell<Arc<Subscription>>,
    events: Events,
    /// Notified whenever a client has reached a replica.
    next_client: Notify,
}

impl ForwardedPort {
    /// Serves clients until the listener fails. Dropping the future resets them.
    async fn accept(self: &Arc<Self>, listener: &TcpListener) -> io::Error {
        let entry = match listener.local_addr() {
            Ok(address) => Arc::new((self.target.app.clone(), address)),
            Err(error) => return error,
        };
        let weak = Arc::downgrade(&entry);
        self.ctx
            .handle
            .ask(move |core| core.replicas().add_forward(weak))
            .await
            .ok();
        let mut clients = JoinSet::new();
        loop {
            let (socket, address) = match self.ctx.tunnels.accept(listener).await {
                Ok(accepted) => accepted,
                Err(error) => return error,
            };
            while clients.try_join_next().is_some() {}
            // A stopped program must not collect the permits of the whole node.
            drop(self.events.reserve().await);
            match admit(&self.ctx, Some(address)).await {
                Ok(permit) => {
                    clients.spawn(Arc::clone(self).serve(socket, address, permit).boxed());
                }
                Err(fault) => self.refuse(Some(address), fault).await,
            }
        }
    }

    async fn serve(
        self: Arc<Self>,
        mut socket: TcpStream,
        address: SocketAddr,
        permit: ClientPermit,
    ) {
        let replica = match self.reach(address).await {
            Ok(replica) => replica,
            Err(fault) => return self.refuse(Some(address), fault).await,
        };
        self.next_client.notify_waiters();
        let next_client = self.next_client.notified();
        let mut path = PathReport::new(&replica, &self.events);
        path.send().await;
        let opened = TunnelEvent::Opened {
            client: address.to_string(),
            peer: path.peer.clone(),
        };
        drop(self.events.send(opened).await);
        let carried =
            path.during(permit.during(self.ctx.tunnels.carry_socket(&mut socket, replica)));
        let cut = carried.await.err().filter(|_| !has_left(&socket));
        drop(socket);
        drop(permit);
        let closed = TunnelEvent::Closed {
            client: Some(address.to_string()),
            cut: cut.map(|error| error.to_string()),
        };
        drop(self.events.send(closed).await);
        // The path also changes between clients, as when hole punching succeeds.
        path.during(next_client).await;
    }

    async fn reach(&self, client: SocketAddr) -> Result<Reached, Fault> {
        if Tunnels::is_host(&self.target.app) {
            let host = reach::connect(&self.ctx, &self.conn, &self.target, Some(client));
            return Box::pin(host).await;
        }
        let service = self
            .service
            .get_or_try_init(|| service_of(&self.ctx, &self.conn, &self.target.app, None));
        reach(&self.ctx, service.await?, &self.target, Some(client)).await
    }

    async fn refuse(&self, client: Option<SocketAddr>, fault: Fault) {
        let client = client.map(|address| address.to_string());
        drop(
            self.events
                .send(TunnelEvent::Refused { client, fault })
                .await,
        );
    }
}

/// Reports the path of one connection.
struct PathReport<'a> {
    peer: String,
    path: watch::Receiver<Via>,
    events: &'a Events,
}

impl<'a> PathReport<'a> {
    fn new(replica: &Reached, events: &'a Events) -> Self {
        Self {
            peer: opus_swarm::peer_id(&replica.node).to_string(),
            path: replica.path.clone(),
            events,
        }
    }

    /// Runs `task`, and reports each change until it has ended.
    async fn during<T>(&mut self, task: impl Future<Output = T>) -> T {
        let changes = async {
            while self.path.changed().await.is_ok() {
                self.send().await;
            }
            pending().await
        };
        tokio::select! {
            biased;
            done = task => done,
            never = changes => never,
        }
    }

    /// Reports the current path.
    async fn send(&mut self) {
        if let Ok(slot) = self.events.reserve().await {
            let via = match *self.path.borrow_and_update() {
                Via::Direct => Some(message::Via::Direct),
                Via::Relay => Some(message::Via::Relay),
                Via::Waiting => None,
            };
            let peer = self.peer.clone();
            slot.send(TunnelEvent::Path { peer, via });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use opus_ipc::tunnel::BlockReader;
    use tokio::time::Instant;

    use super::*;

    /// The time that `count` events take, if each follows the arrival of the one before.
    async fn delivery_time(count: u32) -> Duration {
        let (events, queue) = mpsc::channel(EVENTS_MAX);
        let (node, program) = tokio::io::duplex(1 << 10);
        let mut program = BlockReader::new(program);
        tokio::spawn(write_events(queue, node));

        let begun = Instant::now();
        for _ in 0..count {
            let (client, cut) = (None, None);
            let event = TunnelEvent::Closed { client, cut };
            events.send(event).await.unwrap();
            program.datagram().await.unwrap().unwrap();
        }
        begun.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn events_of_a_quiet_port_leave_at_once() {
        assert_eq!(delivery_time(5).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn busy_port_writes_a_hundred_times_a_second() {
        assert_eq!(delivery_time(550).await.as_secs(), 5);
    }
}
