//! Edge reversal: removes an expensive edge above a member by reversing the path to it.
//!
//! A parent switch replaces only the member's own edge. If a branch hangs on an expensive edge, its
//! cheapest connection to the rest of the tree may start deep inside the branch. Member v then
//! takes a parent u outside the branch, and the path from v up to an ancestor a is reversed. The
//! edge above a disappears, which pays if it costs more than the new edge.
//!
//! 1. `Climb`: v sends a token up its path, with the delay that each hop would have. Each hop
//!    checks its own bound and the slack of its other branches. The token turns back at the first
//!    hop that fails, or where the paths of v and u meet.
//! 2. `Fall`: the token returns with the most expensive edge that can be removed.
//! 3. `Turn`: v switches to u, and asks its former parent to become its child. That parent asks its
//!    own former parent, and so on up to a.
//!
//! Each step is an ordinary parent switch with its own checks, and leaves the tree connected and
//! within all bounds. A lost token or a refused step only leaves the cost higher for a while.
//!
//! Source: Opus 3.1 (local migration).

use std::time::Duration;

use opus_core::{NodeId, Time};

use crate::{
    config,
    ctx::Ctx,
    discovery::Discovery,
    local::Local,
    switch::{SwitchRequest, Switches},
    tree::TreeState,
    wire::{Body, Climb, Fall, HOPS_FLIPPED_MAX, OfferKind, Reversal, Turn},
};

/// A token that has not returned after this time counts as lost.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Time during which a former child may ask this member to follow it.
const FOLLOW_WINDOW: Duration = Duration::from_secs(10);

/// Maximum number of remembered former children. Overflow: the oldest is dropped.
const FORMER_CHILDREN_MAX: usize = 8;

/// Ticks without reversals after a knob change. Plain switches remove most of the expensive edges
/// during that time.
const PAUSE_TICKS: u32 = 3;

/// A member's part in edge reversals.
#[derive(Debug, Default)]
pub(crate) struct Reversals {
    /// The member's own token, while it is in transit.
    token: Option<ReversalToken>,
    /// Children that recently switched to another parent, oldest first.
    former_children: Vec<FormerChild>,
    /// Earliest time for the next attempt.
    not_before: Time,
}

/// The result of the member's own token.
#[derive(Debug)]
pub(crate) struct ReturnedToken {
    /// The prospective parent.
    pub(crate) target: NodeId,
    /// The first step of the reversal, if it is worthwhile and still possible.
    pub(crate) request: Option<SwitchRequest>,
}

#[derive(Clone, Debug)]
struct ReversalToken {
    serial: u32,
    target: NodeId,
    until: Time,
    /// The parent, from which the token must return.
    parent: NodeId,
    /// Maximum number of ancestors to reverse.
    hops: u8,
    /// The path that the token climbs. Its result is invalid for any other path.
    path_serial: u32,
}

/// A reversal that looks worthwhile.
#[derive(Clone, Copy, Debug)]
struct Opportunity {
    saved_us: u32,
    target: NodeId,
    hops: u8,
    /// The cost that the removed edge must exceed.
    cost_us: u32,
    /// Whether the target's tree position is recent enough to rely on.
    fresh: bool,
}

#[derive(Clone, Copy, Debug)]
struct FormerChild {
    id: NodeId,
    rtt_us: u32,
    left_at: Time,
}

impl Reversals {
    /// Sends a token if a reversal looks worthwhile. Returns the target instead if its tree
    /// position must be queried first.
    pub(crate) fn try_start(
        &mut self,
        cx: &mut Ctx<'_>,
        switches: &mut Switches,
        known: &Discovery,
    ) -> Option<NodeId> {
        let now = cx.local.now;
        self.token.take_if(|token| token.until <= now);
        if self.token.is_some()
            || switches.is_pending()
            || cx.tree.violates()
            || now < self.not_before
        {
            return None;
        }
        let Opportunity {
            target,
            hops,
            cost_us,
            fresh,
            ..
        } = best_opportunity(cx, known)?;
        if !fresh {
            return Some(target);
        }
        let delay_us = known
            .reported_delay_us(target)?
            .saturating_add(cx.local.rtt(target)?);
        let parent = cx.tree.parent_id()?;
        let serial = switches.next_serial();
        self.token = Some(ReversalToken {
            serial,
            target,
            until: now + TOKEN_TIMEOUT,
            parent,
            hops,
            path_serial: cx.tree.path_serial(),
        });
        let climb = Climb {
            of: cx.local.id,
            serial,
            delay_us,
            hops,
            hop: 1,
            best: 0,
            best_us: cost_us,
        };
        send(cx, parent, Reversal::Climb(climb));
        None
    }

    /// Forwards a returning token, or evaluates it if it is the member's own.
    pub(crate) fn on_fall(
        &mut self,
        cx: &mut Ctx<'_>,
        switches: &mut Switches,
        known: &Discovery,
        from: NodeId,
        fall: Fall,
    ) -> Option<ReturnedToken> {
        if fall.of != cx.local.id {
            let back = switches.take_route((fall.of, fall.serial), from)?;
            send(cx, back, Reversal::Fall(fall));
            return None;
        }
        let token = self
            .token
            .take_if(|token| token.serial == fall.serial && token.parent == from)?;
        let target = token.target;
        let hops = fall.hops.min(token.hops);
        let is_possible = hops > 0
            && token.path_serial == cx.tree.path_serial()
            && !switches.is_pending()
            && cx.local.rtt(target).is_some();
        let delay_us = known.reported_delay_us(target).filter(|_| is_possible);
        let request = delay_us.map(|delay_us| SwitchRequest {
            followers: cx.tree.path().take(usize::from(hops)).collect(),
            ..SwitchRequest::new(target, OfferKind::Turned, Some(delay_us))
        });
        Some(ReturnedToken { target, request })
    }

    /// Returns the switch to the former child `from`, if its request is valid and breaks no bound.
    pub(crate) fn on_turn(&self, cx: &Ctx<'_>, from: NodeId, turn: &Turn) -> Option<SwitchRequest> {
        let (local, tree) = (&*cx.local, &*cx.tree);
        let former = self
            .former_children
            .iter()
            .rev()
            .find(|child| child.id == from);
        let former = former.filter(|child| child.left_at + FOLLOW_WINDOW > local.now)?;
        let parent = tree.parent_id()?;
        let (first, rest) = turn.chain.split_first()?;
        let matches_path = *first == local.id && rest.first().is_none_or(|next| *next == parent);
        let delay_us = turn.delay_us.saturating_add(former.rtt_us);
        let is_valid = matches_path
            && tree.is_rooted(local)
            && tolerates(tree, delay_us, tree.slack_us(local));
        is_valid.then(|| SwitchRequest {
            rtt_us: Some(former.rtt_us),
            followers: rest.to_vec(),
            ..SwitchRequest::new(from, OfferKind::Turned, Some(turn.delay_us))
        })
    }

    /// Remembers a child that has switched to another parent, in case it sends a [`Turn`].
    pub(crate) fn on_child_moved(&mut self, now: Time, id: NodeId, rtt_us: u32) {
        if self.former_children.len() >= FORMER_CHILDREN_MAX {
            self.former_children.remove(0);
        }
        self.former_children.push(FormerChild {
            id,
            rtt_us,
            left_at: now,
        });
    }

    pub(crate) fn on_knob_changed(&mut self, local: &Local) {
        self.not_before = local.now + config::TICK * PAUSE_TICKS;
    }
}

/// Checks a token from the child `from`, and passes it to the parent or turns it back.
pub(crate) fn on_climb(cx: &mut Ctx<'_>, switches: &mut Switches, from: NodeId, mut climb: Climb) {
    let delay_us = delay_below_us(cx, from, climb.delay_us).filter(|_| !switches.is_pending());
    if let (Some(delay_us), Some(parent)) = (delay_us, cx.tree.parent()) {
        let (cost_us, parent) = (parent.cost_us(cx.local), parent.contact.id);
        climb.delay_us = delay_us;
        if cost_us > climb.best_us {
            (climb.best_us, climb.best) = (cost_us, climb.hop);
        }
        if climb.hop < climb.hops
            && switches.add_route(cx.local.now, (climb.of, climb.serial), from, parent)
        {
            climb.hop += 1;
            send(cx, parent, Reversal::Climb(climb));
            return;
        }
    }
    let fall = Fall {
        of: climb.of,
        serial: climb.serial,
        hops: climb.best,
    };
    send(cx, from, Reversal::Fall(fall));
}

/// After a committed step, asks the former parent `old` to follow if it is next in `followers`.
pub(crate) fn on_committed(cx: &mut Ctx<'_>, old: NodeId, followers: Vec<NodeId>) {
    if followers.first() == Some(&old) {
        let turn = Turn {
            chain: followers,
            delay_us: cx.tree.delay_us(),
        };
        send(cx, old, Reversal::Turn(turn));
    }
}

/// The reversal with the largest expected saving.
fn best_opportunity(cx: &Ctx<'_>, known: &Discovery) -> Option<Opportunity> {
    let (local, tree) = (&*cx.local, &*cx.tree);
    if tree.free_slots(true) == 0 {
        return None;
    }
    let slack_us = tree.slack_us(local);
    let costs = tree.path_costs_us();
    let mut best: Option<Opportunity> = None;
    for candidate in known.candidates(cx) {
        let delay_us = candidate.delay_us.saturating_add(candidate.rtt_us);
        let fits = candidate.has_slot && tolerates(tree, delay_us, slack_us);
        let Some(peer) = known.peer(candidate.id) else {
            continue;
        };
        if !fits || peer.next_reversal > local.now {
            continue;
        }
        let hops = reversible_hops(tree, candidate.id, &peer.path);
        let highest_us = costs.iter().take(hops).max().copied().unwrap_or(0);
        let cost_us = u64::from(candidate.cost_us) * 1_000 / u64::from(config::GAIN_MILLI);
        let cost_us = u32::try_from(cost_us + u64::from(local.jitter_us())).unwrap_or(u32::MAX);
        let saved_us = highest_us.saturating_sub(cost_us);
        if saved_us > best.map_or(0, |best| best.saved_us) {
            best = Some(Opportunity {
                saved_us,
                target: candidate.id,
                hops: u8::try_from(hops).unwrap_or(u8::MAX),
                cost_us,
                fresh: candidate.fresh,
            });
        }
    }
    best
}

/// Number of ancestors below the first one that is `target` or on `target_path`.
fn reversible_hops(tree: &TreeState, target: NodeId, target_path: &[u64]) -> usize {
    let is_common = |id: &NodeId| *id == target || target_path.contains(&id.folded());
    let hops = tree.path().take_while(|id| !is_common(id)).count();
    hops.min(HOPS_FLIPPED_MAX)
}

/// This member's tree delay below `child`, whose own delay would be `child_us`. `None` if that
/// breaks the bound of this member or of one of its other branches.
fn delay_below_us(cx: &Ctx<'_>, child: NodeId, child_us: u32) -> Option<u32> {
    let delay_us = child_us.saturating_add(cx.tree.live_child(child)?.rtt_us);
    let slack_us = cx.tree.slack_without_us(cx.local, Some(child));
    (cx.tree.is_rooted(cx.local) && tolerates(cx.tree, delay_us, slack_us)).then_some(delay_us)
}

/// Whether a tree delay of `delay_us` is within the member's bound and within `slack_us`.
fn tolerates(tree: &TreeState, delay_us: u32, slack_us: i64) -> bool {
    let rise_us = i64::from(delay_us) - i64::from(tree.delay_us());
    rise_us <= slack_us.max(0) && tree.bound_us().is_some_and(|bound_us| delay_us <= bound_us)
}

fn send(cx: &mut Ctx<'_>, to: NodeId, message: Reversal) {
    cx.send(to, Body::Flip(Box::new(message)));
}
