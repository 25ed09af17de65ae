//! Sealed payloads through a node that reads, changes and replays what it carries.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use opus_core::NodeId;
use opus_ipc::{
    client::Attachment,
    message::*,
    seal::SharedKey,
    serve::{Conn, Peer, Request, Server, Service},
};

use crate::desk::{about, connect};

const SOURCE: NodeId = NodeId([1; 32]);
/// A node that has been started three times.
const FIRST: u64 = (3 << 40) + 1;

/// A node that one program sends to and another receives from.
#[derive(Debug, Default)]
struct Carrier {
    /// The frames as the node received them.
    frames: Mutex<Vec<Frame>>,
}

impl Carrier {
    fn take(&self, params: FramesSend) -> Sent {
        let mut frames = self.frames.lock().unwrap();
        let next = frames.last().map_or(FIRST, |frame| frame.seq + 1);
        let is_next = params.seq.is_none_or(|seq| seq == next);
        let taken = if is_next { params.data } else { Vec::new() };
        let n = taken.len() as u64;
        let frame = |(data, seq)| Frame {
            src: SOURCE,
            seq,
            flags: 0,
            data,
        };
        frames.extend(taken.into_iter().zip(next..).map(frame));
        Sent {
            seq: next,
            n,
            attainable: None,
        }
    }
}

impl Service for Carrier {
    fn call(&self, _: &Arc<Conn>, request: Request) {
        match request {
            Request::AppAttach(params, reply) => reply.ok(&Attached {
                att: 1,
                app: params.app,
                node: "12D3KooWtest".to_owned(),
                id: SOURCE,
                lease: Lease::edge(vec![1]),
            }),
            Request::FramesSend(params, reply) => reply.ok(&self.take(params)),
            Request::FramesRecv(_, sink) => {
                let frames = self.frames.lock().unwrap().clone();
                tokio::spawn(async move {
                    for frame in &frames {
                        sink.send(frame).await.unwrap();
                    }
                    sink.finish();
                });
            }
            other => other.refuse(Fault::new(Code::Unsupported, "it carries frames only")),
        }
    }
}

async fn attached(carrier: &Arc<Carrier>, role: As, secret: u8) -> Attachment {
    let server = Server::new(Arc::clone(carrier) as Arc<dyn Service>, about());
    let params = AppAttach {
        app: "secret".to_owned(),
        role,
        lease: None,
        ports: None,
        resume: None,
    };
    let client = connect(&server, Peer::app()).await;
    let attachment = client.attach(params).await.unwrap();
    attachment.sealed(Arc::new(SharedKey::new(&[secret; 32])))
}

/// Returns the payloads that a sink with `secret` reads, and the number of rejected frames.
async fn read(carrier: &Arc<Carrier>, secret: u8) -> (Vec<Bytes>, u64) {
    let sink = attached(carrier, As::Sink, secret).await;
    let mut frames = sink.frames(Some(0), 64);
    let mut read = Vec::new();
    while let Some(frame) = frames.next().await {
        read.push(frame.unwrap().data);
    }
    drop(frames);
    (read, sink.refused())
}

async fn sent(payloads: &[&'static str]) -> Arc<Carrier> {
    let carrier = Arc::new(Carrier::default());
    let source = attached(&carrier, As::Source, 7).await;
    for payload in payloads {
        let data = vec![Bytes::from_static(payload.as_bytes()); 2];
        let sent = source.send(data, false).await.unwrap();
        assert_eq!(sent.n, 2);
    }
    carrier
}

#[tokio::test(start_paused = true)]
async fn only_the_ends_see_plaintext() {
    let carrier = sent(&["buy nothing", "sell all"]).await;
    for frame in carrier.frames.lock().unwrap().iter() {
        let shown = |word: &[u8]| frame.data.windows(word.len()).any(|at| at == word);
        assert!(!shown(b"buy") && !shown(b"sell"), "{frame:?}");
    }
    let said = ["buy nothing", "buy nothing", "sell all", "sell all"];
    assert_eq!(read(&carrier, 7).await, (said.map(Bytes::from).to_vec(), 0));
    assert_eq!(read(&carrier, 8).await, (Vec::new(), 4), "another secret");
}

#[tokio::test(start_paused = true)]
async fn rejects_and_counts_modified_or_replayed_frames() {
    let carrier = sent(&["one", "two"]).await;
    {
        let mut frames = carrier.frames.lock().unwrap();
        let mut changed = frames[1].data.to_vec();
        changed[30] ^= 1;
        frames[1].data = changed.into();
        let replayed = Frame {
            seq: FIRST + 4,
            ..frames[0].clone()
        };
        frames.push(replayed);
    }
    let said = ["one", "two", "two"].map(Bytes::from).to_vec();
    assert_eq!(read(&carrier, 7).await, (said, 2));
}

#[tokio::test(start_paused = true)]
async fn source_reseals_after_sequence_mismatch() {
    let carrier = Arc::new(Carrier::default());
    let (one, other) = (
        attached(&carrier, As::Source, 7).await,
        attached(&carrier, As::Source, 7).await,
    );
    for round in 0..4_u8 {
        for source in [&one, &other] {
            let data = vec![Bytes::copy_from_slice(&[round])];
            source.send(data, false).await.unwrap();
        }
    }
    let (read, refused) = read(&carrier, 7).await;
    assert_eq!((read.len(), refused), (8, 0));
}

#[tokio::test(start_paused = true)]
async fn sealed_frames_are_received_by_flow() {
    let carrier = sent(&["one"]).await;
    let sink = attached(&carrier, As::Sink, 7).await;
    let refused = sink.frames(None, 64).next().await.unwrap().unwrap_err();
    assert_eq!(refused.fault().unwrap().code, Code::BadRequest);
}
