//! Identifiers of a flow.

use opus_core::{NodeId, OverlayId};
use serde::{Deserialize, Serialize};

/// Identifies a flow: a sequence of frames from one source in one overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FlowId {
    /// Overlay that carries the flow.
    pub overlay: OverlayId,
    /// The node whose application sends.
    pub source: NodeId,
    /// Flow number, 0 to 15.
    pub flow: u8,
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
    /// [`crate::flow_tag`] of `id`.
    pub(crate) tag: u64,
}
