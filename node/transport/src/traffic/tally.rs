//! Records of sent payload, which the node's loop collects.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{NodeId, OverlayId};
use serde::{Deserialize, Serialize};

/// The reason why a node sends payload for an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SendReason {
    /// A local program takes part in the application.
    Attached,
    /// The node relays for a plan of another node, or is a helper.
    Plan,
    /// A component of the application runs in one of the node's slots.
    Slots,
    /// Clients use the application through a gateway of the node.
    Gateway,
    /// Other nodes fetch the application's program.
    Program,
    /// The node relays circuits between other nodes.
    Circuit,
}

/// Payload that was sent to one receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Payload {
    /// The application; `None` for circuits, and for a program that no known spec names.
    pub overlay: Option<OverlayId>,
    /// The reason, as far as the sender knows it.
    pub why: SendReason,
    /// The receiver; `None` for a gateway's client.
    pub to: Option<NodeId>,
    /// Whether it was sent for a local program.
    pub is_own: bool,
    /// Bytes.
    pub bytes: u64,
}

/// Sums of [`Payload`]. The loop empties it each second, so the overlays and connections of that
/// second bound it.
#[derive(Debug, Default)]
pub struct Tally(BTreeMap<(Option<OverlayId>, SendReason), PayloadSums>);

/// The payload of one application and reason.
#[derive(Debug, Default)]
pub struct PayloadSums {
    /// Bytes for local programs.
    pub own: u64,
    /// Bytes for others.
    pub carried: u64,
    /// The nodes that received them.
    pub receivers: BTreeSet<NodeId>,
}

impl SendReason {
    /// The name in `status`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Attached => "attached",
            Self::Plan => "plan",
            Self::Slots => "slots",
            Self::Gateway => "gateway",
            Self::Program => "program",
            Self::Circuit => "circuit",
        }
    }
}

impl Payload {
    /// No bytes yet, for a local program or client.
    pub const fn own(overlay: OverlayId, why: SendReason, to: Option<NodeId>) -> Self {
        Self {
            overlay: Some(overlay),
            why,
            to,
            is_own: true,
            bytes: 0,
        }
    }
}

impl Tally {
    /// Adds payload.
    pub fn add(&mut self, payload: Payload) {
        let sums = self.0.entry((payload.overlay, payload.why)).or_default();
        if payload.is_own {
            sums.own += payload.bytes;
        } else {
            sums.carried += payload.bytes;
        }
        sums.receivers.extend(payload.to);
    }

    /// The sums, by application and reason.
    pub fn into_sums(self) -> impl Iterator<Item = ((Option<OverlayId>, SendReason), PayloadSums)> {
        self.0.into_iter()
    }
}
