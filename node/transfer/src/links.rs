//! The links of one command: their frames, and the uploads that wait for them.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use opus_core::{Malformed, NodeId, Time};
use opus_fetch::{
    manifest::PIECE_BYTES,
    offer::{FRAME_BYTES_MAX, OfferMessage},
};
use opus_ipc::tunnel::Tunnel;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// Interval of the heartbeats, the timers and the reports of progress.
const TICK: Duration = Duration::from_millis(250);
/// Time for a last message to pass the pieces that are ahead of it.
const LAST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Uploads that wait for one link: more than all pages. Overflow: the link is closed.
const UPLOADS_MAX: usize = 32 << 10;
/// Bytes that wait for one link. Overflow: it is closed, since its peer asks without reading.
const UNSENT_BYTES_MAX: usize = 2 * FRAME_BYTES_MAX;

/// At most one link for each node.
#[derive(Debug)]
pub(crate) struct Links {
    /// In the order of their next turn. Bounded by the audience.
    open: VecDeque<CommandLink>,
    ticks: Interval,
    began: Instant,
}

#[derive(Debug)]
struct CommandLink {
    peer: NodeId,
    frames: Framed<Tunnel, LengthDelimitedCodec>,
    /// Each is read from the disk only when the link is ready for it.
    uploads: VecDeque<LinkUpload>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum LinkUpload {
    Page(usize),
    Piece(usize),
}

#[derive(Debug)]
pub(crate) enum LinkEvent {
    Tick,
    Message(NodeId, OfferMessage),
    /// The link has room for this upload.
    Ready(NodeId, LinkUpload),
    /// The link is gone. The cause is present if its peer has broken the protocol.
    Closed(NodeId, Option<Malformed>),
}

impl Links {
    pub(crate) fn new() -> Self {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            open: VecDeque::new(),
            ticks,
            began: Instant::now(),
        }
    }

    /// The time for the machines.
    pub(crate) fn now(&self) -> Time {
        Time::ZERO + self.began.elapsed()
    }

    pub(crate) fn insert(&mut self, peer: NodeId, tunnel: Tunnel) {
        let mut codec = LengthDelimitedCodec::new();
        codec.set_max_frame_length(FRAME_BYTES_MAX);

        self.remove(peer);
        self.open.push_back(CommandLink {
            peer,
            frames: Framed::with_capacity(tunnel, codec, PIECE_BYTES),
            uploads: VecDeque::new(),
        });
    }

    /// Cuts a link, without an event.
    pub(crate) fn remove(&mut self, peer: NodeId) {
        self.retain(|other| other != peer);
    }

    pub(crate) fn retain(&mut self, stays: impl Fn(NodeId) -> bool) {
        self.open.retain(|link| stays(link.peer));
    }

    pub(crate) fn peers(&self) -> Vec<NodeId> {
        self.open.iter().map(|link| link.peer).collect()
    }

    pub(crate) fn has(&self, peer: NodeId) -> bool {
        self.open.iter().any(|link| link.peer == peer)
    }

    /// Queues a message. Without a link, it is dropped.
    pub(crate) fn send(&mut self, to: NodeId, message: &OfferMessage) {
        if let Some(link) = self.link(to) {
            message.encode(link.frames.write_buffer_mut());
        }
    }

    pub(crate) fn upload(&mut self, to: NodeId, upload: LinkUpload) {
        if let Some(link) = self.link(to) {
            link.uploads.push_back(upload);
        }
    }

    /// Waits for the next event. Cancel safe.
    pub(crate) async fn next(&mut self) -> LinkEvent {
        poll_fn(|cx| self.poll(cx)).await
    }

    /// Sends `message` on all links, and waits until their peers have closed them. A command that
    /// exits earlier would cut it off.
    pub(crate) async fn finish(&mut self, message: &OfferMessage) {
        for link in &mut self.open {
            link.uploads.clear();
            message.encode(link.frames.write_buffer_mut());
        }

        let closed = async {
            while !self.open.is_empty() {
                self.next().await;
            }
        };
        drop(timeout(LAST_MESSAGE_TIMEOUT, closed).await);
    }

    fn link(&mut self, peer: NodeId) -> Option<&mut CommandLink> {
        // The link of the last event is at the end.
        self.open.iter_mut().rev().find(|link| link.peer == peer)
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<LinkEvent> {
        if self.ticks.poll_tick(cx).is_ready() {
            return Poll::Ready(LinkEvent::Tick);
        }

        for _ in 0..self.open.len() {
            let event = self.open[0].poll(cx);
            if matches!(event, Poll::Ready(LinkEvent::Closed(..))) {
                self.open.pop_front();
            } else {
                self.open.rotate_left(1);
            }
            if event.is_ready() {
                return event;
            }
        }
        Poll::Pending
    }
}

impl CommandLink {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<LinkEvent> {
        let peer = self.peer;
        if self.uploads.len() > UPLOADS_MAX || self.frames.write_buffer().len() > UNSENT_BYTES_MAX {
            let flood = Malformed::Invalid("it requests more than it reads");
            return Poll::Ready(LinkEvent::Closed(peer, Some(flood)));
        }

        // After a failed write, the read still yields the peer's last messages, and then the end.
        let flushed = SinkExt::<Bytes>::poll_flush_unpin(&mut self.frames, cx);
        if matches!(flushed, Poll::Ready(Ok(())))
            && let Some(upload) = self.uploads.pop_front()
        {
            return Poll::Ready(LinkEvent::Ready(peer, upload));
        }

        Poll::Ready(match ready!(self.frames.poll_next_unpin(cx)) {
            Some(Ok(frame)) => match OfferMessage::decode(frame.freeze()) {
                Ok(message) => LinkEvent::Message(peer, message),
                Err(error) => LinkEvent::Closed(peer, Some(error)),
            },
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                LinkEvent::Closed(peer, Some(Malformed::Invalid("a frame exceeds 4 MiB")))
            }
            Some(Err(_)) | None => LinkEvent::Closed(peer, None),
        })
    }
}
