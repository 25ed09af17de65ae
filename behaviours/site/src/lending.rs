//! The owner's policy and limits on work for other nodes.

use std::collections::BTreeSet;

use opus_core::{NodeId, OverlayId, Time};

use crate::{machine::Site, membership::Membership};

/// The applications that a node works for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Carry {
    /// Forwards for no other node.
    Nothing,
    /// As [`Carry::Attached`], for the applications of [`Lending::owners`] only.
    Own,
    /// Forwards for applications that have a local program.
    Attached,
    /// Forwards for any application.
    #[default]
    All,
}

impl Carry {
    /// The names in the configuration, from the most generous policy to the least.
    pub const NAMES: [&'static str; 4] = ["all", "attached", "own", "nothing"];

    /// The policy with this name.
    pub fn parse(name: &str) -> Option<Self> {
        let all = [Self::All, Self::Attached, Self::Own, Self::Nothing];
        all.into_iter().find(|carry| carry.name() == name)
    }

    /// The name in the configuration.
    pub const fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Attached => "attached",
            Self::Own => "own",
            Self::Nothing => "nothing",
        }
    }
}

/// Restriction on work for other nodes when the monthly volume or the memory is nearly exhausted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Restraint {
    /// No restriction.
    #[default]
    None,
    /// Current work continues; new work for others is refused.
    NoNewWork,
    /// Children are handed over, and all other work for others ends.
    Shed,
}

/// The owner's policy and the node's spare capacity. The driver reports it about once a second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lending {
    /// The applications that the node works for.
    pub carry: Carry,
    /// Public keys of the owners that [`Carry::Own`] covers.
    pub owners: BTreeSet<[u8; 32]>,
    /// Upload limit in bytes per second, headers included; `None`: no limit.
    pub up_limit: Option<u64>,
    /// Whether `up_limit` is only the default of the node's profile. The owner chose no limit then,
    /// and the node applies it only to streams that flow.
    pub up_is_default: bool,
    /// Connected peers whose traffic does not count against `up_limit`: on loopback, or in the
    /// local network under a default limit.
    pub exempt: BTreeSet<NodeId>,
    /// Recent upload that counts against the limit, bytes per second.
    pub up_used: u64,
    /// Restriction due to the monthly volume and the memory limit.
    pub restraint: Restraint,
}

/// The reason why a node takes part in an overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
// RENAME-PUB Duty Participation
pub enum Duty {
    /// A program of the node's owner is attached.
    Attached,
    /// The node relays for a plan of another node, or is a helper.
    Plan,
    /// A component that runs in a slot of the market is attached.
    Slots,
}

impl Site {
    /// Why this node takes part in `overlay`; `None` if it does not.
    ///
    /// A root whose source has left counts as [`Duty::Attached`] until it leaves the overlay.
    // RENAME-PUB duty participation
    pub fn duty(&self, overlay: OverlayId) -> Option<Duty> {
        let programs = self.attachments.values().filter(|it| it.overlay == overlay);
        let attached = programs.map(|it| {
            if it.in_slot {
                Duty::Slots
            } else {
                Duty::Attached
            }
        });
        attached
            .min()
            .or_else(|| match self.memberships.get(&overlay) {
                Some(membership) if membership.lending.is_on() => Some(Duty::Plan),
                Some(_) => Some(Duty::Attached),
                None => self.duties.has(overlay).then_some(Duty::Plan),
            })
    }

    /// Whether a local program sends into `overlay`, or did so and its last frames still drain.
    pub fn is_source(&self, overlay: OverlayId) -> bool {
        self.memberships.get(&overlay).is_some_and(|membership| {
            let drains = membership.is_rooted() && !self.has_many(overlay);
            drains || membership.source.or(membership.sender).is_some()
        })
    }

    /// Whether the owner's policy lets this node work for other nodes in `overlay`: in plans, as a
    /// helper, and with slots of the market.
    pub fn carries(&self, overlay: OverlayId) -> bool {
        let is_attached = || {
            let mut programs = self.attachments.values();
            programs.any(|it| it.overlay == overlay && !it.in_slot)
        };
        self.covers(overlay) && (self.lending.carry == Carry::All || is_attached())
    }

    /// Whether applications that this node does not know yet may have its slots.
    pub fn carries_any(&self) -> bool {
        self.lending.carry == Carry::All && self.lending.restraint == Restraint::None
    }

    /// The restriction by the month and memory limits, as last reported.
    pub const fn restraint(&self) -> Restraint {
        self.lending.restraint
    }

    /// Whether this node may have children in an overlay that it is a member of.
    pub(crate) fn forwards(&self, overlay: OverlayId) -> bool {
        let membership = self.memberships.get(&overlay);
        if membership.is_some_and(|membership| membership.lending.is_on()) {
            self.carries(overlay)
        } else {
            self.covers(overlay)
        }
    }

    /// Whether all frames of the tree are this node's own. Sending them is not carrying.
    pub(crate) fn feeds_own_tree(&self, overlay: OverlayId) -> bool {
        let membership = self.memberships.get(&overlay);
        membership.is_some_and(Membership::is_rooted) && !self.has_many(overlay)
    }

    /// Leaves an overlay that this node may no longer help, once its children have moved.
    pub(crate) fn review_unwanted(&mut self, now: Time, overlay: OverlayId) {
        let membership = self.memberships.get(&overlay);
        let is_idle =
            membership.is_some_and(|it| it.lending.is_on() && it.edges.children.is_empty());
        if is_idle && !self.carries(overlay) {
            self.end_lending(now, overlay);
        }
    }

    /// Whether the policy allows any work for the application of `overlay`.
    fn covers(&self, overlay: OverlayId) -> bool {
        let is_own = || {
            let known = self.directory.get(overlay);
            known.is_some_and(|known| self.lending.owners.contains(known.app.signed.owner()))
        };
        self.lending.restraint != Restraint::Shed
            && match self.lending.carry {
                Carry::Nothing => false,
                Carry::Own => is_own(),
                Carry::Attached | Carry::All => true,
            }
    }

    pub(crate) fn on_in_slot(&mut self, att: u32) {
        if let Some(attachment) = self.attachments.get_mut(&att) {
            attachment.in_slot = true;
        }
    }
}
