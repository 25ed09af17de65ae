//! The UDP ports of `forward`: one tunnel for each client address, until the client falls silent.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, LazyLock},
    time::Duration,
};

use bytes::Bytes;
use opus_ipc::{
    message::TunnelOpen,
    tunnel::{DATAGRAM_MAX, Tunnel},
};
use opus_runtime::tunnel::{Asker, ReplySocket};
use tokio::{
    io::AsyncWriteExt,
    sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc},
    time::{Instant, sleep, timeout},
};

use super::opener::Opener;

/// Clients of one port. A further one ends the longest silent tunnel of the greediest address.
const CLIENTS_MAX: usize = 1_024;

/// File descriptors of one client of a kept forward: both ends of its tunnel and of its events.
const FILES_PER_CLIENT: usize = 4;

/// Counts the UDP ports of this process, each of which holds a clone.
static PORTS: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

/// Bytes that wait for their tunnels, per port. Overflow: new datagrams are dropped.
const QUEUED_BYTES_MAX: usize = 16 << 20;

/// Datagrams that wait for the tunnel of one client. Overflow: new datagrams are dropped.
const QUEUE_MAX: usize = 512;

/// Silence in both directions that ends a tunnel; the minimum for NATs (RFC 4787, section 4.3).
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Pause after a failure, so that a stream of datagrams does not become a stream of requests.
const FAILURE_PAUSE: Duration = Duration::from_millis(250);

/// Longest wait of a datagram for an open tunnel. It covers a burst; older ones are dropped.
const AGE_MAX: Duration = Duration::from_millis(50);

/// A datagram that waits for its tunnel.
#[derive(Debug)]
struct Queued {
    datagram: Bytes,
    arrived: Instant,
    /// Its share of [`QUEUED_BYTES_MAX`].
    _share: OwnedSemaphorePermit,
}

/// One client address.
#[derive(Debug)]
struct Flow {
    queue: mpsc::Sender<Queued>,
    /// Number of the client's latest datagram, among all of this port.
    latest: u64,
}

/// Carries the datagrams of all clients of `socket` to `target`, and the replies back.
#[expect(clippy::infinite_loop, reason = "until the command ends")]
pub(super) async fn serve(socket: ReplySocket, opener: Arc<Opener>, target: TunnelOpen) {
    let socket = Arc::new(socket);
    let ports = Arc::clone(&PORTS);
    let room = Arc::new(Semaphore::new(QUEUED_BYTES_MAX));
    let mut flows = BTreeMap::<Asker, Flow>::new();
    let (mut buffer, mut count) = (vec![0; DATAGRAM_MAX], 0);
    loop {
        let (length, from) = match socket.recv(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                opener
                    .reporter
                    .warn(&format!("cannot receive a datagram: {error}"));
                sleep(FAILURE_PAUSE).await;
                continue;
            }
        };
        if flows.get(&from).is_none_or(|flow| flow.queue.is_closed()) {
            make_room(&mut flows, clients_max(Arc::strong_count(&ports) - 1));
            let (queue, datagrams) = mpsc::channel(QUEUE_MAX);
            let (socket, opener) = (Arc::clone(&socket), Arc::clone(&opener));
            let target = target.clone();
            tokio::spawn(async move { connect(&socket, from, datagrams, &opener, &target).await });
            flows.insert(from, Flow { queue, latest: 0 });
        }
        let share = Arc::clone(&room).try_acquire_many_owned(length.try_into().unwrap_or(u32::MAX));
        if let (Some(flow), Ok(share)) = (flows.get_mut(&from), share) {
            count += 1;
            flow.latest = count;
            drop(flow.queue.try_send(Queued {
                datagram: Bytes::copy_from_slice(&buffer[..length]),
                arrived: Instant::now(),
                _share: share,
            }));
        }
    }
}

/// The clients of each of `ports`, so that together they use at most half of the limit on files.
fn clients_max(ports: usize) -> usize {
    let files = opus_keys::sys::file_limit()
        .and_then(|it| usize::try_from(it).ok())
        .unwrap_or(usize::MAX);
    (files / 2 / FILES_PER_CLIENT / ports).clamp(1, CLIENTS_MAX)
}

fn make_room(flows: &mut BTreeMap<Asker, Flow>, limit: usize) {
    flows.retain(|_, flow| !flow.queue.is_closed());

    let mut counts = BTreeMap::<_, usize>::new();
    for client in flows.keys().filter(|_| flows.len() >= limit) {
        *counts.entry(client.address.ip()).or_default() += 1;
    }
    let rank = |client: &Asker, flow: &Flow| {
        (std::cmp::Reverse(counts[&client.address.ip()]), flow.latest)
    };
    while flows.len() >= limit
        && let Some((&oldest, _)) = flows.iter().min_by_key(|(client, flow)| rank(client, flow))
    {
        flows.remove(&oldest);
    }
}

/// Serves one client until its tunnel ends. Its next datagram then opens a new tunnel.
async fn connect(
    socket: &ReplySocket,
    client: Asker,
    datagrams: mpsc::Receiver<Queued>,
    opener: &Opener,
    target: &TunnelOpen,
) {
    let carry = |tunnel| exchange(socket, client, datagrams, tunnel);
    if !opener.serve(target, client.address, carry).await {
        sleep(FAILURE_PAUSE).await;
    }
}

async fn exchange(
    socket: &ReplySocket,
    client: Asker,
    mut datagrams: mpsc::Receiver<Queued>,
    tunnel: Tunnel,
) -> io::Result<()> {
    let (mut reader, mut writer) = tunnel.split();
    let activity = Notify::new();
    let opened = Instant::now();
    let requests = async {
        while let Some(queued) = datagrams.recv().await {
            activity.notify_one();
            if queued.arrived.max(opened).elapsed() < AGE_MAX {
                writer.datagram(&queued.datagram).await?;
            }
        }
        writer.shutdown().await
    };
    let replies = async {
        while let Some(datagram) = reader.datagram().await? {
            activity.notify_one();
            if let Err(error) = socket.send(&datagram, client).await {
                tracing::debug!(%error, "failed to send datagram");
            }
        }
        Ok(())
    };
    let idle = async { while timeout(IDLE_TIMEOUT, activity.notified()).await.is_ok() {} };
    tokio::select! {
        done = requests => done,
        done = replies => done,
        () = idle => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use opus_ipc::tunnel::BlockReader;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn datagrams_await_the_opening_but_no_stalled_tunnel() {
        let socket = ReplySocket::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let sender = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        sender.send_to(b"x", socket.local_addr().unwrap()).unwrap();
        let (_, client) = socket.recv(&mut [0]).await.unwrap();
        let (queue, datagrams) = mpsc::channel(QUEUE_MAX);
        let send = |text: &'static str| {
            let queued = Queued {
                datagram: text.into(),
                arrived: Instant::now(),
                _share: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap(),
            };
            queue.try_send(queued).unwrap();
        };
        send("early");
        sleep(Duration::from_secs(1)).await;
        let (near, far) = tokio::io::duplex(1);
        let node = async {
            send("stale");
            sleep(Duration::from_millis(100)).await;
            send("fresh");
            let mut reader = BlockReader::new(far);
            for expected in ["early", "fresh"] {
                assert_eq!(reader.datagram().await.unwrap().unwrap(), expected);
            }
        };
        let tunnel = Tunnel::new(near, BytesMut::new());
        let (carried, ()) = tokio::join!(exchange(&socket, client, datagrams, tunnel), node);
        assert!(carried.is_err());
    }
}
