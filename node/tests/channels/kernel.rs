//! Late frames over the kernel's own TCP, in real time.
//!
//! The test runs in a network namespace of its own. A TUN device there returns each packet after a
//! delay, with source and destination swapped, or drops it. The swap leaves all checksums valid.

use std::{
    net::Ipv4Addr,
    process::Command,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_core::Seed;
use opus_swarm::Clock;
use rand::RngExt;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};
use tun_rs::{AsyncDevice, DeviceBuilder};

use crate::{
    loss::{DELAY, DROP_RATE, assert_tcp_recovers},
    node::{Link, Over},
    wire::{Wire, socket_addr},
};

/// The address of both nodes.
const NEAR: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
/// The address under which they reach each other.
const FAR: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);
/// Set inside the namespace.
const INSIDE: &str = "CHANNELS_TEST_IN_NAMESPACE";

#[tokio::test]
#[ignore = "long: two minutes of real time on an idle machine; needs routers"]
async fn late_frames_are_bounded_over_kernel_tcp() {
    if std::env::var_os(INSIDE).is_none() {
        let inside = Command::new("unshare")
            .args(["--user", "--map-root-user", "--net", "--kill-child"])
            .arg(std::env::current_exe().unwrap())
            .args(["over_kernel_tcp", "--ignored", "--nocapture"])
            .env(INSIDE, "1")
            .status();
        return assert!(inside.unwrap().success());
    }
    let wire = reflector();
    let to = async |listener: &Multiaddr| Wire {
        address: Multiaddr::from(FAR).with(Protocol::Tcp(socket_addr(listener).port())),
        ..wire.clone()
    };
    let link = Link {
        over: Over::Tcp,
        ip: NEAR,
        clock: Clock::new(),
        source_dials: false,
    };
    assert_tcp_recovers(link, &to).await;
}

/// Starts the device. The result has no address.
fn reflector() -> Wire {
    let device = DeviceBuilder::new().ipv4(NEAR, 24, None).build_async();
    let device = Arc::new(device.unwrap());
    let wire = Wire {
        address: Multiaddr::empty(),
        lossy: Arc::default(),
    };
    let (line, mut packets) = mpsc::channel(16_384);
    tokio::spawn(take(Arc::clone(&device), line, wire.clone()));
    tokio::spawn(async move {
        while let Some((due, packet)) = packets.recv().await {
            sleep_until(due).await;
            device.send(&packet).await.unwrap();
        }
    });
    wire
}

async fn take(device: Arc<AsyncDevice>, line: mpsc::Sender<(Instant, Vec<u8>)>, wire: Wire) {
    let mut rng = Seed::new(1).derive("wire", 0).rng();
    let mut buffer = [0; 1_500];
    while let Ok(length) = device.recv(&mut buffer).await {
        let mut packet = buffer[..length].to_vec();
        let is_ipv4 = packet[0] >> 4 == 4;
        let is_lost = wire.lossy.load(Relaxed) && rng.random_bool(DROP_RATE);
        if is_ipv4 && !is_lost {
            packet[12..20].rotate_left(4);
            line.send((Instant::now() + DELAY, packet)).await.unwrap();
        }
    }
}
