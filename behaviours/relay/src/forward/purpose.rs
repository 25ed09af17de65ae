//! The purpose of each sent frame, which the driver uses for pacing and accounting.

use opus_core::{NodeId, OverlayId};

use super::Forward;
use crate::{
    flow::FlowRef,
    header::{HEADER_BYTES, data_of, tag_and_seq},
};

/// On whose behalf this node sends a frame, in ascending order of priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// For an application without a program at this node.
    Others,
    /// For other members of an application that has a program at this node.
    Members,
    /// For a source at this node.
    Own,
}

impl Forward {
    /// Whether a control frame is queued for `peer`. A fill with a budget of 1 takes it.
    pub fn has_control(&self, peer: NodeId) -> bool {
        self.peers
            .find(peer)
            .is_some_and(|at| self.peers.get(at).has_control())
    }

    /// The highest purpose among the data frames queued for `peer`; `None` if there are none.
    pub fn waiting(&self, peer: NodeId) -> Option<Purpose> {
        let at = self.peers.find(peer)?;
        let peer = self.peers.get(at);
        let mut last_tag = None;
        let tags = peer.timed.iter().map(|item| tag_and_seq(&item.frame).0);
        let tags = tags.filter(|tag| last_tag.replace(*tag) != Some(*tag));
        let timed = tags.filter_map(|tag| self.tags.get(&tag));
        let flows = timed.chain(&peer.ready);
        let purpose = flows.filter_map(|at| Some(self.purpose(*at)?.1)).max();
        purpose.or(self.line.pads(at).then_some(Purpose::Others))
    }

    /// Calls `count` with overlay, purpose and payload bytes for the data frames in `written`,
    /// which [`Forward::poll_send`] or [`Forward::poll_parallel`] has just filled. Consecutive
    /// frames of one flow are summed up.
    pub fn payloads(&self, mut written: &[u8], mut count: impl FnMut(OverlayId, Purpose, u64)) {
        let mut report = |(tag, bytes): (u64, u64)| {
            let at = self.tags.get(&tag);
            if let Some((overlay, purpose)) = at.and_then(|at| self.purpose(*at)) {
                count(overlay, purpose, bytes);
            }
        };
        let mut run = None;
        while let Some(head) = written.first_chunk::<HEADER_BYTES>() {
            let (payload, tag) = data_of(head);
            written = written.get(HEADER_BYTES + payload..).unwrap_or_default();
            let Some(tag) = tag else { continue };
            if let Some(ended) = run.take_if(|(last, _)| *last != tag) {
                report(ended);
            }
            run.get_or_insert((tag, 0)).1 += payload as u64;
        }
        if let Some(ended) = run {
            report(ended);
        }
    }

    /// Sets [`crate::BufferConfig::total_bytes`]. Buffers above the new limit shrink as their
    /// frames become stable.
    pub fn set_ring_bytes(&mut self, bytes: usize) {
        self.config.buffers.total_bytes = bytes;
    }

    fn purpose(&self, at: FlowRef) -> Option<(OverlayId, Purpose)> {
        let overlay = self.overlays.get(usize::from(at.overlay))?.as_ref()?;
        let stream = overlay.streams.get(usize::from(at.stream))?.as_ref()?;
        let purpose = if stream.is_own {
            Purpose::Own
        } else if overlay.sinks.is_empty() {
            Purpose::Others
        } else {
            Purpose::Members
        };
        Some((overlay.id, purpose))
    }
}
