//! Relocation: moving a node to a nearer cluster, or a cluster to a nearer parent.
//!
//! A node that joins a young tree, or has no coordinate yet, rarely finds the nearest cluster. It
//! therefore searches again soon after the join, alternating between its cluster's siblings and a
//! descent from the root. Later attempts are rare, and measure a candidate only if its coordinate
//! justifies the dial. An agent compares parents by their centroids. A node joins the new cluster
//! before it leaves the old one, and is counted there once all ancestors may know that it left.
//!
//! Source: Opus 3.3, clusters of nodes that are near each other.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time};
use opus_model::OptionalPosition;
use rand::RngExt;

use crate::{
    Message,
    cluster::MemberEntry,
    ctx::Ctx,
    decide,
    label::{self, Colocate},
    requests::{MeasurementPurpose, Requests},
    timer::Timer,
    tree::{
        membership::{AgentSuspicion, Membership},
        role::{AgentRole, Phase},
    },
    wire::{Join, Redirect},
};

/// A cluster is nearer only if the delay to its agent is at most this percentage of the current
/// one.
const NEARER_PERCENT: u64 = 85;

/// Minimum gain in microseconds; smaller differences are jitter.
const NEARER_US: u64 = 1_000;

/// Agents measured per attempt, each of which may cost a dial.
const MEASURED_MAX: usize = 4;

/// In the early phase, an agent is measured if its estimated delay is below this percentage of the
/// current one.
const WORTH_PERCENT: u64 = 95;

/// Relative error, in thousandths, above which a coordinate is unreliable.
const COORDINATE_ERROR_MAX: u16 = 200;

/// Factor by which the early phase may be extended.
const EARLY_EXTENSION_MAX: u32 = 3;

/// Jitter range of the interval between attempts.
const INTERVAL_JITTER: (f64, f64) = (0.5, 1.5);

/// Uptime until which a node may leave a cluster of the minimum size. That shortens the delays in
/// the clusters of a forming network by 3 %, but the count is inexact while clusters change.
const MAY_CAUSE_MERGE_FOR: Duration = Duration::from_secs(30);

/// The periodic search for a nearer cluster for this node, or a nearer parent for its cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Relocation {
    /// Attempts since this node joined the tree.
    attempts: u32,
    /// Whether the last attempt came after the early phase, when each dial must promise a gain.
    is_late: bool,
    /// Additional attempts granted to the early phase.
    extra_attempts: u32,
    /// The pending query: peer, target level, and level of the queried cluster.
    asked: Option<(NodeId, u8, u8)>,
    /// The nearer agent that received a join request.
    wanted: Option<NodeId>,
    /// Stack of further nearer agents, the nearest on top, in case that one refuses.
    nearer: Vec<Contact>,
    /// Level of a cluster that must change its parent regardless of distance, because no sibling
    /// admits its members or more nodes of their label are elsewhere.
    forced: Option<u8>,
}

impl Relocation {
    /// Returns the agent to which a join request is pending.
    #[cfg(test)]
    pub(crate) const fn candidate(&self) -> Option<NodeId> {
        self.wanted
    }

    /// Whether a join request to `agent` is pending.
    pub(crate) fn awaits_welcome_from(&self, agent: NodeId) -> bool {
        self.wanted == Some(agent)
    }

    /// Abandons the current attempt.
    pub(crate) fn forget(&mut self) {
        (self.asked, self.wanted) = (None, None);
        self.forced = None;
        self.nearer = Vec::new();
    }

    /// Abandons pending requests to `peer`.
    pub(crate) fn give_up(&mut self, peer: NodeId) {
        self.asked.take_if(|(asked, ..)| *asked == peer);
        self.wanted.take_if(|wanted| *wanted == peer);
    }

    /// Schedules the next attempt. `restart` abandons the current one.
    pub(crate) fn schedule(&mut self, ctx: &mut Ctx, now: Time, restart: bool) {
        if restart {
            self.forget();
        }
        let config = &ctx.config;
        let pause = if self.is_early(ctx) {
            config.early_relocation_interval
        } else {
            config.relocation_interval
        };
        let draw = ctx.rng.random_range(INTERVAL_JITTER.0..INTERVAL_JITTER.1);
        ctx.timers.set(Timer::Relocation, now + pause.mul_f64(draw));
    }

    /// Whether the next attempt belongs to the early phase.
    fn is_early(&self, ctx: &Ctx) -> bool {
        self.attempts < ctx.config.early_relocations + self.extra_attempts
    }

    /// Extends the early phase by a quarter of its attempts, rounded up. Used in a new cluster, and
    /// after a nearer cluster refused the join.
    pub(crate) fn extend_early_phase(&mut self, ctx: &mut Ctx, now: Time) {
        let soon = ctx.config.early_relocations;
        let until = (self.attempts + soon.div_ceil(4)).min(soon * EARLY_EXTENSION_MAX);
        let extra_attempts = until.saturating_sub(soon);
        if extra_attempts > self.extra_attempts {
            self.extra_attempts = extra_attempts;
            let due = now + ctx.config.early_relocation_interval;
            ctx.timers.set_earliest(Timer::Relocation, due);
        }
    }

    /// Starts an attempt by asking for clusters that may be nearer.
    pub(crate) fn on_attempt_due(&mut self, ctx: &mut Ctx, now: Time) {
        let early = self.is_early(ctx);
        // A node with a label stays with its group regardless of distance.
        let eligible = ctx.tree.roles.is_empty() && ctx.me.label.is_none();
        let may = eligible && may_move(ctx);
        let role = movable_role(ctx);
        let from_root = self.attempts % 2 == 1;
        // An early attempt that cannot run now does not count.
        if may || !eligible || !early {
            self.attempts = self.attempts.saturating_add(1);
        }
        self.is_late = !early;
        self.schedule(ctx, now, true);
        if let Some(level) = role {
            self.query_parent(ctx, now, level);
            return;
        }
        let Some(leaf) = ctx.tree.leaf.as_ref().filter(|_| may) else {
            return;
        };
        let top = leaf.path.0.last().filter(|_| early && from_root);
        let contacts: Vec<&Contact> = top
            .iter()
            .flat_map(|top| top.contacts())
            .filter(|contact| !contact.is_behind_router())
            .collect();
        let (peer, at) = if contacts.is_empty() {
            (leaf.view.agent.clone(), 2)
        } else {
            let one = ctx.rng.random_range(0..contacts.len());
            (contacts[one].clone(), top.map_or(2, |top| top.level))
        };
        self.ask_for_clusters(ctx, now, &peer, (1, at));
    }

    /// Whether the cluster at `level` may join the parent that it asked.
    fn may_move_cluster(&self, ctx: &Ctx, level: u8) -> bool {
        let forced = self.forced == Some(level) && may_have_another_parent(ctx, level);
        forced || movable_role(ctx) == Some(level)
    }

    /// Moves a dedicated level-1 cluster to the parent of its label's other clusters.
    pub(crate) fn follow_label(&mut self, ctx: &mut Ctx, now: Time, parent: &Contact) {
        if may_have_another_parent(ctx, 1) {
            self.wanted = Some(parent.id);
            self.forced = Some(1);
            Self::ask_to_move(ctx, now, parent, (2, 2));
        }
    }

    /// Moves an undersized cluster to the nearest other parent, because no sibling admits its
    /// members.
    pub(crate) fn force_move(&mut self, ctx: &mut Ctx, now: Time, level: u8) {
        if may_have_another_parent(ctx, level) {
            self.forced = Some(level);
            self.query_parent(ctx, now, level);
        }
    }

    /// Asks the parent for its siblings, which may be nearer to the cluster at `level`.
    fn query_parent(&mut self, ctx: &mut Ctx, now: Time, level: u8) {
        let up = ctx.tree.roles.get(&level).and_then(|role| role.up.as_ref());
        if let Some(parent) = up.map(|up| up.view.agent.clone()) {
            self.ask_for_clusters(ctx, now, &parent, (level + 1, level + 2));
        }
    }

    /// Selects a nearer parent. Clusters are compared by their centroids, without measurements.
    fn move_cluster(&mut self, ctx: &mut Ctx, now: Time, target: u8, redirect: &Redirect) {
        let role = ctx.tree.roles.get(&(target - 1));
        let Some((role, up)) = role.and_then(|role| Some((role, role.up.as_ref()?))) else {
            return;
        };
        let here = decide::centre(role.view.roster.iter().map(|(_, entry)| entry.place));
        let around = decide::centre(up.view.roster.iter().map(|(_, entry)| entry.place));
        let ours = up.view.agent.id;
        let agents = redirect.agents.0.iter();
        let others = agents.filter(|(contact, _)| contact.id != ours);
        let nearest = others.min_by_key(|(contact, place)| (here.estimate_us(*place), contact.id));
        let own_us = u64::from(here.estimate_us(around));
        let Some((nearest, place)) = nearest.cloned() else {
            return;
        };
        let is_forced = self.forced == Some(target - 1);
        if is_forced || here.is_known() && is_nearer(here.estimate_us(place), own_us) {
            self.wanted = Some(nearest.id);
            Self::ask_to_move(ctx, now, &nearest, (target, target));
        }
    }

    /// Whether a requested move at `level` is still allowed. This node may have become an agent
    /// since, or its cluster may be about to change.
    pub(crate) fn may_accept(&self, ctx: &Ctx, level: u8) -> bool {
        match level {
            1 => may_move(ctx) || may_follow(ctx),
            _ => self.may_move_cluster(ctx, level - 1),
        }
    }

    /// `target` is the level of the wanted clusters, and `at` the level of the queried one.
    fn ask_for_clusters(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        peer: &Contact,
        (target, at): (u8, u8),
    ) {
        if peer.id != ctx.id() {
            self.asked = Some((peer.id, target, at));
            Self::ask_to_move(ctx, now, peer, (target, at));
        }
    }

    fn ask_to_move(ctx: &mut Ctx, now: Time, peer: &Contact, (target, at): (u8, u8)) {
        let mut entry = match target {
            1 => Some(ctx.own_entry(now, None, 1)),
            _ => ctx.entry_of_role(now, target - 1),
        };
        if target == 1 && at > 2 && has_poor_coordinate(ctx) {
            // Without a position, the reply lists widely spread clusters, which locate this node
            // best.
            entry = entry.map(|entry| MemberEntry {
                place: OptionalPosition::default(),
                ..entry
            });
        }
        if let Some(entry) = entry {
            let join = Join {
                target,
                at,
                moves: true,
                counted: true,
                entry,
            };
            ctx.send_to(now, peer, Message::Join(join));
        }
    }

    /// Handles a redirect with candidate clusters. Returns false if relocation did not request it.
    pub(crate) fn on_candidates(
        &mut self,
        ctx: &mut Ctx,
        requests: &mut Requests,
        now: Time,
        from: NodeId,
        redirect: &Redirect,
    ) -> bool {
        let Some((_, target, at)) = self.asked.filter(|(asked, ..)| *asked == from) else {
            return false;
        };
        self.asked = None;
        if target > 1 {
            if !redirect.same && redirect.level == target && self.may_move_cluster(ctx, target - 1)
            {
                self.move_cluster(ctx, now, target, redirect);
            }
            return true;
        }
        let Some(leaf) = ctx.tree.leaf.as_ref().filter(|_| may_move(ctx)) else {
            return true;
        };
        // Each redirect must lead downward, or a malicious peer could cause a loop.
        if redirect.same || redirect.level >= at {
            return true;
        }
        let (me, ours) = (ctx.id(), leaf.view.agent.clone());
        let here = ctx.me.place;
        if redirect.level > 1 && here.is_known() && !has_poor_coordinate(ctx) {
            // Centroids suffice to choose among large clusters, and need no dial.
            let all = redirect.agents.0.iter();
            let nearest = all.min_by_key(|(contact, place)| (here.estimate_us(*place), contact.id));
            if let Some((contact, _)) = nearest.cloned() {
                self.ask_for_clusters(ctx, now, &contact, (1, redirect.level));
            }
            return true;
        }
        let others = redirect.agents.0.iter();
        let others = others.filter(|(contact, _)| contact.id != me && contact.id != ours.id);
        let mut agents: Vec<(Contact, OptionalPosition)> = others.cloned().collect();
        agents.truncate(MEASURED_MAX);
        let own_us = leaf.uplink.rtt.as_micros();
        let own_us = u64::try_from(own_us).unwrap_or(u64::MAX);
        if self.is_late {
            agents.truncate(1);
            agents.retain(|(_, place)| is_nearer(here.estimate_us(*place), own_us));
        } else if here.is_known() && own_us > 0 && !has_poor_coordinate(ctx) {
            // A useless dial costs more than a minute of heartbeats.
            let limit_us = own_us / 100 * WORTH_PERCENT;
            agents.retain(|(_, place)| u64::from(here.estimate_us(*place)) < limit_us);
        }
        if agents.is_empty() {
            return true;
        }
        if redirect.level == 1 {
            agents.push((ours, OptionalPosition::default()));
        }
        let targets = agents.iter().map(|(contact, _)| contact.clone()).collect();
        let level = redirect.level;
        requests.measure(
            ctx,
            now,
            targets,
            MeasurementPurpose::Relocation { level, agents },
        );
        true
    }

    /// Asks the nearest measured cluster for admission, or for its children.
    pub(crate) fn on_candidates_measured(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        level: u8,
        agents: &[(Contact, OptionalPosition)],
        rtts: &[(NodeId, u32)],
    ) {
        let Some(leaf) = ctx.tree.leaf.as_ref().filter(|_| may_move(ctx)) else {
            return;
        };
        let ours = leaf.view.agent.id;
        let us = |id: NodeId| rtts.iter().find(|(of, _)| *of == id).map(|it| it.1);
        let others = agents.iter().filter(|(contact, _)| contact.id != ours);
        let measured = others.filter_map(|(contact, _)| Some((us(contact.id)?, contact)));
        let mut measured: Vec<_> = measured.collect();
        measured.sort_unstable();
        if level > 1 {
            if let Some((_, nearest)) = measured.first() {
                let nearest = (*nearest).clone();
                self.ask_for_clusters(ctx, now, &nearest, (1, level));
            }
            return;
        }
        // Without this node the cluster would have to merge. If the result is too large, its split
        // fills up the small half with this node again, and the cycle repeats.
        let is_needed = leaf.view.roster.len() == ctx.config.size_min;
        if is_needed && now.since(ctx.me.started) >= MAY_CAUSE_MERGE_FOR {
            return;
        }
        let Some(own_us) = us(ours).map(u64::from) else {
            return;
        };
        let nearer = measured.iter().filter(|(us, _)| is_nearer(*us, own_us));
        self.nearer = nearer
            .rev()
            .map(|(_, contact)| (*contact).clone())
            .collect();
        self.ask_nearest(ctx, now);
    }

    /// Sends a join request to the nearest remaining candidate.
    fn ask_nearest(&mut self, ctx: &mut Ctx, now: Time) {
        if let Some(nearest) = self.nearer.pop() {
            self.wanted = Some(nearest.id);
            Self::ask_to_move(ctx, now, &nearest, (1, 1));
        }
    }

    /// Tries the next candidate after `peer` refused. While a tree forms, about 40 % of the
    /// clusters are about to split.
    pub(crate) fn on_refused(&mut self, ctx: &mut Ctx, now: Time, peer: NodeId) {
        let refused = self.awaits_welcome_from(peer);
        self.give_up(peer);
        if refused && may_move(ctx) {
            self.ask_nearest(ctx, now);
            if self.wanted.is_none() {
                self.extend_early_phase(ctx, now);
            }
        }
    }

    /// Handles the agent's instruction to join a larger group of this node's label.
    pub(crate) fn on_colocate(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        from: NodeId,
        colocate: &Colocate,
    ) {
        let ours = ctx.me.label == Some(colocate.label);
        let from_agent = ctx.tree.level_of_tag(colocate.tag, from) == Some(1);
        // A pending move of a cluster that this node leads takes precedence.
        let free = ctx.tree.roles.is_empty() || self.wanted.is_none();
        if ours && from_agent && free && colocate.agent.id != from && may_follow(ctx) {
            self.wanted = Some(colocate.agent.id);
            Self::ask_to_move(ctx, now, &colocate.agent, (1, 1));
        }
    }
}

/// Returns the highest level at which this node's cluster could move to another parent.
fn movable_role(ctx: &Ctx) -> Option<u8> {
    let alone = |role: &AgentRole| {
        role.up
            .as_ref()
            .is_some_and(|up| !has_sibling_of_same_label(up))
    };
    let mut roles = ctx.tree.roles.iter().rev();
    let movable = |level: u8, role: &AgentRole| alone(role) && may_have_another_parent(ctx, level);
    let (&level, _) = roles.find(|(level, role)| movable(**level, role))?;
    Some(level)
}

pub(crate) fn may_have_another_parent(ctx: &Ctx, level: u8) -> bool {
    let stays = ctx.tree.leaving_since.is_none() && !ctx.tree.searches.contains_key(&(level + 1));
    let role = ctx.tree.roles.get(&level);
    let up = role.and_then(|role| role.up.as_ref());
    let has_grandparent =
        up.is_some_and(|up| !up.path.0.is_empty() && up.suspicion == AgentSuspicion::None);
    stays && has_grandparent && role.is_some_and(|role| matches!(role.phase, Phase::Idle))
}

/// Whether this node may relocate: it has no agent role, suspects no agent and is not leaving.
fn may_move(ctx: &Ctx) -> bool {
    let settled = ctx
        .tree
        .leaf
        .as_ref()
        .is_some_and(|leaf| leaf.suspicion == AgentSuspicion::None && !leaf.path.0.is_empty());
    settled
        && ctx.tree.roles.is_empty()
        && !ctx.tree.searches.contains_key(&1)
        && ctx.tree.leaving_since.is_none()
}

/// Whether this node's coordinate is missing or unreliable.
fn has_poor_coordinate(ctx: &Ctx) -> bool {
    ctx.me
        .place
        .position()
        .is_none_or(|place| place.2 > COORDINATE_ERROR_MAX)
}

/// Whether this node may move to its label's group. An agent above level 1 need not be a member
/// of its cluster.
fn may_follow(ctx: &Ctx) -> bool {
    let settled = ctx
        .tree
        .leaf
        .as_ref()
        .is_some_and(|leaf| leaf.suspicion == AgentSuspicion::None);
    ctx.me.label.is_some()
        && settled
        && !ctx.tree.roles.contains_key(&1)
        && !ctx.tree.searches.contains_key(&1)
        && ctx.tree.leaving_since.is_none()
}

/// Whether this cluster is dedicated to a label and has a sibling with the same label.
fn has_sibling_of_same_label(up: &Membership) -> bool {
    let roster = &up.view.roster;
    let label = roster.get(up.slot).and_then(|entry| entry.flags().label);
    label.is_some_and(|label| label::count(roster, label) > 1)
}

fn is_nearer(us: u32, than_us: u64) -> bool {
    let us = u64::from(us);
    us * 100 <= than_us.saturating_mul(NEARER_PERCENT) && us + NEARER_US <= than_us
}
