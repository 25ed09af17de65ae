//! Signs segments and announcements, and passes them to the node and to the own window.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::sync::watch;

use super::{
    link::{Link, Members, NODE_TIMEOUT},
    sequence::Outgoing,
};
use crate::{
    failure::Failure,
    frame::{self, LISTED_PER_TRACK, Listing},
    origin::OriginServer,
    receive::Receiver,
    segment::{Announcement, Init, Invalid, Signer},
    window::Snapshot,
};

/// Wait for a node that is known to be down. Meanwhile, relays fetch the stream over HTTP.
const RETRY_TIMEOUT: Duration = Duration::from_millis(100);

/// An initialization segment below this fraction of a segment goes with each one, so that a relay
/// that joins need not fetch it.
const INIT_SHARE_DIVISOR: usize = 50;

/// Why something was not sent.
#[derive(Debug)]
pub(super) enum SendError {
    /// The node does not accept frames, and a standby should continue. The window is unchanged.
    NodeDown,
    /// Relays would reject the encoder's output.
    Invalid(Invalid),
}

impl From<Invalid> for SendError {
    fn from(invalid: Invalid) -> Self {
        Self::Invalid(invalid)
    }
}

impl From<Invalid> for Failure {
    fn from(invalid: Invalid) -> Self {
        Self::failed(format!("cannot send the encoder's output: {invalid}"))
    }
}

#[derive(Debug)]
pub(super) struct Sender {
    pub(super) link: Arc<Link>,
    pub(super) window: Receiver,
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(super) signer: Signer,
    origin: Arc<OriginServer>,
    /// The last initialization segment of each track.
    inits: BTreeMap<String, Option<Init>>,
    is_node_down: bool,
}

impl Sender {
    pub(super) fn new(
        link: Arc<Link>,
        window: Receiver,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        signer: Signer,
        origin: Arc<OriginServer>,
    ) -> Self {
        Self {
            link,
            window,
            snapshots,
            signer,
            origin,
            inits: BTreeMap::new(),
            is_node_down: false,
        }
    }

    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshots.borrow())
    }

    /// Takes the latest command of the team, if the owner has signed it.
    pub(super) fn take_cue(&self) -> Option<Listing> {
        let cue = self.origin.cue.send_replace(None)?;
        Listing::decode(&cue, &self.signer.verifier()).ok()
    }

    /// Tells the command that its cue is kept for the start of the event.
    pub(super) fn acknowledge(&self, cue: &Listing) {
        self.origin.kept_cue.send_replace(cue.encode());
    }

    /// Notes that the node answers, so that its next failure counts as a new one.
    pub(super) fn handle_node_up(&mut self) {
        if std::mem::take(&mut self.is_node_down) {
            tracing::info!("the node is back");
        }
    }

    pub(super) async fn segment(
        &mut self,
        outgoing: Outgoing,
        members: &Members,
    ) -> Result<(), SendError> {
        let Outgoing { info, data, init } = outgoing;
        let is_new = self.inits.insert(info.track.name.clone(), info.init) != Some(info.init);
        let segment = self.signer.segment(info)?;
        let sent_init = init.as_deref();
        let sent_init = sent_init.filter(|it| is_new || it.len() < data.len() / INIT_SHARE_DIVISOR);
        self.send(
            &frame::split(&segment, &data, sent_init),
            data.len(),
            members,
        )
        .await?;
        tracing::debug!(
            track = segment.track.name,
            segment.number,
            segment.length,
            "sent a segment"
        );
        self.window.publish(segment, data, init).await;
        Ok(())
    }

    pub(super) async fn announcement(
        &mut self,
        announcement: Announcement,
        members: &Members,
    ) -> Result<(), SendError> {
        let mut segments = self.snapshot().newest(LISTED_PER_TRACK);
        segments.retain(|it| it.source.event == announcement.source.event);
        let announcement = self.signer.announcement(announcement)?;
        let listing = Listing {
            announcement: Some(Arc::clone(&announcement)),
            segments,
        };
        self.send(&[listing.into_frame()], 0, members).await?;
        self.window.announce(announcement).await;
        Ok(())
    }

    /// A failure of the node gives a standby one chance. After that, relays fetch the segments.
    async fn send(
        &mut self,
        frames: &[Bytes],
        stream_bytes: usize,
        members: &Members,
    ) -> Result<(), SendError> {
        let patience = if self.is_node_down {
            RETRY_TIMEOUT
        } else {
            NODE_TIMEOUT
        };
        let is_sent = self.link.send(frames, patience).await;
        match (std::mem::replace(&mut self.is_node_down, !is_sent), is_sent) {
            (false, false) => {
                tracing::warn!("the node does not accept frames; waiting for it");
                if !members.senders.is_empty() {
                    return Err(SendError::NodeDown);
                }
            }
            (true, true) => tracing::info!("the node is back"),
            (false, true) | (true, false) => {}
        }
        let is_uploaded = is_sent && members.has_receivers;
        let frame_bytes = frames.iter().map(Bytes::len).filter(|_| is_uploaded).sum();
        self.origin.record(stream_bytes, frame_bytes);
        Ok(())
    }
}
