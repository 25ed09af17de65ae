//! The driver's access to the frames of a [`Node`].

use bytes::{Bytes, BytesMut};
use opus_core::{Input, Machine, NodeId, OverlayId, Time};
use opus_relay::{FlowId, FrameResult, SendError, SentBatch, Uploaded};

use super::Node;
use crate::envelope::Envelope;

impl<E: Envelope> Node<E> {
    /// Like [`Input::Connected`], for a peer beyond this node's line.
    pub fn connect_remote(&mut self, now: Time, peer: NodeId) {
        self.handle(now, Input::Connected(peer));
        if let Some(overlays) = &mut self.machines.overlays {
            overlays.relay.link_up_remote(now, peer);
        }
        self.pump(now);
    }

    /// See [`opus_relay::Forward::count_upload`].
    pub fn count_upload(&mut self, now: Time, uploaded: Uploaded) {
        if let Some(overlays) = &mut self.machines.overlays {
            overlays.relay.count_upload(now, uploaded);
        }
    }

    /// The next peer for which frames were queued since [`Node::fill`] last returned `false`.
    pub fn poll_wake(&mut self) -> Option<NodeId> {
        self.machines.overlays.as_mut()?.relay.poll_wake()
    }

    /// Appends whole frames for `peer`, with their length fields, until `out` holds `budget` bytes
    /// or the queue is empty. Returns whether more frames are queued.
    pub fn fill(&mut self, now: Time, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        let Some(overlays) = &mut self.machines.overlays else {
            return false;
        };
        let before = out.len();
        let more = overlays.relay.poll_send(now, peer, out, budget);
        if let Some(state) = &mut self.wiring {
            state.uploaded += (out.len() - before) as u64;
        }
        self.pump(now);
        more
    }

    /// Handles a frame from `peer`, without its length field. Returns `false` on a protocol
    /// violation.
    pub fn received(&mut self, now: Time, peer: NodeId, frame: Bytes) -> bool {
        let Some(overlays) = &mut self.machines.overlays else {
            return false;
        };
        let result = overlays.relay.on_frame(now, peer, frame);
        self.pump(now);
        result != FrameResult::Offence
    }

    /// Sends frames of the local source of `overlay`, all or none. Panics if the relay is absent.
    ///
    /// Errors: [`SendError`]; state is unchanged.
    pub fn publish(
        &mut self,
        now: Time,
        overlay: OverlayId,
        flow: u8,
        frames: &[Bytes],
        last: bool,
    ) -> Result<SentBatch, SendError> {
        let Some(overlays) = &mut self.machines.overlays else {
            panic!("the node has no relay");
        };
        let sent = overlays.relay.send(now, overlay, flow, frames, last, false);
        self.pump(now);
        sent
    }

    /// See [`opus_relay::Forward::begin_file`]. The file goes to flow 0 of the local source.
    /// Without `bytes`, no file begins.
    pub fn begin_file(&mut self, now: Time, overlay: OverlayId, bytes: u64) {
        if let Some(overlays) = self.machines.overlays.as_mut() {
            let source = overlays.relay.me();
            overlays.relay.begin_file(
                now,
                FlowId {
                    overlay,
                    source,
                    flow: 0,
                },
                bytes,
            );
        }
        self.pump(now);
    }

    /// See [`opus_relay::Forward::set_disk_room`]. The disk is in memory.
    pub fn set_disk_room(&mut self, bytes: u64) {
        if let Some(overlays) = &mut self.machines.overlays {
            overlays.relay.set_disk_room(bytes);
        }
    }

    /// See [`opus_relay::Forward::set_predecessor`].
    pub fn set_predecessor(
        &mut self,
        now: Time,
        overlay: OverlayId,
        source: NodeId,
        predecessor: opus_relay::Predecessor,
    ) {
        if let Some(overlays) = &mut self.machines.overlays {
            let relay = &mut overlays.relay;
            relay.set_predecessor(now, overlay, source, predecessor);
        }
    }
}
