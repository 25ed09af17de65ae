//! The receiving side of a join: redirecting a request down the tree, or admitting its sender.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time, pack::Few};
use opus_model::Place;

use super::Dicast;
use crate::{
    Event, Message,
    cluster::{Ancestor, SEATS_MAX, Seat, View, nodes_max},
    decide, label,
    state::{Child, Phase, Request},
    track::DOUBLE_JOINED,
    wire::{Join, Leave, Moved, PLACES_MAX, Places, Welcome},
};

/// Retry delay for a joining node that finds no free slot.
const RETRY: Duration = Duration::from_secs(1);

/// Slots reserved for fit nodes. A cluster with one fit member cannot split until a second one
/// joins.
pub(super) const KEPT_FOR_FIT: usize = 4;

/// The retry delay that means "ask elsewhere": this node's tree lacks the requested level, or this
/// node has no tree worth waiting for.
pub(super) const NEVER: Duration = Duration::ZERO;

impl Dicast {
    pub(super) fn on_join(&mut self, now: Time, from: NodeId, join: &Join) {
        if join.seat.id() != from || (join.target == 1) == join.seat.child().is_some() {
            return;
        }
        let Some(root) = self.root().filter(|_| self.is_in_tree()) else {
            // Among nodes that wait for each other, the one with the smallest id must not wait. A
            // node that is already descending a tree is worth waiting for.
            let waits = self.id() < from || self.is_led(now);
            let retry = if waits { RETRY } else { NEVER };
            self.send(now, from, Message::Busy((join.target, retry)));
            return;
        };
        if root.level < join.target {
            self.send(now, from, Message::Busy((join.target, NEVER)));
            return;
        }
        // A member of the root cluster answers a request for the root itself.
        let at = if join.at == 0 && self.view_at(root.level).is_some() {
            root.level
        } else {
            join.at
        };
        if at == join.target && self.posts.contains_key(&at) {
            self.admit(now, at, join);
            return;
        }
        let answer = match self.view_at(at) {
            Some(view) if at > join.target => children(view, &join.seat),
            Some(view) if at == join.target => agent_of(view),
            Some(_) | None => posts_of(&root),
        };
        self.send(now, from, Message::Places(answer));
    }

    /// Whether this node's own join search has recently received a redirect.
    fn is_led(&self, now: Time) -> bool {
        let led_at = self.seeks.get(&1).and_then(|seek| seek.led_at);
        led_at.is_some_and(|at| now.since(at) < self.config.seek_max)
    }

    /// Whether this node holds an agent role or is not searching for a cluster.
    fn is_in_tree(&self) -> bool {
        !self.posts.is_empty() || !self.seeks.contains_key(&1)
    }

    /// Returns the view of the cluster at `level` that this node leads or belongs to.
    fn view_at(&self, level: u8) -> Option<&View> {
        let post = self.posts.get(&level).map(|post| &post.view);
        post.or_else(|| self.membership(level).map(|m| &m.view))
    }

    fn admit(&mut self, now: Time, level: u8, join: &Join) {
        let mut seat = join.seat.clone();
        let label = seat.marks().label;
        let to = seat.id();
        seat.size = seat.size.clamp(1, nodes_max(level));
        let size_split = self.config.size_split();
        let Some(post) = self.posts.get(&level) else {
            return;
        };
        let roster = &post.view.roster;
        let known = roster.find_seat(&seat);
        let same = known.and_then(|slot| roster.get(slot));
        let same = same.is_some_and(|seat| seat.marks().label == label);
        if level == 1 && !same && !self.lets_in(level, label) {
            self.send(now, to, Message::Busy((level, NEVER)));
            return;
        }
        // The nodes of a site are co-located even if their cluster must split for it.
        let kin = label.is_some_and(|label| label::count(roster, label) > 0);
        let waits = join.moves && !(kin && level == 1);
        // Reserve slots for a cluster that is being absorbed, whose members have no alternative.
        let coming = match &post.phase {
            Phase::Asking(Request::Absorb { other, .. }) => other.view.roster.len(),
            Phase::Acting
            | Phase::Dividing { .. }
            | Phase::Asking(_)
            | Phase::Merging { .. }
            | Phase::Leaving => 0,
        };
        let kept = if seat.marks().fit { 0 } else { KEPT_FOR_FIT };
        let room = roster.len() + coming + kept < SEATS_MAX;
        // A relocating member can wait until a split is over.
        let open = match post.phase {
            Phase::Merging { .. } | Phase::Leaving => false,
            Phase::Acting => !waits || roster.len() < size_split,
            Phase::Dividing { .. } | Phase::Asking(_) => !waits,
        };
        if known.is_none() && !(room && open) {
            self.send(now, to, Message::Busy((level, RETRY)));
            return;
        }
        let slot = if let Some(slot) = known {
            let stale = roster.get(slot).is_some_and(|old| is_newer(old, &seat));
            if stale {
                return;
            }
            self.reseat(now, level, slot, seat);
            if let Some(post) = self.posts.get_mut(&level) {
                post.track.restart(now, slot, &post.view);
            }
            slot
        } else {
            let post = self.posts.get_mut(&level);
            let expelled = post.is_some_and(|post| post.forget_expelled(to));
            let counted = join.counted || level == 1 && !expelled;
            let Some(slot) = self.add_seat(now, level, seat, counted) else {
                return;
            };
            slot
        };
        self.welcome(now, level, slot);
        if join.moves && self.membership(level + 1).is_some() {
            // The ancestors must learn that it is missing here before its old cluster stops
            // counting it.
            self.beat(now, level + 1);
        }
        self.look_at_room(now, level);
    }

    /// Starts a split as soon as the cluster reaches the split size, because joining nodes wait for
    /// it.
    fn look_at_room(&mut self, now: Time, level: u8) {
        let full = self.posts.get(&level).is_some_and(|post| {
            let acting = matches!(post.phase, Phase::Acting) && now >= post.calm_until;
            acting && post.view.roster.len() >= self.config.size_split()
        });
        if full && self.leaving_since.is_none() && self.may_split(level) {
            self.begin_split(now, level);
        }
    }

    /// Adds a member and notifies the others; the caller notifies the new member. If `counted`, its
    /// previous cluster may still count its nodes. They then count as missing for a while, which
    /// does not widen the bounds. The first nodes of a tree count immediately, as possible
    /// duplicates.
    pub(super) fn add_seat(
        &mut self,
        now: Time,
        level: u8,
        seat: Seat,
        counted: bool,
    ) -> Option<u8> {
        self.free_other_seat(now, level, seat.id(), None);
        let size_min = self.config.size_min;
        let post = self.posts.get_mut(&level)?;
        let nodes = seat.size;
        let haunted = |slot| post.track.is_haunted(slot);
        let slot = post.view.roster.add_but(seat, haunted)?;
        post.children.insert(slot, Child::new(now));
        self.on_seat_changed(now, level, slot);
        if let Some(post) = self.posts.get_mut(&level) {
            let few = post.view.roster.len() < size_min;
            let first = level == 1 && post.up.is_none() && few;
            if counted && !first {
                post.track.hold(now, slot);
            } else if counted {
                post.track.suspect(now, slot, nodes, DOUBLE_JOINED);
            }
        }
        Some(slot)
    }

    /// Removes any other entry of `id`. A node appears once per cluster: as itself, or as the agent
    /// of one child.
    fn free_other_seat(&mut self, now: Time, level: u8, id: NodeId, but: Option<u8>) {
        let seats = self.posts.get(&level).map(|post| post.view.roster.iter());
        let other = seats
            .into_iter()
            .flatten()
            .find(|(slot, seat)| seat.id() == id && Some(*slot) != but);
        if let Some(slot) = other.map(|(slot, _)| slot) {
            self.remove_seat(now, level, slot);
        }
    }

    /// Replaces the entry in `slot`, and notifies the members if it differs.
    pub(super) fn reseat(&mut self, now: Time, level: u8, slot: u8, seat: Seat) {
        self.free_other_seat(now, level, seat.id(), Some(slot));
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        let old = post.view.roster.get(slot);
        let same = old.is_some_and(|old| {
            let who = |seat: &Seat| (seat.id(), seat.incarnation, seat.child(), seat.marks());
            who(old) == who(&seat)
        });
        post.view.roster.put(slot, seat);
        let child = post.children.entry(slot).or_insert_with(|| Child::new(now));
        child.heard = now;
        child.trial = None;
        if !same {
            child.seq = 0;
            self.on_seat_changed(now, level, slot);
        }
    }

    /// Removes a member and notifies the others.
    pub(super) fn remove_seat(&mut self, now: Time, level: u8, slot: u8) -> Option<Seat> {
        let post = self.posts.get_mut(&level)?;
        let seat = post.view.roster.remove(slot)?;
        post.children.remove(&slot);
        self.on_seat_changed(now, level, slot);
        Some(seat)
    }

    /// Ranks the deputies again and sends the changed entry to all other members.
    pub(super) fn on_seat_changed(&mut self, now: Time, level: u8, slot: u8) {
        let before = self
            .posts
            .get(&level)
            .map(|post| post.view.deputies.clone());
        self.rank_deputies(now, level);
        let Some(post) = self.posts.get(&level) else {
            return;
        };
        let view = &post.view;
        let moved = Moved {
            tag: view.cluster.tag(),
            slot,
            seat: view.roster.get(slot).cloned(),
            deputies: view.deputies.clone(),
        };
        let newcomer = moved.seat.as_ref().map(Seat::id);
        let members = view.roster.iter().map(|(_, seat)| seat.id());
        let members: Vec<NodeId> = members.filter(|id| Some(*id) != newcomer).collect();
        let renamed = before.as_ref() != Some(&view.deputies);
        for to in members {
            self.send(now, to, Message::Moved(moved.clone()));
        }
        if renamed {
            self.on_path_changed(level);
        }
    }

    /// Sends the view and the path to the member in `slot`.
    pub(super) fn welcome(&mut self, now: Time, level: u8, slot: u8) {
        let Some(welcome) = self.welcome_for(level, slot) else {
            return;
        };
        let Some(seat) = welcome.view.roster.get(slot) else {
            return;
        };
        let to = seat.contact.clone();
        self.send_to(now, &to, Message::Welcome(welcome));
    }

    pub(super) fn welcome_for(&self, level: u8, slot: u8) -> Option<Welcome> {
        let post = self.posts.get(&level)?;
        Some(Welcome {
            view: post.view.clone(),
            slot,
            path: post.path(),
        })
    }

    pub(super) fn on_leave(&mut self, now: Time, from: NodeId, leave: Leave) {
        let slot = leave.slot;
        let known = self.post_of_tag(leave.tag);
        let Some(level) = known.or_else(|| self.post_once(now, leave.tag)) else {
            return;
        };
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        let seat = post.view.roster.get(slot);
        if seat.is_some_and(|seat| seat.id() == from) {
            if leave.known {
                post.track.depart(now, slot);
            } else if level > 1 {
                // The child may have joined another tree.
                post.track.lose(now, slot);
            }
            self.remove_seat(now, level, slot);
        }
    }

    /// Applies a change of one member entry.
    pub(super) fn on_moved(&mut self, now: Time, from: NodeId, moved: Moved) {
        let Some(level) = self.level_of_tag(moved.tag, from) else {
            return;
        };
        let me = self.id();
        let Some(membership) = self.membership_mut(level) else {
            return;
        };
        membership.hear(now);
        // Trust the update only for this node's own slot. After a merge, the other slots in the
        // local copy belong to the old cluster until the agent sends the new view.
        let ours = moved.slot == membership.slot;
        let lost = ours && moved.seat.as_ref().is_none_or(|seat| seat.id() != me);
        let (slot, after) = (
            moved.slot,
            moved.seat.as_ref().map(|seat| seat.contact.clone()),
        );
        let before = membership.view.roster.get(slot).map(Seat::id);
        match moved.seat {
            Some(seat) => membership.view.roster.put(moved.slot, seat),
            None => {
                membership.view.roster.remove(moved.slot);
            }
        }
        let deputies = std::mem::replace(&mut membership.view.deputies, moved.deputies);
        let ranked = deputies != membership.view.deputies;
        if ranked && level > 1 {
            self.on_path_changed(level - 1);
        }
        if level == 1 && before != after.as_ref().map(|contact| contact.id) {
            if let Some(leaf) = &mut self.leaf {
                leaf.link.roll.on_changed(slot);
            }
            self.tell_moved(slot, before, after);
        }
        if lost {
            self.lose_seat(now, level);
        }
    }
}

impl Dicast {
    /// Emits the events for a changed slot, except for nodes that also occupy another slot.
    fn tell_moved(&mut self, slot: u8, before: Option<NodeId>, after: Option<Contact>) {
        let me = self.id();
        let Some(leaf) = &self.leaf else {
            return;
        };
        let elsewhere = |id: NodeId| {
            let mut seats = leaf.view.roster.iter();
            seats.any(|(at, seat)| at != slot && seat.id() == id)
        };
        let alone = |id: &NodeId| *id != me && !elsewhere(*id);
        let down = before.filter(alone).map(Event::MemberDown);
        let up = after
            .filter(|contact| alone(&contact.id))
            .map(Event::MemberUp);
        for event in up.into_iter().chain(down) {
            self.tell(event);
        }
    }
}

/// Whether the known entry is newer than the offered one.
fn is_newer(known: &Seat, offered: &Seat) -> bool {
    if known.id() == offered.id() && known.incarnation > offered.incarnation {
        return true;
    }
    match (known.child(), offered.child()) {
        (Some(known), Some(offered)) => known.epoch > offered.epoch,
        (None | Some(_), None) | (None, Some(_)) => false,
    }
}

/// Lists the children of `view` that admit the joiner: the nearest first, or widely spread ones if
/// it has no position. If any child has the joiner's label, only those are listed.
fn children(view: &View, joiner: &Seat) -> Places {
    let label = joiner.marks().label;
    let own = |seat: &Seat| label.is_some() && seat.marks().label == label;
    let kin = view.roster.iter().any(|(_, seat)| own(seat));
    // A dedicated cluster may join any parent, and so may a cluster that no child admits.
    let open = view
        .roster
        .iter()
        .any(|(_, seat)| seat.marks().lets_in(label));
    let anywhere = joiner.child().is_some() && (joiner.marks().closed || !open);
    let fitting = view.roster.iter().filter(|(_, seat)| {
        let open = anywhere || seat.marks().lets_in(label);
        open && (!kin || own(seat))
    });
    let agents = if joiner.place.is_known() {
        decide::nearest(fitting, joiner.place, PLACES_MAX)
    } else {
        // Start from a hash of the id, so that joiners measure different children.
        let hash = |sum: usize, byte: &u8| sum.wrapping_mul(31).wrapping_add(usize::from(*byte));
        let from = joiner.id().0.iter().fold(0, hash);
        decide::spread(fitting, from, PLACES_MAX)
    };
    Places {
        level: view.level - 1,
        same: false,
        agents: Few(agents),
    }
}

/// Redirects to the agent of this cluster.
pub(super) fn agent_of(view: &View) -> Places {
    Places {
        level: view.level,
        same: true,
        agents: Few(vec![(view.agent.clone(), Place::default())]),
    }
}

/// Redirects to the agent and the deputies of the root.
fn posts_of(root: &Ancestor) -> Places {
    let agents = root
        .posts()
        .map(|contact| (contact.clone(), Place::default()));
    Places {
        level: root.level,
        same: true,
        agents: Few(agents.collect()),
    }
}

impl Dicast {
    /// Emits an event for a new agent at level 1.
    pub(super) fn tell_agent(&mut self, level: u8) {
        if level == 1
            && let Some(leaf) = &self.leaf
        {
            let agent = leaf.view.agent.clone();
            self.tell(Event::AgentChanged(agent));
        }
    }
}
