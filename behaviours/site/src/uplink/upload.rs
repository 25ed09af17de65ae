//! The node's total upload, and the capacity that it leaves for each overlay.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_apps::Spec;
use opus_core::{OverlayId, Time};
use opus_overlay::{Capacity, Exploration, Rate, SenderLimit};

use super::{
    divide::{self, Load},
    gauge::{self, Gauge, Traffic},
    line::LineWatch,
    rate::Caps,
};
use crate::{
    ctx::Ctx,
    membership::{Membership, Memberships},
    plans::Assignments,
    policy::Restraint,
    wire::{Role, Uplink},
};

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

/// Pieces may return within this time, as after an outage of their source.
const PIECES_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A member has at most 255 children, of which 15 are in its slots.
const GUESTS_MAX: u8 = 240;

/// The upload of the whole node.
#[derive(Debug, Default)]
pub(crate) struct Upload {
    /// The rate of each overlay that the relay carries.
    gauges: BTreeMap<OverlayId, Gauge>,
    sampled: Option<Time>,
    /// The latest samples, at most [`USES_MAX`].
    uses: VecDeque<UploadSample>,
    surcharged: bool,
    /// When a child last had to move because of [`YIELD_FROM`].
    yielded: Option<Time>,
    /// Bytes per second that the trees leave for plans; `None`: no limit, or no tree.
    spare: Option<u64>,
    line: LineWatch,
    trials_from: Time,
    /// The total of [`Traffic::served`] at the last sample.
    served: u64,
    /// Whether a stream that flows would gain from a higher estimate of the line.
    wants_more: bool,
}

/// One sample of the upload, in bytes per second.
#[derive(Clone, Copy, Debug)]
struct UploadSample {
    /// All traffic except complete streams, which use the remaining capacity.
    inelastic: u64,
    /// All traffic except the frames for children.
    background: u64,
}

impl Upload {
    /// Samples the traffic, and reacts to high use of the upload limit.
    pub(crate) fn update(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        memberships: &mut Memberships,
        traffic: &Traffic,
    ) {
        self.line.update(now, &mut ctx.line, traffic.line);
        // Pieces measure the line by using it, and padding would only delay them.
        if !traffic.fetching.is_empty() {
            self.trials_from = now + PIECES_PAUSE_MAX;
        }
        if ctx.policy.restraint == Restraint::None
            && self.trials_from <= now
            && let Some(trial) = self.line.poll_trial(now, self.wants_more)
        {
            ctx.relay(opus_relay::Command::Line(trial));
        }
        for membership in memberships.iter_mut() {
            membership.share.fetching = traffic.fetching.get(&membership.overlay).cloned();
        }
        self.sample(ctx, now, memberships, traffic);
        self.review_price(ctx, memberships);
        self.review_overload(ctx, now, memberships);
    }

    /// Computes the capacity in each overlay, and passes changes to the overlay machine.
    pub(crate) fn divide(
        &mut self,
        ctx: &mut Ctx,
        memberships: &mut Memberships,
        assignments: &Assignments,
    ) {
        let in_trees = memberships.iter().filter(|it| it.is_in_tree());
        let loads: Vec<Load> = in_trees.map(|it| self.load(ctx, it)).collect();
        let background = self.lasting(|sample| sample.background);
        let division = |is_source: bool| {
            let uplink = ctx.uplink(is_source)?;
            let usable = loads.iter().map(|it| uplink.usable(it.rate));
            Some(divide::divide(usable.max()?, background, &loads))
        };
        let own = division(true);
        let mut lent = own.clone();
        if let Some(limit) = ctx.up_limit(false).filter(|_| ctx.up_limit(true).is_none()) {
            let others = loads
                .iter()
                .map(|&it| if it.is_source { Load::default() } else { it });
            let limited = divide::divide(limit, background, &others.collect::<Vec<_>>());
            lent = Some(limited.within(own.as_ref()));
        }
        self.spare = if loads.is_empty() {
            None
        } else {
            lent.as_ref().map(|division| division.spare)
        };
        self.wants_more = false;
        let unlimited = Capacity::unlimited(ctx.config.cap);
        for (index, membership) in memberships
            .iter_mut()
            .filter(|it| it.is_in_tree())
            .enumerate()
        {
            let (overlay, load) = (membership.overlay, loads[index]);
            let division = if load.is_source { &own } else { &lent };
            let allotted = division
                .as_ref()
                .map_or(divide::UNLIMITED, |it| it.children[index]);
            self.wants_more |= self.needs_trial(ctx, membership, load, allotted);
            let capacity = self.capacity(ctx, membership, allotted);
            let is_limited_sender = capacity
                .sender_limit
                .is_some_and(|limit| limit.sends || membership.is_rooted());
            let takes_guests = !is_limited_sender && membership.may_forward(ctx);
            membership.share.guests_max = if takes_guests {
                let ceiling = membership.share.ceiling.unwrap_or(u8::MAX);
                allotted.keep.min(ceiling).min(GUESTS_MAX)
            } else {
                0
            };
            if membership
                .share
                .capacity
                .replace(capacity)
                .unwrap_or(unlimited)
                != capacity
            {
                ctx.overlay(opus_overlay::Command::Cap { overlay, capacity });
                if capacity.leaf && !assignments.contains(overlay) {
                    // Arriving frames would otherwise keep the part of a former plan alive.
                    ctx.relay(opus_relay::Command::StopRelaying { overlay });
                }
            }
        }
    }

    /// Whether a flowing stream would gain from a higher estimate of the line.
    fn needs_trial(
        &self,
        ctx: &Ctx,
        membership: &Membership,
        load: Load,
        allotted: divide::Children,
    ) -> bool {
        let gauge = self.gauges.get(&membership.overlay);
        let is_flowing = gauge.map_or(0, Gauge::age_s) > 0 && load.rate > 0;
        let is_line = membership.uplink(ctx).is_some_and(|uplink| uplink.is_line);

        is_flowing && is_line && load.children >= allotted.cap.into()
    }

    /// At the root: computes the stream rate, and announces it if it changed.
    pub(crate) fn review_rate(&self, ctx: &mut Ctx, now: Time, membership: &mut Membership) {
        if !membership.is_rooted() {
            return;
        }
        let overlay = membership.overlay;
        let rate = self.rate_to_announce(ctx, now, membership);
        if std::mem::replace(&mut membership.share.rate, rate) != rate {
            ctx.overlay(opus_overlay::Command::Rate { overlay, rate });
        }
    }

    /// Returns the rate of the tree, if any member has a limit.
    fn rate_to_announce(&self, ctx: &Ctx, now: Time, membership: &mut Membership) -> Option<Rate> {
        let (overlay, own, cap) = (membership.overlay, membership.uplink(ctx), ctx.config.cap);
        let copies = sender_copies(ctx, membership);
        let roster = &membership.root.roster;
        let others = || roster.iter().filter(|&(id, _)| id != ctx.me.id);
        if own.is_none() && others().all(|(_, member)| member.uplink.is_none()) {
            return None;
        }

        // A limited sender has few slots or none, whatever its uplink.
        let members: Vec<_> = others()
            .map(|(_, member)| match (copies, member.role) {
                (Some(_), Role::Source | Role::Peer) => Some(Uplink::limit(0, false)),
                (Some(_), Role::Sink) | (None, _) => member.uplink,
            })
            .collect();
        let caps = Caps {
            root: copies.map_or(cap, |copies| copies.min(cap)),
            member: cap,
        };
        let is_full = membership.share.cap(cap) >= caps.root;
        let is_firm = has_firm_rate(ctx, membership);
        let children = membership.edges().children.len();
        let presumption = &mut membership.share.presumption;
        presumption.correct(now, roster, children, is_full, is_firm);

        let gauge = self.gauges.get(&overlay);
        let reading = gauge.map(|gauge| gauge.reading(copies.is_some()));
        let is_timed = ctx.directory.is_timed(overlay);
        Some(presumption.rate(reading.unwrap_or_default(), is_timed, own, &members, caps))
    }

    /// Returns the measured rate of an overlay's frames in bytes per second, or 0 if none flow.
    pub(crate) fn rate(&self, overlay: OverlayId) -> u64 {
        self.gauges.get(&overlay).map_or(0, Gauge::peak)
    }

    /// Returns the bytes per second that the trees leave for a plan of `rate`, or `None` without a
    /// limit.
    pub(crate) fn spare(&self, ctx: &Ctx, rate: u64) -> Option<u64> {
        let idle = || Some(divide::budget(ctx.uplink(false)?.usable(rate)));

        self.spare.or_else(idle)
    }

    /// Returns the minimum of one value over the latest samples, or 0 until there are enough.
    fn lasting(&self, value: impl Fn(&UploadSample) -> u64) -> u64 {
        let min = self.uses.iter().map(value).min();
        min.filter(|_| self.uses.len() == USES_MAX).unwrap_or(0)
    }

    /// Combines the children that the upload limit allows with the policy and the other limits.
    fn capacity(&self, ctx: &Ctx, membership: &Membership, allotted: divide::Children) -> Capacity {
        let (overlay, cap_max) = (membership.overlay, ctx.config.cap);
        let is_narrow = ctx.is_narrow() && membership.is_metered(ctx);
        if !membership.may_forward(ctx) {
            // With many senders, the root needs one child to be connected at all.
            let cap = u8::from(membership.is_rooted());
            return Capacity {
                cap,
                keep: cap,
                leaf: cap == 0,
                exploration: exploration(is_narrow, cap, Exploration::Slow),
                sender_limit: sender_limit(ctx, membership),
            };
        }
        let children = child_count(membership);
        let metered = divide::narrow(metered_children(ctx, membership));
        // The next child probably fetches pieces too, which shows only once it is attached.
        let has_trial_slot = membership.share.fetching.is_some() && metered <= allotted.cap;
        let exempt = (children - metered).saturating_add(has_trial_slot.into());
        let mut cap = allotted.cap.saturating_add(exempt);
        if !has_firm_rate(ctx, membership) {
            // Timed frames that already flow limit the extra children immediately.
            let peak = self.rate(overlay) * u64::from(ctx.directory.is_timed(overlay));
            let limit = membership.uplink(ctx).map(|it| it.usable(peak));
            let fed = limit.map_or(u64::MAX, |it| divide::fed(divide::budget(it), peak, true));
            cap = cap.max(
                membership
                    .share
                    .presumption
                    .cap_min()
                    .min(divide::narrow(fed)),
            );
        }
        cap = cap.min(membership.share.ceiling.unwrap_or(u8::MAX));
        if ctx.policy.restraint == Restraint::NoNewWork && !membership.feeds_own_tree(ctx) {
            cap = cap.min(children);
        }
        let cap = cap.max(u8::from(membership.is_rooted())).min(cap_max);
        let keep = allotted.keep.saturating_add(exempt);

        // The extra slots of a root must fit its uplink too.
        let children_max = if membership.is_rooted() {
            Capacity::with_extra_slots(cap_max)
        } else {
            cap_max
        };
        Capacity {
            cap,
            keep: if keep >= children_max && membership.guests().next().is_none() {
                u8::MAX
            } else {
                keep
            },
            leaf: false,
            exploration: exploration(is_narrow, cap, Exploration::Full),
            sender_limit: sender_limit(ctx, membership),
        }
    }

    fn load(&self, ctx: &Ctx, membership: &Membership) -> Load {
        if !membership.is_metered(ctx) || !membership.may_forward(ctx) {
            return Load::default();
        }
        let is_default = membership.uplink(ctx).is_none_or(|it| it.is_default);
        let applies = |rate: &Rate| rate.measured || !is_default;
        let announced = membership
            .share
            .rate
            .filter(applies)
            .map_or(0, |it| it.bytes_per_s);
        let gauge = self
            .gauges
            .get(&membership.overlay)
            .filter(|_| ctx.directory.is_timed(membership.overlay));
        let announced = u64::from(announced);
        let (peak, sustained) = if sender_copies(ctx, membership).is_some() {
            // The mean of a few bursts is noisy, so it counts only far above the announced rate.
            let mean = gauge.map_or(0, Gauge::mean);
            let peak = mean - mean / 4;
            (peak, mean.min(announced).max(peak))
        } else {
            let sustained = gauge.map_or(0, Gauge::sustained);
            (gauge.map_or(0, Gauge::peak), sustained)
        };

        let rate = announced.max(peak);
        Load {
            children: metered_children(ctx, membership),
            rate,
            flowing: if has_firm_rate(ctx, membership) {
                rate
            } else {
                peak
            },
            sustained,
            is_source: membership.is_source(ctx),
        }
    }

    fn sample(&mut self, ctx: &Ctx, now: Time, memberships: &Memberships, traffic: &Traffic) {
        let elapsed = self.sampled.map(|at| now.since(at));
        if elapsed.is_some_and(|elapsed| elapsed < SAMPLE_MIN) {
            return;
        }
        self.sampled = Some(now);
        gauge::sample(&mut self.gauges, traffic, elapsed);
        // Pieces take only the upload that is left, like complete flows.
        let served = traffic
            .served
            .saturating_sub(std::mem::replace(&mut self.served, traffic.served));
        let elapsed_ms = elapsed.map_or(u64::MAX, |elapsed| {
            elapsed.as_millis().try_into().unwrap_or(u64::MAX)
        });
        let used = ctx
            .policy
            .up_used
            .saturating_sub(served.saturating_mul(1_000) / elapsed_ms);
        let mut sample = UploadSample {
            inelastic: used,
            background: used,
        };
        for membership in memberships.iter() {
            let rate = self
                .gauges
                .get(&membership.overlay)
                .map_or(0, Gauge::latest);
            let is_counted = ctx.up_limit(membership.is_source(ctx)) == ctx.policy.up_limit;
            let sent =
                rate.saturating_mul(metered_children(ctx, membership) * u64::from(is_counted));
            sample.background = sample.background.saturating_sub(sent);
            if !ctx.directory.is_timed(membership.overlay) {
                sample.inelastic = sample.inelastic.saturating_sub(sent);
            }
        }
        if self.uses.len() == USES_MAX {
            self.uses.pop_front();
        }
        self.uses.push_back(sample);
    }

    fn review_price(&mut self, ctx: &mut Ctx, memberships: &Memberships) {
        let percent = if self.surcharged {
            SURCHARGE_UNTIL
        } else {
            SURCHARGE_FROM
        };
        // Each burst fills the uplink briefly, and a price that followed it would move children.
        let has_bursts = memberships.iter().any(|membership| {
            sender_copies(ctx, membership).is_some() && self.rate(membership.overlay) > 0
        });
        let used = if has_bursts {
            self.lasting(|sample| sample.inelastic)
        } else {
            ctx.policy.up_used
        };

        let busy = reaches(ctx, used, percent);
        if std::mem::replace(&mut self.surcharged, busy) != busy {
            let half_us = if busy { SURCHARGE_US } else { 0 };
            ctx.overlay(opus_overlay::Command::Surcharge { half_us });
        }
    }

    /// While the uplink is overloaded, timed streams gain no child, and one child per heartbeat has
    /// to move. That child comes from the fastest stream, preferring streams forwarded for others.
    fn review_overload(&mut self, ctx: &Ctx, now: Time, memberships: &mut Memberships) {
        if !reaches(ctx, self.lasting(|sample| sample.inelastic), YIELD_FROM) {
            for membership in memberships.iter_mut() {
                membership.share.ceiling = None;
            }
            return;
        }
        let is_flowing = |it: &Membership| {
            let is_limited = it.is_metered(ctx) && ctx.up_limit(it.is_source(ctx)).is_some();
            ctx.directory.is_timed(it.overlay) && self.rate(it.overlay) > 0 && is_limited
        };
        let is_due = self.yielded.is_none_or(|at| now.since(at) >= YIELD_EVERY);
        let chosen = memberships
            .iter()
            .filter(|it| is_flowing(it) && metered_children(ctx, it) > u64::from(it.is_rooted()))
            .max_by_key(|it| (!it.is_source(ctx), self.rate(it.overlay)))
            .filter(|_| is_due)
            .map(|it| it.overlay);
        for membership in memberships.iter_mut().filter(|it| is_flowing(it)) {
            let children = child_count(membership) - u8::from(chosen == Some(membership.overlay));
            let ceiling = &mut membership.share.ceiling;
            *ceiling = Some(ceiling.map_or(children, |before| before.min(children)));
        }
        if chosen.is_some() {
            self.yielded = Some(now);
        }
    }
}

/// Returns whether `bytes_per_s` is at least `percent` of the upload limit.
fn reaches(ctx: &Ctx, bytes_per_s: u64, percent: u64) -> bool {
    let limit = ctx.policy.up_limit;
    limit.is_some_and(|limit| bytes_per_s.saturating_mul(100) >= limit.saturating_mul(percent))
}

/// Returns whether the announced rate is the true one. That never holds for a complete stream,
/// whose rate adapts to the tree.
fn has_firm_rate(ctx: &Ctx, membership: &Membership) -> bool {
    ctx.directory.is_timed(membership.overlay)
        && membership.share.rate.is_some_and(|rate| rate.measured)
}

fn sender_copies(ctx: &Ctx, membership: &Membership) -> Option<u8> {
    ctx.directory
        .spec(membership.overlay)
        .and_then(Spec::sender_copies)
}

fn sender_limit(ctx: &Ctx, membership: &Membership) -> Option<SenderLimit> {
    Some(SenderLimit {
        copies: sender_copies(ctx, membership)?,
        sends: membership.has_source(),
    })
}

fn child_count(membership: &Membership) -> u8 {
    divide::narrow(membership.edges().children.len() as u64)
}

/// Returns the number of children whose traffic counts against the upload limit.
fn metered_children(ctx: &Ctx, membership: &Membership) -> u64 {
    let children = membership.edges().children.iter();
    let fetching = membership.share.fetching.as_ref();
    children
        .filter(|child| {
            !ctx.policy.exempt.contains(child) && !fetching.is_some_and(|all| all.contains(child))
        })
        .count() as u64
}

/// Returns how a member with capacity `cap` explores, or `otherwise` if its uplink is not narrow.
const fn exploration(is_narrow: bool, cap: u8, otherwise: Exploration) -> Exploration {
    match (is_narrow, cap) {
        (true, 0) => Exploration::Off,
        (true, _) => Exploration::Slow,
        (false, _) => otherwise,
    }
}
