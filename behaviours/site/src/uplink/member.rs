//! What a member reports to the root: its upload limit, and that it finds no parent.
//!
//! Both travel in a repeated `Join`, which roots of all releases accept.

use opus_core::{NodeId, OverlayId};
use opus_overlay::Rate;
use serde::{Deserialize, Serialize};

use crate::{
    command::Event,
    machine::{Interest, Site},
    membership::Phase,
};

/// Failed searches after which a member reports that it finds no parent. The first one often fails
/// only because members with capacity are still attaching.
const SEARCHES_FAILED: u32 = 2;

/// The restrictions of a member, as it reports them to the root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uplink {
    /// Its upload limit in bytes per second; 0: it forwards for no other member.
    #[serde(rename = "b")]
    pub bytes_per_s: u64,
    /// Whether the limit is only the default of its profile.
    #[serde(rename = "d")]
    pub is_default: bool,
}

/// State of the reports about one overlay.
#[derive(Debug, Default)]
pub(super) struct Reporting {
    /// What the root knows.
    reported: Option<Uplink>,
    /// The root, while it is dialled for a report.
    dialled: Option<NodeId>,
    /// Searches that failed for lack of room since this member last had a parent.
    failed: u32,
}

impl Site {
    /// The restrictions of this node in `overlay`, if it has any.
    pub(super) fn uplink(&self, overlay: OverlayId) -> Option<Uplink> {
        let membership = self.memberships.get(&overlay)?;
        if !self.feeds_own_tree(overlay) && !self.forwards(overlay) {
            return Some(Uplink {
                bytes_per_s: 0,
                is_default: false,
            });
        }
        let limit = self
            .lending
            .up_limit
            .filter(|_| self.is_metered(membership));
        limit.map(|limit| Uplink {
            bytes_per_s: limit.max(1),
            is_default: self.lending.up_is_default,
        })
    }

    /// For a `Join`: the restrictions of this node, and whether it finds no parent.
    pub(crate) fn uplink_for_join(&mut self, overlay: OverlayId) -> (Option<Uplink>, bool) {
        let uplink = self.uplink(overlay);
        let reporting = &mut self.membership(overlay).share.member;
        reporting.reported = uplink;
        (uplink, reporting.failed >= SEARCHES_FAILED)
    }

    /// Reports changed restrictions to the root, which is dialled if necessary.
    pub(super) fn report_uplink(&mut self, overlay: OverlayId) {
        let uplink = self.uplink(overlay);
        let membership = self.membership(overlay);
        let is_due = membership.share.member.reported != uplink
            && membership.is_attached()
            && !membership.lending.is_on();
        let root = match &membership.phase {
            Phase::Member { root, .. } if is_due => root.clone(),
            Phase::Member { .. }
            | Phase::Waiting
            | Phase::Joining { .. }
            | Phase::Rooted { .. } => {
                self.end_uplink_report(overlay);
                return;
            }
        };
        let generation = membership.generation;
        if membership.share.member.dialled != Some(root.id) {
            self.end_uplink_report(overlay);
            self.membership(overlay).share.member.dialled = Some(root.id);
        }
        self.want(&root, overlay, Interest::Uplink);
        if self.is_connected(root.id) {
            // Under the same generation, the root goes on listing this member as joined.
            self.send_join_as(root.id, overlay, generation);
        }
    }

    /// Releases the connection to the root that a report needed.
    pub(crate) fn end_uplink_report(&mut self, overlay: OverlayId) {
        if let Some(root) = self.membership(overlay).share.member.dialled.take() {
            self.unwant(root, overlay, Interest::Uplink);
        }
    }

    /// A search for a parent failed because of members' limits.
    pub(crate) fn on_no_room(&mut self, overlay: OverlayId) {
        let Some(membership) = self.memberships.get_mut(&overlay) else {
            return;
        };
        let Phase::Member { root, .. } = &membership.phase else {
            return;
        };
        let root = root.id;
        let failed = membership.share.member.failed.saturating_add(1);
        membership.share.member.failed = failed;
        if failed < SEARCHES_FAILED || membership.lending.is_on() {
            return;
        }
        if failed == SEARCHES_FAILED {
            let what = "finds no parent: the limits of the members leave no free child slot";
            self.tell_of(overlay, "warn", what);
        }
        if self.is_connected(root) {
            self.send_join(root, overlay);
        }
    }

    /// The root answered a `Join` of a node that is a member already.
    pub(crate) fn on_welcome_again(
        &mut self,
        from: NodeId,
        overlay: OverlayId,
        rate: Option<Rate>,
    ) {
        let membership = self.membership(overlay);
        let Phase::Member { root, .. } = &membership.phase else {
            return;
        };
        if root.id != from || membership.edges.parent.is_some() {
            return;
        }
        let parent = root.clone();
        // Only once: each further refusal would lead to the next report without a pause.
        let may_have_slot = membership.share.member.failed == SEARCHES_FAILED;
        self.on_rate(overlay, rate);
        if may_have_slot {
            let command = opus_overlay::Command::Try { overlay, parent };
            self.emit(Event::Overlay(command));
        }
    }

    /// The edges of an overlay changed.
    pub(crate) fn on_share_changed(&mut self, overlay: OverlayId) {
        let membership = self.membership(overlay);
        if membership.is_attached() {
            membership.share.member.failed = 0;
        }
        self.divide_uplink();
    }
}
