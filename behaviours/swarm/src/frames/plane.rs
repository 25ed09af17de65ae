//! The interface between frame channels and the data plane.

use bytes::{Bytes, BytesMut};
use libp2p::Multiaddr;
use opus_core::NodeId;

use super::wake::Wake;
use crate::meter::{Direction, Gate, Priority};

/// Where frames come from and go to. Called from the tasks of many connections at once.
pub trait Plane: Send + Sync + 'static {
    /// A frame channel to `peer` can be used. `wake` makes the handler call [`Plane::fill`]; it
    /// must be called if something waits already, and is dead after [`Plane::down`].
    ///
    /// No promise that the peer speaks frames: if it does not, `down` follows the first wake.
    fn up(&self, peer: NodeId, wake: Wake);

    /// The frame channel to `peer` is gone, and what was under way in both directions may be lost.
    /// An [`Plane::up`] may follow at once, when the channel only broke.
    fn down(&self, peer: NodeId);

    /// Whole frames from `peer`, in the order of their substream, each without its length prefix.
    /// Takes what it likes out of `frames`; the rest is dropped. `false`: the peer broke the
    /// protocol, its substream is closed.
    fn received(&self, peer: NodeId, frames: &mut Vec<Bytes>) -> bool;

    /// Appends encoded frames (with length prefix) for `peer` to `out` until it holds `budget`
    /// bytes or more, or nothing is left. Whether more is waiting.
    fn fill(&self, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool;

    /// The same for frames that may overtake each other, and called before [`Plane::fill`], where a
    /// lost packet delays one substream only. `outs`: a buffer for each that takes more, empty;
    /// none at first: they are opened once this tells that there is something for them. What is
    /// left then goes with the rest. `budget` is for all together.
    fn fill_stripes(&self, peer: NodeId, outs: &mut [BytesMut], budget: usize) -> bool {
        let _ = (peer, outs, budget);
        false
    }

    /// A gate for the frames that leave for `remote`, or arrive from it. `None`: no limits apply.
    /// The channel only asks the gate before a fill; the transport counts the bytes.
    fn gate(&self, remote: &Multiaddr, direction: Direction) -> Option<Gate> {
        let _ = (remote, direction);
        None
    }

    /// The highest priority of the frames that wait for `peer`. [`Priority::Committed`] means that
    /// a control frame is next. Asked only when the upload limit is nearly reached.
    fn priority(&self, peer: NodeId) -> Priority {
        let _ = peer;
        Priority::Local
    }
}
