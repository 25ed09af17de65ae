//! Measures the throughput and then the latency of one line.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use tokio::{
    sync::Semaphore,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::{
    line::{Line, Publisher, Subscriber},
    report::Figures,
};

/// Warm-up time for buffers and windows.
const WARM: Duration = Duration::from_millis(300);
/// Time over which frames are counted, long enough to even out scheduling.
const COUNTED: Duration = Duration::from_secs(1);
/// Number of latency samples.
const PINGS: usize = 300;
/// Timeout for each step.
const LIMIT: Duration = Duration::from_secs(20);
/// Pause between latency samples, so that they do not overlap.
const PAUSE: Duration = Duration::from_millis(1);

/// Maximum bytes in flight, low enough that no system drops frames.
const WINDOW_BYTES: usize = 2 << 20;
/// Maximum frames in flight. Gossipsub drops frames beyond 5,000.
const WINDOW_MAX: usize = 4_096;
/// Maximum bytes per batch.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum frames per batch.
const BATCH_MAX: usize = 64;

/// First byte of the final frame.
const LAST: u8 = 1;

/// Returns once frames pass from end to end.
pub(super) async fn wait_until_it_flows(line: &Line) -> anyhow::Result<()> {
    let flows = async {
        let mut publisher = line.publisher.lock().await;
        let mut subscriber = line.subscriber.lock().await;
        let mut came = Vec::new();
        while came.is_empty() {
            publisher.publish(&[Bytes::from_static(&[0])]).await?;
            if let Ok(next) = timeout(Duration::from_millis(50), subscriber.next(&mut came)).await {
                next?;
            }
        }
        publisher.publish(&[Bytes::from_static(&[LAST])]).await?;
        while !came.iter().any(is_last) {
            came.clear();
            subscriber.next(&mut came).await?;
        }
        Ok(())
    };
    timeout(LIMIT, flows)
        .await
        .context("no frame came through")?
}

/// Measures with payloads of `payload` bytes.
pub(super) async fn measure(line: &Line, payload: usize) -> anyhow::Result<Figures> {
    let (frames_per_s, relay_cpu_us) = flood(line, payload).await?;
    let pings = timeout(LIMIT, pings(line, payload));
    let mut hops = pings.await.context("a frame is missing")??;
    hops.sort_by(f64::total_cmp);
    Ok(Figures {
        frames_per_s,
        relay_cpu_us,
        hop_us_p50: hops[hops.len() / 2],
        hop_us_p99: hops[hops.len() * 99 / 100],
    })
}

fn is_last(payload: &Bytes) -> bool {
    payload.first() == Some(&LAST)
}

/// Returns frames per second, and a middle server's CPU time per frame in microseconds.
async fn flood(line: &Line, payload: usize) -> anyhow::Result<(f64, f64)> {
    let room = (WINDOW_BYTES / payload).clamp(1, WINDOW_MAX);
    let room = Arc::new(Semaphore::new(room));
    let stop = Arc::new(AtomicBool::new(false));
    let arrived = Arc::new(AtomicU64::new(0));
    let sending = {
        let publisher = Arc::clone(&line.publisher).lock_owned().await;
        let (room, stop) = (Arc::clone(&room), Arc::clone(&stop));
        tokio::spawn(send(publisher, payload, room, stop))
    };
    let receiving = {
        let subscriber = Arc::clone(&line.subscriber).lock_owned().await;
        tokio::spawn(receive(subscriber, room, Arc::clone(&arrived)))
    };
    sleep(WARM).await;
    let (began, cpu, before) = (Instant::now(), line.cpu()?, arrived.load(Relaxed));
    sleep(COUNTED).await;
    let frames = (arrived.load(Relaxed) - before) as f64;
    let cpu = (line.cpu()?.saturating_sub(cpu)).as_secs_f64();
    let wall = began.elapsed().as_secs_f64();
    stop.store(true, Relaxed);
    let sent = done(sending).await?;
    let came = done(receiving).await?;
    ensure!(sent == came, "{sent} frames were sent and {came} came");
    ensure!(frames > 0.0, "no frame came while they were counted");
    let relays = line.meters.len() as f64;
    Ok((frames / wall, cpu / frames / relays * 1e6))
}

/// Waits for a task, aborting it after a timeout.
async fn done<T>(mut task: JoinHandle<anyhow::Result<T>>) -> anyhow::Result<T> {
    let Ok(result) = timeout(LIMIT, &mut task).await else {
        task.abort();
        anyhow::bail!("frames were lost, or the line has stalled");
    };
    result?
}

async fn send(
    mut publisher: tokio::sync::OwnedMutexGuard<dyn Publisher>,
    payload: usize,
    room: Arc<Semaphore>,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<u64> {
    let count = (BATCH_BYTES / payload).clamp(1, BATCH_MAX);
    let batch = vec![Bytes::from(vec![0; payload]); count];
    let mut sent = 0;
    while !stop.load(Relaxed) {
        room.acquire_many(u32::try_from(count)?).await?.forget();
        publisher.publish(&batch).await?;
        sent += count as u64;
    }
    publisher
        .publish(&[Bytes::from(vec![LAST; payload])])
        .await?;
    Ok(sent)
}

async fn receive(
    mut subscriber: tokio::sync::OwnedMutexGuard<dyn Subscriber>,
    room: Arc<Semaphore>,
    arrived: Arc<AtomicU64>,
) -> anyhow::Result<u64> {
    let mut payloads = Vec::new();
    loop {
        subscriber.next(&mut payloads).await?;
        room.add_permits(payloads.len());
        let last = payloads.last().is_some_and(is_last);
        let count = payloads.len() - usize::from(last);
        let before = arrived.fetch_add(count as u64, Relaxed);
        if last {
            return Ok(before + count as u64);
        }
        payloads.clear();
    }
}

/// Sends one frame at a time, and returns each latency per hop in microseconds.
async fn pings(line: &Line, payload: usize) -> anyhow::Result<Vec<f64>> {
    let mut publisher = line.publisher.lock().await;
    let mut subscriber = line.subscriber.lock().await;
    let body = [Bytes::from(vec![0; payload])];
    let mut times = Vec::with_capacity(PINGS);
    let mut came = Vec::new();
    for _ in 0..PINGS {
        sleep(PAUSE).await;
        let began = Instant::now();
        let arrival = async {
            subscriber.next(&mut came).await?;
            Ok(began.elapsed())
        };
        // Run both concurrently, so that the publisher's acknowledgement is not timed.
        let ((), took) = tokio::try_join!(publisher.publish(&body), arrival)?;
        times.push(took.as_secs_f64() * 1e6 / line.hops() as f64);
        ensure!(came.len() == 1, "{} frames came for one", came.len());
        came.clear();
    }
    Ok(times)
}
