//! Connects programs to a node's data plane through `opus-ipc/1` over a Unix socket.
//!
//! The node's own service needs a deployed application and a formed overlay, whereas this one
//! starts out attached. Frames take the same path: they are queued in call order and acknowledged
//! once written to the program's socket.

use std::{collections::VecDeque, sync::Arc};

use anyhow::{Context, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use opus_core::{NodeId, OverlayId};
use opus_ipc::{
    client::{Answer, Client, Items},
    message::{Code, Fault, Frame, FramesRecv, FramesSend, Sent},
    serve::{About, Conn, Peer, Reply, Request, Server, Service, Sink},
};
use opus_transport::data::{Data, Deliveries, SendBatch};
use tokio::{net::UnixStream, sync::mpsc, task::unconstrained};

use super::line::{Publisher, Subscriber};

/// Maximum frames in flight to the subscriber.
const CREDIT: u64 = 1_024;
/// Maximum queued calls, as in the node's own service.
const CALLS_MAX: usize = 64;
/// Maximum calls that the publisher pipelines.
const CALLS_AHEAD: usize = 32;

/// The parts of a node that serve a program.
pub(super) struct DataPlane {
    pub(super) data: Arc<Data>,
    /// The node's runtime.
    pub(super) runtime: tokio::runtime::Handle,
    pub(super) me: NodeId,
    pub(super) overlay: OverlayId,
    pub(super) sink: u32,
}

struct Attached {
    plane: DataPlane,
    sends: mpsc::Sender<(FramesSend, Reply<Sent>)>,
}

impl Service for Attached {
    #[expect(clippy::wildcard_enum_match_arm, reason = "nothing else is asked here")]
    fn call(&self, _: &Arc<Conn>, request: Request) {
        match request {
            Request::FramesSend(params, reply) => {
                if let Err(error) = self.sends.try_send((params, reply)) {
                    let (_, reply) = error.into_inner();
                    reply.err(Fault::new(Code::Quota, "too many sends wait"));
                }
            }
            Request::FramesRecv(_, sink) => match self.plane.data.deliveries(self.plane.sink) {
                Some(deliveries) => drop(self.plane.runtime.spawn(deliver(deliveries, sink))),
                None => sink.err(Fault::new(Code::NotFound, "no program receives here")),
            },
            other => other.refuse(Fault::new(Code::Unsupported, "only frames pass here")),
        }
    }
}

async fn deliver(deliveries: Deliveries, sink: Sink<Frame>) {
    while let Ok(credit) = sink.ready().await {
        let Some(batch) = deliveries.next(credit).await else {
            return;
        };
        let frames = batch.iter().map(|delivery| Frame {
            src: delivery.flow.source,
            seq: delivery.seq,
            flags: 0,
            data: delivery.data.clone(),
        });
        let sent = sink.try_send_many(frames.clone());
        for frame in frames.skip(sent) {
            if sink.send(&frame).await.is_err() {
                return;
            }
        }
        if sink.flushed().await.is_err() {
            return;
        }
    }
}

/// A program that is connected to `plane`.
async fn program(plane: DataPlane) -> anyhow::Result<Client> {
    let about = About {
        node: "bench".to_owned(),
        id: plane.me,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        network: "main".to_owned(),
    };
    let (data, overlay, runtime) = (
        Arc::clone(&plane.data),
        plane.overlay,
        plane.runtime.clone(),
    );
    let (sends, mut queue) = mpsc::channel::<(FramesSend, Reply<Sent>)>(CALLS_MAX);
    runtime.spawn(async move {
        while let Some((params, reply)) = queue.recv().await {
            let taken = data.send(overlay, 0, SendBatch::of(&params.data)).await;
            if queue.is_empty() {
                // As in the node's own service, the frames leave before the reply.
                tokio::task::yield_now().await;
            }
            reply.end(match taken {
                Ok(taken) => Ok(Sent {
                    seq: taken.seq,
                    n: taken.n as u64,
                    attainable: None,
                }),
                Err(error) => Err(Fault::new(Code::Denied, error.to_string())),
            });
        }
    });
    let server = Server::new(Arc::new(Attached { plane, sends }), about);
    let (ours, theirs) = UnixStream::pair()?;
    let theirs = theirs.into_std()?;
    runtime.spawn(async move {
        // A socket is bound to the runtime that registered it, so move this one to the node's.
        if let Ok(theirs) = UnixStream::from_std(theirs) {
            server.serve(theirs, Peer::admin()).await;
        }
    });
    Ok(Client::over(ours, "bench").await?)
}

/// The publisher. It pipelines calls, and late replies provide back-pressure.
struct Source {
    client: Client,
    /// Pending calls and their frame counts, oldest first.
    ahead: VecDeque<(Answer<Sent>, u64)>,
}

struct Receiver {
    frames: Items<Frame>,
}

pub(super) async fn publisher(plane: DataPlane) -> anyhow::Result<impl Publisher> {
    let client = program(plane).await?;
    let ahead = VecDeque::new();
    Ok(Source { client, ahead })
}

pub(super) async fn subscriber(plane: DataPlane) -> anyhow::Result<impl Subscriber> {
    let client = program(plane).await?;
    let params = FramesRecv {
        att: 1,
        flow: None,
        credit: Some(CREDIT),
    };
    let frames = client.watch(&params).await?;
    Ok(Receiver { frames })
}

#[async_trait]
impl Publisher for Source {
    async fn publish(&mut self, payloads: &[Bytes]) -> anyhow::Result<()> {
        let frames = FramesSend::of(1, payloads.to_vec(), false);
        let count = payloads.len() as u64;
        self.ahead
            .push_back((self.client.begin(&frames).await?, count));
        while self.ahead.len() > CALLS_AHEAD {
            if let Some((oldest, count)) = self.ahead.pop_front() {
                ensure!(oldest.wait().await?.n == count, "the node took too few");
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Subscriber for Receiver {
    async fn next(&mut self, payloads: &mut Vec<Bytes>) -> anyhow::Result<()> {
        let frame = self.frames.next().await.context("the stream ended")??;
        payloads.push(frame.data);
        // Like the clients of the other systems, return all frames that have arrived.
        while let Some(frame) = unconstrained(self.frames.next()).now_or_never() {
            payloads.push(frame.context("the stream ended")??.data);
        }
        Ok(())
    }
}
