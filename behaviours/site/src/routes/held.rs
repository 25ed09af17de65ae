//! The state of the sites that a node holds. `holders.rs` has their protocol.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Bucket, NodeId, OverlayId, Time};

use crate::view::AppState;

/// Time for which a heartbeat renews its node's registrations.
const HEARTBEAT_LIFETIME: Duration = Duration::from_secs(5);
/// Announcements and registrations per second, which stay within the peers' rate limits.
const STEPS_PER_S: u32 = 64;

/// The sites that this node holds or roots outside a tree.
#[derive(Debug)]
pub(crate) struct HeldSites {
    /// Bounded by the directory.
    pub(super) sites: BTreeMap<OverlayId, HeldSite>,
    /// The other nodes that root them.
    pub(super) roots: BTreeMap<NodeId, RootWatch>,
    /// At a root: the last heartbeat of each registered node.
    pub(super) heartbeats: BTreeMap<NodeId, Time>,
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
    /// Takeovers since another root last answered.
    pub(super) takeovers: u32,
    pub(super) next_takeover: Time,
}

/// What another root knows about this holder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Standing {
    #[default]
    Outdated,
    Sent,
    Confirmed,
    /// That node has answered that it is not the root.
    Rootless,
}

#[derive(Debug, Default)]
pub(super) struct RootWatch {
    pub(super) next_heartbeat: Time,
    /// The last heartbeat that has named the site with the longest wait.
    pub(super) rotated_at: Time,
    /// The last registration of any site.
    pub(super) registered_at: Time,
    /// The root counts as dead unless it answers by this time.
    pub(super) deadline: Option<Time>,
}

impl HeldSites {
    pub(super) fn new() -> Self {
        Self {
            sites: BTreeMap::new(),
            roots: BTreeMap::new(),
            heartbeats: BTreeMap::new(),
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
            Standing::Outdated | Standing::Sent | Standing::Rootless => AppState::Joining,
        })
    }

    /// Returns whether this node has replaced another root.
    pub(super) fn has_taken_over(&self, overlay: OverlayId) -> bool {
        self.sites
            .get(&overlay)
            .is_some_and(|site| site.takeovers > 0)
    }

    /// Has all registrations repeated, because they contain this node's address.
    pub(crate) fn on_new_address(&mut self) {
        for site in self.sites.values_mut() {
            site.standing = Standing::Outdated;
        }
    }

    pub(super) fn has_heartbeat(&self, node: NodeId) -> bool {
        self.heartbeats.contains_key(&node)
    }

    pub(super) fn expire_heartbeats(&mut self, now: Time) {
        self.heartbeats
            .retain(|_, at| now.since(*at) < HEARTBEAT_LIFETIME);
    }
}

impl HeldSite {
    pub(super) fn root(&self) -> Option<NodeId> {
        self.root.map(|(node, _)| node)
    }
}
