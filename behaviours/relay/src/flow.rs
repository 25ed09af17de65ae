//! Identifiers of a flow.

use opus_core::{NodeId, OverlayId};
use serde::{Deserialize, Serialize};

/// Identifies a flow: a sequence of frames from one source in one overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FlowId {
    /// Overlay that carries the flow.
    pub overlay: OverlayId,
    /// The sending program; see [`program_id`].
    pub source: NodeId,
    /// Flow number, 0 to 15.
    pub flow: u8,
}

/// The id under which the sending program with this `index` at `node` is known. Index 0 has the
/// node's own id. Other ids are hashes, so no node can choose one that belongs to another.
pub fn program_id(node: NodeId, index: u16) -> NodeId {
    if index == 0 {
        return node;
    }
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"opus/program/1\0");
    hasher.update(&node.0);
    hasher.update(&index.to_le_bytes());
    NodeId(*hasher.finalize().as_bytes())
}

/// Local index of a flow: overlay slot, source slot and flow number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FlowRef {
    pub(crate) overlay: u16,
    pub(crate) stream: u8,
    pub(crate) flow: u8,
}

/// A flow's local index, global id and wire tag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlowName {
    pub(crate) at: FlowRef,
    pub(crate) id: FlowId,
    /// The node of its source.
    pub(crate) node: NodeId,
    /// [`crate::header::wire_tag`] of `id`.
    pub(crate) tag: u64,
}
