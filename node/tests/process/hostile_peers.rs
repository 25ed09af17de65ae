//! A peer negotiates each protocol and then violates it. The node stays up with bounded memory, and
//! an honest peer still receives all frames.

use std::{pin::Pin, task::Poll};

use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::{
    Multiaddr, Transport,
    core::{
        Endpoint,
        muxing::{StreamMuxerBox, StreamMuxerExt, SubstreamBox},
        transport::{DialOpts, PortUse},
    },
    identity, tcp,
};
use opus_core::protocol;
use opus_transport::net::transport::secure;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use super::bench::{Bench, ends, noise};

/// Maximum memory growth of the node under all attacks, bytes.
const GROWTH_MAX: u64 = 64 << 20;

/// Our protocols, then libp2p's. The test asserts that the node supports each of them.
const PROTOCOLS: [&str; 8] = [
    protocol!("probe"),
    protocol!("overlay"),
    protocol!("site"),
    protocol!("frames"),
    protocol!("kad/main"),
    "/ipfs/id/1.0.0",
    "/ipfs/id/push/1.0.0",
    "/ipfs/ping/1.0.0",
];

/// Streams opened by [`Attack::ManyStreams`]; the node allows 128 on a connection.
const STREAMS: usize = 200;

/// The misbehaviour on a stream after its protocol is negotiated.
#[derive(Clone, Copy, Debug)]
enum Attack {
    Noise,
    /// A length of all ones, as varint and in each byte order, followed by a large body.
    HugeLength,
    /// A valid length, and an item that announces 2^63 entries.
    Bomb,
    /// A length, half of the announced bytes, then end of stream.
    Half,
    Nothing,
    ManyStreams,
}

impl Attack {
    const ALL: [Self; 6] = [
        Self::Noise,
        Self::HugeLength,
        Self::Bomb,
        Self::Half,
        Self::Nothing,
        Self::ManyStreams,
    ];

    fn bytes(self) -> Vec<u8> {
        match self {
            Self::Noise | Self::ManyStreams => noise(64 << 10),
            Self::HugeLength => [vec![0xff; 16], vec![0x41; 1 << 20]].concat(),
            Self::Bomb => [
                &[12, 0x9b, 0x7f],
                [0xff; 7].as_slice(),
                &[0, 0, 0],
                &[0x81; 4096],
            ]
            .concat(),
            Self::Half => [[100, 0, 0, 0].as_slice(), &[0x80; 46]].concat(),
            Self::Nothing => Vec::new(),
        }
    }
}

/// A raw connection without any protocol handlers.
struct Attacker {
    opens: mpsc::Sender<oneshot::Sender<SubstreamBox>>,
}

impl Attacker {
    async fn connect(number: u8, to: &Multiaddr) -> Self {
        let keypair = identity::Keypair::ed25519_from_bytes([number; 32]).unwrap();
        let tcp = tcp::tokio::Transport::new(tcp::Config::default());
        let opts = DialOpts {
            role: Endpoint::Dialer,
            port_use: PortUse::New,
        };
        let dial = secure(tcp, &keypair)
            .unwrap()
            .dial(to.clone(), opts)
            .unwrap();
        let (_, muxer) = ends("a connection", dial).await.unwrap();
        let (opens, asked) = mpsc::channel(1);
        tokio::spawn(drive(muxer, asked));
        Self { opens }
    }

    /// Opens a stream and negotiates `protocol`. `None`: the node has disconnected this peer.
    async fn stream(&self, protocol: &str) -> Option<SubstreamBox> {
        let (give, given) = oneshot::channel();
        self.opens.send(give).await.ok()?;
        let mut stream = given.await.ok()?;
        let hello = [
            multistream_line("/multistream/1.0.0"),
            multistream_line(protocol),
        ]
        .concat();
        stream.write_all(&hello).await.ok()?;
        stream.flush().await.ok()?;
        let mut answer = vec![0; hello.len()];
        stream.read_exact(&mut answer).await.ok()?;
        assert_eq!(answer, hello, "the node does not speak {protocol}");
        Some(stream)
    }

    /// Opens streams and sends the bytes of `trick`. Tasks in `tasks` keep the streams open, so
    /// unread bytes stay buffered.
    async fn attack(&self, protocol: &str, attack: Attack, tasks: &mut JoinSet<()>) {
        let count = if matches!(attack, Attack::ManyStreams) {
            STREAMS
        } else {
            1
        };
        for _ in 0..count {
            let Some(mut stream) = self.stream(protocol).await else {
                return;
            };
            tasks.spawn(async move {
                // The node may reset the stream, which is correct.
                drop(stream.write_all(&attack.bytes()).await);
                drop(stream.flush().await);
                if matches!(attack, Attack::Half) {
                    drop(stream.close().await);
                }
                std::future::pending::<()>().await;
            });
        }
    }
}

/// Encodes a multistream-select message.
fn multistream_line(text: &str) -> Vec<u8> {
    let length = u8::try_from(text.len() + 1).unwrap();
    assert!(length < 128, "one byte of varint");
    [&[length], text.as_bytes(), b"\n"].concat()
}

/// Drives a connection: opens streams on request, and accepts the node's without replying.
async fn drive(
    mut muxer: StreamMuxerBox,
    mut asked: mpsc::Receiver<oneshot::Sender<SubstreamBox>>,
) {
    let mut silent = Vec::new();
    let mut next = None;
    std::future::poll_fn(|cx| {
        loop {
            if let Poll::Ready(Err(_)) = muxer.poll_unpin(cx) {
                return Poll::Ready(());
            }
            match muxer.poll_inbound_unpin(cx) {
                Poll::Ready(Ok(stream)) => {
                    silent.push(stream);
                    continue;
                }
                Poll::Ready(Err(_)) => return Poll::Ready(()),
                Poll::Pending => {}
            }
            if next.is_none() {
                match asked.poll_recv(cx) {
                    Poll::Ready(None) => return Poll::Ready(()),
                    Poll::Ready(asked) => next = asked,
                    Poll::Pending => return Poll::Pending,
                }
            }
            match Pin::new(&mut muxer).poll_outbound_unpin(cx) {
                Poll::Ready(Ok(stream)) => {
                    let give: oneshot::Sender<_> = next.take().unwrap();
                    drop(give.send(stream));
                }
                Poll::Ready(Err(_)) => return Poll::Ready(()),
                Poll::Pending => return Poll::Pending,
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn protocol_violations_do_not_affect_honest_peers() {
    let bench = Bench::new();
    let [target, honest] = bench
        .nodes(["target", "honest"], "--set kademlia=server")
        .await;
    bench.deploy_film("target").await;
    let transfer = || bench.transfer("target", "honest", 12 << 20);
    transfer().await;
    let before = target.rss();
    let address: Multiaddr = target.address("/tcp/").await.parse().unwrap();
    let address = opus_transport::net::addr::without_peer(address);
    let mut number = 0;
    for attack in Attack::ALL {
        // The attackers of one round keep their streams open until all protocols are covered.
        let (mut attackers, mut tasks) = (Vec::new(), JoinSet::new());
        let attacking = async {
            for protocol in PROTOCOLS {
                number += 1;
                let attacker = Attacker::connect(number, &address).await;
                ends(protocol, attacker.attack(protocol, attack, &mut tasks)).await;
                attackers.push(attacker);
            }
        };
        tokio::join!(attacking, transfer());
        let grown = target.rss().saturating_sub(before);
        assert!(grown < GROWTH_MAX, "{attack:?}: {grown} bytes more");
    }
    transfer().await;
    let log = target.log() + &honest.log();
    assert!(!log.contains("panicked"), "{log}");
}
