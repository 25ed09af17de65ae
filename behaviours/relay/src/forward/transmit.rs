//! Writes control frames and timed frames, to one substream or to several parallel streams.
//!
//! A substream is reliable, but a lost packet delays everything behind it. QUIC confines that delay
//! to one stream, so a channel has *parallel streams* in addition to its first substream. Timed
//! frames and per-frame replies tolerate reordering and use them in turn. All other frames need
//! their order and stay on the first substream. Timed frames therefore never wait behind data that
//! a complete flow has passed to the transport.
//!
//! Frames on parallel streams have no hop sequence number. A gap in the hop sequence thus still
//! means a loss, and a delayed stream triggers no retransmission request. If a parallel stream
//! breaks, acknowledgement timeouts recover its frames.

use bytes::BytesMut;
use opus_core::{NodeId, Time};

use super::Forward;
use crate::{
    header::PARALLEL,
    peer::{PeerIndex, PendingControl},
};

/// Bytes written to one parallel stream per turn: most of a packet. A lost packet delays every
/// stream that has data in it.
const TURN_BYTES: usize = 1_024;

impl Forward {
    /// Like [`Forward::poll_send`], but for frames that may use parallel streams: timed frames and
    /// per-frame replies. Call it before `poll_send`.
    ///
    /// `outs` has an empty buffer for each writable stream. Together they receive up to `budget`
    /// bytes plus one frame. Returns whether more such frames are pending.
    // RENAME-PUB poll_stripes poll_parallel
    pub fn poll_stripes(
        &mut self,
        now: Time,
        peer: NodeId,
        outs: &mut [BytesMut],
        budget: usize,
    ) -> bool {
        let Some(at) = self.peers.find(peer).filter(|&at| self.peers.get(at).up) else {
            return false;
        };
        // The first substream may stay full for a long time, so new frames must wake the driver
        // again.
        self.peers.drained(at);
        if !outs.is_empty() {
            self.peers.get_mut(at).hop_flags = PARALLEL;
            self.write_parallel(now, at, outs, budget);
            self.peers.get_mut(at).hop_flags = 0;
        }
        let state = self.peers.get(at);
        !state.timed.is_empty() || state.control.iter().any(PendingControl::is_reply)
    }

    fn write_parallel(&mut self, now: Time, at: PeerIndex, outs: &mut [BytesMut], budget: usize) {
        let mut turn = self.peers.get(at).turn + 1;
        self.write_replies(now, at, &mut outs[turn % outs.len()], budget);
        let mut written = 0;
        loop {
            let out = &mut outs[turn % outs.len()];
            let before = out.len();
            self.write_timed(now, at, out, before + TURN_BYTES);
            written += out.len() - before;
            if written >= budget || self.peers.get(at).timed.is_empty() {
                break;
            }
            turn += 1;
        }
        self.peers.get_mut(at).turn = turn % outs.len();
    }

    /// Writes the per-frame replies and leaves other control frames queued in order.
    fn write_replies(&mut self, now: Time, at: PeerIndex, out: &mut BytesMut, budget: usize) {
        for _ in 0..self.peers.get(at).control.len() {
            let control = &mut self.peers.get_mut(at).control;
            match control.pop_front() {
                Some(pending) if pending.is_reply() && out.len() < budget => {
                    self.write_control(now, at, pending, out);
                }
                Some(pending) => control.push_back(pending),
                None => return,
            }
        }
    }
}

impl PendingControl {
    /// Whether this is a per-frame reply, which tolerates reordering.
    const fn is_reply(&self) -> bool {
        match self {
            Self::Ack(..) | Self::Cannot(..) | Self::Nack(..) => true,
            Self::Digest(_) | Self::Top(_) => false,
        }
    }
}
