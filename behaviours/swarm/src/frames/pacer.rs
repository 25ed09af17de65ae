//! How the owner's limits affect one frame channel.

use std::task::{Context, Poll, ready};

use libp2p::Multiaddr;
use opus_core::NodeId;

use super::Plane;
use crate::meter::{Direction, Gate, Priority};

/// Bytes asked of the plane at once: with a frame of some KiB beyond them they fit one message of
/// Noise, which is below 64 KiB.
const BATCH_BYTES: usize = 60 << 10;

/// The gates of one channel, for sending and receiving. `None`: no limits apply.
#[derive(Debug)]
pub(super) struct Pacer(Option<Box<(Gate, Gate)>>);

impl Pacer {
    pub(super) fn new(plane: &impl Plane, remote: &Multiaddr) -> Self {
        let gate = |direction| plane.gate(remote, direction);
        Self(gate(Direction::Up).zip(gate(Direction::Down)).map(Box::new))
    }

    /// The budget of the next fill, bytes. Pending while the frames for `peer` have to wait.
    pub(super) fn poll_batch(
        &mut self,
        cx: &mut Context<'_>,
        plane: &impl Plane,
        peer: NodeId,
    ) -> Poll<usize> {
        let Some((up, _)) = self.0.as_deref_mut() else {
            return Poll::Ready(BATCH_BYTES);
        };
        if let Some(bytes) = up.try_grant(Priority::Others) {
            return Poll::Ready(bytes.min(BATCH_BYTES));
        }
        let priority = plane.priority(peer);
        let bytes = ready!(up.poll_grant(cx, priority));
        if priority == Priority::Committed {
            // One control frame: the payload behind it has a priority of its own.
            return Poll::Ready(1);
        }
        Poll::Ready(bytes.min(BATCH_BYTES))
    }

    /// Whether the peer may send on stripes. Not under an owner's download limit: each stripe has
    /// a window of its own, by which the peer could exceed the limit.
    pub(super) fn accepts_stripes(&self) -> bool {
        !self
            .0
            .as_ref()
            .is_some_and(|gates| gates.1.has_owner_limit())
    }
}
