//! This node's state in one overlay.
//!
//! A [`Membership`] exists while a local program is attached, while this node is the root, or while
//! it acts as a helper. All local sinks share one membership, and wait in it while the overlay has
//! no root. Its operations are grouped by topic:
//!
//! - `join.rs`: joining, announcing this node as the root, and leaving.
//! - `report.rs`: member reports on their way to the root.
//! - `forward.rs`: configuration of the relay.
//! - `crowd.rs`: the partners for files and streams.
//! - `sealing.rs`: the keys of a narrow audience's frames.
//! - `census.rs`: the sender list, and the members that programs see.
//! - `helper.rs`: requesting a helper, and acting as one.

use std::collections::BTreeSet;

use opus_apps::AppRef;
use opus_core::{Contact, NodeId, OverlayId};

use self::{
    helper_state::{HelperLease, HelperSearch},
    programs::LocalPrograms,
    report_queue::ReportQueue,
    root_watch::RootWatch,
    sealing::FrameKeyring,
    senders::Senders,
};
pub(crate) use self::{programs::Stage, senders::SenderList, table::Memberships};
use crate::{
    ctx::Ctx,
    election::{RootCandidate, Stake},
    plans::SinkDelivery,
    root::RootState,
    uplink::UplinkShare,
    wire::{Role, RootAnnouncement, Uplink},
};

pub(crate) mod census;
pub(crate) mod crowd;
mod forward;
mod helper;
mod helper_state;
mod join;
mod programs;
mod report;
mod report_queue;
mod root_watch;
pub(crate) mod sealing;
pub(crate) mod senders;
mod table;

/// This node's state in one overlay.
#[derive(Debug)]
pub(crate) struct Membership {
    pub(crate) overlay: OverlayId,
    pub(crate) app: AppRef,
    pub(crate) phase: Phase,
    pub(crate) programs: LocalPrograms,
    pub(crate) root_watch: RootWatch,
    /// Used only while this node is the root.
    pub(crate) root: RootState,
    pub(crate) delivery: SinkDelivery,
    pub(crate) share: UplinkShare,
    edges: Edges,
    registration: Registration,
    reports: ReportQueue,
    senders: Senders,
    keyring: FrameKeyring,
    helper_search: HelperSearch,
    helper_lease: HelperLease,
}

/// This node's relation to the root of an overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// No live root is known.
    Waiting,
    /// This node has asked the root for admission.
    Joining {
        root: Contact,
        epoch: u64,
        tries: u32,
    },
    /// The root has admitted this node.
    Member { root: Contact, epoch: u64 },
    /// This node is the root.
    Rooted { epoch: u64, draining: bool },
}

/// This node's edges, as last reported by the overlay machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Edges {
    pub(crate) parent: Option<NodeId>,
    pub(crate) children: Vec<NodeId>,
    pub(crate) path: Vec<NodeId>,
    /// Spanner neighbours, in an overlay with many senders.
    pub(crate) mesh: Vec<NodeId>,
}

/// How the membership is registered with the relay, the overlay machine and the root.
#[derive(Debug, Default)]
struct Registration {
    /// Tag key, class and whether many programs send, while the relay has the overlay open.
    relay: Option<([u8; 32], forward::RelayMode)>,
    /// The delivery policy that the relay received last.
    policy: Option<opus_relay::Policy>,
    crowd: crowd::SentTerms,
    /// The root given to the overlay machine, while that is a member.
    tree_root: Option<Contact>,
    /// Id of the last `Join` command to the overlay machine.
    join_id: u64,
    /// The first generation whose joins state our current role.
    role_since: u64,
    route: JoinRoute,
}

/// The way of this node's joins to the current root.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum JoinRoute {
    /// No proxy has been asked.
    #[default]
    Open,
    Proxy(NodeId),
    /// A proxy has refused or stayed silent.
    Direct,
}

impl Membership {
    pub(crate) fn new(overlay: OverlayId, app: AppRef, members_max: usize) -> Self {
        Self {
            overlay,
            app,
            phase: Phase::Waiting,
            programs: LocalPrograms::default(),
            root_watch: RootWatch::default(),
            root: RootState::new(members_max),
            delivery: SinkDelivery::default(),
            share: UplinkShare::default(),
            edges: Edges::default(),
            registration: Registration::default(),
            reports: ReportQueue::default(),
            senders: Senders::default(),
            keyring: FrameKeyring::default(),
            helper_search: HelperSearch::default(),
            helper_lease: HelperLease::default(),
        }
    }

    /// Logs a sentence about the overlay, with the application's name as its subject.
    pub(crate) fn log(&self, ctx: &mut Ctx, level: &'static str, what: &str) {
        ctx.log(level, "overlay", format!("{} {what}", self.app));
    }

    pub(crate) const fn edges(&self) -> &Edges {
        &self.edges
    }

    pub(crate) const fn senders(&self) -> &Senders {
        &self.senders
    }

    /// Returns the key of the frame tags, while the relay has the overlay open.
    pub(crate) fn key(&self) -> Option<[u8; 32]> {
        self.registration.relay.map(|(key, _)| key)
    }

    /// Returns whether the overlay machine is in the tree or is searching for a parent.
    pub(crate) const fn is_in_tree(&self) -> bool {
        self.registration.tree_root.is_some()
    }

    /// Returns the root that the overlay machine follows.
    pub(crate) fn tree_root(&self) -> Option<NodeId> {
        self.registration.tree_root.as_ref().map(|root| root.id)
    }

    /// Returns whether `id` is the id of our last `Join` command to the overlay machine.
    pub(crate) const fn joined_with(&self, id: u64) -> bool {
        self.registration.join_id == id
    }

    /// Returns whether this node is in the overlay only as a helper.
    pub(crate) const fn is_helper(&self) -> bool {
        self.helper_lease.is_active()
    }

    pub(crate) const fn is_rooted(&self) -> bool {
        matches!(self.phase, Phase::Rooted { .. })
    }

    /// Returns whether this node is the root or has a parent.
    pub(crate) const fn is_attached(&self) -> bool {
        match self.phase {
            Phase::Rooted { .. } => true,
            Phase::Member { .. } => self.edges.parent.is_some(),
            Phase::Waiting | Phase::Joining { .. } => false,
        }
    }

    /// Returns whether a local program or a helper lease still needs the membership.
    pub(crate) fn is_needed(&self) -> bool {
        self.programs.needs_tree()
            || self.programs.claimant.is_some()
            || !self.programs.standbys.is_empty()
            || self.is_helper()
    }

    /// Returns whether a local program is attached as a source.
    pub(crate) fn has_source(&self) -> bool {
        !self.programs.senders.is_empty()
    }

    /// Returns whether a standby source waits for another node's source to end.
    pub(crate) fn has_waiting_standby(&self) -> bool {
        !self.programs.standbys.is_empty() && !self.has_source() && self.programs.claimant.is_none()
    }

    /// Returns this node's facts for the election of the root.
    pub(crate) fn candidate(&self, ctx: &Ctx) -> RootCandidate {
        let stake = if self.programs.is_tentative() {
            Stake::Tentative
        } else if self.has_source() {
            Stake::Source
        } else if self.has_waiting_standby() {
            Stake::Standby
        } else {
            Stake::Idle
        };
        let announced = ctx.directory.root(self.overlay);

        RootCandidate {
            stake,
            is_root: self.is_rooted(),
            is_group: ctx.directory.has_many_senders(self.overlay),
            rival_boots: announced.map_or(0, RootAnnouncement::boots),
        }
    }

    /// Returns the role that this node reports to the root.
    pub(crate) fn role(&self) -> Role {
        if self.has_source() {
            Role::Source
        } else {
            Role::Sink
        }
    }

    /// Returns the current root, which may be `me`, and its epoch.
    pub(crate) fn current_root(&self, me: NodeId) -> Option<(NodeId, u64)> {
        match &self.phase {
            Phase::Waiting => None,
            Phase::Joining { root, epoch, .. } | Phase::Member { root, epoch } => {
                Some((root.id, *epoch))
            }
            Phase::Rooted { epoch, .. } => Some((me, *epoch)),
        }
    }

    /// Returns the root that this node is asking for admission.
    pub(crate) const fn joining_at(&self) -> Option<&Contact> {
        match &self.phase {
            Phase::Joining { root, .. } => Some(root),
            Phase::Waiting | Phase::Member { .. } | Phase::Rooted { .. } => None,
        }
    }

    /// Returns the root that has admitted this node.
    pub(crate) const fn admitted_by(&self) -> Option<&Contact> {
        match &self.phase {
            Phase::Member { root, .. } => Some(root),
            Phase::Waiting | Phase::Joining { .. } | Phase::Rooted { .. } => None,
        }
    }

    /// Returns whether this node watches for the failure of `peer`. The root leaves a member behind
    /// a router to that member's parent.
    pub(crate) fn depends_on(&self, peer: NodeId) -> bool {
        self.edges.parent == Some(peer)
            || self.edges.children.contains(&peer)
            || self.reports.knows_child(peer)
            || (self.is_rooted()
                && self
                    .root
                    .roster
                    .get(peer)
                    .is_some_and(|member| !member.contact.is_behind_router()))
    }

    /// Returns whether all frames of the tree are this node's own. The owner's policy does not
    /// restrict sending those.
    pub(crate) fn feeds_own_tree(&self, ctx: &Ctx) -> bool {
        self.is_rooted() && !ctx.directory.has_many_senders(self.overlay)
    }

    /// Returns whether a local program sends, or has sent frames that are still draining.
    pub(crate) fn is_source(&self, ctx: &Ctx) -> bool {
        self.feeds_own_tree(ctx) || self.has_source()
    }

    /// Returns whether the owner's policy lets this node have children.
    pub(crate) fn may_forward(&self, ctx: &Ctx) -> bool {
        self.feeds_own_tree(ctx)
            || if self.is_helper() {
                ctx.carries(self.overlay)
            } else {
                ctx.policy_covers(self.overlay)
            }
    }

    /// Returns whether a root without a source must stay, because other members may still send.
    pub(crate) fn stays_for_members(&self, ctx: &Ctx) -> bool {
        let has_others = self.root.roster.iter().any(|(id, _)| id != ctx.me.id);
        has_others
            && ctx.directory.has_many_senders(self.overlay)
            && !ctx.draining
            && ctx.carries(self.overlay)
    }

    /// Returns whether the overlay's traffic counts against the upload limit. It does unless all
    /// neighbours are exempt.
    pub(crate) fn is_metered(&self, ctx: &Ctx) -> bool {
        let neighbours = self.edges.neighbours();
        let is_exempt = |peer: &NodeId| ctx.policy.exempt.contains(peer);
        if neighbours.is_empty() {
            let root = self.current_root(ctx.me.id);
            return !root.is_some_and(|(root, _)| is_exempt(&root));
        }
        !neighbours.iter().all(is_exempt)
    }

    /// Returns this node's restrictions in the overlay, if it has any.
    pub(crate) fn uplink(&self, ctx: &Ctx) -> Option<Uplink> {
        if !self.may_forward(ctx) {
            return Some(Uplink::limit(0, false));
        }
        ctx.uplink(self.is_source(ctx))
            .filter(|_| self.is_metered(ctx))
    }
}

impl Edges {
    /// Returns the parent, the children and the spanner neighbours.
    pub(crate) fn neighbours(&self) -> BTreeSet<NodeId> {
        let tree = self.parent.iter().chain(&self.children);
        tree.chain(&self.mesh).copied().collect()
    }
}
