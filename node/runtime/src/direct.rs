//! Direct messages: frames from one member of a group to one other member.
//!
//! They bypass the overlay. The sender's node opens one substream to the recipient's node, over a
//! circuit relay if both are behind routers, and sends the frames of all its programs on it.
//!
//! A *channel* is one sender, one recipient and one flow of an application. Each channel numbers
//! its frames consecutively, independently of the sender's frames to the group. The sender's node
//! keeps a frame until the recipient's node has queued it for the program. After a refusal or a
//! broken substream, it retransmits from the oldest unacknowledged frame (go-back-N). A recipient
//! that does not read therefore stops only its own channels.
//!
//! A node accepts a frame only from the node that the member list names for its sender.
//!
//! Limitations: there is no order between channels, or between direct and group frames. Frames of
//! timed applications are retransmitted too, so they may arrive after their deadline.

#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzz;
mod inbound;
mod link;
mod outgoing;
mod window;
mod wire;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use opus_core::{Contact, NodeId, OverlayId};
use opus_transport::data::{SendBatch, Taken};
use tokio::time::timeout;

use self::{
    link::{Link, LinkState},
    outgoing::SharedOutgoing,
};
pub use self::{outgoing::FlushMarks, wire::Channel};
use crate::runtime::Handle;

/// Why a direct message was refused. No frame was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DirectError {
    /// No connection to the recipient's node could be opened.
    #[error("the member's node cannot be reached; it may have crashed")]
    Unreachable,
    /// The channel's window is full, and did not move within the application's patience.
    #[error("the member does not read its direct messages; send again later")]
    Stalled,
}

/// Sends and receives the direct messages of one node.
#[derive(Debug)]
pub struct Direct {
    handle: Handle,
    outgoing: Arc<SharedOutgoing>,
    /// The links to recipients' nodes. A link ends when it is unused.
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
}

impl Direct {
    /// Starts accepting direct messages for the node behind `handle`.
    pub fn start(handle: Handle) -> Self {
        opus_transport::task::spawn(inbound::serve(handle.clone()));
        Self {
            outgoing: Arc::new(SharedOutgoing::new(handle.boots())),
            handle,
            links: Mutex::default(),
        }
    }

    /// Sends frames on `channel`, whose recipient is at `node`. Returns once they are buffered.
    ///
    /// Accepts fewer frames than offered if the window stays full for `patience`. If the required
    /// sequence number is not the next one, accepts nothing and returns the next one.
    pub async fn send(
        &self,
        node: &Contact,
        channel: Channel,
        batch: SendBatch<'_>,
        patience: Duration,
    ) -> Result<Taken, DirectError> {
        let link = self.link(node);
        match link.settled(batch.at_once).await {
            LinkState::Opening | LinkState::Open => {}
            LinkState::Unreachable => return Err(DirectError::Unreachable),
        }
        let clock = self.handle.clock();
        let seq = self.outgoing.lock().next_seq(node.id, channel);
        let mut taken = Taken { seq, n: 0 };
        if batch.seq.is_some_and(|required| required != seq) {
            return Ok(taken);
        }
        loop {
            let progress = self.outgoing.progress();
            let now = clock.now();
            let stalled_for = {
                let mut outgoing = self.outgoing.lock();
                while taken.n < batch.payloads.len() {
                    let (flags, payload) = (batch.flags_of(taken.n), &batch.payloads[taken.n]);
                    if !outgoing.push(now, node.id, channel, flags, payload) {
                        break;
                    }
                    taken.n += 1;
                }
                outgoing.stalled_for(now, node.id, channel)
            };
            link.wake();
            if taken.n == batch.payloads.len() || batch.at_once {
                return Ok(taken);
            }
            let left = patience.saturating_sub(stalled_for);
            if timeout(left, progress).await.is_err() {
                return (taken.n > 0).then_some(taken).ok_or(DirectError::Stalled);
            }
        }
    }

    /// The position of the frames that the program `from` has sent so far.
    pub fn marks(&self, overlay: OverlayId, from: NodeId) -> FlushMarks {
        self.outgoing.lock().marks(overlay, from)
    }

    /// Waits until the recipients' nodes have all frames up to `marks`. Does not wait for channels
    /// that have made no progress for `patience`.
    pub async fn flush(&self, marks: &FlushMarks, patience: Duration) {
        loop {
            let progress = self.outgoing.progress();
            let latest = self.outgoing.lock().latest_progress(marks);
            let Some(latest) = latest else { return };
            let left = patience.saturating_sub(self.handle.clock().now().since(latest));
            if left.is_zero() {
                return;
            }
            drop(timeout(left, progress).await);
        }
    }

    /// The link to `node`, which is started if necessary. It runs while the result is held.
    fn link(&self, node: &Contact) -> link::LinkUse {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(used) = links.get(&node.id).and_then(|link| link.acquire(node)) {
            return used;
        }
        links.retain(|_, link| !link.has_ended());
        let (link, used) = Link::start(&self.handle, &self.outgoing, node);
        links.insert(node.id, link);
        used
    }
}

impl Drop for Direct {
    fn drop(&mut self) {
        // Each link holds a handle, which would keep the node running.
        let links = self.links.get_mut().unwrap_or_else(PoisonError::into_inner);
        for link in links.values() {
            link.stop();
        }
    }
}
