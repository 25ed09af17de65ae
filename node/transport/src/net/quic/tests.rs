//! Connections on loopback, also with libp2p's transport, which all releases use.

use std::{sync::Arc, time::Duration};

use futures::{AsyncReadExt, AsyncWriteExt, StreamExt, future::poll_fn};
use libp2p::{
    core::{Endpoint, muxing::StreamMuxerExt},
    identity::Keypair,
};
use opus_core::Time;

use super::*;
use crate::net::{connections::Connections, layers};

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
    dialler.paths.sample(Time::ZERO, |_, _| ());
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

#[tokio::test]
async fn streams_and_datagrams_reach_their_inboxes() {
    let mut link = connect(&mut ours(), &mut ours(), PortUse::Reuse).await;
    let (sender, receiver) = (
        handle_of(&mut link.outbound).await,
        handle_of(&mut link.inbound).await,
    );
    let frames = receiver.arrivals(Inbox::Frames);
    let tunnel = receiver.arrivals(Inbox::TunnelListener);

    for invalid in [&[][..], &[200, 1], &[Inbox::TunnelDialler as u8, 1]] {
        sender
            .connection
            .send_datagram(invalid.to_vec().into())
            .unwrap();
    }
    assert!(sender.send_datagram(Inbox::TunnelListener, &[7; 100]));
    assert!(!sender.fits_datagram(&[7; 2_000]));

    let mut stream = sender.open(Inbox::Frames, Duration::from_secs(60));
    stream.write_all(&[7; 9_000]).await.unwrap();
    stream.close().await.unwrap();

    for (mut inbox, length) in [(frames, 9_000), (tunnel, 100)] {
        let mut bytes = Vec::new();
        inbox
            .next()
            .await
            .unwrap()
            .read_to_end(&mut bytes)
            .await
            .unwrap();
        assert_eq!(bytes, vec![7; length]);
    }
}

#[tokio::test]
async fn stream_is_reset_at_its_deadline() {
    let mut link = connect(&mut ours(), &mut ours(), PortUse::Reuse).await;
    let (sender, receiver) = (
        handle_of(&mut link.outbound).await,
        handle_of(&mut link.inbound).await,
    );
    let mut frames = receiver.arrivals(Inbox::Frames);

    let mut stream = sender.open(Inbox::Frames, Duration::ZERO);
    stream.write_all(&[7]).await.unwrap();
    let mut arrival = frames.next().await.unwrap();
    stream.write_all(&vec![7; 3 << 20]).await.unwrap();
    stream.close().await.unwrap();

    let error = arrival.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn only_our_transport_has_inboxes() {
    for (mut peer, has_inboxes) in [(ours(), true), (theirs(), false)] {
        let mut link = connect(&mut ours(), &mut peer, PortUse::Reuse).await;
        assert_eq!(
            handle_of(&mut link.outbound).await.has_inboxes(),
            has_inboxes
        );
    }
}

async fn handle_of(muxer: &mut StreamMuxerBox) -> Arc<QuicHandle> {
    let mut substream = poll_fn(|cx| muxer.poll_outbound_unpin(cx)).await.unwrap();

    layers::find(&mut substream).unwrap()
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
        host: None,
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
