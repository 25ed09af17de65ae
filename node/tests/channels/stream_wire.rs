//! A TCP proxy that delays its bytes, and models lost packets.
//!
//! The kernel's TCP does not run in virtual time. The proxy therefore takes each read for a packet,
//! and holds a lost one, with all behind it, for as long as Linux needs to repeat it. The `kernel`
//! module measures the same over real packets.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_core::{Rng, Seed};
use rand::RngExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
    time::{Instant, sleep_until},
};

use crate::wire::{Wire, socket_addr};

/// Packets in transit, per connection and direction.
const PACKETS_MAX: usize = 1_024;

/// Starts a proxy to the TCP address `listener`, like [`Wire::to`]. Each connection loses packets
/// independently.
pub(crate) async fn to(listener: &Multiaddr, delay: Duration, drop_rate: f64, seed: u64) -> Wire {
    let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (at, target) = (front.local_addr().unwrap(), socket_addr(listener));
    let wire = Wire {
        address: Multiaddr::from(at.ip()).with(Protocol::Tcp(at.port())),
        lossy: Arc::default(),
    };
    let shared = wire.clone();
    tokio::spawn(async move {
        let mut rngs = (0..).map(|index| Seed::new(seed).derive("wire", index).rng());
        while let Ok((dialler, _)) = front.accept().await {
            let ends = [dialler, TcpStream::connect(target).await.unwrap()].map(|end| {
                end.set_nodelay(true).unwrap();
                end.into_split()
            });
            let [(from_a, to_a), (from_b, to_b)] = ends;
            for ((from, to), rng) in [(from_a, to_b), (from_b, to_a)].into_iter().zip(&mut rngs) {
                let (line, packets) = mpsc::channel(PACKETS_MAX);
                tokio::spawn(take(from, line, shared.clone(), (delay, drop_rate), rng));
                tokio::spawn(give(to, packets));
            }
        }
    });
    wire
}

async fn take(
    mut from: OwnedReadHalf,
    line: mpsc::Sender<(Instant, Vec<u8>)>,
    wire: Wire,
    (delay, drop_rate): (Duration, f64),
    mut rng: Rng,
) {
    // The sender learns of a loss after a round trip, and allows a quarter of one for reordering.
    let repair = delay * 5 / 2;
    let mut packet = [0; 1_448];
    while let Ok(length @ 1..) = from.read(&mut packet).await {
        let is_lost = wire.lossy.load(Relaxed) && rng.random_bool(drop_rate);
        let due = Instant::now() + delay + repair * u32::from(is_lost);
        if line.send((due, packet[..length].to_vec())).await.is_err() {
            return;
        }
    }
}

async fn give(mut to: OwnedWriteHalf, mut packets: mpsc::Receiver<(Instant, Vec<u8>)>) {
    while let Some((due, packet)) = packets.recv().await {
        sleep_until(due).await;
        if to.write_all(&packet).await.is_err() {
            return;
        }
    }
}
