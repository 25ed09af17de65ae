//! Connections on loopback, also with libp2p's transport, which all releases use.

use futures::{AsyncReadExt, AsyncWriteExt, StreamExt, future::poll_fn};
use libp2p::{
    core::{Endpoint, muxing::StreamMuxerExt},
    identity::Keypair,
};
use opus_core::Time;

use super::*;
use crate::net::connections::Connections;

#[tokio::test]
async fn exchanges_bytes_with_libp2p_in_both_roles() {
    for (mut dialler, mut listener) in [(ours(), ours()), (ours(), theirs()), (theirs(), ours())] {
        let mut link = connect(&mut dialler, &mut listener, PortUse::Reuse).await;

        link.transfer().await;
    }
}

#[tokio::test]
async fn dials_from_the_listening_port_unless_told_otherwise() {
    let mut dialler = ours();
    let listening = dialler.listen(ListenerId::next()).await;

    let punch = connect(&mut dialler, &mut ours(), PortUse::Reuse).await;
    let dial_back = connect(&mut dialler, &mut ours(), PortUse::New).await;

    assert_eq!(punch.observed, listening);
    assert_ne!(dial_back.observed, listening);
}

#[tokio::test]
async fn measures_a_path_while_its_connection_is_open() {
    let (mut dialler, mut listener) = (ours(), ours());
    let mut link = connect(&mut dialler, &mut listener, PortUse::Reuse).await;
    assert_eq!(dialler.paths.towards(listener.id).unwrap().loss, None);

    link.transfer().await;
    dialler.paths.sample(Time::ZERO);
    assert!(dialler.paths.towards(listener.id).unwrap().loss.is_some());
    assert_eq!(dialler.paths.towards(PeerId::random()), None);

    drop(link);
    assert_eq!(dialler.paths.towards(listener.id), None);
}

#[tokio::test]
async fn closed_connection_fails_each_request_for_a_substream() {
    let mut link = connect(&mut ours(), &mut ours(), PortUse::Reuse).await;
    link.outbound.close().await.unwrap();

    for _ in 0..2 {
        assert!(
            poll_fn(|cx| link.inbound.poll_inbound_unpin(cx))
                .await
                .is_err()
        );
        assert!(
            poll_fn(|cx| link.inbound.poll_outbound_unpin(cx))
                .await
                .is_err()
        );
    }
}

#[tokio::test]
async fn removed_listener_reports_its_end_and_dials_go_on() {
    let (mut node, id) = (ours(), ListenerId::next());
    node.listen(id).await;

    assert!(node.transport.remove_listener(id));
    connect(&mut node, &mut ours(), PortUse::Reuse).await;

    let event = node.transport.next().await.unwrap();
    assert!(matches!(event, TransportEvent::ListenerClosed { .. }));
    assert!(!node.transport.remove_listener(id));
}

#[tokio::test]
async fn refuses_a_port_that_is_in_use() {
    let mut first = ours();
    let address = first.listen(ListenerId::next()).await;

    let second = ours().transport.listen_on(ListenerId::next(), address);

    assert!(matches!(second, Err(TransportError::Other(_))));
}

struct Node {
    id: PeerId,
    transport: Connections,
    paths: QuicPaths,
}

struct Link {
    outbound: StreamMuxerBox,
    inbound: StreamMuxerBox,
    observed: Multiaddr,
}

fn ours() -> Node {
    let keypair = Keypair::generate_ed25519();
    let options = QuicOptions {
        window_bytes: None,
        probes_mtu: true,
    };
    let settings = QuicSettings::new(&keypair, options).unwrap();

    let paths = QuicPaths::default();
    Node {
        id: keypair.public().to_peer_id(),
        transport: QuicTransport::new(settings, paths.clone()).boxed(),
        paths,
    }
}

fn theirs() -> Node {
    let keypair = Keypair::generate_ed25519();
    let transport = libp2p::quic::tokio::Transport::new(libp2p::quic::Config::new(&keypair));
    Node {
        id: keypair.public().to_peer_id(),
        transport: transport
            .map(|(peer, muxer), _| (peer, StreamMuxerBox::new(muxer)))
            .boxed(),
        paths: QuicPaths::default(),
    }
}

async fn connect(dialler: &mut Node, listener: &mut Node, port_use: PortUse) -> Link {
    let address = listener.listen(ListenerId::next()).await;
    let role = Endpoint::Dialer;
    let dial = dialler.transport.dial(address, DialOpts { role, port_use });
    let dial = tokio::spawn(dial.unwrap());

    let event = listener.transport.next().await.unwrap();
    let (upgrade, observed) = event.into_incoming().unwrap();
    let (dialler_id, inbound) = upgrade.await.unwrap();
    let (listener_id, outbound) = dial.await.unwrap().unwrap();

    assert_eq!((dialler_id, listener_id), (dialler.id, listener.id));
    Link {
        outbound,
        inbound,
        observed,
    }
}

impl Node {
    async fn listen(&mut self, id: ListenerId) -> Multiaddr {
        let address = "/ip4/127.0.0.1/udp/0/quic-v1".parse().unwrap();
        self.transport.listen_on(id, address).unwrap();
        self.transport
            .next()
            .await
            .unwrap()
            .into_new_address()
            .unwrap()
    }
}

impl Link {
    async fn transfer(&mut self) {
        let sent: Vec<u8> = (0..=250).cycle().take(300_000).collect();
        let mut writer = poll_fn(|cx| self.outbound.poll_outbound_unpin(cx))
            .await
            .unwrap();
        writer.write_all(&sent).await.unwrap();
        writer.close().await.unwrap();
        writer.close().await.expect("closing twice is harmless");

        let mut received = Vec::new();
        let mut reader = poll_fn(|cx| self.inbound.poll_inbound_unpin(cx))
            .await
            .unwrap();
        reader.read_to_end(&mut received).await.unwrap();
        assert!(received == sent);
    }
}
