//! Decides a node's role in hosting one application.
//!
//! The driver collects the [`HostingFacts`] from the operator's settings, the spec and the market.
//! [`crate::Spread::role`] adds the root's choice. The store then follows the [`HostingRole`].

use opus_core::Time;

use crate::{holding::Holding, wire::HolderDuty};

/// What the rest of a node knows about one hosted application.
#[derive(Clone, Copy, Debug)]
pub struct HostingFacts {
    /// The operator's decision.
    pub consent: Consent,
    /// The owner's decision.
    pub clearance: Clearance,
    /// The room within the node's limits.
    pub headroom: Headroom,
    /// Whether the spec names this node, and a local user has uploaded the content. The name alone
    /// does not suffice, because any owner can name any node.
    pub is_origin: bool,
    /// Whether the market has leased slots at this node to the application.
    pub has_lease: bool,
    /// Whether this node is the announced root of the service.
    pub is_root: bool,
}

/// Whether the operator lets the node host an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    /// The settings arrive a moment after the start.
    Unknown,
    /// Not even as its origin.
    Banned,
    /// Only as its origin.
    Unwilling,
    /// In any duty.
    Willing,
}

/// Whether the spec lets the node host its application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clearance {
    /// No node may.
    Retired,
    /// The owner has revoked this node.
    Revoked,
    /// The content is private, and this node has no valid permit.
    Unlisted,
    /// It may.
    Cleared,
}

/// The copies that a node's limits allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Headroom {
    /// Also new ones.
    Ample,
    /// Only those that it keeps already.
    Used,
    /// None.
    Exceeded,
}

/// A node's role in hosting one application, at one moment.
#[derive(Clone, Copy, Debug)]
pub struct HostingRole {
    facts: HostingFacts,
    /// The duty of the last terms, with the root's choice.
    assigned: HolderDuty,
    is_relieved: bool,
    is_in_service: bool,
    is_complete: bool,
}

impl HostingFacts {
    /// Whether the market may lease slots at this node to the application.
    pub fn may_lease(consent: Consent, clearance: Clearance) -> bool {
        consent == Consent::Willing && clearance == Clearance::Cleared
    }

    fn may_hold(self) -> bool {
        let is_own = self.is_origin && self.consent != Consent::Banned;
        (is_own || self.is_willing()) && self.clearance == Clearance::Cleared
    }

    fn is_willing(self) -> bool {
        self.consent == Consent::Willing && self.clearance != Clearance::Retired
    }
}

impl HostingRole {
    pub(crate) fn new(now: Time, facts: HostingFacts, holding: Option<&Holding>) -> Self {
        Self {
            facts,
            assigned: holding.map_or(HolderDuty::Spare, Holding::duty),
            is_relieved: holding.is_some_and(|holding| holding.is_relieved(now)),
            is_in_service: holding.is_some_and(Holding::is_in_service),
            is_complete: holding.is_some_and(Holding::is_complete),
        }
    }

    /// The duty for the next [`crate::HostingTerms`]. It holds unless the root assigns a copy.
    pub fn own_duty(&self) -> HolderDuty {
        let facts = &self.facts;
        let has_room = match facts.headroom {
            Headroom::Ample => true,
            Headroom::Used => self.assigned == HolderDuty::Copy,
            Headroom::Exceeded => false,
        };

        if facts.may_hold() && facts.is_origin {
            HolderDuty::Origin
        } else if facts.may_hold() && facts.has_lease {
            HolderDuty::Lease
        } else if facts.is_willing() && has_room {
            HolderDuty::Spare
        } else {
            HolderDuty::Watcher
        }
    }

    /// The duty with the root's choice. `None`: the node must not hold the content.
    pub fn duty(&self) -> Option<HolderDuty> {
        let awaits_settings =
            self.facts.consent == Consent::Unknown && self.facts.clearance != Clearance::Retired;
        (self.facts.may_hold() || awaits_settings).then_some(self.assigned)
    }

    /// Whether the machine must follow the application. A root keeps the roster after its duty.
    pub fn is_followed(&self) -> bool {
        let keeps_roster = self.facts.is_root && self.facts.clearance != Clearance::Retired;
        keeps_roster || self.own_duty() != HolderDuty::Watcher
    }

    /// Whether the node must offer itself to clients. An unwilling origin leaves them to others.
    pub fn must_attach(&self) -> bool {
        let is_relieved = self.is_relieved && !self.facts.is_willing();
        self.facts.may_hold() && self.assigned < HolderDuty::Spare && !is_relieved
    }

    /// Whether the replica must serve before its copy is whole. Only a static site can, and only
    /// while another node has the rest.
    pub fn is_urgent(&self, is_site: bool) -> bool {
        is_site && self.is_in_service && self.own_duty() == HolderDuty::Lease
    }

    /// Whether an earlier upload may stay on disk, although the owner has since used another node.
    pub fn may_keep_upload(&self) -> bool {
        self.facts.consent != Consent::Banned
            && matches!(
                self.facts.clearance,
                Clearance::Unlisted | Clearance::Cleared
            )
    }

    /// Whether all pieces of the last inventory are on disk.
    pub const fn is_complete(&self) -> bool {
        self.is_complete
    }
}

#[cfg(test)]
mod tests;
