//! The uplink: how many children this node feeds in each overlay, given its owner's limits.
//!
//! The node measures the rate of each stream (`gauge.rs`) and divides 80 % of its upload limit
//! among its overlays (`divide.rs`). A member must know the rate before it accepts a child, so the
//! root announces it, and presumes one until frames flow (`root.rs`).
//!
//! From 80 % of the limit, the node raises its link price. From 90 %, one child per heartbeat has
//! to move to another parent.
//!
//! Weaknesses. Rates are sampled once a second, so a stream that suddenly becomes much faster
//! overloads weak relays for up to two seconds. The root believes the limits that members report.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{NodeId, OverlayId, Time};
use opus_model::Class;
use opus_overlay::{Capacity, Exploration, Rate};

use crate::{
    command::Event,
    lending::{Lending, Restraint},
    machine::Site,
    membership::Membership,
};

mod divide;
mod gauge;
mod member;
mod root;

use self::{divide::Load, gauge::Gauge};
pub use self::{gauge::Traffic, member::Uplink, root::Shortage};

/// Shorter intervals between two samples are merged: they hold too few frames.
const SAMPLE_MIN: Duration = Duration::from_millis(500);
/// Samples of the upload that are kept. Only use that lasts for all of them counts, because the
/// driver's measurement lags behind changes of the tree.
const USES_MAX: usize = 3;
/// Use of the limit, in percent, from which the link price is raised, and below which it is not.
const SURCHARGE_FROM: u64 = 80;
const SURCHARGE_UNTIL: u64 = 70;
/// The raise: children move if another parent is up to this much further away.
const SURCHARGE_US: u32 = 25_000;
/// Use of the limit, in percent, from which children have to move: 90, less the noise of a
/// measurement. The driver paces a saturated uplink at only 92.
const YIELD_FROM: u64 = 89;
/// Time between two such children: the overlay's heartbeat interval.
const YIELD_EVERY: Duration = Duration::from_secs(2);

/// Below this limit, in bytes per second, the overlay's own messages would crowd out the
/// acknowledgements of frames: 1 Mbit/s.
const NARROW: u64 = 125_000;

/// The upload of the whole node.
#[derive(Debug, Default)]
pub(crate) struct Upload {
    /// Of each overlay that the relay carries.
    gauges: BTreeMap<OverlayId, Gauge>,
    sampled: Option<Time>,
    /// The latest samples, at most [`USES_MAX`].
    uses: VecDeque<Use>,
    surcharged: bool,
    /// When a child last had to move because of [`YIELD_FROM`].
    yielded: Option<Time>,
    /// Bytes per second that the trees leave for plans; `None`: no limit.
    spare: Option<u64>,
}

/// One sample of the upload, in bytes per second.
#[derive(Clone, Copy, Debug)]
struct Use {
    /// Everything but complete streams, which take whatever is left.
    inelastic: u64,
    /// Everything but the frames for children.
    background: u64,
}

/// The part of the uplink that one overlay has.
#[derive(Debug, Default)]
pub(crate) struct Share {
    /// The rate that the root, perhaps this node, announces.
    pub(crate) rate: Option<Rate>,
    /// What the overlay machine was last given; `None`: no restriction so far.
    capacity: Option<Capacity>,
    /// Most children while the uplink is overloaded.
    ceiling: Option<u8>,
    member: member::Reporting,
    root: root::Presumption,
}

impl Share {
    /// Most children that the overlay machine accepts; `cap_max` without restrictions.
    pub(crate) fn cap(&self, cap_max: u8) -> u8 {
        self.capacity.map_or(cap_max, |capacity| capacity.cap)
    }

    /// Whether other members should not learn of this one, since they would dial it.
    pub(crate) fn hides(&self) -> bool {
        (self.capacity).is_some_and(|capacity| capacity.exploration == Exploration::Off)
    }
}

impl Upload {
    /// The rate of an overlay's frames as measured here, bytes per second; 0 if none flow.
    pub(crate) fn rate(&self, overlay: OverlayId) -> u64 {
        self.gauges.get(&overlay).map_or(0, Gauge::peak)
    }

    /// Bytes per second that the trees leave for plans; `None`: no limit.
    pub(crate) const fn spare(&self) -> Option<u64> {
        self.spare
    }

    /// The minimum of one value over the latest samples; 0 until there are enough.
    fn lasting(&self, value: impl Fn(&Use) -> u64) -> u64 {
        let least = self.uses.iter().map(value).min();
        least.filter(|_| self.uses.len() == USES_MAX).unwrap_or(0)
    }
}

impl Site {
    /// The driver reports the owner's policy, the upload, and the frames so far.
    pub(crate) fn on_lend(&mut self, now: Time, lending: Lending, traffic: &Traffic) {
        self.lending = lending;
        self.sample(now, traffic);
        self.review_price();
        self.review_overload(now);
        let overlays: Vec<OverlayId> = self.memberships.keys().copied().collect();
        for &overlay in &overlays {
            self.review_rate(now, overlay);
            self.report_uplink(overlay);
        }
        self.divide_uplink();
        self.review_duties(now);
        for overlay in overlays {
            self.review_unwanted(now, overlay);
        }
    }

    /// The root announces another rate.
    pub(crate) fn on_rate(&mut self, overlay: OverlayId, rate: Option<Rate>) {
        if let Some(membership) = self.memberships.get_mut(&overlay) {
            membership.share.rate = rate;
            self.divide_uplink();
        }
    }

    /// Computes the capacity in each overlay, and passes changes to the overlay machine.
    pub(crate) fn divide_uplink(&mut self) {
        let in_trees = self.memberships.iter();
        let in_trees = in_trees.filter(|(_, membership)| membership.told_root.is_some());
        let (overlays, loads): (Vec<OverlayId>, Vec<Load>) = in_trees
            .map(|(&overlay, membership)| (overlay, self.load(overlay, membership)))
            .unzip();
        let background = self.upload.lasting(|sample| sample.background);
        let limit = self.lending.up_limit;
        let division = limit.map(|limit| divide::divide(limit, background, &loads));
        self.upload.spare = division.as_ref().map(|division| division.spare);
        for (index, overlay) in overlays.into_iter().enumerate() {
            let allotted = division.as_ref().map(|division| division.children[index]);
            let capacity = self.capacity(overlay, allotted.unwrap_or(divide::UNLIMITED));
            let unlimited = Capacity::unlimited(self.config.cap);
            let told = &mut self.membership(overlay).share.capacity;
            if told.replace(capacity).unwrap_or(unlimited) != capacity {
                let command = opus_overlay::Command::Cap { overlay, capacity };
                self.emit(Event::Overlay(command));
                if capacity.leaf && !self.duties.has(overlay) {
                    // Frames keep the part of a former plan alive.
                    self.emit(Event::Relay(opus_relay::Command::StopRelaying { overlay }));
                }
            }
        }
    }

    /// Combines what the upload limit allows with the policy and the other limits.
    fn capacity(&self, overlay: OverlayId, allotted: divide::Children) -> Capacity {
        let cap_max = self.config.cap;
        let Some(membership) = self.memberships.get(&overlay) else {
            return Capacity::unlimited(cap_max);
        };
        let feeds = self.feeds_own_tree(overlay);
        let limit = self
            .lending
            .up_limit
            .filter(|_| self.is_metered(membership));
        let is_narrow = limit.is_some_and(|limit| limit < NARROW);
        if !feeds && !self.forwards(overlay) {
            // Where many send, the root's only neighbour is a child.
            let cap = u8::from(membership.is_rooted());
            let leaf = cap == 0;
            return Capacity {
                cap,
                keep: cap,
                leaf,
                exploration: exploration(is_narrow, cap, Exploration::Slow),
            };
        }
        let children = count(membership.edges.children.len());
        let exempt = children - count(self.metered_children(membership));
        let mut cap = allotted.cap.saturating_add(exempt);
        if !self.has_firm_rate(overlay) {
            // Timed frames that already flow bound the extra children at once.
            let peak = self.upload.rate(overlay) * u64::from(self.is_timed(overlay));
            let fed = limit.map_or(u64::MAX, |it| divide::fed(divide::budget(it), peak, true));
            cap = cap.max(membership.share.root.cap_min.min(divide::narrow(fed)));
        }
        cap = cap.min(membership.share.ceiling.unwrap_or(u8::MAX));
        if !feeds && self.lending.restraint == Restraint::NoNewWork {
            cap = cap.min(children);
        }
        let cap = cap.max(u8::from(membership.is_rooted())).min(cap_max);
        let keep = allotted.keep.saturating_add(exempt);
        Capacity {
            cap,
            keep: if keep >= cap_max { u8::MAX } else { keep },
            leaf: false,
            exploration: exploration(is_narrow, cap, Exploration::Full),
        }
    }

    fn load(&self, overlay: OverlayId, membership: &Membership) -> Load {
        let is_source = self.is_source(overlay);
        if !self.is_metered(membership) || !(self.feeds_own_tree(overlay) || self.forwards(overlay))
        {
            return Load::default();
        }
        let announced = membership.share.rate;
        let applies = |rate: &Rate| rate.measured || !self.lending.up_is_default;
        let of_root = announced.filter(applies).map_or(0, |it| it.bytes_per_s);
        let gauge = self.upload.gauges.get(&overlay);
        let gauge = gauge.filter(|_| self.is_timed(overlay));
        let rate = u64::from(of_root).max(gauge.map_or(0, Gauge::peak));
        let flowing = if self.has_firm_rate(overlay) {
            rate
        } else {
            gauge.map_or(0, Gauge::peak)
        };
        Load {
            children: self.metered_children(membership) as u64,
            rate,
            flowing,
            sustained: gauge.map_or(0, Gauge::sustained),
            is_source,
        }
    }

    /// Whether the upload limit counts the traffic of an overlay. It does unless all neighbours are
    /// exempt.
    pub(crate) fn is_metered(&self, membership: &Membership) -> bool {
        let neighbours = membership.edges.neighbours();
        let is_exempt = |peer: &NodeId| self.lending.exempt.contains(peer);
        if neighbours.is_empty() {
            let root = membership.follows(self.me.id);
            return !root.is_some_and(|(root, _)| is_exempt(&root));
        }
        !neighbours.iter().all(is_exempt)
    }

    fn metered_children(&self, membership: &Membership) -> usize {
        let children = membership.edges.children.iter();
        let metered = children.filter(|child| !self.lending.exempt.contains(child));
        metered.count()
    }

    fn is_timed(&self, overlay: OverlayId) -> bool {
        let class = self.spec(overlay).map(opus_apps::Spec::class);
        matches!(class, Some(Class::Timed { .. }))
    }

    /// Whether the announced rate is the true one. The rate of a complete stream never is: it
    /// adapts to the tree.
    fn has_firm_rate(&self, overlay: OverlayId) -> bool {
        let rate = self.memberships.get(&overlay).and_then(|it| it.share.rate);
        self.is_timed(overlay) && rate.is_some_and(|rate| rate.measured)
    }

    fn sample(&mut self, now: Time, traffic: &Traffic) {
        let elapsed = self.upload.sampled.map(|at| now.since(at));
        if elapsed.is_some_and(|elapsed| elapsed < SAMPLE_MIN) {
            return;
        }
        self.upload.sampled = Some(now);
        gauge::sample(&mut self.upload.gauges, traffic, elapsed);
        let used = self.lending.up_used;
        let mut sample = Use {
            inelastic: used,
            background: used,
        };
        for (&overlay, membership) in &self.memberships {
            let rate = self.upload.gauges.get(&overlay).map_or(0, Gauge::latest);
            let sent = rate.saturating_mul(self.metered_children(membership) as u64);
            sample.background = sample.background.saturating_sub(sent);
            if !self.is_timed(overlay) {
                sample.inelastic = sample.inelastic.saturating_sub(sent);
            }
        }
        if self.upload.uses.len() == USES_MAX {
            self.upload.uses.pop_front();
        }
        self.upload.uses.push_back(sample);
    }

    /// Whether `bytes_per_s` is at least `percent` of the upload limit.
    fn reaches(&self, bytes_per_s: u64, percent: u64) -> bool {
        let limit = self.lending.up_limit;
        limit.is_some_and(|limit| bytes_per_s.saturating_mul(100) >= limit.saturating_mul(percent))
    }

    fn review_price(&mut self) {
        let percent = if self.upload.surcharged {
            SURCHARGE_UNTIL
        } else {
            SURCHARGE_FROM
        };
        let busy = self.reaches(self.lending.up_used, percent);
        if std::mem::replace(&mut self.upload.surcharged, busy) != busy {
            let half_us = if busy { SURCHARGE_US } else { 0 };
            self.emit(Event::Overlay(opus_overlay::Command::Surcharge { half_us }));
        }
    }

    /// While the uplink is overloaded, timed streams gain no child, and one child per heartbeat has
    /// to move: first of streams that the node forwards for others, and of those the fastest.
    fn review_overload(&mut self, now: Time) {
        if !self.reaches(self.upload.lasting(|sample| sample.inelastic), YIELD_FROM) {
            for (_, membership) in &mut self.memberships {
                membership.share.ceiling = None;
            }
            return;
        }
        let flows = |(overlay, membership): &(&OverlayId, &Membership)| {
            self.is_timed(**overlay)
                && self.upload.rate(**overlay) > 0
                && self.is_metered(membership)
        };
        let flowing = self.memberships.iter().filter(flows);
        let flowing: Vec<OverlayId> = flowing.map(|(&overlay, _)| overlay).collect();
        let is_due = (self.upload.yielded).is_none_or(|at| now.since(at) >= YIELD_EVERY);
        let can_yield = |overlay: &OverlayId| {
            let membership = self.memberships.get(overlay);
            membership.is_some_and(|it| self.metered_children(it) > usize::from(it.is_rooted()))
        };
        let candidates = flowing.iter().copied().filter(can_yield);
        let chosen = candidates.max_by_key(|&it| (!self.is_source(it), self.upload.rate(it)));
        let chosen = chosen.filter(|_| is_due);
        if chosen.is_some() {
            self.upload.yielded = Some(now);
        }
        for overlay in flowing {
            let membership = self.membership(overlay);
            let children = count(membership.edges.children.len());
            let most = children - u8::from(chosen == Some(overlay));
            let ceiling = &mut membership.share.ceiling;
            *ceiling = Some(ceiling.map_or(most, |before| before.min(most)));
        }
    }
}

/// How a member of capacity `cap` explores; `otherwise` if its uplink is not narrow.
const fn exploration(is_narrow: bool, cap: u8, otherwise: Exploration) -> Exploration {
    match (is_narrow, cap) {
        (true, 0) => Exploration::Off,
        (true, _) => Exploration::Slow,
        (false, _) => otherwise,
    }
}

fn count(children: usize) -> u8 {
    u8::try_from(children).unwrap_or(u8::MAX)
}
