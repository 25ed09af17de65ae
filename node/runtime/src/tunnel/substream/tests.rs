//! Two sessions whose lanes are in-memory connections.

use futures::future::join_all;
use opus_core::{OverlayId, Seed};
use opus_swarm::Clock;
use opus_transport::task::spawn;
use opus_tunnel::{Budget, HEADER, Hello};
use rand::RngExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    sync::mpsc,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_util::compat::TokioAsyncReadCompatExt;

use super::*;
use crate::tunnel::{
    Target, Unreached,
    end::{Chunk, End, Space},
    muxer::{Acceptor, Channel, Closer},
};

const TARGET: Target = Target::first_of(OverlayId(7));
const TICK: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// The credit of a new channel, bytes.
const WINDOW_MIN: usize = 32 << 10;
/// Opens channel 1 to [`TARGET`].
const OPEN: [u8; 16] = [1, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7];

/// Runs a session on its substreams. When they end, or the task is aborted, all channels are cut.
async fn drive(muxer: Muxer, lanes: Vec<(SubstreamId, DuplexStream)>) {
    let _closer = Closer(muxer.clone());
    let lanes = lanes.into_iter();
    let mut running = join_all(lanes.map(|(id, socket)| run(muxer.clone(), id, socket.compat())));
    while timeout(TICK, &mut running).await.is_err() {
        muxer.with(|session| session.tick(muxer.now()));
    }
}

fn listen(sockets: Vec<DuplexStream>, budget: &Budget, accept: Acceptor) -> JoinHandle<()> {
    let muxer = Muxer::new(Clock::new(), 1, budget, Some(accept));
    spawn(async move {
        let mut lanes = Vec::new();
        for mut socket in sockets {
            let mut header = [0; HEADER];
            socket.read_exact(&mut header).await.unwrap();
            let id = muxer.with(|session| session.accept(Hello::decode(header).unwrap()));
            lanes.push((id.unwrap(), socket));
        }
        drive(muxer, lanes).await;
    })
}

/// The first bytes of a dialler's urgent lane.
fn greeting() -> Vec<u8> {
    let muxer = Muxer::new(Clock::new(), 1, &Budget::default(), None);
    muxer.with(|session| {
        let id = session.attach(Slot::URGENT, true);
        session.transmit(muxer.now(), id).to_vec()
    })
}

struct Pair {
    dialler: Muxer,
    accepted: mpsc::Receiver<Channel>,
    listener: JoinHandle<()>,
    budget: Budget,
}

impl Pair {
    fn new() -> Self {
        let budget = Budget::default();
        let (opened, accepted) = mpsc::channel(64);
        let accept = move |channel: Channel, _| {
            channel.reply(Ok(()));
            opened.try_send(channel).unwrap();
        };
        let dialler = Muxer::new(Clock::new(), 1, &budget, None);
        let lanes = [Slot::URGENT, Slot::BULK].into_iter().map(|slot| {
            // An odd size splits headers.
            let (near, far) = duplex(10_007);
            (
                (dialler.with(|session| session.attach(slot, true)), near),
                far,
            )
        });
        let (near, far) = lanes.unzip();
        spawn(drive(dialler.clone(), near));

        Self {
            dialler,
            accepted,
            listener: listen(far, &budget, Box::new(accept)),
            budget,
        }
    }

    async fn open(&mut self) -> (Channel, Channel) {
        let near = self.dialler.open(TARGET, None).await.unwrap();
        (near, self.accepted.recv().await.unwrap())
    }
}

async fn write(channel: &mut Channel, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        let count = poll_fn(|cx| channel.poll_write(cx, Chunk::Memory(bytes))).await;
        bytes = &bytes[count.unwrap()..];
    }
}

async fn finish(channel: &mut Channel) {
    poll_fn(|cx| channel.poll_finish(cx)).await.unwrap();
}

/// Reads `count` bytes, or up to a clean end.
async fn read(channel: &mut Channel, count: usize) -> io::Result<Vec<u8>> {
    let (mut all, mut part) = (Vec::new(), vec![0; 50_000]);
    while all.len() < count {
        match poll_fn(|cx| channel.poll_read(cx, Space::Memory(&mut part))).await? {
            0 => break,
            read => all.extend(&part[..read]),
        }
    }
    Ok(all)
}

#[tokio::test(start_paused = true)]
async fn stalled_channel_does_not_delay_bulk_transfers() {
    let mut pair = Pair::new();
    let (mut stalled, _unread) = pair.open().await;
    let blocked = timeout(MINUTE, write(&mut stalled, &vec![0; WINDOW_MIN + 1])).await;
    assert!(blocked.is_err());
    let mut transfers = Vec::new();
    for index in 0..12 {
        let (mut near, mut far) = pair.open().await;
        let bytes: Vec<u8> = (index..=250).cycle().take(700_000).collect();
        transfers.push(spawn(async move {
            let send = async {
                write(&mut near, &bytes).await;
                finish(&mut near).await;
            };
            let ((), received) = tokio::join!(send, read(&mut far, usize::MAX));
            assert!(received.unwrap() == bytes);
        }));
    }
    for transfer in transfers {
        timeout(TICK / 2, transfer).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_finished_channel_ends_cleanly() {
    let mut pair = Pair::new();
    let (mut near, mut far) = pair.open().await;
    finish(&mut near).await;
    write(&mut far, b"half of it").await;
    drop(far);
    assert!(read(&mut near, usize::MAX).await.is_err());

    let ((mut whole, mut finished), (mut near, _far)) = (pair.open().await, pair.open().await);
    write(&mut finished, b"all of it").await;
    finish(&mut finished).await;
    sleep(TICK).await;
    pair.listener.abort();
    assert!(read(&mut near, usize::MAX).await.is_err());
    assert_eq!(read(&mut whole, usize::MAX).await.unwrap(), b"all of it");
    assert!(pair.dialler.open(TARGET, None).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn idle_channel_returns_its_window_and_continues() {
    let mut pair = Pair::new();
    let whole = pair.budget.loan().share();
    let (mut near, mut far) = pair.open().await;
    let bytes = vec![1; 1 << 20];
    for _ in 0..2 {
        let ((), received) = tokio::join!(write(&mut near, &bytes), read(&mut far, bytes.len()));
        assert!(received.unwrap() == bytes);
        assert!(pair.budget.loan().share() < whole);
        sleep(MINUTE).await;
        assert_eq!(pair.budget.loan().share(), whole);
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_frames_close_the_tunnel() {
    let mut rng = Seed::new(1).rng();
    for _ in 0..200 {
        let (mut near, far) = duplex(1 << 20);
        let held = std::sync::Mutex::new(Vec::new());
        let accept = Box::new(move |channel, _| held.lock().unwrap().push(channel));
        let listener = listen(vec![far], &Budget::default(), accept);
        let mut bytes = [&greeting()[..], &OPEN].concat();
        for _ in 0..8 {
            bytes.extend([rng.random_range(1..=8), 0, 0, 0, 0, 0, 0, 1]);
            bytes.extend(rng.random_range(0..3 * WINDOW_MIN as u64).to_be_bytes());
        }
        // No frame is of kind 0, and no window holds this much.
        bytes.resize(4 * WINDOW_MIN, 0);
        near.write_all(&bytes).await.unwrap();
        timeout(MINUTE, listener).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn peer_that_reads_no_replies_is_disconnected() {
    let (mut near, far) = duplex(1 << 16);
    let refuse = Box::new(|channel: Channel, _| channel.reply(Err(Unreached::Full)));
    let listener = listen(vec![far], &Budget::default(), refuse);
    near.write_all(&greeting()).await.unwrap();
    let opens = OPEN.repeat(1 << 19);
    // The listener discards what follows its farewell, so the write itself may succeed.
    drop(near.write_all(&opens).await);
    timeout(MINUTE, listener).await.unwrap().unwrap();
}
