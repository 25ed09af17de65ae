//! Data path benchmark: three nodes in a chain on loopback, over TCP and QUIC.
//!
//! Run it with `cargo run --release --bin opus-testnet -- chain` (see
//! docs/reference/performance.md). Each node runs the full behaviour on its own thread. The
//! benchmark reports the CPU time of the middle node's thread: decryption, framing, forwarding,
//! encryption and the kernel.

use std::{
    io::Write,
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use futures::future::BoxFuture;
use opus_lab::chain::{self, ChainNode, OVERLAY, SINK};
use opus_transport::data::{Deliveries, SendBatch};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;

/// Maximum payload bytes per measurement.
const BYTES_A_RUN: usize = 1 << 30;
/// Maximum frames per measurement.
const FRAMES_A_RUN: usize = 1_000_000;
/// Frames per latency measurement. They are spaced out to avoid queueing.
const PINGS: usize = 500;

/// Runs the benchmark and prints the results.
pub(crate) fn run() -> anyhow::Result<ExitCode> {
    let mut out = std::io::stdout();
    writeln!(
        out,
        "transport  payload   frames/s  forwarded/core-s  us/frame  hop p50  p99 us"
    )?;
    for (name, listen) in [
        ("TCP", "/ip4/127.0.0.1/tcp/0"),
        ("QUIC", "/ip4/127.0.0.1/udp/0/quic-v1"),
    ] {
        let chain = Chain::start(listen)?;
        for payload in [64, 1 << 10, 16 << 10] {
            let row = chain
                .run(payload)
                .with_context(|| format!("{name} {payload} B"))?;
            writeln!(
                out,
                "{name:9}  {payload:7}  {:9.0}  {:16.0}  {:8.2}  {:7.0}  {:6.0}",
                row.frames_per_s,
                1.0 / row.cpu_s_per_frame,
                row.cpu_s_per_frame * 1e6,
                row.hop_us_p50,
                row.hop_us_p99,
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

struct Measurement {
    frames_per_s: f64,
    cpu_s_per_frame: f64,
    hop_us_p50: f64,
    hop_us_p99: f64,
}

struct Chain {
    nodes: Vec<ChainNode<Handle>>,
}

/// Runs a node on its own thread, which ends with the node.
fn host(node: BoxFuture<'static, ()>) -> anyhow::Result<Handle> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build()?;
    let handle = runtime.handle().clone();
    std::thread::spawn(move || runtime.block_on(node));
    Ok(handle)
}

impl Chain {
    fn start(listen: &str) -> anyhow::Result<Self> {
        let nodes = opus_lab::run_live(chain::start(3, listen, |_, node| host(node)))?;
        let chain = Self { nodes };
        chain.wait_until_it_flows()?;
        Ok(chain)
    }

    /// CPU time of the middle node's thread.
    fn cpu(&self) -> anyhow::Result<Duration> {
        let middle = &self.nodes[1];
        let read = middle.handle.ask(|_| clock_gettime(ClockId::ThreadCPUTime));
        Ok(middle.host.block_on(read)?.try_into()?)
    }

    /// The frames that arrive at the last node.
    fn deliveries(&self) -> anyhow::Result<Deliveries> {
        let deliveries = self.nodes[2].handle.data().deliveries(SINK);
        deliveries.context("the sink is open")
    }

    /// Sends until the first frame arrives, because a sink only receives frames once it has joined.
    fn wait_until_it_flows(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            self.send(&[Bytes::from_static(b"first")])?;
            std::thread::sleep(Duration::from_millis(20));
            if self.received(Duration::from_millis(1))? > 0 {
                std::thread::sleep(Duration::from_millis(300));
                while self.received(Duration::from_millis(50))? > 0 {}
                return Ok(());
            }
            ensure!(
                began.elapsed() < Duration::from_secs(20),
                "no frame reached the end of the chain"
            );
        }
    }

    fn send(&self, batch: &[Bytes]) -> anyhow::Result<()> {
        let data = self.nodes[0].handle.data();
        self.nodes[0]
            .host
            .block_on(data.send(OVERLAY, 0, SendBatch::of(batch)))?;
        Ok(())
    }

    fn received(&self, wait: Duration) -> anyhow::Result<usize> {
        let end = &self.nodes[2];
        let deliveries = self.deliveries()?;
        let next = async { tokio::time::timeout(wait, deliveries.next(64)).await };
        Ok(end
            .host
            .block_on(next)
            .ok()
            .flatten()
            .map_or(0, |batch| batch.len()))
    }

    fn run(&self, payload: usize) -> anyhow::Result<Measurement> {
        let frames = FRAMES_A_RUN.min(BYTES_A_RUN / payload);
        // Warm up caches, QUIC windows and buffers with a tenth of the frames.
        self.flood(payload, frames / 10)?;
        let (cpu, began) = (self.cpu()?, Instant::now());
        self.flood(payload, frames)?;
        let wall = began.elapsed().as_secs_f64();
        let cpu = self.cpu()?.saturating_sub(cpu).as_secs_f64();
        let (hop_us_p50, hop_us_p99) = self.pings(payload)?;
        Ok(Measurement {
            frames_per_s: frames as f64 / wall,
            cpu_s_per_frame: cpu / frames as f64,
            hop_us_p50,
            hop_us_p99,
        })
    }

    /// Sends `frames` and returns when all have arrived.
    fn flood(&self, payload: usize, frames: usize) -> anyhow::Result<()> {
        let end = &self.nodes[2];
        let deliveries = self.deliveries()?;
        let arrived = end.host.spawn(async move {
            let mut count = 0;
            while count < frames {
                match deliveries.next(64).await {
                    Some(batch) => count += batch.len(),
                    None => break,
                }
            }
            count
        });
        let data = std::sync::Arc::clone(self.nodes[0].handle.data());
        let body = Bytes::from(vec![7; payload]);
        let sending = self.nodes[0].host.spawn(async move {
            let batch = vec![body; 64];
            let mut left = frames;
            while left > 0 {
                let count = left.min(batch.len());
                data.send(OVERLAY, 0, SendBatch::of(&batch[..count]))
                    .await?;
                left -= count;
            }
            anyhow::Ok(())
        });
        let count = end.host.block_on(arrived)?;
        self.nodes[0].host.block_on(sending)??;
        ensure!(count == frames, "only {count} of {frames} frames arrived");
        Ok(())
    }

    /// Returns the median and 99th percentile latency per hop, in microseconds.
    fn pings(&self, payload: usize) -> anyhow::Result<(f64, f64)> {
        let end = &self.nodes[2];
        let deliveries = self.deliveries()?;
        let origin = Instant::now();
        let arriving = end.host.spawn(async move {
            let mut hops = Vec::with_capacity(PINGS);
            while hops.len() < PINGS {
                let Some(batch) = deliveries.next(1).await else {
                    break;
                };
                let now = origin.elapsed().as_nanos();
                for delivery in batch.iter() {
                    let sent: [u8; 16] = delivery.data[..16].try_into().unwrap_or_default();
                    hops.push((now - u128::from_le_bytes(sent)) as f64 / 2e3);
                }
            }
            hops
        });
        for _ in 0..PINGS {
            let mut body = BytesMut::zeroed(payload.max(16));
            (&mut body[..16]).put_u128_le(origin.elapsed().as_nanos());
            self.send(&[body.freeze()])?;
            std::thread::sleep(Duration::from_millis(2));
        }
        let mut hops = end.host.block_on(arriving)?;
        hops.sort_by(f64::total_cmp);
        Ok((hops[hops.len() / 2], hops[hops.len() * 99 / 100]))
    }
}
