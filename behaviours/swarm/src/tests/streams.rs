//! Raw byte streams between two swarms.

#![expect(
    unreachable_code,
    reason = "libp2p's derive wraps events that never occur"
)]

use std::{convert::Infallible, time::Duration};

use futures::{AsyncReadExt, AsyncWriteExt, StreamExt};
use libp2p::{Stream, swarm::NetworkBehaviour};
use opus_core::NodeId;
use tokio::sync::watch;

use super::lab::{Book, IDLE, Over, Running, run};
use crate::{
    peer_id,
    streams::{Behaviour, Inbound},
};

/// The behaviour of a test node.
#[derive(NetworkBehaviour)]
struct Plain {
    book: Book,
    streams: Behaviour,
}

/// Starts a node, and returns it with its inbound substreams.
async fn node(
    index: u8,
    protocol: &'static str,
    changed: &watch::Sender<u64>,
) -> (Running<Plain>, Inbound) {
    let id = super::lab::keypair(index).public().to_peer_id();
    let id = crate::node_id(&id).unwrap();
    let mut streams = Behaviour::new(protocol, id);
    let inbound = streams.inbound().unwrap();
    let behaviour = Plain {
        book: Book::default(),
        streams,
    };
    let on_event = |event| match event {
        PlainEvent::Book(never) | PlainEvent::Streams(never) => {
            let never: Infallible = never;
            match never {}
        }
    };
    let running = run(index, Over::Memory, changed.clone(), behaviour, on_event).await;
    (running, inbound)
}

/// Starts a node with "/test/1" and one with `protocol`, and returns the inbound substreams of
/// the second.
async fn pair(protocol: &'static str) -> (Running<Plain>, Running<Plain>, Inbound) {
    let (changed, _) = watch::channel(0);
    let (a, _) = node(0, "/test/1", &changed).await;
    let (b, inbound) = node(1, protocol, &changed).await;
    (a, b, inbound)
}

/// Adds the address of `to` to the address book of `from`.
async fn introduce(from: &Running<Plain>, to: &Running<Plain>) {
    let (peer, address) = (peer_id(&to.id), to.address.clone());
    let learn = move |swarm: &mut libp2p::Swarm<Plain>| {
        let addresses = &mut swarm.behaviour_mut().book.addresses;
        addresses.insert(peer, address);
    };
    from.with(learn).await;
}

/// Waits for a connection, and opens a substream on it.
async fn open_once_connected(from: &Running<Plain>, to: NodeId) -> Option<Stream> {
    for _ in 0..50 {
        let opened = from.with(move |swarm| {
            let streams = &mut swarm.behaviour_mut().streams;
            let (best, _) = streams.connections(to).next()?;
            Some(streams.open_on(to, best))
        });
        if let Some(opened) = opened.await {
            return opened.await.ok();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    None
}

async fn open(from: &Running<Plain>, to: NodeId) -> Option<Stream> {
    let dial = move |swarm: &mut libp2p::Swarm<Plain>| {
        let streams = &mut swarm.behaviour_mut().streams;
        if !streams.reaches(to) {
            streams.dial(to);
        }
    };
    from.with(dial).await;
    open_once_connected(from, to).await
}

#[tokio::test(start_paused = true)]
async fn substream_carries_bytes_both_ways_until_dropped() {
    let (a, b, mut opened) = pair("/test/1").await;
    introduce(&a, &b).await;
    let mut ours = open(&a, b.id).await.expect("a dial and a substream");
    ours.write_all(b"hello").await.unwrap();
    ours.flush().await.unwrap();
    let (from, mut theirs) = opened.next().await.unwrap();
    assert_eq!(from, a.id);
    let mut received = [0; 5];
    theirs.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"hello");

    tokio::time::sleep(IDLE * 20).await;
    theirs.write_all(b"still").await.unwrap();
    theirs.flush().await.unwrap();
    ours.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"still");
    // A second substream reuses the connection.
    let second = open(&a, b.id).await.expect("over the same connection");
    assert_eq!(a.connections().await, 1);

    drop((ours, theirs, second, opened));
    a.until_connections(0).await;
}

#[tokio::test(start_paused = true)]
async fn open_fails_without_address_or_protocol() {
    let (a, b, _) = pair("/test/2").await;
    assert!(open(&a, b.id).await.is_none(), "address unknown");
    introduce(&a, &b).await;
    assert!(open(&a, b.id).await.is_none(), "protocol unsupported");
}

#[tokio::test(start_paused = true)]
async fn open_uses_a_connection_from_the_peer() {
    let (a, b, _opened) = pair("/test/1").await;
    b.dial(a.address.clone()).await;
    assert!(open_once_connected(&a, b.id).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn open_dials_during_a_dial_back() {
    let (a, b, _opened) = pair("/test/1").await;
    introduce(&a, &b).await;
    let (id, dial_back) = (b.id, super::dials::dial_back(b.id, b.address.clone()));
    let dial = move |swarm: &mut libp2p::Swarm<Plain>| {
        swarm.dial(dial_back).unwrap();
        swarm.behaviour_mut().streams.dial(id);
    };
    a.with(dial).await;
    assert!(open_once_connected(&a, id).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn inbound_substreams_are_rate_limited() {
    let (a, b, mut opened) = pair("/test/1").await;
    introduce(&a, &b).await;
    let mut kept = Vec::new();
    for _ in 0..100 {
        // Negotiation is lazy, so a refusal shows only with the first bytes.
        if let Some(mut stream) = open(&a, b.id).await
            && stream.write_all(b"x").await.is_ok()
        {
            drop(stream.flush().await);
            kept.push(stream);
        }
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut count = 0;
    while opened.try_recv().is_ok() {
        count += 1;
    }
    assert!((8..=20).contains(&count), "{count} of 100");
}
