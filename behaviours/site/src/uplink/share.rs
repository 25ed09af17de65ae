//! One overlay's share of the uplink.

use std::collections::BTreeSet;

use opus_core::NodeId;
use opus_overlay::{Capacity, Exploration, Rate};

use super::{rate::Presumption, reports::UplinkReports};

/// One overlay's share of the uplink.
#[derive(Debug, Default)]
pub(crate) struct UplinkShare {
    /// The stream rate announced by the root, which may be this node.
    pub(crate) rate: Option<Rate>,
    pub(crate) reports: UplinkReports,
    /// Number of members behind routers that the uplink can feed, whatever the child slots.
    pub(crate) guests_max: u8,
    /// The capacity last given to the overlay machine, if any.
    pub(super) capacity: Option<Capacity>,
    /// Maximum number of children while the uplink is overloaded.
    pub(super) ceiling: Option<u8>,
    /// While pieces flow: the children that fetch them, and need no slot in the uplink.
    pub(super) fetching: Option<BTreeSet<NodeId>>,
    /// Used only at the root.
    pub(super) presumption: Presumption,
}

impl UplinkShare {
    /// Returns the number of children that the overlay machine accepts, by default `cap_max`.
    pub(crate) fn cap(&self, cap_max: u8) -> u8 {
        self.capacity.map_or(cap_max, |capacity| capacity.cap)
    }

    /// Returns whether this node hides from other members, so that they do not dial it.
    pub(crate) fn is_hidden(&self) -> bool {
        self.capacity
            .is_some_and(|capacity| capacity.exploration == Exploration::Off)
    }
}
