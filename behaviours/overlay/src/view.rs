//! What a member knows of other members: two views, `near` and `feasible`.
//!
//! `near` holds the cheapest members known, `feasible` the cheapest of those that could be a parent
//! within the bound. What an edge costs is told in `price.rs`. Both grow with the logarithm of the
//! overlay.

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

/// What the feasible view forgives: estimates and delays change by this much.
const FEASIBLE_MILLI: u64 = 1_020;

/// A standing older than this is taken for unknown.
pub(crate) const KNOWN_TICKS: u32 = 6;

/// A question is answered within this: a dial and a round trip.
const ANSWER: Duration = Duration::from_secs(2);
/// Who did not answer is asked again after this.
const MUTE: Duration = Duration::from_secs(60);

/// A member as this one knows it.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) contact: Contact,
    pub(crate) position: Option<Position>,
    /// How far it is from landmarks.
    pub(crate) bearings: Option<Bearings>,
    pub(crate) direct_us: Option<u32>,
    /// As it said itself, or as others say while it has not lately.
    pub(crate) price: Price,
    /// What acquaintances say about the delay.
    pub(crate) interval: Interval,
    /// When it last spoke itself or was spoken of.
    pub(crate) heard: Time,
    pub(crate) standing: Option<Seen>,
    /// After a refusal: no offer before.
    pub(crate) not_before: Time,
    /// Named by the node as near, and not measured yet.
    pub(crate) promising: bool,
    /// Its ancestors, folded, as its last standing told.
    pub(crate) path: Vec<u64>,
    /// No flip over it before, and how many were in vain.
    pub(crate) no_flip_before: Time,
    pub(crate) rests: u8,
    /// When it was asked for a standing that has not come.
    pub(crate) asked: Option<Time>,
}

/// A standing and when it was told.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seen {
    pub(crate) at: Time,
    pub(crate) delay_us: u32,
    pub(crate) rooted: bool,
    pub(crate) slots: u8,
    /// Most children, if its owner's limits or policy reduce that number.
    pub(crate) cap: Option<u8>,
    /// Its owner's policy forbids forwarding.
    pub(crate) leaf: bool,
    /// This node is among its ancestors.
    pub(crate) below: bool,
}

/// A member with what an edge to it would cost, measured or estimated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ranked {
    pub(crate) cost_us: u32,
    pub(crate) id: NodeId,
    /// Measured or estimated.
    pub(crate) rtt_us: u32,
    pub(crate) measured: bool,
    /// Could be a parent within the bound.
    pub(crate) feasible: bool,
}

/// Both views; one entry serves both.
#[derive(Debug, Default)]
pub(crate) struct View {
    /// Between two prunings at most one gossip more than both views hold.
    known: BTreeMap<NodeId, Peer>,
}

impl View {
    /// The entry of `contact`, made if absent.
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

    /// Files what `from` says of itself.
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

    /// Drops entries not heard of for longer than `age`.
    pub(crate) fn expire(&mut self, now: Time, age: Duration) {
        self.known.retain(|_, peer| peer.heard + age >= now);
    }

    /// All entries by rising cost.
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

    /// Keeps the `capacity` first of each view, and `kin`.
    pub(crate) fn prune(&mut self, ranked: &[Ranked], capacity: usize, kin: &[NodeId]) {
        let near = ranked.iter().take(capacity);
        let feasible = ranked.iter().filter(|r| r.feasible).take(capacity);
        let kept: std::collections::BTreeSet<NodeId> = near
            .chain(feasible)
            .map(|ranked| ranked.id)
            .chain(kin.iter().copied())
            .collect();
        self.known.retain(|id, _| kept.contains(id));
    }
}

impl Peer {
    /// Whether it was asked a while ago and has not answered: it may be dead, and who waits for it
    /// overlooks who would take him.
    pub(crate) fn mute(&self, now: Time) -> bool {
        let since = self.asked.map(|asked| now.since(asked));
        since.is_some_and(|since| since >= ANSWER && since < MUTE)
    }

    /// What others say of its price, which counts while its own word is old. They may not know it,
    /// so nothing means nothing.
    pub(crate) fn on_hearsay(&mut self, local: &Local, price: Option<Price>) {
        let told = local.config.tick * KNOWN_TICKS;
        let old = self.standing.is_none_or(|seen| seen.at + told <= local.now);
        if let Some(price) = price.filter(|_| old) {
            self.price = price.hearsay();
        }
    }

    /// Notes that it is asked for its standing.
    pub(crate) fn ask(&mut self, now: Time) {
        if self.asked.is_none_or(|asked| now.since(asked) >= MUTE) {
            self.asked = Some(now);
        }
    }

    /// Round trip to this peer as landmarks, triangles and coordinates have it.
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

/// Where this member stands, as far as others are judged by it.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) direct_us: Option<u32>,
    pub(crate) alpha_milli: u32,
    pub(crate) bearings: Bearings,
}

impl Place {
    /// Whether a member of direct delay `theirs_us` could be the parent over this round trip.
    fn is_feasible(&self, theirs_us: Option<u32>, rtt_us: u32) -> bool {
        let (Some(theirs_us), Some(direct_us)) = (theirs_us, self.direct_us) else {
            return false;
        };
        let bound_us = u64::from(tree::bound_us(self.alpha_milli, direct_us));
        u64::from(theirs_us) + u64::from(rtt_us) <= bound_us * FEASIBLE_MILLI / 1_000
    }
}
