//! The interface between frame channels and the data plane.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use libp2p::{Multiaddr, Stream};
use opus_core::NodeId;

use super::{
    transport::{TimedBatch, TimedTransport},
    wake::Wake,
};
use crate::meter::{Direction, Gate, Priority};

/// The source and sink of frames. Called concurrently from the tasks of many connections.
pub trait Plane: Send + Sync + 'static {
    /// Reports that the channel to `peer` is usable. `wake` makes the handler call [`Plane::fill`].
    /// The plane must call it if frames are already queued. It has no effect after [`Plane::down`].
    ///
    /// The peer may not support frames. In that case, `down` follows the first wake.
    fn up(&self, peer: NodeId, wake: Wake);

    /// Reports that the channel to `peer` is closed. Frames in flight in both directions may be
    /// lost. [`Plane::up`] may follow immediately if only a substream broke.
    fn down(&self, peer: NodeId);

    /// Delivers complete frames from `peer` in substream order, without length prefixes. Frames
    /// left in `frames` are dropped. Returns `false` on a protocol violation, which closes the
    /// peer's substream.
    fn received(&self, peer: NodeId, frames: &mut Vec<Bytes>) -> bool;

    /// Appends length-prefixed frames for `peer` until `out` holds at least `budget` bytes or the
    /// queue is empty. Returns whether more frames are queued.
    fn fill(&self, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool;

    /// The timed streams of the connection that carries `stream`, if both ends have them.
    fn timed_transport(&self, stream: &mut Stream) -> Option<Box<dyn TimedTransport>> {
        let _ = stream;
        None
    }

    /// Reports the substream on which frames leave for `peer`, after [`Plane::up`].
    fn sends_on(&self, peer: NodeId, stream: &mut Stream) {
        let _ = (peer, stream);
    }

    /// Like [`Plane::fill`], for frames that may be reordered. Called before `fill` on a connection
    /// with timed streams. While those are blocked, `fill` may take such frames too.
    fn fill_timed(&self, peer: NodeId, out: &mut VecDeque<TimedBatch>, budget: usize) -> bool {
        let _ = (peer, out, budget);
        false
    }

    /// A gate for the frames that leave for `remote`, or arrive from it. `None`: no limits apply.
    /// The channel only asks the gate before a fill; the transport counts the bytes.
    fn gate(&self, remote: &Multiaddr, direction: Direction) -> Option<Gate> {
        let _ = (remote, direction);
        None
    }

    /// The highest priority of the data frames that wait for `peer`, if there are any. Asked only
    /// on channels with a gate.
    fn priority(&self, peer: NodeId) -> Option<Priority> {
        let _ = peer;
        Some(Priority::Local)
    }

    /// Whether a control frame waits for `peer`. Asked only while its data frames must wait.
    fn has_control(&self, peer: NodeId) -> bool {
        let _ = peer;
        false
    }
}
