//! A member's reports to the root about its upload limit, and about failing to find a parent.
//!
//! Both travel in a repeated `Join`.

use opus_core::{Contact, NodeId, OverlayId};

use crate::{
    ctx::{Ctx, Interest},
    wire::Uplink,
};

/// Failed searches after which a member reports that it finds no parent. The first one often fails
/// only because members with capacity are still attaching.
const SEARCHES_FAILED: u32 = 2;

/// State of the reports about one overlay.
#[derive(Debug, Default)]
pub(crate) struct UplinkReports {
    /// The restrictions in the last join.
    reported: Option<Uplink>,
    /// The root, while it is dialled for a report.
    dialled: Option<NodeId>,
    /// Searches that found no free child slot since this member last had a parent.
    failed: u32,
}

impl UplinkReports {
    pub(crate) fn mark_reported(&mut self, uplink: Option<Uplink>) {
        self.reported = uplink;
    }

    /// Keeps a connection to `root` for a report.
    pub(crate) fn dial_root(&mut self, ctx: &mut Ctx, overlay: OverlayId, root: &Contact) {
        if self.dialled != Some(root.id) {
            self.release_root(ctx, overlay);
            self.dialled = Some(root.id);
        }
        ctx.want(root, overlay, Interest::Uplink);
    }

    /// Releases the connection that a report needed.
    pub(crate) fn release_root(&mut self, ctx: &mut Ctx, overlay: OverlayId) {
        if let Some(root) = self.dialled.take() {
            ctx.unwant(root, overlay, Interest::Uplink);
        }
    }

    pub(crate) fn on_search_failed(&mut self) {
        self.failed = self.failed.saturating_add(1);
    }

    pub(crate) fn on_attached(&mut self) {
        self.failed = 0;
    }

    /// Returns whether `uplink` differs from the restrictions last reported.
    pub(crate) fn is_outdated(&self, uplink: Option<Uplink>) -> bool {
        self.reported != uplink
    }

    /// Returns whether enough searches have failed to report it.
    pub(crate) const fn is_stranded(&self) -> bool {
        self.failed >= SEARCHES_FAILED
    }

    /// Returns whether the latest failed search reached the threshold.
    pub(crate) const fn is_newly_stranded(&self) -> bool {
        self.failed == SEARCHES_FAILED
    }
}
