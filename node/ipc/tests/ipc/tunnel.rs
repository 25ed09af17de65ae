//! Tunnels: the handover of a connection, and the blocks that follow.

use std::{io::ErrorKind, sync::Arc};

use bytes::BytesMut;
use opus_ipc::{
    client::Client,
    message::*,
    serve::{Budget, Config, Conn, Peer, Request, Roles, Server, Service},
    tunnel::{BlockReader, BlockWriter, Tunnel},
};
use proptest::{collection::vec, prelude::*};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    net::UnixListener,
};

use crate::desk::{about, connect};

/// Port 7 greets and echoes, port 9 greets and cuts the tunnel, and no other port exists.
#[derive(Debug)]
struct Echo;

impl Service for Echo {
    fn call(&self, _: &Arc<Conn>, request: Request) {
        let Request::TunnelOpen(TunnelParams { app, port, .. }, reply) = request else {
            return;
        };
        if !matches!(port, Some(7 | 9)) {
            return reply.err(Fault::new(Code::NotFound, "no such port"));
        }
        tokio::spawn(async move {
            let node = about().node;
            let tunnel = reply.accept(&TunnelOpened { app, node }).await.unwrap();
            let (mut reader, mut writer) = tunnel.split();
            writer.write_all(b"hi ").await.unwrap();
            if port == Some(7) && tokio::io::copy(&mut reader, &mut writer).await.is_ok() {
                writer.shutdown().await.unwrap();
            }
        });
    }
}

/// A server with room for one client, and one request for a tunnel.
fn server() -> Server {
    let config = Config {
        connections_max: 2,
        ..Config::default()
    };
    Server::with(Arc::new(Echo), about(), config, Budget::default())
}

fn request(port: u16) -> TunnelOpen {
    TunnelOpen {
        app: "echo".to_owned(),
        port: Some(port),
        proto: None,
    }
}

async fn exercise(client: &Client) {
    let mut tunnels = Vec::new();
    for _ in 0..3 {
        let (_, mut tunnel) = client.tunnel(&request(7)).await.unwrap();
        tunnel.read_exact(&mut [0; 3]).await.unwrap();
        tunnels.push(tunnel);
    }
    let data: Vec<u8> = (0..=250).cycle().take(3 << 20).collect();
    let (mut reader, mut writer) = tunnels.remove(0).split();
    let mut echoed = Vec::new();
    let write = async {
        writer.write_all(&data).await?;
        writer.shutdown().await
    };
    tokio::try_join!(write, reader.read_to_end(&mut echoed)).unwrap();
    assert!(echoed == data);

    let (_, mut cut) = client.tunnel(&request(9)).await.unwrap();
    let mut before = Vec::new();
    let error = cut.read_to_end(&mut before).await.unwrap_err();
    assert_eq!(
        (&*before, error.kind()),
        (&b"hi "[..], ErrorKind::ConnectionReset)
    );
}

#[tokio::test]
async fn tunnel_over_a_socket_echoes_and_tells_cut_from_end() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move { server().accept(listener, Roles::of_this_machine()).await });
    let client = Client::connect(&[path], "test").await.unwrap();
    exercise(&client).await;

    let (_, tunnel) = client.tunnel(&request(7)).await.unwrap();
    let (socket, buffered) = tunnel.into_raw().unwrap();
    let mut greeting = [0; 7];
    let mut raw = buffered.chain(socket);
    raw.read_exact(&mut greeting).await.unwrap();
    assert_eq!(&greeting, b"\0\0\0\x03hi ");
}

#[tokio::test(start_paused = true)]
async fn tunnel_within_the_process_echoes_and_tells_cut_from_end() {
    let client = connect(&server(), Peer::app()).await;
    exercise(&client).await;
    let (_, tunnel) = client.tunnel(&request(7)).await.unwrap();
    assert!(tunnel.into_raw().is_err());
    let refused = client.tunnel(&request(8)).await.unwrap_err();
    assert_eq!(refused.fault().unwrap().code, Code::NotFound);
}

#[tokio::test]
async fn rejects_oversized_datagrams() {
    let mut reader = BlockReader::new(&[0, 1, 0, 0][..]);
    assert_eq!(
        reader.datagram().await.unwrap_err().kind(),
        ErrorKind::InvalidData
    );
    let mut writer = BlockWriter::new(Vec::new());
    let error = writer.datagram(&vec![0; 65_536]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
}

#[tokio::test]
async fn every_truncation_is_a_cut() {
    let wire = b"\0\0\0\x02ab\0\0\0\x01c\0\0\0\0";
    for length in 0..=wire.len() {
        let read = BlockReader::new(&wire[..length])
            .read_to_end(&mut Vec::new())
            .await;
        let expected = (length == wire.len()).then_some(3);
        assert_eq!(
            read.map_err(|it| it.kind()),
            expected.ok_or(ErrorKind::ConnectionReset)
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn datagrams_keep_their_boundaries_through_any_pipe(
        datagrams in vec(vec(any::<u8>(), 0..300), 0..8),
        pipe in 1..40_usize,
    ) {
        let (ours, theirs) = duplex(pipe);
        let (_, mut writer) = Tunnel::new(ours, BytesMut::new()).split();
        let (mut reader, _) = Tunnel::new(theirs, BytesMut::new()).split();
        let write = async {
            for datagram in &datagrams {
                writer.datagram(datagram).await.unwrap();
            }
            writer.shutdown().await.unwrap();
        };
        let read = async {
            for datagram in datagrams.iter().filter(|datagram| !datagram.is_empty()) {
                assert_eq!(reader.datagram().await.unwrap().unwrap(), datagram);
            }
            assert_eq!(reader.datagram().await.unwrap(), None);
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async { tokio::join!(write, read) });
    }
}
