//! The send queue of a source, which keeps its frames in the order of its calls.

use std::sync::Arc;

use opus_core::OverlayId;
use opus_ipc::{
    message::{Code, Empty, Fault, FramesFlush, FramesSend, Sent},
    serve::Reply,
};
use tokio::sync::{mpsc, watch};

use super::faults::ended_because;
use crate::{
    data::{Data, SendBatch, SendError},
    runtime::Handle,
};

/// Maximum number of queued calls, equal to the dispatcher's limit per connection.
const OUTBOX_MAX: usize = 64;
#[derive(Debug)]
pub(super) enum Job {
    Send(FramesSend, Reply<Sent>),
    Flush(FramesFlush, Reply<Empty>),
}

/// Sends the frames of one source in the order of its calls. When dropped, it fails the queued
/// calls.
#[derive(Debug)]
pub(super) struct Outbox {
    jobs: mpsc::Sender<Job>,
    /// Set or dropped when the attachment has ended.
    ended: watch::Sender<Option<String>>,
}

impl Outbox {
    pub(super) fn open(handle: &Handle, overlay: OverlayId) -> Self {
        let (jobs, mut queue) = mpsc::channel(OUTBOX_MAX);
        let (ended, mut end) = watch::channel(None::<String>);
        let data = Arc::clone(handle.data());
        crate::task::spawn(async move {
            while let Some(job) = queue.recv().await {
                run(&data, overlay, job, &mut end).await;
            }
        });
        Self { jobs, ended }
    }

    /// Fails all queued calls with the reason why the attachment ended.
    pub(super) fn close(self, why: &str) {
        self.ended.send_replace(Some(why.to_owned()));
    }

    pub(super) fn push(&self, job: Job) {
        match self.jobs.try_send(job) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(job) | mpsc::error::TrySendError::Closed(job)) => {
                let msg =
                    format!("more than {OUTBOX_MAX} sends are queued; wait for their replies");
                job.refuse(Fault::new(Code::Quota, msg));
            }
        }
    }
}

impl Job {
    pub(super) fn refuse(self, fault: Fault) {
        match self {
            Self::Send(_, reply) => reply.err(fault),
            Self::Flush(_, reply) => reply.err(fault),
        }
    }
}

/// Runs one job, until its client disconnects or its attachment ends. Frames that the data plane
/// has accepted stay sent.
async fn run(data: &Data, overlay: OverlayId, job: Job, end: &mut watch::Receiver<Option<String>>) {
    match job {
        Job::Send(params, reply) => tokio::select! {
            sent = send(data, overlay, &params) => reply.end(sent),
            fault = ended(end) => reply.err(fault),
            () = reply.over() => {}
        },
        Job::Flush(params, reply) => tokio::select! {
            done = data.flush(overlay, params.flow.unwrap_or(0)) => {
                reply.end(done.map(|()| Empty {}).map_err(fault));
            }
            fault = ended(end) => reply.err(fault),
            () = reply.over() => {}
        },
    }
}

/// Waits for the end of the attachment, and returns the fault for it.
async fn ended(end: &mut watch::Receiver<Option<String>>) -> Fault {
    let why = end
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|why| why.clone());
    ended_because(why.as_deref().unwrap_or("detached"))
}

async fn send(data: &Data, overlay: OverlayId, params: &FramesSend) -> Result<Sent, Fault> {
    let sending = SendBatch {
        payloads: &params.data,
        last: params.last == Some(true),
        at_once: params.now == Some(true),
        seq: params.seq,
    };
    let flow = params.flow.unwrap_or(0);
    let taken = data.send(overlay, flow, sending).await.map_err(fault)?;
    Ok(Sent {
        seq: taken.seq,
        n: taken.n as u64,
        attainable: data.attainable(overlay),
    })
}

fn fault(error: SendError) -> Fault {
    match error {
        SendError::NotSource => Fault::new(Code::Denied, error.to_string()),
        SendError::Unlisted => Fault::new(Code::Busy, error.to_string()).retry_ms(10_000),
        SendError::TooLarge => Fault::new(Code::TooLarge, error.to_string()),
    }
}
