//! The interface to connections: receives and sends frames, with priorities and accounting.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use libp2p::{Multiaddr, Stream};
use opus_core::{NodeId, Time};
use opus_relay::{Forward, FrameResult, PathCounts, Purpose};
use opus_swarm::{
    frames::{Plane, TimedBatch, TimedTransport, Wake},
    meter::{Direction, Gate, Priority, Zone},
};

use super::{Data, PlaneState};
use crate::{
    net::{layers, quic::Inbox},
    traffic::{Payload, SendReason, timed_transport},
};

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
        self.lock().paths.remove(&peer);
        self.mutate(|forward, now| forward.link_down(now, peer));
    }

    fn received(&self, peer: NodeId, frames: &mut Vec<Bytes>) -> bool {
        let mut inner = self.lock();
        let now = self.clock.now();
        inner.refresh_path(now, peer);

        let mut is_valid = true;
        for frame in frames.drain(..) {
            is_valid &= inner.forward.on_frame(now, peer, frame) != FrameResult::Offence;
        }

        self.drain_outputs(&mut inner);
        is_valid
    }

    fn fill(&self, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        let mut inner = self.lock();
        let now = self.clock.now();
        inner.refresh_path(now, peer);

        let before = out.len();
        let more = inner.forward.poll_send(now, peer, out, budget);
        inner.count(peer, &out[before..]);
        self.drain_outputs(&mut inner);
        more
    }

    fn timed_transport(&self, stream: &mut Stream) -> Option<Box<dyn TimedTransport>> {
        timed_transport(stream, Inbox::Frames)
    }

    fn sends_on(&self, peer: NodeId, stream: &mut Stream) {
        let handle = layers::find(stream);

        let mut inner = self.lock();
        if let Some(handle) = handle
            && inner.wakes.contains_key(&peer)
        {
            inner.paths.insert(peer, handle);
        }
    }

    fn fill_timed(&self, peer: NodeId, out: &mut VecDeque<TimedBatch>, budget: usize) -> bool {
        let mut inner = self.lock();
        let now = self.clock.now();
        inner.refresh_path(now, peer);

        let mut batches = Vec::new();
        let more = inner.forward.poll_parallel(now, peer, &mut batches, budget);
        for batch in batches {
            inner.count(peer, &batch.bytes);
            out.push_back(TimedBatch {
                bytes: batch.bytes,
                lifetime: batch.lifetime,
            });
        }

        self.drain_outputs(&mut inner);
        more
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
    fn refresh_path(&mut self, now: Time, peer: NodeId) {
        if let Some(handle) = self.paths.get(&peer) {
            let quality = handle.quality();
            let counts = PathCounts {
                acked_bytes: handle.acked_bytes(),
                is_lossy: quality.is_lossy(),
                is_strained: quality.is_strained(),
            };

            self.forward.set_path(now, peer, counts);
        }
    }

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
