//! Carries out the sends and flushes of one program, in the data plane or as direct messages.

use std::{sync::Arc, time::Duration};

use opus_apps::{Delivery, Spec};
use opus_core::{Contact, NodeId, OverlayId};
use opus_ipc::message::{
    Code, Empty, Fault, Flushed, FramesSend, Sent, crowd::BeginFile, stream::ReceiverLine,
};
use opus_model::Class;
use opus_relay::{FlowId, Receipt, ReceiptState};
use opus_runtime::direct::{Channel, Direct, DirectError, FlushMarks};
use opus_site::Role;
use opus_transport::data::{Data, GroupMembers, LISTING_TIMEOUT, SendBatch, SendError, Taken};
use tokio::{sync::oneshot, time::timeout};

use super::parts::OpenMessages;
use crate::service::{ctx::ServiceCtx, flow_ends::Recorder};

/// Wait for an unknown recipient. Its id can reach a program before the list reaches the node.
const RECIPIENT_TIMEOUT: Duration = Duration::from_secs(1);
/// Wait for the permit of a recipient's node, which may have to open a circuit first.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Wait before a client repeats a direct message that was refused for the moment.
const DIRECT_RETRY_MS: u64 = 1_000;

/// Time for which a file awaits its receivers, unless the program names one.
const RECEIVERS_WAIT: Duration = Duration::from_secs(60);

/// The highest flow number.
const FLOW_MAX: u8 = 15;

/// A program that may send.
#[derive(Clone, Debug)]
pub(in crate::service) struct ProgramSender {
    data: Arc<Data>,
    direct: Arc<Direct>,
    /// Present in a complete application.
    recorder: Option<Arc<Recorder>>,
    overlay: OverlayId,
    id: NodeId,
    has_many_senders: bool,
    /// Wait for the recipient of direct messages that reads nothing.
    patience: Duration,
}

impl ProgramSender {
    pub(in crate::service) fn new(
        ctx: &ServiceCtx,
        overlay: OverlayId,
        id: NodeId,
        spec: &Spec,
    ) -> Self {
        let delivery = spec.delivery;
        let delivery = delivery.unwrap_or_else(|| Delivery::default_for(spec.class()));
        Self {
            data: Arc::clone(ctx.handle.data()),
            direct: Arc::clone(&ctx.direct),
            recorder: (spec.class() == Class::Complete)
                .then(|| Arc::new(ctx.flow_ends.recorder(overlay, id))),
            overlay,
            id,
            has_many_senders: spec.has_many_senders(),
            patience: delivery.patience(),
        }
    }

    pub(super) async fn send(
        &self,
        messages: &mut OpenMessages,
        params: &FramesSend,
    ) -> Result<Sent, Fault> {
        let mut batch = SendBatch::of(&params.data);
        batch.last = params.last == Some(true);
        batch.at_once = params.now == Some(true);
        batch.seq = params.seq;
        batch.awaits_listing = self.has_many_senders;
        batch.stream_mark = params.mark;
        batch.marks.more = params.more;
        batch.marks.again = params.again;
        batch.marks.continues = messages.admit(params)?;
        let flow = params.flow.unwrap_or(0);
        let is_recorded = flow == 0 && params.to.is_none();
        let recorder = self.recorder.as_ref().filter(|_| is_recorded);
        if let Some(recorder) = recorder.filter(|it| !it.is_open()) {
            // The stream is on disk before its first frame leaves, or a crash would hide it.
            let empty = SendBatch {
                payloads: &[],
                ..batch
            };
            let next = self.data.send_as(self.flow(0), empty).await;
            if let Some(before) = next.map_err(send_fault)?.seq.checked_sub(1) {
                recorder.on_sent(before, false).await;
            }
        }
        let taken = if let Some(to) = params.to {
            let node = self.node_of(to).await;
            let node = node.inspect_err(|_| messages.forget(to))?;
            self.send_direct(&node, to, flow, batch).await?
        } else {
            let sent = self.data.send_as(self.flow(flow), batch).await;
            sent.map_err(send_fault)?
        };
        messages.record(params, taken.n);
        if let Some(recorder) = recorder.filter(|_| taken.n > 0) {
            let is_end = batch.last && taken.n == params.data.len();
            recorder
                .on_sent(taken.seq + taken.n as u64 - 1, is_end)
                .await;
        }
        Ok(Sent {
            seq: taken.seq,
            n: taken.n as u64,
            attainable: self.data.attainable(self.overlay),
        })
    }

    pub(super) fn begin_file(&self, params: &BeginFile) -> Result<Empty, Fault> {
        let flow = params.flow.unwrap_or(0);
        if flow > FLOW_MAX {
            let msg = format!("flow {flow} does not exist; use 0 to {FLOW_MAX}");
            return Err(Fault::new(Code::BadRequest, msg));
        }

        let receivers = params
            .receivers
            .unwrap_or(0)
            .try_into()
            .unwrap_or(usize::MAX);
        let wait = params.wait_ms.map_or(RECEIVERS_WAIT, Duration::from_millis);
        self.data
            .begin_file(self.flow(flow), params.bytes, receivers, wait);
        Ok(Empty {})
    }

    /// Notes the position of `flow`. The result waits until the frames up to there have arrived,
    /// and the direct messages up to `marks`.
    pub(super) fn flush(
        &self,
        flow: u8,
        marks: oneshot::Receiver<FlushMarks>,
    ) -> impl Future<Output = Result<Flushed, Fault>> + use<> {
        let (sender, flow) = (self.clone(), self.flow(flow));
        let position = self.data.last_sent(flow);
        async move {
            if let Some(seq) = position {
                let stable = sender.data.wait_until_stable(flow, seq).await;
                stable.map_err(send_fault)?;
            }
            if let Ok(marks) = marks.await {
                sender.direct.flush(&marks, sender.patience).await;
            }

            Ok(summarise(&sender.data.receipts(flow)))
        }
    }

    /// The position of the direct messages that were sent so far.
    pub(super) fn direct_marks(&self) -> FlushMarks {
        self.direct.marks(self.overlay, self.id)
    }

    const fn flow(&self, flow: u8) -> FlowId {
        FlowId {
            overlay: self.overlay,
            source: self.id,
            flow,
        }
    }

    async fn send_direct(
        &self,
        node: &Contact,
        to: NodeId,
        flow: u8,
        batch: SendBatch<'_>,
    ) -> Result<Taken, Fault> {
        let channel = Channel {
            overlay: self.overlay,
            from: self.id,
            to,
            flow,
        };
        let sent = self.direct.send(node, channel, batch, self.patience).await;
        sent.map_err(|error| {
            let msg = error.to_string();
            match error {
                DirectError::Unreachable => {
                    Fault::new(Code::Unavailable, msg).retry_ms(DIRECT_RETRY_MS)
                }
                DirectError::Stalled => Fault::new(Code::Busy, msg).retry_ms(DIRECT_RETRY_MS),
            }
        })
    }

    /// The node of the member `to`.
    async fn node_of(&self, to: NodeId) -> Result<Contact, Fault> {
        if !self.has_many_senders {
            let msg = "only applications with many senders send to one member; leave out `to`";
            return Err(Fault::new(Code::BadRequest, msg));
        }
        let lists = self.data.members();
        let synced = lists.wait_for(self.overlay, |group| group.is_synced().then_some(()));
        let synced = timeout(LISTING_TIMEOUT, synced).await;
        synced.map_err(|_| send_fault(SendError::Unlisted))?;
        let lookup = |group: &GroupMembers| match group.sender(to) {
            Some(member) => Some(Some((member.role, member.node.clone()))),
            None => group.has_departed(to).then_some(None),
        };
        match timeout(RECIPIENT_TIMEOUT, lists.wait_for(self.overlay, lookup)).await {
            Ok(Some((Role::Peer, node))) => self.check_audience(to).await.map(|()| node),
            Ok(Some((Role::Source | Role::Sink, _))) => {
                let msg = "this member only sends; a direct message needs a peer";
                Err(Fault::new(Code::BadRequest, msg))
            }
            Ok(None) | Err(_) => Err(no_such_peer()),
        }
    }

    /// Refuses a recipient outside the audience, since direct messages have no seal.
    async fn check_audience(&self, to: NodeId) -> Result<(), Fault> {
        let decided = |group: &GroupMembers| match group.sender(to) {
            Some(member) => member.is_in_audience.then_some(Ok(())),
            None => Some(Err(no_such_peer())),
        };

        let lists = self.data.members();
        let verdict = timeout(PERMIT_TIMEOUT, lists.wait_for(self.overlay, decided)).await;
        verdict.unwrap_or_else(|_| {
            let msg = "this member's node has not shown that it may receive; ask the owner to add \
                       it to the audience";
            Err(Fault::new(Code::Denied, msg))
        })
    }
}

fn summarise(receipts: &[Receipt]) -> Flushed {
    let behind = receipts
        .iter()
        .filter(|receipt| receipt.state.is_left_behind());
    let line = |receipt: &Receipt| {
        // Another member states the id, which may be no key.
        let node = opus_apps::PeerName(receipt.node()?).to_string();
        Some(ReceiverLine::new(
            node,
            receipt.state == ReceiptState::Whole,
        ))
    };

    let mut flushed = Flushed::default();
    flushed.left_behind = behind.map(|receipt| receipt.seq).max();
    flushed.receivers = receipts.iter().filter_map(line).collect();
    flushed
}

fn no_such_peer() -> Fault {
    let msg = "no peer of the application has this id; membership.watch lists them";
    Fault::new(Code::NotFound, msg)
}

fn send_fault(error: SendError) -> Fault {
    match error {
        // The data plane drops a source just before the end of its attachment is reported.
        SendError::NotSource => Fault::new(Code::Unavailable, error.to_string()),
        SendError::Unlisted => Fault::new(Code::Busy, error.to_string()).retry_ms(10_000),
        SendError::TooLarge => Fault::new(Code::TooLarge, error.to_string()),
        SendError::Unreadable => Fault::new(Code::Internal, error.to_string()),
    }
}
