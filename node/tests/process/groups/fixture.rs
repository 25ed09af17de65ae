//! Connected nodes, and programs that use the socket protocol without the client's conveniences.

use std::collections::BTreeMap;

use bytes::Bytes;
use opus_core::NodeId;
use opus_ipc::{
    client::{CallError, Client, Items},
    message::{
        AppDetach, As, AttachParams, Attached, Code, Frame, FramesFlush, FramesRecv, FramesSend,
        Member, MemberEvent, MemberState, MembershipWatch, OverlayShow, Sent,
    },
};

use crate::bench::{Bench, Node, ends, eventually};

/// Nodes that know each other, and one application.
pub(crate) struct Network {
    pub(crate) nodes: Vec<Node>,
    /// The application's full name.
    pub(crate) app: String,
    pub(crate) bench: Bench,
}

impl Network {
    /// Starts `count` nodes and deploys an application. `tables` is the rest of its spec.
    pub(crate) async fn start(count: usize, kind: &str, tables: &str) -> Self {
        let bench = Bench::new();
        let mut network = Self {
            nodes: vec![bench.local("n0", "").await],
            app: bench.deploy("n0", "app", kind, tables).await,
            bench,
        };
        for _ in 1..count {
            network.add().await;
        }
        network
    }

    async fn add(&mut self) {
        let name = format!("n{}", self.nodes.len());
        let node = self.bench.join(&name, &self.nodes[0], "").await;
        self.nodes.push(node);
    }

    /// The node with the most children, apart from the root.
    pub(crate) async fn busiest_member(&self) -> usize {
        let app = self.app.clone();
        let show = OverlayShow { app };
        let mut children = Vec::new();
        for node in 1..self.nodes.len() {
            let view = self.connect(node).await.call(&show).await.unwrap();
            children.push((view.place.children.len(), node));
        }
        children.into_iter().max().unwrap().1
    }

    pub(crate) fn params(&self, role: As) -> AttachParams {
        AttachParams::new(&self.app, role)
    }

    pub(crate) async fn connect(&self, node: usize) -> Client {
        self.nodes[node].connect("test").await
    }

    pub(crate) async fn attach(&self, node: usize, role: As) -> Program {
        self.attach_with(node, &self.params(role)).await.unwrap()
    }

    /// Attaches a program, once its node has the spec.
    pub(crate) async fn attach_with(
        &self,
        node: usize,
        params: &AttachParams,
    ) -> Result<Program, CallError> {
        let client = self.connect(node).await;
        let attached = eventually("the attachment", async || {
            let result = client.call(params).await;
            (code(&result) != Some(Code::NotFound)).then_some(result)
        });
        let Attached { att, id, .. } = attached.await?;
        Ok(Program { client, att, id })
    }
}

/// The code of a refusal.
pub(crate) fn code<T>(result: &Result<T, CallError>) -> Option<Code> {
    Some(result.as_ref().err()?.fault()?.code)
}

/// A payload of `bytes` that begins with `number`.
pub(crate) fn numbered(number: u64, bytes: usize) -> Bytes {
    let mut payload = number.to_be_bytes().to_vec();
    payload.resize(bytes.max(8), 0);
    payload.into()
}

pub(crate) fn number(frame: &Frame) -> u64 {
    u64::from_be_bytes(*frame.data.first_chunk().unwrap())
}

/// One attachment on a connection of its own.
pub(crate) struct Program {
    pub(crate) client: Client,
    pub(crate) att: u64,
    pub(crate) id: NodeId,
}

impl Program {
    /// Sends one frame, with the parameters that `change` sets.
    pub(crate) async fn send_with(
        &self,
        data: impl Into<Bytes>,
        change: impl FnOnce(&mut FramesSend),
    ) -> Result<Sent, CallError> {
        let mut params = FramesSend::of(self.att, vec![data.into()], false);
        change(&mut params);
        ends("a send", self.client.call(&params)).await
    }

    pub(crate) async fn send(&self, data: impl Into<Bytes>) -> Sent {
        self.send_with(data, |_| {}).await.unwrap()
    }

    pub(crate) async fn send_to(&self, to: NodeId, data: Bytes) -> Result<Sent, CallError> {
        self.send_with(data, |params| params.to = Some(to)).await
    }

    pub(crate) async fn flush(&self) {
        let (att, flow) = (self.att, None);
        let flush = FramesFlush { att, flow };
        ends("a flush", self.client.call(&flush)).await.unwrap();
    }

    pub(crate) async fn detach(self) {
        let detach = AppDetach { att: self.att };
        self.client.call(&detach).await.unwrap();
    }

    /// Starts receiving. Until then, the program reads nothing.
    pub(crate) async fn frames(&self) -> Inbox {
        let recv = FramesRecv {
            att: self.att,
            flow: None,
            credit: Some(16),
        };
        Inbox(self.client.watch(&recv).await.unwrap())
    }

    /// Watches the members until the list is complete and `is_expected`.
    pub(crate) async fn members(&self, is_expected: impl Fn(&Members) -> bool) -> Members {
        let params = MembershipWatch { att: self.att };
        let mut items = self.client.watch(&params).await.unwrap();
        let (mut members, mut is_synced) = (Members::default(), false);
        while !(is_synced && is_expected(&members)) {
            match ends("a member", items.next()).await.unwrap().unwrap() {
                MemberEvent::Member(member) => {
                    let list = if member.role == As::Sink {
                        &mut members.sinks
                    } else {
                        &mut members.senders
                    };
                    if member.state == MemberState::Joined {
                        list.insert(member.id, member);
                    } else {
                        list.remove(&member.id);
                    }
                }
                MemberEvent::Synced { sinks } => (is_synced, members.sink_count) = (true, sinks),
            }
        }
        members
    }
}

/// The members that have joined.
#[derive(Debug, Default)]
pub(crate) struct Members {
    pub(crate) senders: BTreeMap<NodeId, Member>,
    pub(crate) sinks: BTreeMap<NodeId, Member>,
    pub(crate) sink_count: Option<u64>,
}

/// The frames of a program.
pub(crate) struct Inbox(Items<Frame>);

impl Inbox {
    pub(crate) async fn next(&mut self) -> Frame {
        ends("a frame", self.0.next()).await.unwrap().unwrap()
    }

    pub(crate) async fn take(&mut self, count: usize) -> Vec<Frame> {
        let mut frames = Vec::new();
        while frames.len() < count {
            frames.push(self.next().await);
        }
        frames
    }

    /// The frames up to and including the one with the number `last`.
    pub(crate) async fn until(&mut self, last: u64) -> Vec<Frame> {
        let mut frames = Vec::new();
        while frames.last().is_none_or(|frame| number(frame) != last) {
            frames.push(self.next().await);
        }
        frames
    }
}

/// Asserts that `frames` have exactly these numbers, and report no gap.
#[track_caller]
pub(crate) fn assert_gapless(frames: &[Frame], numbers: std::ops::Range<u64>) {
    let received: Vec<u64> = frames.iter().map(number).collect();
    assert_eq!(received, numbers.collect::<Vec<_>>());
    assert!(frames.iter().all(|frame| frame.flags & Frame::LOST == 0));
}

/// The frames of one sender.
pub(crate) fn of_sender(frames: &[Frame], sender: NodeId) -> Vec<Frame> {
    let own = frames.iter().filter(|frame| frame.src == sender);
    own.cloned().collect()
}
