//! The interface to connections: receives and sends frames, with priorities and accounting.

use bytes::{Bytes, BytesMut};
use libp2p::Multiaddr;
use opus_core::NodeId;
use opus_relay::{Forward, FrameResult, Purpose};
use opus_swarm::{
    frames::{Plane, Wake},
    meter::{Direction, Gate, Priority, Zone},
};

use super::{Data, PlaneState};
use crate::traffic::{Payload, SendReason};

impl Plane for Data {
    fn up(&self, peer: NodeId, wake: Wake) {
        let link_up = if wake.is_remote() {
            Forward::link_up_remote
        } else {
            Forward::link_up
        };
        self.lock().wakes.insert(peer, wake);
        self.mutate(|forward, now| link_up(forward, now, peer));
    }

    fn down(&self, peer: NodeId) {
        self.lock().wakes.remove(&peer);
        self.mutate(|forward, now| forward.link_down(now, peer));
    }

    fn received(&self, peer: NodeId, frames: &mut Vec<Bytes>) -> bool {
        self.mutate(|forward, now| {
            let mut is_valid = true;
            for frame in frames.drain(..) {
                is_valid &= forward.on_frame(now, peer, frame) != FrameResult::Offence;
            }
            is_valid
        })
    }

    fn fill(&self, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        let mut inner = self.lock();
        let before = out.len();
        let more = inner.forward.poll_send(self.clock.now(), peer, out, budget);
        inner.count(peer, &out[before..]);
        self.drain_outputs(&mut inner);
        more
    }

    fn fill_stripes(&self, peer: NodeId, outs: &mut [BytesMut], budget: usize) -> bool {
        let mut inner = self.lock();
        let more = inner
            .forward
            .poll_parallel(self.clock.now(), peer, outs, budget);
        for out in outs {
            inner.count(peer, out);
        }
        self.drain_outputs(&mut inner);
        more
    }

    fn copy(&self, peer: NodeId, batch: &[u8], out: &mut BytesMut) {
        let mut inner = self.lock();
        let before = out.len();
        inner.forward.copy_timed(self.clock.now(), peer, batch, out);
        inner.count(peer, &out[before..]);
    }

    fn gate(&self, remote: &Multiaddr, direction: Direction) -> Option<Gate> {
        let route = self.traffic.route_of(remote);
        (route.zone != Zone::Loopback).then(|| self.traffic.meter().gate(route, direction))
    }

    fn priority(&self, peer: NodeId) -> Option<Priority> {
        Some(match self.lock().forward.waiting(peer)? {
            Purpose::Others => Priority::Others,
            Purpose::Members => Priority::Children,
            Purpose::Own => Priority::Local,
        })
    }

    fn has_control(&self, peer: NodeId) -> bool {
        self.lock().forward.has_control(peer)
    }
}

impl PlaneState {
    /// Accounts for the payload of frames that were written for `peer`.
    fn count(&mut self, peer: NodeId, written: &[u8]) {
        self.forward.payloads(written, |overlay, purpose, bytes| {
            self.tally.add(Payload {
                overlay: Some(overlay),
                why: if purpose == Purpose::Others {
                    SendReason::Plan
                } else {
                    SendReason::Attached
                },
                to: Some(peer),
                is_own: purpose == Purpose::Own,
                bytes,
            });
        });
    }
}
