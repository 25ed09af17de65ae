//! Relocation: moving a node to a nearer cluster, or a cluster to a nearer parent.
//!
//! A node that joins a young tree, or has no coordinate yet, rarely finds the nearest cluster. It
//! therefore searches again soon after the join, alternating between its cluster's siblings and a
//! descent from the root. Later attempts are rare, and measure a candidate only if its coordinate
//! justifies the dial. An agent compares parents by their centroids. A node joins the new cluster
//! before it leaves the old one, and is counted there once all ancestors may know that it left.
//!
//! Source: Opus 3.3, clusters of nodes that are near each other.

use opus_core::{Contact, NodeId, Time};
use opus_model::Place;
use rand::RngExt;

use crate::{
    Message,
    cluster::Seat,
    ctx::Ctx,
    decide,
    label::{self, Gather},
    requests::{Purpose, Requests},
    timer::Timer,
    tree::{
        membership::{Doubt, Membership},
        role::{Phase, Post},
    },
    wire::{Join, Leave, Places},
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
const LOST_ERROR: u16 = 200;

/// Factor by which the early phase may be extended.
const LOOKS_TIMES: u32 = 3;

/// Jitter range of the interval between attempts.
const PAUSES: (f64, f64) = (0.5, 1.5);

/// Retransmissions of a leave message to the previous agent.
const LEAVES_AGAIN: u8 = 2;

/// Relocation: the periodic search for a nearer cluster for this node, or a nearer parent for its
/// cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scout {
    /// Attempts since this node joined the tree.
    looks: u32,
    /// Whether the last attempt came after the early phase, when each dial must promise a gain.
    is_late: bool,
    /// Additional attempts granted to the early phase.
    more: u32,
    /// The pending query: peer, target level, and level of the queried cluster.
    asked: Option<(NodeId, u8, u8)>,
    /// The nearer agent that received a join request.
    wanted: Option<NodeId>,
    /// Stack of further nearer agents, the nearest on top, in case that one refuses.
    nearer: Vec<Contact>,
    /// Level of a cluster that must change its parent regardless of distance, because no sibling
    /// admits its members or more nodes of their label are elsewhere.
    forced: Option<u8>,
    vacated: Option<Box<Vacated>>,
}

/// The membership that this node left last.
#[derive(Clone, Copy, Debug)]
struct Vacated {
    /// Agent of that cluster.
    agent: NodeId,
    /// The message sent to it.
    leave: Leave,
    /// Remaining retransmissions. An agent that misses them keeps counting a node that answers its
    /// pings.
    repeats: u8,
}

impl Scout {
    /// Starts over after this node lost its membership. A pending leave message is kept.
    pub(crate) fn reset(&mut self) {
        *self = Self {
            vacated: self.vacated.take(),
            ..Self::default()
        };
    }

    /// Remembers a leave message for retransmission.
    pub(crate) fn note_left(&mut self, agent: NodeId, leave: Leave) {
        self.vacated = Some(Box::new(Vacated {
            agent,
            leave,
            repeats: LEAVES_AGAIN,
        }));
    }

    /// Returns the leave message for `agent` if this node last left its cluster with this tag.
    pub(crate) fn leave_for(&self, agent: NodeId, tag: u16) -> Option<Leave> {
        let left = self.vacated.as_ref().filter(|left| left.agent == agent)?;
        Some(left.leave).filter(|leave| leave.tag == tag)
    }

    /// Returns the agent to which a join request is pending.
    #[cfg(test)]
    pub(crate) const fn candidate(&self) -> Option<NodeId> {
        self.wanted
    }

    /// Whether a join request to `agent` is pending.
    pub(crate) fn wants_seat_of(&self, agent: NodeId) -> bool {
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

    /// Schedules the next attempt. `anew` abandons the current one.
    pub(crate) fn schedule(&mut self, ctx: &mut Ctx, now: Time, anew: bool) {
        if anew {
            self.forget();
        }
        let config = &ctx.config;
        let pause = if self.is_early(ctx) {
            config.membership.early_relocation_interval
        } else {
            config.membership.relocation_interval
        };
        let draw = ctx.rng.random_range(PAUSES.0..PAUSES.1);
        ctx.timers.set(Timer::Scout, now + pause.mul_f64(draw));
    }

    /// Whether the next attempt belongs to the early phase.
    fn is_early(&self, ctx: &Ctx) -> bool {
        self.looks < ctx.config.membership.early_relocations + self.more
    }

    /// Extends the early phase by a quarter of its attempts, rounded up. Used in a new cluster, and
    /// after a nearer cluster refused the join.
    pub(crate) fn extend_early_phase(&mut self, ctx: &mut Ctx, now: Time) {
        let soon = ctx.config.membership.early_relocations;
        let until = (self.looks + soon.div_ceil(4)).min(soon * LOOKS_TIMES);
        let more = until.saturating_sub(soon);
        if more > self.more {
            self.more = more;
            let due = now + ctx.config.membership.early_relocation_interval;
            ctx.timers.set_earliest(Timer::Scout, due);
        }
    }

    /// Starts an attempt by asking for clusters that may be nearer.
    pub(crate) fn on_attempt_due(&mut self, ctx: &mut Ctx, now: Time) {
        let early = self.is_early(ctx);
        // A node with a label stays with its group regardless of distance.
        let looks = ctx.tree.posts.is_empty() && ctx.me.label.is_none();
        let may = looks && may_move(ctx);
        let post = movable_role(ctx);
        let from_root = self.looks % 2 == 1;
        // An early attempt that cannot run now does not count.
        if may || !looks || !early {
            self.looks = self.looks.saturating_add(1);
        }
        self.is_late = !early;
        self.schedule(ctx, now, true);
        if let Some(level) = post {
            self.query_parent(ctx, now, level);
            return;
        }
        let Some(leaf) = ctx.tree.leaf.as_ref().filter(|_| may) else {
            return;
        };
        let top = leaf.path.0.last().filter(|_| early && from_root);
        let posts: Vec<&Contact> = top.iter().flat_map(|top| top.posts()).collect();
        let (whom, at) = if posts.is_empty() {
            (leaf.view.agent.clone(), 2)
        } else {
            let one = ctx.rng.random_range(0..posts.len());
            (posts[one].clone(), top.map_or(2, |top| top.level))
        };
        self.ask_for_clusters(ctx, now, &whom, (1, at));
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
            self.ask_to_move(ctx, now, parent, (2, 2));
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
        let up = ctx.tree.posts.get(&level).and_then(|post| post.up.as_ref());
        if let Some(parent) = up.map(|up| up.view.agent.clone()) {
            self.ask_for_clusters(ctx, now, &parent, (level + 1, level + 2));
        }
    }

    /// Selects a nearer parent. Clusters are compared by their centroids, without measurements.
    fn move_cluster(&mut self, ctx: &mut Ctx, now: Time, target: u8, places: &Places) {
        let post = ctx.tree.posts.get(&(target - 1));
        let Some((post, up)) = post.and_then(|post| Some((post, post.up.as_ref()?))) else {
            return;
        };
        let here = decide::centre(post.view.roster.iter().map(|(_, seat)| seat.place));
        let around = decide::centre(up.view.roster.iter().map(|(_, seat)| seat.place));
        let ours = up.view.agent.id;
        let agents = places.agents.0.iter();
        let others = agents.filter(|(contact, _)| contact.id != ours);
        let nearest = others.min_by_key(|(contact, place)| (here.estimate_us(*place), contact.id));
        let own_us = u64::from(here.estimate_us(around));
        let Some((nearest, place)) = nearest.cloned() else {
            return;
        };
        let flees = self.forced == Some(target - 1);
        if flees || here.is_known() && is_nearer(here.estimate_us(place), own_us) {
            self.wanted = Some(nearest.id);
            self.ask_to_move(ctx, now, &nearest, (target, target));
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
        whom: &Contact,
        (target, at): (u8, u8),
    ) {
        if whom.id != ctx.id() {
            self.asked = Some((whom.id, target, at));
            self.ask_to_move(ctx, now, whom, (target, at));
        }
    }

    fn ask_to_move(&mut self, ctx: &mut Ctx, now: Time, whom: &Contact, (target, at): (u8, u8)) {
        // The previous agent may admit this node again.
        self.vacated.take_if(|left| left.agent == whom.id);
        let mut seat = match target {
            1 => Some(ctx.own_entry(now, None, 1)),
            _ => ctx.entry_of_role(now, target - 1),
        };
        if target == 1 && at > 2 && has_poor_coordinate(ctx) {
            // Without a position, the reply lists widely spread clusters, which locate this node
            // best.
            seat = seat.map(|seat| Seat {
                place: Place::default(),
                ..seat
            });
        }
        if let Some(seat) = seat {
            let join = Join {
                target,
                at,
                moves: true,
                counted: true,
                seat,
            };
            ctx.send_to(now, whom, Message::Join(join));
        }
    }

    /// Handles a redirect with candidate clusters. Returns false if relocation did not request it.
    pub(crate) fn on_candidates(
        &mut self,
        ctx: &mut Ctx,
        requests: &mut Requests,
        now: Time,
        from: NodeId,
        places: &Places,
    ) -> bool {
        let Some((_, target, at)) = self.asked.filter(|(asked, ..)| *asked == from) else {
            return false;
        };
        self.asked = None;
        if target > 1 {
            if !places.same && places.level == target && self.may_move_cluster(ctx, target - 1) {
                self.move_cluster(ctx, now, target, places);
            }
            return true;
        }
        let Some(leaf) = ctx.tree.leaf.as_ref().filter(|_| may_move(ctx)) else {
            return true;
        };
        // Each redirect must lead downward, or a malicious peer could cause a loop.
        if places.same || places.level >= at {
            return true;
        }
        let (me, ours) = (ctx.id(), leaf.view.agent.clone());
        let here = ctx.me.place;
        if places.level > 1 && here.is_known() && !has_poor_coordinate(ctx) {
            // Centroids suffice to choose among large clusters, and need no dial.
            let all = places.agents.0.iter();
            let nearest = all.min_by_key(|(contact, place)| (here.estimate_us(*place), contact.id));
            if let Some((contact, _)) = nearest.cloned() {
                self.ask_for_clusters(ctx, now, &contact, (1, places.level));
            }
            return true;
        }
        let others = places.agents.0.iter();
        let others = others.filter(|(contact, _)| contact.id != me && contact.id != ours.id);
        let mut agents: Vec<(Contact, Place)> = others.cloned().collect();
        agents.truncate(MEASURED_MAX);
        let own_us = leaf.link.rtt.as_micros();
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
        if places.level == 1 {
            agents.push((ours, Place::default()));
        }
        let targets = agents.iter().map(|(contact, _)| contact.clone()).collect();
        let level = places.level;
        requests.measure(ctx, now, targets, Purpose::Scout { level, agents });
        true
    }

    /// Asks the nearest measured cluster for admission, or for its children.
    pub(crate) fn on_candidates_measured(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        level: u8,
        agents: &[(Contact, Place)],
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
            self.ask_to_move(ctx, now, &nearest, (1, 1));
        }
    }

    /// Tries the next candidate after `peer` refused. While a tree forms, about 40 % of the
    /// clusters are about to split.
    pub(crate) fn on_refused(&mut self, ctx: &mut Ctx, now: Time, peer: NodeId) {
        let refused = self.wants_seat_of(peer);
        self.give_up(peer);
        if refused && may_move(ctx) {
            self.ask_nearest(ctx, now);
            if self.wanted.is_none() {
                self.extend_early_phase(ctx, now);
            }
        }
    }

    /// Retransmits the leave message to the previous agent.
    pub(crate) fn repeat_leave(&mut self, ctx: &mut Ctx, now: Time) {
        let Some(left) = &mut self.vacated else {
            return;
        };
        let (agent, leave) = (left.agent, left.leave);
        // The two clusters may have merged since.
        let back = ctx.tree.leaf.as_ref().is_some_and(|leaf| leaf.knows(agent));
        if left.repeats > 0 && !back && ctx.links.is_connected(agent) {
            left.repeats -= 1;
            ctx.send(now, agent, Message::Leave(leave));
        }
    }

    /// Handles the agent's instruction to join a larger group of this node's label.
    pub(crate) fn on_colocate(&mut self, ctx: &mut Ctx, now: Time, from: NodeId, gather: &Gather) {
        let ours = ctx.me.label == Some(gather.label);
        let told = ctx.tree.level_of_tag(gather.tag, from) == Some(1);
        // A pending move of a cluster that this node leads takes precedence.
        let free = ctx.tree.posts.is_empty() || self.wanted.is_none();
        if ours && told && free && gather.agent.id != from && may_follow(ctx) {
            self.wanted = Some(gather.agent.id);
            self.ask_to_move(ctx, now, &gather.agent, (1, 1));
        }
    }
}

/// Returns the highest level at which this node's cluster could move to another parent.
fn movable_role(ctx: &Ctx) -> Option<u8> {
    let alone = |post: &Post| post.up.as_ref().is_some_and(|up| !sits_with_kin(up));
    let mut posts = ctx.tree.posts.iter().rev();
    let movable = |level: u8, post: &Post| alone(post) && may_have_another_parent(ctx, level);
    let (&level, _) = posts.find(|(level, post)| movable(**level, post))?;
    Some(level)
}

pub(crate) fn may_have_another_parent(ctx: &Ctx, level: u8) -> bool {
    let stays = ctx.tree.leaving_since.is_none() && !ctx.tree.seeks.contains_key(&(level + 1));
    let post = ctx.tree.posts.get(&level);
    let up = post.and_then(|post| post.up.as_ref());
    let beside = up.is_some_and(|up| !up.path.0.is_empty() && up.doubt == Doubt::None);
    stays && beside && post.is_some_and(|post| matches!(post.phase, Phase::Acting))
}

/// Whether this node may relocate: it has no agent role, suspects no agent and is not leaving.
fn may_move(ctx: &Ctx) -> bool {
    let settled = ctx
        .tree
        .leaf
        .as_ref()
        .is_some_and(|leaf| leaf.doubt == Doubt::None && !leaf.path.0.is_empty());
    settled
        && ctx.tree.posts.is_empty()
        && !ctx.tree.seeks.contains_key(&1)
        && ctx.tree.leaving_since.is_none()
}

/// Whether this node's coordinate is missing or unreliable.
fn has_poor_coordinate(ctx: &Ctx) -> bool {
    ctx.me
        .place
        .position()
        .is_none_or(|place| place.2 > LOST_ERROR)
}

/// Whether this node may move to its label's group. An agent above level 1 need not be a member
/// of its cluster.
fn may_follow(ctx: &Ctx) -> bool {
    let settled = ctx
        .tree
        .leaf
        .as_ref()
        .is_some_and(|leaf| leaf.doubt == Doubt::None);
    ctx.me.label.is_some()
        && settled
        && !ctx.tree.posts.contains_key(&1)
        && !ctx.tree.seeks.contains_key(&1)
        && ctx.tree.leaving_since.is_none()
}

/// Whether this cluster is dedicated to a label and has a sibling with the same label.
fn sits_with_kin(up: &Membership) -> bool {
    let roster = &up.view.roster;
    let label = roster.get(up.slot).and_then(|seat| seat.marks().label);
    label.is_some_and(|label| label::count(roster, label) > 1)
}

fn is_nearer(us: u32, than_us: u64) -> bool {
    let us = u64::from(us);
    us * 100 <= than_us.saturating_mul(NEARER_PERCENT) && us + NEARER_US <= than_us
}
