//! The task that carries all channels to one node, over one substream at a time.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::BytesMut;
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, io::BufReader};
use opus_core::{Contact, NodeId};
use opus_transport::traffic::{Payload, SendReason};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use super::{
    inbound,
    outgoing::SharedOutgoing,
    wire::{Ack, DirectFrame},
};
use crate::{
    links::{self, OpenLink},
    paths::LinkProtocol,
    runtime::Handle,
};

/// Time without a substream after which sends to the node fail. A lookup and a dial fit in.
const OPEN_PATIENCE: Duration = Duration::from_secs(8);
/// Pause before the next substream, and poll interval while frames are unacknowledged.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval between two looks for expired frames.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3);
/// A substream is replaced after this time without a reply. The link ends if it is unused as long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// What is known about the path to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkState {
    /// The first substream is being opened.
    Opening,
    /// A substream is open, or is being replaced.
    Open,
    /// There is no connection to the node.
    Unreachable,
}

/// The part of a link that senders share with its task.
#[derive(Debug)]
pub(super) struct Link {
    node: NodeId,
    state: watch::Sender<LinkState>,
    users: Mutex<LinkUsers>,
    /// Signals that there may be frames to write.
    wake: Notify,
    stop: Notify,
}

#[derive(Debug)]
struct LinkUsers {
    /// The node, with its latest addresses.
    contact: Contact,
    /// Sends in progress.
    count: usize,
    used_at: Instant,
    has_ended: bool,
}

/// A send in progress, which keeps the link from ending.
#[derive(Debug)]
pub(super) struct LinkUse(Arc<Link>);

struct LinkTask {
    link: Arc<Link>,
    handle: Handle,
    outgoing: Arc<SharedOutgoing>,
}

impl Link {
    /// Starts the link to `node`, which may be this node.
    pub(super) fn start(
        handle: &Handle,
        outgoing: &Arc<SharedOutgoing>,
        node: &Contact,
    ) -> (Arc<Self>, LinkUse) {
        let link = Arc::new(Self {
            node: node.id,
            state: watch::Sender::new(LinkState::Opening),
            users: Mutex::new(LinkUsers {
                contact: node.clone(),
                count: 1,
                used_at: Instant::now(),
                has_ended: false,
            }),
            wake: Notify::new(),
            stop: Notify::new(),
        });
        let task = LinkTask {
            link: Arc::clone(&link),
            handle: handle.clone(),
            outgoing: Arc::clone(outgoing),
        };
        opus_transport::task::spawn(task.run());
        (Arc::clone(&link), LinkUse(link))
    }

    /// Begins a send; `None` if the link has ended.
    pub(super) fn acquire(self: &Arc<Self>, node: &Contact) -> Option<LinkUse> {
        let mut users = self.users();
        if users.has_ended {
            return None;
        }
        users.count += 1;
        users.contact.clone_from(node);
        Some(LinkUse(Arc::clone(self)))
    }

    pub(super) fn stop(&self) {
        self.stop.notify_one();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.users().has_ended
    }

    fn users(&self) -> MutexGuard<'_, LinkUsers> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LinkUse {
    /// The state of the link. Unless `at_once`, waits for the result of the first attempts.
    pub(super) async fn settled(&self, at_once: bool) -> LinkState {
        let mut state = self.0.state.subscribe();
        let settled = state.wait_for(|state| at_once || *state != LinkState::Opening);
        settled.await.map_or(LinkState::Unreachable, |state| *state)
    }

    /// Makes the task write new frames.
    pub(super) fn wake(&self) {
        self.0.wake.notify_one();
    }
}

impl Drop for LinkUse {
    fn drop(&mut self) {
        let mut users = self.0.users();
        users.count -= 1;
        users.used_at = Instant::now();
    }
}

impl LinkTask {
    async fn run(self) {
        let is_local = self.link.node == self.handle.me();
        tokio::select! {
            () = self.carry_local(), if is_local => {}
            () = self.carry_remote(), if !is_local => {}
            () = self.end_when_unused() => {}
            () = self.link.stop.notified() => {}
        }
    }

    /// Expires frames, and returns once the link has neither frames nor users.
    async fn end_when_unused(&self) {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            let mut users = self.link.users();
            let has_frames = self.has_frames();
            if !has_frames && users.count == 0 && users.used_at.elapsed() >= SILENCE_TIMEOUT {
                users.has_ended = true;
                return;
            }
        }
    }

    fn has_frames(&self) -> bool {
        let now = self.handle.clock().now();
        self.outgoing.expire(now, self.link.node)
    }

    /// Waits for frames to write.
    async fn next_frames(&self) -> Vec<DirectFrame> {
        loop {
            let now = self.handle.clock().now();
            let frames = self.outgoing.lock().poll_frames(now, self.link.node);
            if !frames.is_empty() {
                return frames;
            }
            tokio::select! {
                () = self.link.wake.notified() => {}
                () = sleep(RETRY_DELAY), if self.has_frames() => {}
            }
        }
    }

    fn on_ack(&self, ack: &Ack) {
        let now = self.handle.clock().now();
        self.outgoing.on_ack(now, self.link.node, ack);
        self.link.wake.notify_one();
    }

    #[expect(clippy::infinite_loop, reason = "dropped when the link ends")]
    async fn carry_local(&self) {
        self.link.state.send_replace(LinkState::Open);
        loop {
            for frame in self.next_frames().await {
                if let Some(ack) = inbound::accept(self.handle.data(), self.link.node, frame) {
                    self.on_ack(&ack);
                }
            }
            tokio::task::yield_now().await;
        }
    }

    async fn carry_remote(&self) {
        loop {
            let Some(OpenLink { stream, path, .. }) = self.open().await else {
                self.link.state.send_replace(LinkState::Unreachable);
                continue;
            };
            self.link.state.send_replace(LinkState::Open);
            self.outgoing.lock().rewind(self.link.node);
            let (reader, writer) = stream.split();
            let error = tokio::select! {
                Err(error) = self.read_acks(reader) => error,
                Err(error) = self.write_frames(writer) => error,
                () = links::until_better(&self.handle, self.link.node, path) => continue,
            };
            tracing::debug!(node = ?self.link.node, %error, "direct substream ended");
            if self.has_frames() {
                links::check(&self.handle, self.link.node);
            }
            sleep(RETRY_DELAY).await;
            // A node whose programs have left must not be dialled again.
            while !self.has_frames() {
                self.link.wake.notified().await;
            }
        }
    }

    async fn open(&self) -> Option<OpenLink> {
        let contact = self.link.users().contact.clone();
        self.handle.order(move |core| {
            core.learn_hint(&contact);
        });

        let opening = links::open(&self.handle, self.link.node, LinkProtocol::Direct);
        timeout(OPEN_PATIENCE, opening).await.ok()
    }

    async fn write_frames(&self, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
        loop {
            let mut out = BytesMut::new();
            for frame in self.next_frames().await {
                frame.put(&mut out);
                let (overlay, to) = (frame.channel.overlay, Some(self.link.node));
                self.handle.traffic().note(Payload {
                    bytes: frame.payload.len() as u64,
                    ..Payload::own(overlay, SendReason::Attached, to)
                });
            }
            writer.write_all(&out).await?;
            writer.flush().await?;
        }
    }

    async fn read_acks(&self, reader: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut reader = BufReader::new(reader);
        loop {
            let ack = timeout(SILENCE_TIMEOUT, Ack::read(&mut reader)).await??;
            self.on_ack(&ack);
        }
    }
}
