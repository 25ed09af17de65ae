//! The send queues of a program, which keep its frames in the order of its calls.
//!
//! Frames to the group and direct messages have a queue each, so that an unreachable member does
//! not delay the group. A flush notes its position in both, and then waits outside them.

mod parts;
mod sender;

use std::sync::Arc;

use opus_ipc::{
    message::{Code, Empty, Fault, Flushed, FramesFlush, FramesSend, Sent, crowd::BeginFile},
    serve::Reply,
};
use opus_runtime::direct::FlushMarks;
use opus_site::Ending;
use tokio::sync::{mpsc, oneshot, watch};

use self::parts::OpenMessages;
pub(super) use self::sender::ProgramSender;
use super::faults::ended_because;

/// Maximum number of queued calls, equal to the dispatcher's limit per connection.
const OUTBOX_MAX: usize = 64;

/// A call of a sending program.
#[derive(Debug)]
pub(super) enum Job {
    Send(FramesSend, Reply<Sent>),
    Flush(FramesFlush, Reply<Flushed>),
    BeginFile(BeginFile, Reply<Empty>),
}

/// Sends the frames of one program in the order of its calls. When dropped, it fails the queued
/// calls.
#[derive(Debug)]
pub(super) struct Outbox {
    group: mpsc::Sender<OutboxStep>,
    direct: mpsc::Sender<OutboxStep>,
    /// Set or dropped when the attachment has ended.
    ended: watch::Sender<Option<Ending>>,
}

/// An entry of a queue.
#[derive(Debug)]
enum OutboxStep {
    Send(FramesSend, Reply<Sent>),
    BeginFile(BeginFile, Reply<Empty>),
    /// In the group's queue. The receiver yields the position in the other one.
    Flush(FramesFlush, Reply<Flushed>, oneshot::Receiver<FlushMarks>),
    /// In the queue of direct messages: the place of a flush.
    Mark(oneshot::Sender<FlushMarks>),
}

/// Yields the reason why the attachment ended.
type EndSignal = watch::Receiver<Option<Ending>>;

impl Outbox {
    pub(super) fn open(sender: ProgramSender) -> Self {
        let (ended, end) = watch::channel(None);
        let sender = Arc::new(sender);
        let [group, direct] = [(); 2].map(|()| {
            let (steps, queue) = mpsc::channel(OUTBOX_MAX);
            opus_transport::task::spawn(run(Arc::clone(&sender), queue, end.clone()));
            steps
        });
        Self {
            group,
            direct,
            ended,
        }
    }

    /// Fails all queued calls with the reason why the attachment ended.
    pub(super) fn close(self, why: Ending) {
        self.ended.send_replace(Some(why));
    }

    pub(super) fn push(&self, job: Job) {
        let queued = match job {
            Job::Send(params, reply) if params.to.is_some() => {
                self.direct.try_send(OutboxStep::Send(params, reply))
            }
            Job::Send(params, reply) => self.group.try_send(OutboxStep::Send(params, reply)),
            Job::BeginFile(params, reply) => {
                self.group.try_send(OutboxStep::BeginFile(params, reply))
            }
            Job::Flush(params, reply) => {
                let (mark, marks) = oneshot::channel();
                if self.direct.try_send(OutboxStep::Mark(mark)).is_err() {
                    return reply.err(queue_full());
                }
                self.group.try_send(OutboxStep::Flush(params, reply, marks))
            }
        };
        match queued.map_err(mpsc::error::TrySendError::into_inner) {
            Ok(()) | Err(OutboxStep::Mark(_)) => {}
            Err(OutboxStep::Send(_, reply)) => reply.err(queue_full()),
            Err(OutboxStep::BeginFile(_, reply)) => reply.err(queue_full()),
            Err(OutboxStep::Flush(_, reply, _)) => reply.err(queue_full()),
        }
    }
}

impl Job {
    pub(super) fn refuse(self, fault: Fault) {
        match self {
            Self::Send(_, reply) => reply.err(fault),
            Self::BeginFile(_, reply) => reply.err(fault),
            Self::Flush(_, reply) => reply.err(fault),
        }
    }
}

/// Runs the steps of one queue. Frames that the data plane has accepted stay sent.
async fn run(
    sender: Arc<ProgramSender>,
    mut queue: mpsc::Receiver<OutboxStep>,
    mut end: EndSignal,
) {
    let mut messages = OpenMessages::default();
    while let Some(step) = queue.recv().await {
        match step {
            OutboxStep::Send(params, reply) => tokio::select! {
                // The id of an ended attachment may already belong to another program.
                biased;
                fault = ended(&mut end) => reply.err(fault),
                () = reply.over() => {}
                sent = sender.send(&mut messages, &params) => {
                    if queue.is_empty() {
                        // Let the connections send the frames before the reply is written.
                        tokio::task::yield_now().await;
                    }
                    reply.end(sent);
                }
            },
            OutboxStep::BeginFile(params, reply) => tokio::select! {
                biased;
                fault = ended(&mut end) => reply.err(fault),
                () = reply.over() => {}
                begun = async { sender.begin_file(&params) } => reply.end(begun),
            },
            OutboxStep::Flush(params, reply, marks) => {
                let flushed = sender.flush(params.flow.unwrap_or(0), marks);
                let mut end = end.clone();
                // The dispatcher's limit of calls in flight bounds these tasks.
                opus_transport::task::spawn(async move {
                    tokio::select! {
                        biased;
                        fault = ended(&mut end) => reply.err(fault),
                        () = reply.over() => {}
                        done = flushed => reply.end(done),
                    }
                });
            }
            // The flush may have been cancelled.
            OutboxStep::Mark(mark) => drop(mark.send(sender.direct_marks())),
        }
    }
}

/// Waits for the end of the attachment, and returns the fault for it.
async fn ended(end: &mut EndSignal) -> Fault {
    let why = end
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|why| why.clone());
    ended_because(&why.unwrap_or(Ending::Detached))
}

fn queue_full() -> Fault {
    let msg = format!("more than {OUTBOX_MAX} sends are queued; wait for their replies");
    Fault::new(Code::Quota, msg)
}
