//! Fitness for agent roles.
//!
//! A node is *fit* for an agent role if arbitrary peers can dial it and it is healthy. In most
//! networks few nodes are, because home routers drop incoming dials. Unfit members hold agent roles
//! only while there is no fit one, as in a new network or in a local network without a public node.
//! An unreachable agent transfers its role to the first fit deputy as soon as that deputy has sent
//! a heartbeat.
//!
//! A new agent cannot dial its unfit members either, so they find it: a member that cannot replace
//! its silent agent asks the deputies once per heartbeat which of them has the role.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time};
use rand::seq::SliceRandom;

use super::{Dicast, admit::KEPT_FOR_FIT};
use crate::{
    Message,
    cluster::{DEPUTIES, Roster, SEATS_MAX, Seat},
    state::{Membership, Question},
    wire::Fenced,
};

/// Number of members asked to ping the first deputy, and how many must succeed.
const MEETING_ASKED: usize = 6;
const REACHED_MIN: u8 = 4;

/// Minimum interval between two such reachability tests.
const MEETING_APART: Duration = Duration::from_secs(30);

fn has_one_fit_member(roster: &Roster) -> bool {
    roster.iter().filter(|(_, seat)| seat.marks().fit).count() == 1
}

/// Whether a member other than these two is fit.
fn has_fit_member(roster: &Roster, but: [NodeId; 2]) -> bool {
    let mut others = roster.iter().filter(|(_, seat)| !but.contains(&seat.id()));
    others.any(|(_, seat)| seat.marks().fit)
}

impl Dicast {
    /// Whether arbitrary peers can dial this node, and it is healthy.
    pub(super) const fn is_fit(&self) -> bool {
        self.me.reachable && self.health.is_fit()
    }

    /// Returns the first deputy of the cluster that this node leads at `level`.
    fn heir(&self, level: u8) -> Option<(u8, &Seat)> {
        let view = &self.posts.get(&level)?.view;
        let &slot = view.deputies.0.first()?;
        Some((slot, view.roster.get(slot)?))
    }

    /// Whether the first deputy at `level` is fit.
    fn has_fit_heir(&self, level: u8) -> bool {
        let heir = self.heir(level);
        heir.is_some_and(|(_, seat)| seat.marks().fit)
    }

    /// Whether the role at `level` must pass to the first deputy immediately: it is fit and has
    /// sent a recent heartbeat, and this node is unreachable.
    pub(super) fn has_to_resign(&self, now: Time, level: u8) -> bool {
        if self.me.reachable || !self.has_fit_heir(level) {
            return false;
        }
        let lately = self.config.often();
        let heir = self.heir(level);
        let child = heir.and_then(|(slot, _)| self.posts.get(&level)?.children.get(&slot));
        child.is_some_and(|child| child.seq > 0 && now.since(child.heard) <= lately)
    }

    /// Whether poor local health requires transferring the role at `level`.
    pub(super) fn resigns(&self, level: u8) -> bool {
        self.health.resigns() && self.has_fit_heir(level)
    }

    /// Whether the first deputy at `level` may replace this node. An unfit deputy may not replace a
    /// fit agent.
    pub(super) fn may_yield(&self, level: u8) -> bool {
        self.has_fit_heir(level) || !self.is_fit()
    }

    /// Whether this node may replace the agent of its cluster at `level`.
    pub(super) fn may_succeed(&self, level: u8) -> bool {
        let Some(view) = self.membership(level).map(|membership| &membership.view) else {
            return false;
        };
        // This node's own entry may be outdated, because changes are sent only to the other
        // members.
        self.is_fit() || !has_fit_member(&view.roster, [view.agent.id, self.id()])
    }

    /// Whether the cluster at `level` dissolves when it loses its agent, which is its only fit
    /// member. Other clusters have fit agents, whereas few members could dial an unfit one.
    pub(super) fn dissolves(&self, level: u8) -> bool {
        let Some(membership) = self.membership(level).filter(|_| level == 1) else {
            return false;
        };
        let view = &membership.view;
        let agent = view.roster.find(view.agent.id);
        let agent = agent.and_then(|slot| view.roster.get(slot));
        !self.is_fit()
            && !membership.path.0.is_empty()
            && agent.is_some_and(|agent| agent.marks().fit)
            && !has_fit_member(&view.roster, [view.agent.id, self.id()])
    }

    /// Whether the cluster at `level` has a sibling with a fit agent and enough free slots.
    pub(super) fn has_fit_sibling(&self, level: u8) -> bool {
        let Some(post) = self.posts.get(&level) else {
            return false;
        };
        let free = SEATS_MAX - post.view.roster.len();
        // Above level 1 an entry's size is that of its whole subtree.
        let has_room = |seat: &Seat| level > 1 || seat.size as usize <= free;
        let mut siblings = post.up.iter().flat_map(Membership::siblings);
        siblings.any(|(_, seat)| seat.marks().fit && has_room(seat))
    }

    /// Whether both halves of the cluster at `level` would have an agent that their members can
    /// reach.
    pub(super) fn may_split(&self, level: u8) -> bool {
        let Some(post) = self.posts.get(&level) else {
            return false;
        };
        let meet = post
            .meeting
            .is_some_and(|(_, reached)| reached >= REACHED_MIN);
        !has_one_fit_member(&post.view.roster) || meet
    }

    /// Asks some members of a full cluster with one fit member to ping the first deputy. The
    /// cluster splits only if they reach it, through relays or in a local network.
    pub(super) fn look_at_meeting(&mut self, now: Time, level: u8) {
        let Some(post) = self.posts.get_mut(&level) else {
            return;
        };
        let roster = &post.view.roster;
        let full = roster.len() + 2 * KEPT_FOR_FIT >= SEATS_MAX && has_one_fit_member(roster);
        let recent = post
            .meeting
            .is_some_and(|(at, _)| now.since(at) < MEETING_APART);
        let first = post.view.deputies.0.first();
        let Some(deputy) = first
            .and_then(|&slot| roster.get(slot))
            .filter(|_| full && !recent)
        else {
            return;
        };
        let about = deputy.contact.clone();
        let others = roster
            .iter()
            .filter(|(_, seat)| seat.id() != self.me.contact.id && seat.id() != about.id);
        let mut others: Vec<Contact> = others.map(|(_, seat)| seat.contact.clone()).collect();
        post.meeting = Some((now, 0));
        let (asked, _) = others.partial_shuffle(&mut self.rng, MEETING_ASKED);
        for whom in asked {
            self.question(now, whom, about.clone(), Question::Deputy(level));
        }
    }

    /// Asks the deputies of the cluster at `level` whether one of them has replaced the agent.
    pub(super) fn ask_deputies(&mut self, now: Time, level: u8) {
        let Some(membership) = self.membership(level) else {
            return;
        };
        let (view, me) = (&membership.view, self.id());
        let deputies = view.deputies.0.iter().take(DEPUTIES);
        let deputies = deputies.filter_map(|&slot| view.roster.get(slot));
        let others = deputies.filter(|seat| seat.id() != me && seat.id() != view.agent.id);
        let others: Vec<Contact> = others.map(|seat| seat.contact.clone()).collect();
        let tag = view.cluster.tag();
        for to in others {
            // If the agent is silent, all connections of this node may be dead.
            self.report_unresponsive(now, to.id);
            self.send_to(now, &to, Message::Ask(tag));
        }
    }

    /// Sends the current name and epoch to a member that uses an earlier one. Returns false if `to`
    /// is not a member.
    pub(super) fn answer_member_once(&mut self, now: Time, to: NodeId, tag: u16) -> bool {
        let former = self.formers.iter().rfind(|former| {
            let ours = self.posts.values().any(|post| {
                post.view.cluster == former.cluster && post.view.roster.find(to).is_some()
            });
            former.old.tag() == tag && former.until > now && ours
        });
        let Some(former) = former else {
            return false;
        };
        let fenced = Fenced {
            old: former.old,
            cluster: former.cluster,
            agent: self.me.contact.clone(),
        };
        self.send(now, to, Message::Fenced(fenced));
        true
    }
}
