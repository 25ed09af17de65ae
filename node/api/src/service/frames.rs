//! `frames.send`, `frames.flush`, `frames.recv`: the payload path between program and data plane.
//!
//! A frame is acknowledged once it is in the client's socket. So if this node crashes, the frames
//! that it held are still held upstream, and the client can attach again without a gap.

use std::{sync::Arc, time::Duration};

use opus_ipc::{
    message::{Code, Empty, Fault, Frame, FramesRecv},
    serve::{Conn, Over, Sink},
};
use opus_relay::Delivery;
use opus_site::Role;
use opus_transport::data::flags::{HIDDEN, NOTICE};
use tokio::time::timeout;

use super::{
    attachments::{Attachment, Attachments},
    ctx::ServiceCtx,
    outbox::Job,
};

/// Maximum wait of a stream for the previous stream of its attachment to end.
const READER_LIMIT: Duration = Duration::from_secs(1);

/// Queues a call behind the earlier ones of its attachment.
pub(super) fn enqueue(attachments: &Attachments, conn: &Arc<Conn>, att: u64, job: Job) {
    let mut job = Some(job);
    let queued = attachments.owned(conn, att, |attachment| {
        if let (Some(outbox), Some(job)) = (&attachment.outbox, job.take()) {
            outbox.push(job);
        }
    });
    if let Some(job) = job {
        let sink = || Fault::new(Code::Denied, "a sink sends no frames; attach as source");
        job.refuse(queued.err().unwrap_or_else(sink));
    }
}

/// Passes on that a sink has stored its stream, and detaches it.
pub(super) fn confirm(
    ctx: &ServiceCtx,
    attachments: &Attachments,
    conn: &Arc<Conn>,
    att: u64,
) -> Result<Empty, Fault> {
    let (overlay, role) = attachments.owned(conn, att, |sink| (sink.overlay, sink.role))?;
    let (Role::Sink, Ok(number)) = (role, u32::try_from(att)) else {
        let msg = "only a sink confirms a stream; call app.detach";
        return Err(Fault::new(Code::BadRequest, msg));
    };

    ctx.handle.data().confirm(overlay, number);
    attachments.remove(&ctx.handle, att);
    Ok(Empty {})
}

/// What a stream of frames passes on to its program.
#[derive(Clone, Copy)]
struct Selection {
    flow: Option<u8>,
    omitted_flags: u8,
    has_marks: bool,
}

/// Streams the frames of an attachment, to one stream at a time. With `flow`, frames of other flows
/// are skipped and count as taken.
pub(super) async fn recv(
    ctx: &ServiceCtx,
    attachments: &Attachments,
    conn: &Arc<Conn>,
    params: &FramesRecv,
    sink: Sink<Frame>,
) {
    let reader = attachments
        .owned(conn, params.att, |a| Arc::clone(&a.reader))
        .ok();
    let reading = match &reader {
        // A stream that was just cancelled may not have ended yet.
        Some(reader) => timeout(READER_LIMIT, reader.lock()).await.map(Some),
        None => Ok(None),
    };
    let Ok(_reading) = reading else {
        let msg = "another frames.recv of this attachment is open; cancel it, or attach again";
        return sink.err(Fault::new(Code::Busy, msg));
    };
    let data = ctx.handle.data();
    let queue = attachments.owned(conn, params.att, |attachment| match attachment.role {
        Role::Source => None,
        Role::Sink | Role::Peer => {
            let att = u32::try_from(params.att).ok()?;
            let alive = attachment.alive.as_ref()?.subscribe();
            Some((
                data.deliveries(att)?,
                alive,
                Selection::of(attachment, params),
            ))
        }
    });
    let (deliveries, mut alive, selection) = match queue {
        Err(fault) => return sink.err(fault),
        Ok(None) => {
            return sink.err(Fault::new(Code::Denied, "a source receives no frames"));
        }
        Ok(Some(queue)) => queue,
    };
    loop {
        // The attachment may also end while its program gives no credit.
        let ready = tokio::select! {
            ready = sink.ready() => ready.map(Some),
            _ = alive.changed() => Ok(None),
        };
        let batch = match ready {
            Err(Over) => return,
            Ok(None) => None,
            Ok(Some(credit)) => tokio::select! {
                batch = deliveries.next(credit) => batch,
                () = sink.over() => return,
            },
        };
        let Some(batch) = batch else {
            let why = attachments.owned(conn, params.att, |_| ()).err();
            return match why {
                Some(fault) if fault.code == Code::Denied => sink.end(fault.code, fault.msg),
                Some(fault) => sink.end(Code::Unavailable, fault.msg),
                None => sink.end(Code::Unavailable, "detached"),
            };
        };
        if let Err(unsent) = deliver(&sink, &batch, selection).await {
            // A lost client gets the whole batch again through a new attachment. A client that
            // cancelled the stream can open another on this one.
            if sink.is_lost() {
                batch.give_up();
            } else {
                batch.put_back(unsent);
            }
            return;
        }
    }
}

/// Sends frames and waits until they are in the client's socket, where they survive a crash of this
/// node. Only then can they be acknowledged.
///
/// Errors: the index of the first frame that was not sent.
async fn deliver(
    sink: &Sink<Frame>,
    deliveries: &[Delivery],
    selection: Selection,
) -> Result<(), usize> {
    let is_wanted = |delivery: &Delivery| selection.includes(delivery);
    let frame = |delivery: &Delivery| selection.frame(delivery);
    // Most batches pass the filter and fit at once.
    let sent = sink.try_send_many(deliveries.iter().take_while(|it| is_wanted(it)).map(frame));
    for (index, delivery) in deliveries.iter().enumerate().skip(sent) {
        if is_wanted(delivery) && sink.send(&frame(delivery)).await.is_err() {
            return Err(index);
        }
    }
    sink.flushed().await.map_err(|Over| deliveries.len())
}

impl Selection {
    fn of(attachment: &Attachment, params: &FramesRecv) -> Self {
        Self {
            flow: params.flow,
            omitted_flags: HIDDEN | if attachment.wants_notices { 0 } else { NOTICE },
            has_marks: attachment.wants_marks,
        }
    }

    fn includes(self, delivery: &Delivery) -> bool {
        self.flow.is_none_or(|flow| flow == delivery.flow.flow)
            && delivery.flags & self.omitted_flags == 0
    }

    fn frame(self, delivery: &Delivery) -> Frame {
        let mut frame = Frame {
            src: delivery.flow.source,
            seq: delivery.seq,
            flags: u32::from(delivery.flags),
            data: delivery.data.clone(),
        };
        if self.has_marks
            && let Some(mark) = &delivery.mark
        {
            frame.flags |= Frame::MARKED;
            frame.data = [&frame.data[..], mark].concat().into();
        }
        frame
    }
}
