//! The state of the sites that a node holds. `holders.rs` has their protocol.

use std::collections::BTreeMap;

use opus_core::{Bucket, NodeId, OverlayId, Time};

use crate::view::AppState;

/// Announcements and requests per second, which stay within the peers' rate limits.
const STEPS_PER_S: u32 = 64;

/// The sites that this node holds or roots outside a tree.
#[derive(Debug)]
pub(crate) struct HeldSites {
    /// Bounded by the directory.
    pub(super) sites: BTreeMap<OverlayId, HeldSite>,
    /// The roots of these sites that owe an answer.
    pub(super) doubts: BTreeMap<NodeId, RootDoubt>,
    /// When the entries get this node's position again.
    pub(super) position_at: Time,
    pub(super) steps: Bucket,
}

#[derive(Debug, Default)]
pub(super) struct HeldSite {
    /// `None` while it is attached here; otherwise the last time at which it had a replica.
    pub(super) used_at: Option<Time>,
    /// The root that this node follows or is, and its epoch.
    pub(super) root: Option<(NodeId, u64)>,
    pub(super) standing: Standing,
    pub(super) asked_at: Time,
}

/// Another root's answer about one site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Standing {
    #[default]
    Unconfirmed,
    Confirmed,
    /// That node has answered that it is not the root.
    Denied,
}

#[derive(Debug)]
pub(super) struct RootDoubt {
    pub(super) ask_at: Time,
    /// The root counts as dead unless it answers by this time.
    pub(super) deadline: Time,
}

impl RootDoubt {
    pub(super) const fn until(deadline: Time) -> Self {
        Self {
            ask_at: Time::ZERO,
            deadline,
        }
    }
}

impl HeldSites {
    pub(super) fn new() -> Self {
        Self {
            sites: BTreeMap::new(),
            doubts: BTreeMap::new(),
            position_at: Time::ZERO,
            steps: Bucket::new(STEPS_PER_S, STEPS_PER_S / 2),
        }
    }

    pub(crate) fn contains(&self, overlay: OverlayId) -> bool {
        self.sites.contains_key(&overlay)
    }

    pub(crate) fn overlays(&self) -> Vec<OverlayId> {
        self.sites.keys().copied().collect()
    }

    pub(crate) fn is_rooted_at(&self, overlay: OverlayId, node: NodeId) -> bool {
        self.sites.get(&overlay).and_then(HeldSite::root) == Some(node)
    }

    pub(crate) fn state(&self, overlay: OverlayId, me: NodeId) -> Option<AppState> {
        let site = self.sites.get(&overlay)?;
        Some(match site.standing {
            _ if site.used_at.is_some() => AppState::Draining,
            _ if site.root() == Some(me) => AppState::Rooted,
            Standing::Confirmed => AppState::Joined,
            Standing::Unconfirmed | Standing::Denied => AppState::Joining,
        })
    }

    /// Demands an answer by `deadline` at the latest. Returns `None` unless `root` roots a site.
    pub(super) fn doubt(&mut self, root: NodeId, deadline: Time) -> Option<&mut RootDoubt> {
        self.sites.values().find(|site| site.root() == Some(root))?;
        let doubt = self
            .doubts
            .entry(root)
            .or_insert(RootDoubt::until(deadline));
        doubt.deadline = doubt.deadline.min(deadline);
        Some(doubt)
    }

    pub(super) fn forget_former_roots(&mut self) {
        let sites = &self.sites;
        self.doubts
            .retain(|&root, _| sites.values().any(|site| site.root() == Some(root)));
    }
}

impl HeldSite {
    pub(super) fn root(&self) -> Option<NodeId> {
        self.root.map(|(node, _)| node)
    }
}
