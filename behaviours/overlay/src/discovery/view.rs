//! The view: the members that are most promising as parents.
//!
//! The view keeps two overlapping sets. The *near* set holds the cheapest known members. The
//! *feasible* set holds the cheapest members that could be a parent within the delay bound. Both
//! grow with the logarithm of the overlay's size.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Contact, NodeId, Time};
use opus_model::{Bearings, Position};

use super::triangle::Interval;
use crate::{
    broken::{self, Rule},
    config,
    local::Local,
    price::Price,
    tree::Vantage,
    wire::TreePosition,
};

/// Ticks after which a reported tree position counts as unknown.
pub(crate) const KNOWN_TICKS: u32 = 6;

/// Time for the reply to a position query, including a dial.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which an unresponsive peer is queried again.
const QUERY_RETRY: Duration = Duration::from_secs(60);

/// Ticks for which a reported tree position is recent enough for an offer.
pub(crate) const FRESH_TICKS: u32 = 2;

/// A member in the view.
#[derive(Clone, Debug)]
pub(crate) struct ViewPeer {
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
    pub(crate) refreshed: Time,
    pub(crate) reported: Option<ReportedPosition>,
    /// Earliest time for the next offer, after a refusal.
    pub(crate) next_offer: Time,
    /// Whether the local node introduced it as nearby while it was unmeasured.
    pub(crate) promising: bool,
    /// Folded ids of its ancestors, as last reported.
    pub(crate) path: Vec<u64>,
    /// Earliest time for the next edge reversal towards this member.
    pub(crate) next_reversal: Time,
    /// Number of reversal attempts, for the backoff.
    pub(crate) reversals: u8,
    /// Time of the unanswered position query, if there is one.
    pub(crate) queried: Option<Time>,
}

/// The tree position that a member has reported, with the time of the report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReportedPosition {
    pub(crate) at: Time,
    pub(crate) delay_us: u32,
    pub(crate) rooted: bool,
    pub(crate) slots: u8,
    /// Its maximum number of children, if its owner's limits or policy reduce that number.
    pub(crate) cap: Option<u8>,
    /// Its owner's policy forbids forwarding.
    pub(crate) leaf: bool,
    /// Whether it is a descendant of this node.
    pub(crate) is_descendant: bool,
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

/// A member that might become the parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) id: NodeId,
    /// Measured RTT to the candidate.
    pub(crate) rtt_us: u32,
    /// Cost of an edge to the candidate.
    pub(crate) cost_us: u32,
    /// The candidate's tree delay, or a lower bound if it is unknown.
    pub(crate) delay_us: u32,
    /// Whether its tree position is recent enough for an offer.
    pub(crate) fresh: bool,
    /// Whether it has a free slot outside the reserve.
    pub(crate) has_slot: bool,
}

/// The union of the near set and the feasible set.
#[derive(Debug, Default)]
pub(crate) struct View {
    /// Between two prunings, at most one gossip message larger than both sets.
    known: BTreeMap<NodeId, ViewPeer>,
}

impl View {
    /// Refreshes and returns the entry of `contact`, creating it if necessary.
    pub(crate) fn refresh(&mut self, now: Time, contact: &Contact) -> &mut ViewPeer {
        let peer = self.known.entry(contact.id).or_insert_with(|| ViewPeer {
            contact: contact.clone(),
            position: None,
            bearings: None,
            direct_us: None,
            price: Price::default(),
            interval: Interval::UNKNOWN,
            refreshed: now,
            reported: None,
            next_offer: Time::ZERO,
            promising: false,
            path: Vec::new(),
            next_reversal: Time::ZERO,
            reversals: 0,
            queried: None,
        });
        peer.refreshed = now;
        if !contact.hint.0.is_empty() {
            peer.contact.hint.clone_from(&contact.hint);
        }
        peer
    }

    /// Stores the tree position that `from` has reported.
    pub(crate) fn on_position(&mut self, local: &Local, from: NodeId, report: &TreePosition) {
        let contact = Contact {
            id: from,
            hint: report.hint.clone(),
        };
        let peer = self.refresh(local.now, &contact);
        peer.position = report.position.or(peer.position);
        peer.direct_us = report.direct_us.or(peer.direct_us);
        if report.bearings.is_some() {
            peer.bearings.clone_from(&report.bearings);
        }
        peer.price = report.price.unwrap_or_default();
        peer.queried = None;
        peer.path.clone_from(&report.path);
        peer.reported = Some(ReportedPosition {
            at: local.now,
            delay_us: report.delay_us,
            rooted: report.rooted,
            slots: report.slots,
            cap: report.cap,
            leaf: report.leaf,
            is_descendant: report.path.contains(&local.id.folded()),
        });
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&ViewPeer> {
        self.known.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: NodeId) -> Option<&mut ViewPeer> {
        self.known.get_mut(&id)
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        self.known.remove(&id);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &ViewPeer)> {
        self.known.iter().map(|(&id, peer)| (id, peer))
    }

    /// Removes the entries that were last refreshed more than `age` ago.
    pub(crate) fn expire(&mut self, now: Time, age: Duration) {
        self.known.retain(|_, peer| peer.refreshed + age >= now);
    }

    /// All entries in ascending order of cost.
    pub(crate) fn ranked(&self, local: &Local, vantage: &Vantage) -> Vec<Ranked> {
        let mut ranked: Vec<Ranked> = self
            .iter()
            .map(|(id, peer)| {
                let known_us = local.rtts.get(id);
                let rtt_us = known_us.unwrap_or_else(|| peer.estimate_us(local, vantage));
                Ranked {
                    cost_us: local.prices.cost_us(id, peer.price, rtt_us),
                    id,
                    rtt_us,
                    measured: known_us.is_some(),
                    feasible: vantage.is_feasible(peer.direct_us, rtt_us),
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

impl ViewPeer {
    /// This peer as a parent candidate, if its RTT is measured and its position allows that.
    pub(crate) fn candidate(&self, local: &Local) -> Option<Candidate> {
        let id = self.contact.id;
        let rtt_us = local.rtt(id)?;
        let cost_us = local.prices.cost_us(id, self.price, rtt_us);
        let Some(known) = self
            .reported
            .filter(|it| it.at + config::TICK * KNOWN_TICKS > local.now)
        else {
            return Some(Candidate {
                id,
                rtt_us,
                cost_us,
                delay_us: self.direct_us.unwrap_or(0),
                fresh: false,
                has_slot: true,
            });
        };
        (known.rooted && !known.is_descendant && known.cap != Some(0)).then_some(Candidate {
            id,
            rtt_us,
            cost_us,
            delay_us: known.delay_us,
            fresh: known.at + config::TICK * FRESH_TICKS > local.now,
            has_slot: known.slots > 0,
        })
    }

    /// Whether a position query has timed out. The peer may have failed, and waiting for it would
    /// block the next candidate.
    pub(crate) fn is_unresponsive(&self, now: Time) -> bool {
        let since = self.queried.map(|queried| now.since(queried));
        since.is_some_and(|since| since >= QUERY_TIMEOUT && since < QUERY_RETRY)
    }

    /// Stores a relayed price, unless the peer's own report is recent. A missing price changes
    /// nothing, because the relaying member may not know it.
    pub(crate) fn on_relayed_price(&mut self, local: &Local, price: Option<Price>) {
        let max_age = config::TICK * KNOWN_TICKS;
        let old = self
            .reported
            .is_none_or(|reported| reported.at + max_age <= local.now);
        if let Some(price) = price.filter(|_| old) {
            self.price = price.relayed();
        }
    }

    /// Records a position query to this peer.
    pub(crate) fn on_query(&mut self, now: Time) {
        if self
            .queried
            .is_none_or(|queried| now.since(queried) >= QUERY_RETRY)
        {
            self.queried = Some(now);
        }
    }

    /// Estimates the RTT to this peer from landmarks, triangles and coordinates.
    fn estimate_us(&self, local: &Local, vantage: &Vantage) -> u32 {
        if broken::is_broken(Rule::Clip) {
            let both = self.position.zip(local.position);
            return both.map_or(0, |(theirs, ours)| theirs.estimate_us(ours));
        }
        let interval = match self.direct_us.zip(vantage.direct_us) {
            Some((theirs, ours)) => Interval::triangle(theirs, ours).and(self.interval),
            None => self.interval,
        };
        let bearings = self.bearings.as_ref();
        let between = bearings.and_then(|theirs| vantage.bearings.between_us(theirs));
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
