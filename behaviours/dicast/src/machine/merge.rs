//! Merging an undersized cluster into its nearest sibling, or one root into another.

use std::time::Duration;

use opus_core::{ClusterRef, Contact, NodeId, Time, pack::Few};
use rand::RngExt;

use super::{Dicast, Timer};
use crate::{
    Message,
    cluster::{SEATS_MAX, View},
    decide, label,
    state::{Child, LOST, Phase, Post, Request},
    track::DOUBLE_JOINED,
    wire::{Entry, Leave, Merge, Merged, Takeover, Twinned},
};

/// Retry delay after a refused merge.
const RETRY: Duration = Duration::from_secs(2);

/// Time after a partition in which a new root's members may also be counted in another part. It
/// lets agents that stalled during the partition resume and learn of their successors.
const APART: Duration = Duration::from_secs(30);

/// Probability per heartbeat of starting a merge. Most wait 0 to 5 s, so two small siblings rarely
/// ask each other simultaneously.
const MERGE_CHANCE: f64 = 0.4;

impl Dicast {
    /// Starts a split, a merge, a role transfer or the removal of a level, if one is due.
    pub(super) fn look_at_size(&mut self, now: Time, level: u8) {
        let Some(post) = self.posts.get(&level) else {
            return;
        };
        if !matches!(post.phase, Phase::Acting) || now < post.calm_until {
            return;
        }
        let seats = post.view.roster.len();
        let siblings = post.up.as_ref().map_or(0, |up| up.view.roster.len());
        if self.leaving_since.is_some() {
            self.give_away(now, level);
        } else if self.has_to_resign(now, level) {
            self.begin_yield(now, level);
        } else if seats >= self.config.size_split() && self.may_split(level) {
            self.begin_split(now, level);
        } else if let Some(away) = self.to_part(level) {
            self.part(now, level, away);
        } else if self.is_root(level) && level > 1 && seats <= 1 {
            self.crown(now, level);
        } else if self.has_to_follow(level) && post.track.is_orderly(now) {
            self.begin_yield(now, level);
        } else if seats < self.config.size_min && siblings > 1 && self.may_go(level) {
            // A refused cluster has already waited its turn.
            let refused = post.busy.is_some();
            // The size is meaningless while some members may have crashed.
            if self.is_settled(now, level) && (refused || self.rng.random_bool(MERGE_CHANCE)) {
                self.begin_merge(now, level);
            }
        } else if post.track.is_orderly(now)
            && self.may_yield(level)
            && (self.resigns(level)
                || self.has_higher_post(now, level)
                || self.has_better_deputy(now, level))
        {
            self.begin_yield(now, level);
        }
    }

    /// Whether a sibling admits this cluster's members, or the cluster may move to another parent.
    fn may_go(&self, level: u8) -> bool {
        let post = self.posts.get(&level);
        let Some((post, up)) = post.and_then(|post| Some((post, post.up.as_ref()?))) else {
            return false;
        };
        let label = label::common(&post.view.roster);
        level > 1
            || up.siblings().any(|(_, seat)| seat.marks().lets_in(label))
            || self.may_have_another_parent(level)
    }

    /// Whether the first deputy is so much more central that it should take the role.
    fn has_better_deputy(&self, now: Time, level: u8) -> bool {
        let Some(post) = self.posts.get(&level).filter(|_| level == 1) else {
            return false;
        };
        let view = &post.view;
        let first = view.deputies.0.first().copied();
        let (Some(first), Some(ours)) = (first, view.roster.find(self.id())) else {
            return false;
        };
        // The agent of a higher cluster would pass the role on immediately.
        let busy = view
            .roster
            .get(first)
            .is_some_and(|it| post.leads_above(it.id()));
        // Coordinates drift, so a role that was just transferred stays for longer.
        let wait = if post.given {
            self.config.scout
        } else {
            self.config.two_posts
        };
        !busy
            && now.since(post.since) >= wait
            && decide::is_more_central(&view.roster, first, ours)
            && self.is_settled(now, level)
    }

    /// Whether this node leads the cluster at `level`, and it neither has nor seeks a parent.
    pub(super) fn is_root(&self, level: u8) -> bool {
        let orphan = self.seeks.contains_key(&(level + 1));
        self.posts.get(&level).is_some_and(|post| post.up.is_none()) && !orphan
    }

    /// Dissolves a root with at most one child, which becomes the root.
    fn crown(&mut self, now: Time, level: u8) {
        let Some(post) = self.posts.get(&level) else {
            return;
        };
        let cluster = post.view.cluster;
        let child = post.view.roster.iter().next();
        match child.map(|(_, seat)| seat.contact.clone()) {
            Some(child) => self.send_to(now, &child, Message::Crown(cluster)),
            None => self.drop_post(level),
        }
    }

    pub(super) fn on_crown(&mut self, now: Time, from: NodeId, cluster: ClusterRef) {
        let above = |post: &Post| {
            let up = post.up.as_ref().map(|up| &up.view);
            up.is_some_and(|view| view.cluster == cluster && view.agent.id == from)
        };
        let found = self.posts.iter().find(|(_, post)| above(post));
        let Some(level) = found.map(|(&level, _)| level) else {
            return;
        };
        let whole = self.whole(now);
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        // This cluster takes over the old root's count of missing nodes.
        post.lost = whole;
        if let Some(up) = post.up.take() {
            post.alone_since = now;
            let leave = Leave {
                tag: cluster.tag(),
                slot: up.slot,
                known: true,
            };
            self.send(now, from, Message::Leave(leave));
        }
        self.timers.clear(Timer::Doubt(level + 1));
        self.on_path_changed(level);
        self.rename_without_parent(now, level);
    }

    pub(super) fn begin_merge(&mut self, now: Time, level: u8) {
        let pause = now + self.config.change_pause;
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        let Some(up) = &post.up else {
            return;
        };
        let label = label::common(&post.view.roster).filter(|_| level == 1);
        let members = post.view.roster.len();
        let free = SEATS_MAX - members;
        let Some(here) = up.view.roster.get(up.slot).map(|seat| seat.place) else {
            return;
        };
        let ours = (members, here, now.since(self.me.started));
        let open = up
            .siblings()
            .filter(|(_, seat)| level > 1 || seat.marks().lets_in(label));
        let open: Vec<_> = open.collect();
        if open.is_empty() {
            post.calm_until = pause;
            self.flee(now, level);
            return;
        }
        let open = open.into_iter();
        let fitting = open.filter(|(_, seat)| level > 1 || seat.size as usize <= free);
        // A busy sibling may stay busy, so try another one first.
        let busy = post.busy.take();
        // Above level 1 an entry's size is that of its whole subtree.
        let room = if level == 1 {
            self.config.size_min..self.config.size_split()
        } else {
            0..usize::MAX
        };
        let nearest = fitting.min_by_key(|(slot, seat)| {
            let kin = label.is_some() && seat.marks().label == label;
            let (splits, us) = decide::host_rank(seat, ours, &room);
            let unfit = !seat.marks().fit;
            (unfit, !kin, busy == Some(seat.id()), splits, us, *slot)
        });
        let Some(into) = nearest.map(|(_, seat)| seat.contact.clone()) else {
            return;
        };
        self.merge_into(now, level, &into);
    }

    pub(super) fn merge_into(&mut self, now: Time, level: u8, into: &Contact) {
        let until = now + self.config.change_wait;
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        post.phase = Phase::Merging { into: into.clone() };
        post.calm_until = until;
        let view = post.view.clone();
        let books = self.books_of_all(now, level);
        let missing = self.missing_beside(now, level);
        self.timers.set(Timer::Change(level), until);
        let merge = Merge {
            view,
            missing,
            books,
        };
        self.send_to(now, into, Message::Merge(merge));
    }

    pub(super) fn on_merge(&mut self, now: Time, from: NodeId, merge: Merge) {
        let level = merge.view.level;
        let root = self.is_root(level);
        if root && !self.me.reachable && merge.view.agent.id == from {
            let roster = &merge.view.roster;
            let agent = roster.find(from).and_then(|slot| roster.get(slot));
            let post = &self.posts[&level];
            let acting = matches!(post.phase, Phase::Acting);
            // If both do not fit into one cluster, this one has to split first.
            let fits = post.view.roster.len() + roster.len() <= SEATS_MAX;
            if acting && fits && agent.is_some_and(|agent| agent.marks().fit) {
                // The sender's members could not dial this node, so merge in the other direction.
                self.send(now, from, Message::Busy((level, RETRY)));
                self.merge_into(now, level, &merge.view.agent);
                return;
            }
        }
        let lets_in = self.lets_in(level, label::common(&merge.view.roster));
        let open = self.posts.get_mut(&level).filter(|post| {
            // A root absorbs other roots; other clusters absorb only their siblings.
            let sibling = post.up.as_ref().and_then(|up| {
                let slot = up.view.roster.find_child(merge.view.cluster)?;
                up.view.roster.get(slot)
            });
            let beside = sibling.is_some_and(|sibling| sibling.id() == from);
            let fits = post.view.roster.len() + merge.view.roster.len() <= SEATS_MAX;
            let other = post.view.cluster.id != merge.view.cluster.id;
            let free = matches!(post.phase, Phase::Acting);
            fits && other && free && lets_in && (beside || root)
        });
        let Some(post) = open.filter(|_| merge.view.agent.id == from) else {
            self.send(now, from, Message::Busy((level, RETRY)));
            self.make_room(now, level, merge.view.roster.len());
            return;
        };
        let other = Box::new(merge);
        post.phase = Phase::Asking(Request::Absorb { other, from });
        post.calm_until = now + self.config.change_wait;
        let next = post.view.cluster.next();
        if root {
            self.finish_absorb(now, level, next);
        } else {
            self.ask_parent(now, level);
        }
    }

    /// Splits this root if it cannot absorb an equally tall one. The other root joins the new top
    /// level once it learns of it.
    fn make_room(&mut self, now: Time, level: u8, others: usize) {
        let root = self.is_root(level);
        let crowded = self.posts.get(&level).is_some_and(|post| {
            let seats = post.view.roster.len();
            let acting = matches!(post.phase, Phase::Acting);
            acting && seats >= 2 * self.config.size_min && seats + others > SEATS_MAX
        });
        if root && crowded {
            self.begin_split(now, level);
        }
    }

    pub(super) fn on_merge_busy(&mut self, now: Time, from: NodeId, level: u8) {
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        if matches!(&post.phase, Phase::Merging { into } if into.id == from) {
            post.busy = Some(from);
            self.give_up_change(now, level);
            if let Some(post) = self.posts.get_mut(&level) {
                post.calm_until = now + RETRY;
            }
        }
    }

    pub(super) fn on_twinned(&mut self, now: Time, from: NodeId, twinned: &Twinned) {
        let asked = self.posts.iter().find(|(_, post)| {
            let up = post.up.as_ref().map(|up| up.view.agent.id);
            post.view.cluster == twinned.old && up == Some(from)
        });
        let Some((&level, post)) = asked else {
            return;
        };
        match (&post.phase, twinned.slot) {
            (Phase::Asking(Request::Split { .. }), Some(slot)) => {
                self.finish_split(now, level, twinned.cluster, slot);
            }
            (Phase::Asking(Request::Absorb { .. }), _) => {
                self.finish_absorb(now, level, twinned.cluster);
            }
            // The request timed out locally, but the parent granted it.
            (Phase::Acting, _) => self.rename(now, level, twinned.cluster),
            (
                Phase::Asking(_) | Phase::Dividing { .. } | Phase::Merging { .. } | Phase::Leaving,
                _,
            ) => {}
        }
    }

    /// Adds the members of the absorbed cluster.
    fn finish_absorb(&mut self, now: Time, level: u8, next: ClusterRef) {
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        let phase = std::mem::replace(&mut post.phase, Phase::Acting);
        let Phase::Asking(Request::Absorb { other, from }) = phase else {
            post.phase = phase;
            return;
        };
        let Merge {
            view: other,
            missing,
            books,
        } = *other;
        let apart = self.may_overlap(now, level);
        self.miss_with(now, level, &other, missing);
        self.rename(now, level, next);
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        let (mut seats, mut added) = (Vec::new(), Vec::new());
        for (slot, seat) in other.roster.iter() {
            let roster = &post.view.roster;
            // The roster may already list the child, or its agent for an outdated or unannounced
            // role.
            let again = roster.find_seat(seat).or_else(|| roster.find(seat.id()));
            let haunted = |slot| post.track.is_haunted(slot);
            let new = again.or_else(|| post.view.roster.add_but(seat.clone(), haunted));
            if let Some(new) = new {
                post.children.insert(new, Child::new(now));
                seats.push((slot, new));
                added.extend(again.is_none().then_some((slot, new)));
            }
        }
        // The members see the new digest and request the view.
        self.rank_deputies(now, level);
        self.keep_books(now, level, &added, books.0, apart);
        self.on_path_changed(level);
        let merged = Merged {
            old: other.cluster,
            cluster: next,
            seats: Few(seats),
        };
        self.send(now, from, Message::Merged(merged));
    }

    /// Applies the absorbed cluster's count adjustments. `seats` maps old slots to new ones. With
    /// `held`, all new members are provisional regardless of the adjustments.
    fn keep_books(
        &mut self,
        now: Time,
        level: u8,
        seats: &[(u8, u8)],
        books: Vec<Entry>,
        held: bool,
    ) {
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        let here = |entry: Entry| {
            let (_, slot) = *seats.iter().find(|(old, _)| *old == entry.slot)?;
            Some(Entry { slot, ..entry })
        };
        let books: Vec<Entry> = books.into_iter().filter_map(here).collect();
        post.track.take_books(now, &books);
        let counts = level == 1 && post.up.is_none();
        for (_, slot) in seats.iter().filter(|_| held) {
            if counts {
                post.track.suspect(now, *slot, 1, DOUBLE_JOINED);
            } else {
                post.track.hold(now, *slot);
            }
        }
    }

    /// Returns the count adjustments for the agent that absorbs this cluster.
    fn books_of_all(&self, now: Time, level: u8) -> Few<Entry, SEATS_MAX> {
        let Some(post) = self.posts.get(&level) else {
            return Few(Vec::new());
        };
        let roster = &post.view.roster;
        if !self.may_overlap(now, level) {
            return Few(post.track.books(now, roster));
        }
        // A tree of one cluster counts all members immediately, as possible duplicates.
        let double = u32::from(level == 1);
        let held = roster.iter().map(|(slot, _)| Entry {
            slot,
            double,
            left: DOUBLE_JOINED,
        });
        Few(held.collect())
    }

    /// Returns the missing nodes that belong to no slot at `level`. For a root, this includes the
    /// rest of its former tree.
    fn missing_beside(&self, now: Time, level: u8) -> u32 {
        let Some(post) = self.posts.get(&level) else {
            return 0;
        };
        let unseated = post.track.unseated(now).0;
        let whole = self.whole(now).filter(|_| self.is_root(level));
        whole.map_or(unseated, |(whole, _)| {
            let whole = u32::try_from(whole).unwrap_or(u32::MAX);
            unseated.max(whole.saturating_sub(post.view.roster.size()))
        })
    }

    /// Whether this root's members may also be in another tree. After a recent partition, each part
    /// may have admitted members of the other.
    fn may_overlap(&self, now: Time, level: u8) -> bool {
        let post = self.posts.get(&level).filter(|_| self.is_root(level));
        post.is_some_and(|it| it.lost.is_some() && now.since(it.alone_since) < APART)
    }

    /// Takes over the absorbed cluster's count of missing nodes.
    fn miss_with(&mut self, now: Time, level: u8, other: &View, missing: u32) {
        let root = self.is_root(level);
        let ours = self.whole(now).filter(|_| root);
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        let theirs = u64::from(other.roster.size()) + u64::from(missing);
        if !root {
            post.track.slots.miss(now, u64::from(missing));
        } else if ours.is_none_or(|(ours, _)| ours < theirs) {
            // Both trees may be parts of one, so the nodes that one misses may be in the other.
            post.lost = Some((theirs, now + LOST));
        }
    }

    /// Sends the members their new slots in the absorbing cluster, and drops the role.
    pub(super) fn on_merged(&mut self, now: Time, from: NodeId, merged: &Merged) {
        let found = self.posts.iter().find(|(_, post)| {
            let into = matches!(&post.phase, Phase::Merging { into } if into.id == from);
            into && post.view.cluster == merged.old
        });
        let Some((&level, post)) = found else {
            return;
        };
        let Phase::Merging { into } = &post.phase else {
            return;
        };
        let into = into.clone();
        let view = post.view.clone();
        for &(old, slot) in &merged.seats.0 {
            let Some(seat) = view.roster.get(old) else {
                continue;
            };
            let takeover = Takeover {
                old: merged.old,
                cluster: merged.cluster,
                agent: into.clone(),
                slot,
            };
            let to = seat.contact.clone();
            self.send_to(now, &to, Message::Takeover(takeover));
        }
        self.remember_former(now, view.cluster, merged.cluster, into);
        self.drop_post(level);
    }
}
