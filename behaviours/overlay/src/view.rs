//! The view: the members that are most promising as parents.
//!
//! The view keeps two overlapping sets. The *near* set holds the cheapest known members. The
//! *feasible* set holds the cheapest members that could be a parent within the delay bound. Both
//! grow with the logarithm of the overlay's size.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Contact, NodeId, Time};
use opus_model::{Bearings, Position};

use crate::{
    broken::{self, Rule},
    clip::Interval,
    local::Local,
    price::Price,
    tree,
    wire::Standing,
};

/// The feasibility test allows 2 % over the bound, because estimates and delays vary.
const FEASIBLE_MILLI: u64 = 1_020;

/// Ticks after which a reported tree position counts as unknown.
pub(crate) const KNOWN_TICKS: u32 = 6;

/// Time for the reply to a position query, including a dial.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which an unresponsive peer is queried again.
const QUERY_RETRY: Duration = Duration::from_secs(60);

/// A member in the view.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) contact: Contact,
    pub(crate) position: Option<Position>,
    /// Its RTTs to the landmarks.
    pub(crate) bearings: Option<Bearings>,
    pub(crate) direct_us: Option<u32>,
    /// Its own announcement, or a relayed price if that announcement is old.
    pub(crate) price: Price,
    /// Bounds on the RTT, from the measurements of other members.
    pub(crate) interval: Interval,
    /// Time of the last message from or about this member.
    pub(crate) heard: Time,
    pub(crate) standing: Option<Seen>,
    /// Earliest time for the next offer, after a refusal.
    pub(crate) not_before: Time,
    /// Whether the local node introduced it as nearby while it was unmeasured.
    pub(crate) promising: bool,
    /// Folded ids of its ancestors, as last reported.
    pub(crate) path: Vec<u64>,
    /// Earliest time for the next edge reversal towards this member. The field below counts the
    /// attempts.
    pub(crate) no_flip_before: Time,
    pub(crate) rests: u8,
    /// Time of the unanswered position query, if there is one.
    pub(crate) asked: Option<Time>,
}

/// The tree position that a member has reported, with the time of the report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seen {
    pub(crate) at: Time,
    pub(crate) delay_us: u32,
    pub(crate) rooted: bool,
    pub(crate) slots: u8,
    /// Its maximum number of children, if its owner's limits or policy reduce that number.
    pub(crate) cap: Option<u8>,
    /// Its owner's policy forbids forwarding.
    pub(crate) leaf: bool,
    /// Whether it is a descendant of this node.
    pub(crate) below: bool,
}

/// A view entry with the cost of an edge to it. Sorts by cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ranked {
    pub(crate) cost_us: u32,
    pub(crate) id: NodeId,
    /// Measured or estimated.
    pub(crate) rtt_us: u32,
    pub(crate) measured: bool,
    /// Whether it could be a parent within the bound.
    pub(crate) feasible: bool,
}

/// The union of the near set and the feasible set.
#[derive(Debug, Default)]
pub(crate) struct View {
    /// Between two prunings, at most one gossip message larger than both sets.
    known: BTreeMap<NodeId, Peer>,
}

impl View {
    /// Refreshes and returns the entry of `contact`, creating it if necessary.
    pub(crate) fn heard(&mut self, now: Time, contact: &Contact) -> &mut Peer {
        let peer = self.known.entry(contact.id).or_insert_with(|| Peer {
            contact: contact.clone(),
            position: None,
            bearings: None,
            direct_us: None,
            price: Price::default(),
            interval: Interval::UNKNOWN,
            heard: now,
            standing: None,
            not_before: Time::ZERO,
            promising: false,
            path: Vec::new(),
            no_flip_before: Time::ZERO,
            rests: 0,
            asked: None,
        });
        peer.heard = now;
        if !contact.hint.0.is_empty() {
            peer.contact.hint.clone_from(&contact.hint);
        }
        peer
    }

    /// Stores the tree position that `from` has reported.
    pub(crate) fn on_standing(&mut self, local: &Local, from: NodeId, standing: &Standing) {
        let contact = Contact {
            id: from,
            hint: standing.hint.clone(),
        };
        let peer = self.heard(local.now, &contact);
        peer.position = standing.position.or(peer.position);
        peer.direct_us = standing.direct_us.or(peer.direct_us);
        if standing.bearings.is_some() {
            peer.bearings.clone_from(&standing.bearings);
        }
        peer.price = standing.price.unwrap_or_default();
        peer.asked = None;
        peer.path.clone_from(&standing.path);
        peer.standing = Some(Seen {
            at: local.now,
            delay_us: standing.delay_us,
            rooted: standing.rooted,
            slots: standing.slots,
            cap: standing.cap,
            leaf: standing.leaf,
            below: standing.path.contains(&local.id.folded()),
        });
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&Peer> {
        self.known.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: NodeId) -> Option<&mut Peer> {
        self.known.get_mut(&id)
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        self.known.remove(&id);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.known.iter().map(|(&id, peer)| (id, peer))
    }

    /// Removes the entries that were last refreshed more than `age` ago.
    pub(crate) fn expire(&mut self, now: Time, age: Duration) {
        self.known.retain(|_, peer| peer.heard + age >= now);
    }

    /// All entries in ascending order of cost.
    pub(crate) fn ranked(&self, local: &Local, place: &Place) -> Vec<Ranked> {
        let mut ranked: Vec<Ranked> = self
            .iter()
            .map(|(id, peer)| {
                let known_us = local.rtts.get(id);
                let rtt_us = known_us.unwrap_or_else(|| peer.estimate_us(local, place));
                Ranked {
                    cost_us: local.prices.cost_us(id, peer.price, rtt_us),
                    id,
                    rtt_us,
                    measured: known_us.is_some(),
                    feasible: place.is_feasible(peer.direct_us, rtt_us),
                }
            })
            .collect();
        ranked.sort_unstable();
        ranked
    }

    /// Keeps the `capacity` cheapest entries of each set, and the `pinned` members.
    pub(crate) fn prune(&mut self, ranked: &[Ranked], capacity: usize, pinned: &[NodeId]) {
        let near = ranked.iter().take(capacity);
        let feasible = ranked.iter().filter(|r| r.feasible).take(capacity);
        let kept: std::collections::BTreeSet<NodeId> = near
            .chain(feasible)
            .map(|ranked| ranked.id)
            .chain(pinned.iter().copied())
            .collect();
        self.known.retain(|id, _| kept.contains(id));
    }
}

impl Peer {
    /// Whether a position query has timed out. The peer may have failed, and waiting for it would
    /// block the next candidate.
    pub(crate) fn mute(&self, now: Time) -> bool {
        let since = self.asked.map(|asked| now.since(asked));
        since.is_some_and(|since| since >= QUERY_TIMEOUT && since < QUERY_RETRY)
    }

    /// Stores a relayed price, unless the peer's own report is recent. A missing price changes
    /// nothing, because the relaying member may not know it.
    pub(crate) fn on_hearsay(&mut self, local: &Local, price: Option<Price>) {
        let max_age = local.config.tick * KNOWN_TICKS;
        let old = self
            .standing
            .is_none_or(|seen| seen.at + max_age <= local.now);
        if let Some(price) = price.filter(|_| old) {
            self.price = price.hearsay();
        }
    }

    /// Records a position query to this peer.
    pub(crate) fn ask(&mut self, now: Time) {
        if self
            .asked
            .is_none_or(|asked| now.since(asked) >= QUERY_RETRY)
        {
            self.asked = Some(now);
        }
    }

    /// Estimates the RTT to this peer from landmarks, triangles and coordinates.
    fn estimate_us(&self, local: &Local, place: &Place) -> u32 {
        if broken::is_broken(Rule::Clip) {
            let both = self.position.zip(local.position);
            return both.map_or(0, |(theirs, ours)| theirs.estimate_us(ours));
        }
        let interval = match self.direct_us.zip(place.direct_us) {
            Some((theirs, ours)) => Interval::triangle(theirs, ours).and(self.interval),
            None => self.interval,
        };
        let bearings = self.bearings.as_ref();
        let between = bearings.and_then(|theirs| place.bearings.between_us(theirs));
        if let Some(landmarks) = between.and_then(Interval::of_landmarks) {
            return landmarks.and(interval).quarter();
        }
        if self.promising && self.interval == Interval::UNKNOWN {
            return 0;
        }
        let both = self.position.zip(local.position);
        interval.clip(both.map(|(theirs, ours)| theirs.estimate_us(ours)))
    }
}

/// The values of this member against which view entries are ranked.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) direct_us: Option<u32>,
    pub(crate) alpha_milli: u32,
    pub(crate) bearings: Bearings,
}

impl Place {
    /// Whether a member with direct delay `theirs_us`, at RTT `rtt_us`, could be a parent within
    /// the bound.
    fn is_feasible(&self, theirs_us: Option<u32>, rtt_us: u32) -> bool {
        let (Some(theirs_us), Some(direct_us)) = (theirs_us, self.direct_us) else {
            return false;
        };
        let bound_us = u64::from(tree::bound_us(self.alpha_milli, direct_us));
        u64::from(theirs_us) + u64::from(rtt_us) <= bound_us * FEASIBLE_MILLI / 1_000
    }
}
