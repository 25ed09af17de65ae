//! The rate that a root announces to its members.
//!
//! A spec declares no bytes per second, and a tree that adapts after the first frames loses them.
//! So the root *presumes* the highest rate at which the reported limits still leave a slot for
//! every member. The tree then carries any stream that these members can carry at all. Once timed
//! frames flow, the root announces their measured rate.
//!
//! A complete stream is as fast as its tree allows. The root announces twice its rate, but never
//! more than the presumed one: weak relays lose their children, and all members keep a parent.
//!
//! The presumption fails where members cannot reach each other. The root then takes members without
//! a parent as its own children, and lowers the presumed rate when it is full.

use std::time::Duration;

use opus_apps::AppRef;
use opus_core::{NodeId, OverlayId, Time};
use opus_overlay::Rate;

use super::{Uplink, divide, gauge::Gauge};
use crate::{command::Event, machine::Site, roster::Member};

/// Lowest announced rate, bytes per second. Changes below it are not worth a message.
const RATE_MIN: u64 = 1_000;
/// Highest presumed rate, bytes per second: 100 Mbit/s.
const PRESUMED_MAX: u64 = 12_500_000;
/// Members up to which each `Join` updates the rate at once. Larger trees wait for the next second.
const MEMBERS_FEW: usize = 256;
/// Members may lack a parent for this long before the presumption counts as wrong. While a tree
/// forms, the next search finds a slot; extra children would overload the root at the first frames.
const EXTRA_AFTER: Duration = Duration::from_secs(5);
/// While members lack a parent, the presumed rate falls to a quarter in this time.
const LOWER_EVERY: Duration = Duration::from_secs(2);
/// While none does, one such step is undone in this time.
const RAISE_EVERY: Duration = Duration::from_secs(300);
/// A member without a parent is presumed gone after this much silence.
const SILENT: Duration = Duration::from_secs(20);
/// Steps from [`PRESUMED_MAX`] to [`RATE_MIN`].
const STEPS_MAX: u32 = 7;

/// Members of a tree that lack a parent, and the limits that cause it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The application.
    pub app: AppRef,
    /// Members without a parent.
    pub orphans: usize,
    /// All members, without the root.
    pub members: usize,
    /// The stream's rate in bytes per second, if it is measured.
    pub rate: Option<u64>,
    /// Nodes in the tree whose restrictions reduce their children, the root first.
    pub limited: Vec<(NodeId, Uplink)>,
}

/// State of a root's announcement.
#[derive(Debug, Default)]
pub(super) struct Presumption {
    /// The measured rate, without small changes.
    steady: u64,
    /// Children that the root accepts whatever the presumed rate, since they found no other parent.
    pub(super) cap_min: u8,
    /// Start of the current period in which some member has lacked a parent.
    short_since: Option<Time>,
    /// How often the presumed rate was quartered, and when that last changed.
    steps: u32,
    stepped: Time,
}

impl Site {
    /// The trees that this node roots in which members lack a parent because of limits.
    pub fn shortages(&self, now: Time) -> Vec<Shortage> {
        let rooted = self.memberships.iter().filter(|(_, it)| it.is_rooted());
        let shortages = rooted.filter_map(|(&overlay, membership)| {
            let (rate, roster) = (membership.share.rate?, &membership.roster);
            let others = || roster.iter().filter(|&(id, _)| id != self.me.id);
            let attached = others().filter(|(_, member)| !member.lacks_parent(now));
            let uplinks = attached.filter_map(|(id, member)| Some((id, member.uplink?)));
            let own = self.uplink(overlay).map(|uplink| (self.me.id, uplink));
            let limited = own.into_iter().chain(uplinks).filter(|&(id, uplink)| {
                let uplink = Some(uplink).filter(|it| rate.measured || !it.is_default);
                let (is_root, cap) = (id == self.me.id, self.config.cap);
                slots(uplink, rate.bytes_per_s.into(), is_root, cap) < u64::from(cap)
            });
            Some(Shortage {
                app: membership.app.clone(),
                orphans: others().filter(|(_, it)| it.lacks_parent(now)).count(),
                members: others().count(),
                rate: Some(self.upload.rate(overlay)).filter(|&rate| rate > 0),
                limited: limited.collect(),
            })
        });
        let is_short = |it: &Shortage| it.orphans > 0 && !it.limited.is_empty();
        shortages.filter(is_short).collect()
    }

    /// At the root: a member joined, or reported its restrictions.
    pub(crate) fn on_member_uplink(&mut self, now: Time, overlay: OverlayId) {
        if self.membership(overlay).roster.len() <= MEMBERS_FEW {
            self.review_rate(now, overlay);
            self.divide_uplink();
        }
    }

    /// At the root: computes the rate, and announces it if it changed.
    pub(crate) fn review_rate(&mut self, now: Time, overlay: OverlayId) {
        if !self.membership(overlay).is_rooted() {
            return;
        }
        let (me, own) = (self.me.id, self.uplink(overlay));
        let roster = self.membership(overlay).roster.iter();
        let others = roster.filter(|&(id, _)| id != me);
        let members: Vec<Option<Uplink>> = others.map(|(_, member)| member.uplink).collect();
        let is_limited = own.is_some() || members.iter().any(Option::is_some);
        let rate = is_limited.then(|| {
            self.make_room(now, overlay);
            self.rate_for(overlay, own, &members)
        });
        if std::mem::replace(&mut self.membership(overlay).share.rate, rate) != rate {
            self.emit(Event::Overlay(opus_overlay::Command::Rate {
                overlay,
                rate,
            }));
        }
    }

    fn rate_for(
        &mut self,
        overlay: OverlayId,
        own: Option<Uplink>,
        all: &[Option<Uplink>],
    ) -> Rate {
        let measured = (self.upload.gauges.get(&overlay)).is_some_and(Gauge::is_settled);
        let (peak, is_timed) = (self.upload.rate(overlay), self.is_timed(overlay));
        let cap = self.config.cap;
        let state = &mut self.membership(overlay).share.root;
        if peak > state.steady + state.steady / 20 || peak < state.steady - state.steady / 8 {
            state.steady = peak;
        }
        let presumed = || {
            let applies = |uplink: Option<Uplink>| uplink.filter(|it| measured || !it.is_default);
            let members: Vec<Option<Uplink>> = all.iter().copied().map(applies).collect();
            presume(applies(own), &members, cap)
        };
        let rate = match (is_timed, measured) {
            (true, true) => state.steady,
            (true, false) => (presumed() >> (2 * state.steps)).max(state.steady),
            (false, true) => presumed().min(2 * state.steady) >> (2 * state.steps),
            (false, false) => presumed() >> (2 * state.steps),
        };
        Rate {
            bytes_per_s: u32::try_from(rate.max(RATE_MIN)).unwrap_or(u32::MAX),
            measured,
        }
    }

    /// Corrects a presumption that leaves members without a parent.
    fn make_room(&mut self, now: Time, overlay: OverlayId) {
        let (cap, is_firm) = (self.config.cap, self.has_firm_rate(overlay));
        let membership = self.membership(overlay);
        let is_full = membership.share.cap(cap) == cap;
        let (roster, state) = (&membership.roster, &mut membership.share.root);
        let waits = |member: &Member| member.lacks_parent(now) && now.since(member.heard) < SILENT;
        let orphans = roster.iter().filter(|(_, member)| waits(member)).count();
        let needed = super::count(membership.edges.children.len() + orphans);
        let waited = now.since(state.stepped);
        state.short_since = (orphans > 0).then(|| state.short_since.unwrap_or(now));
        let is_lasting = state
            .short_since
            .is_some_and(|at| now.since(at) >= EXTRA_AFTER);
        if orphans == 0 || is_firm {
            state.cap_min = state.cap_min.min(needed);
            if state.steps > 0 && waited >= RAISE_EVERY {
                (state.steps, state.stepped) = (state.steps - 1, now);
            }
        } else if is_lasting && !is_full {
            state.cap_min = needed;
        } else if is_lasting && waited >= LOWER_EVERY {
            (state.steps, state.stepped) = (STEPS_MAX.min(state.steps + 1), now);
        }
    }
}

/// Children that a node feeds at `rate`, at most `cap`.
fn slots(uplink: Option<Uplink>, rate: u64, is_root: bool, cap: u8) -> u64 {
    let fed = |uplink: Uplink| divide::fed(divide::budget(uplink.bytes_per_s), rate, is_root);
    uplink.map_or(u64::MAX, fed).min(cap.into())
}

/// The highest rate, in bytes per second, at which `members` fit into a tree.
///
/// A tree without spare slots is a chain where limits are equal. So the rate leaves a quarter more
/// slots than members, unless that costs more than half of it.
fn presume(root: Option<Uplink>, members: &[Option<Uplink>], cap: u8) -> u64 {
    let limits = members.iter().chain([&root]).flatten();
    let highest = limits.map(|uplink| uplink.bytes_per_s).max().unwrap_or(0);
    // Far enough above all limits that half of it still makes every limited member a leaf.
    let ceiling = highest.saturating_mul(2).min(2 * PRESUMED_MAX);
    let highest_with = |needed: usize| {
        let (mut low, mut high) = (0, ceiling);
        while low < high {
            let rate = high - (high - low) / 2;
            let below = members.iter().map(|&it| slots(it, rate, false, cap));
            if slots(root, rate, true, cap) + below.sum::<u64>() >= needed as u64 {
                low = rate;
            } else {
                high = rate - 1;
            }
        }
        low
    };
    let count = members.len();
    let rate = highest_with(count + count / 4).max(highest_with(count) / 2);
    rate.min(PRESUMED_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAP: u8 = 12;

    fn limited(count: usize, bytes_per_s: u64) -> Vec<Option<Uplink>> {
        let uplink = Uplink {
            bytes_per_s,
            is_default: false,
        };
        vec![Some(uplink); count]
    }

    #[test]
    fn weak_members_are_leaves_while_the_others_suffice() {
        let mut members = limited(22, 20_000);
        members.push(None);
        let rate = presume(None, &members, CAP);
        assert_eq!(slots(members[0], rate, false, CAP), 0);
    }

    #[test]
    fn weak_members_get_children_when_they_are_needed() {
        let members = limited(13, 20_000);
        let rate = presume(None, &members, CAP);
        assert_eq!(slots(members[0], rate, false, CAP), 1);
    }

    #[test]
    fn equal_limits_give_a_binary_tree() {
        let members = limited(40, 500_000);
        let rate = presume(members[0], &members, CAP);
        assert_eq!(slots(members[0], rate, false, CAP), 2);
    }

    #[test]
    fn root_feeds_all_members_that_carry_nothing() {
        let root = limited(1, 1_000_000)[0];
        let rate = presume(root, &limited(3, 0), CAP);
        assert_eq!(slots(root, rate, true, CAP), 3);
    }
}
