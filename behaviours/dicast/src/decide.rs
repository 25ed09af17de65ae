//! Decisions over plain data: ranking deputies, splitting a cluster and selecting nearby members.

use std::{cmp::Reverse, collections::BTreeMap, ops::Range, time::Duration};

use opus_core::{Contact, HomeRouter, NodeId};
use opus_model::{OptionalPosition, Position};

use crate::{
    cluster::{MemberEntry, Roster},
    label::{self, Label},
};

/// Fit members that each half of a split gets if there are enough: an agent and a deputy.
const FIT_SHARE: usize = 2;

/// Rounds of 2-means. 8: with two centres over 48 points hardly anything moves after five.
const ROUNDS: usize = 8;

/// Ranks the candidates for an agent role, best first. The criteria in order: fewest circuits,
/// sufficient uptime, no label that may force a move, smallest mean distance to all members,
/// smallest id. Source: Opus 3.3.
///
/// `may` excludes entries such as the current agent. If any remaining member is fit, only fit
/// members are returned.
pub(crate) fn rank(
    roster: &Roster,
    proven: Duration,
    may: impl Fn(&MemberEntry) -> bool,
) -> Vec<u8> {
    let own = label::common(roster).is_some();
    let any_fit = roster
        .iter()
        .any(|(_, entry)| may(entry) && entry.flags().fit);
    let sums_us = OptionalPosition::estimate_sums_us(roster.iter().map(|(_, entry)| entry.place));
    let mut ranked: Vec<_> = roster
        .iter()
        .zip(sums_us)
        .filter(|((_, entry), _)| may(entry) && (entry.flags().fit || !any_fit))
        .map(|((slot, entry), sum_us)| {
            let proven = u64::from(entry.status.up_s) >= proven.as_secs();
            let goes = !own && entry.flags().label.is_some();
            let mean_us = sum_us / roster.len() as u64;
            let key = (
                circuit_rank(entry),
                Reverse(proven),
                goes,
                mean_us,
                entry.id(),
            );
            (key, slot)
        })
        .collect();
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, slot)| slot).collect()
}

/// Orders members that cannot be dialled by the circuits that they would need as agents. One whose
/// hint names no router may have no relay at all.
fn circuit_rank(entry: &MemberEntry) -> (bool, Option<HomeRouter>) {
    let router = entry.contact.hint.router();
    (router.is_none(), router)
}

/// Returns the deputies in order of succession. The previous deputies `before` keep their order
/// while eligible, because each change is sent to the whole subtree. Other members follow by rank,
/// and the best one moves to the front if it is clearly better than the first deputy. For `may`,
/// see [`rank`].
pub(crate) fn deputies(
    before: &[u8],
    roster: &Roster,
    proven: Duration,
    may: impl Fn(&MemberEntry) -> bool,
) -> Vec<u8> {
    let ranked = rank(roster, proven, may);
    let mut deputies: Vec<u8> = before.to_vec();
    deputies.retain(|slot| ranked.contains(slot));
    let (Some(&best), Some(&first)) = (ranked.first(), deputies.first()) else {
        return ranked;
    };
    let is_proven = |slot: u8| {
        let entry = roster.get(slot);
        entry.is_some_and(|entry| u64::from(entry.status.up_s) >= proven.as_secs())
    };
    let has_fewer_circuits =
        roster.get(best).map(circuit_rank) < roster.get(first).map(circuit_rank);
    let better = has_fewer_circuits
        || is_more_central(roster, best, first)
        || is_proven(best) && !is_proven(first);
    if better {
        deputies.retain(|&slot| slot != best);
        deputies.insert(0, best);
    }
    let others = ranked.into_iter().filter(|slot| !deputies.contains(slot));
    let others: Vec<u8> = others.collect();
    deputies.extend(others);
    deputies
}

fn mean_us(roster: &Roster, entry: &MemberEntry) -> u64 {
    let us = |(_, other): (u8, &MemberEntry)| u64::from(entry.place.estimate_us(other.place));
    roster.iter().map(us).sum::<u64>() / roster.len().max(1) as u64
}

/// A member is more central only if its mean distance is at most this percentage of the other's.
const MORE_CENTRAL_PERCENT: u64 = 80;

/// Minimum absolute gain in centrality, because all members of a local network are equally central.
const MORE_CENTRAL_US: u64 = 1_000;

/// Below this uptime a node picks merge targets by distance alone, because members
/// move anyway while a network forms.
const FORMED: Duration = Duration::from_secs(60);
/// Distance penalty factor for a merge target that would be outside the size limits.
const FARTHER: u32 = 2;

/// Ranks a sibling as a merge target; the smallest rank wins.
///
/// The tuple describes the merging cluster: member count, position and uptime of its agent.
/// `valid_sizes` is the range of sizes that need neither merge nor split.
///
/// A sibling that must split already comes last, because it accepts no members until then. One that
/// would have to split afterwards is penalised, because each change interrupts trading in the cell
/// for seconds. An undersized sibling is penalised too, because both might ask each other.
pub(crate) fn host_rank(
    entry: &MemberEntry,
    (members, place, up): (usize, OptionalPosition, Duration),
    valid_sizes: &Range<usize>,
) -> (bool, u32) {
    let (size, us) = (entry.size as usize, entry.place.estimate_us(place));
    let fits = valid_sizes.contains(&size) && valid_sizes.contains(&size.saturating_add(members));
    let farther = if up >= FORMED && !fits { FARTHER } else { 1 };
    (size >= valid_sizes.end, us.saturating_mul(farther))
}

/// Whether `one` is clearly more central than `other`. The margin keeps coordinate errors from
/// moving the role back and forth.
pub(crate) fn is_more_central(roster: &Roster, one: u8, other: u8) -> bool {
    let (Some(one), Some(other)) = (roster.get(one), roster.get(other)) else {
        return false;
    };
    let known = one.place.is_known() && other.place.is_known();
    let (one_us, other_us) = (mean_us(roster, one), mean_us(roster, other));
    let by_share = one_us * 100 <= other_us * MORE_CENTRAL_PERCENT;
    known && by_share && one_us + MORE_CENTRAL_US <= other_us
}

/// Returns the centroid of the known positions.
pub(crate) fn centre(places: impl Iterator<Item = OptionalPosition>) -> OptionalPosition {
    let known: Vec<_> = places.filter_map(OptionalPosition::position).collect();
    if known.is_empty() {
        return OptionalPosition::default();
    }
    let count = i64::try_from(known.len()).unwrap_or(i64::MAX);
    let mean = |us: i64| i32::try_from(us / count).unwrap_or_default();
    let axis = |axis: usize| mean(known.iter().map(|p| i64::from(p.0[axis])).sum());
    let height: u64 = known.iter().map(|p| u64::from(p.1)).sum();
    let error = known.iter().map(|p| p.2).max().unwrap_or(u16::MAX);
    let point = std::array::from_fn(axis);
    let height = u32::try_from(height / known.len() as u64).unwrap_or(u32::MAX);
    OptionalPosition::at(Position(point, height, error).clamped())
}

/// Returns two distant members as the poles of a split, by 2-means over positions. Any two are
/// chosen if fewer than two have a position.
pub(crate) fn poles(roster: &Roster) -> Option<(u8, u8)> {
    let placed: Roster = roster
        .iter()
        .filter(|(_, entry)| entry.place.is_known())
        .map(|(slot, entry)| (slot, entry.clone()))
        .collect();
    let among = if placed.len() < 2 { roster } else { &placed };
    let first = among.iter().next()?.0;
    let mut other = farthest(among, first)?;
    let mut one = farthest(among, other)?;
    for _ in 0..ROUNDS {
        let (near_one, near_other): (Vec<_>, Vec<_>) = among
            .iter()
            .partition(|(_, entry)| is_nearer(among, entry, one, other));
        let (Some(next_one), Some(next_other)) = (medoid(&near_one), medoid(&near_other)) else {
            break;
        };
        if (next_one, next_other) == (one, other) {
            break;
        }
        (one, other) = (next_one, next_other);
    }
    Some((one, other))
}

fn farthest(roster: &Roster, from: u8) -> Option<u8> {
    let place = roster.get(from)?.place;
    let others = roster.iter().filter(|&(slot, _)| slot != from);
    let far = others.max_by_key(|(slot, entry)| (entry.place.estimate_us(place), *slot));
    far.map(|(slot, _)| slot)
}

fn is_nearer(roster: &Roster, entry: &MemberEntry, one: u8, other: u8) -> bool {
    let us = |pole| {
        roster
            .get(pole)
            .map(|pole: &MemberEntry| entry.place.estimate_us(pole.place))
    };
    us(one) <= us(other)
}

/// Returns the slot nearest to the centroid.
fn medoid(entries: &[(u8, &MemberEntry)]) -> Option<u8> {
    let middle = centre(entries.iter().map(|(_, entry)| entry.place));
    let nearest = entries
        .iter()
        .min_by_key(|(slot, entry)| (entry.place.estimate_us(middle), *slot));
    nearest.map(|&(slot, _)| slot)
}

/// Returns the slots that go to the second pole. Members go to the nearer pole, but both halves
/// keep `size_min` members if that separates no label. `sides` lists each slot with its round-trip
/// times to both poles, in microseconds.
pub(crate) fn cut(
    sides: Vec<(u8, u32, u32)>,
    label: impl Fn(u8) -> Option<Label>,
    size_min: usize,
) -> Vec<u8> {
    let total = sides.len();
    let mut groups = together(sides, label);
    groups.sort_unstable_by_key(|group| (group.lean, group.slots.first().copied()));
    let lower = size_min.min(total / 2);
    let natural: usize = groups
        .iter()
        .filter(|group| group.lean <= 0)
        .map(|group| group.slots.len())
        .sum();
    let wanted = natural.clamp(lower, total - lower);
    let mut before = 0;
    let ends = groups.iter().zip(1..).map(|(group, end)| {
        before += group.slots.len();
        (before, end)
    });
    // Neither half may be empty.
    let ends = ends.filter(|(before, _)| *before < total);
    let best = ends.min_by_key(|(before, _)| {
        let outside = before.abs_diff(*before.clamp(&lower, &(total - lower)));
        (outside, before.abs_diff(wanted))
    });
    let at = best.map_or(groups.len(), |(_, end)| end);
    let away = groups[at..].iter();
    away.flat_map(|group| group.slots.iter().copied()).collect()
}

/// Moves fit members between the halves of a split, so that each has a reachable agent and, if
/// possible, a deputy. `away` lists the slots that leave; `agent` stays.
pub(crate) fn share_fit(roster: &Roster, away: &mut Vec<u8>, agent: NodeId) {
    let fit = roster.iter().filter(|(_, entry)| entry.flags().fit);
    let fit: Vec<(u8, NodeId)> = fit.map(|(slot, entry)| (slot, entry.id())).collect();
    let lower = (fit.len() / 2).min(FIT_SHARE);
    let mut gone = fit.iter().filter(|(slot, _)| away.contains(slot)).count();
    for &(slot, id) in &fit {
        if gone < lower && id != agent && !away.contains(&slot) {
            away.push(slot);
            gone += 1;
        } else if fit.len() - gone < lower && away.contains(&slot) {
            away.retain(|it| *it != slot);
            gone -= 1;
        }
    }
}

/// Members that must end up in the same half.
struct SplitGroup {
    /// How much nearer they are to the second pole, in microseconds.
    lean: i64,
    slots: Vec<u8>,
}

/// Groups members by label, unless all have the same one.
fn together(sides: Vec<(u8, u32, u32)>, label: impl Fn(u8) -> Option<Label>) -> Vec<SplitGroup> {
    let mut labels = sides.iter().map(|&(slot, ..)| label(slot));
    let first = labels.next().flatten();
    let one_label = first.is_some() && labels.all(|it| it == first);
    let mut alone = Vec::new();
    let mut of_label: BTreeMap<Label, SplitGroup> = BTreeMap::new();
    for (slot, one, other) in sides {
        let lean = i64::from(one) - i64::from(other);
        match label(slot).filter(|_| !one_label) {
            Some(label) => {
                let slots = Vec::new();
                let group = of_label
                    .entry(label)
                    .or_insert(SplitGroup { lean: 0, slots });
                group.lean += lean;
                group.slots.push(slot);
            }
            None => alone.push(SplitGroup {
                lean,
                slots: vec![slot],
            }),
        }
    }
    for group in of_label.values_mut() {
        group.lean /= i64::try_from(group.slots.len()).unwrap_or(1);
    }
    alone.extend(of_label.into_values());
    alone
}

/// Returns up to `max` members, nearest to `place` first.
pub(crate) fn nearest<'a>(
    entries: impl Iterator<Item = (u8, &'a MemberEntry)>,
    place: OptionalPosition,
    max: usize,
) -> Vec<(Contact, OptionalPosition)> {
    let mut entries: Vec<_> = entries.collect();
    entries.sort_by_cached_key(|(slot, entry)| (entry.place.estimate_us(place), *slot));
    let named = entries.into_iter().take(max);
    named
        .map(|(_, entry)| (entry.contact.clone(), entry.place))
        .collect()
}

/// Returns up to `max` members that are far apart, because their delays locate a new node best.
/// `from` selects the first, and each next one is farthest from those already chosen.
pub(crate) fn spread<'a>(
    entries: impl Iterator<Item = (u8, &'a MemberEntry)>,
    from: usize,
    max: usize,
) -> Vec<(Contact, OptionalPosition)> {
    // Each member has its distance to the nearest chosen one.
    let mut left: Vec<(&MemberEntry, u32)> = entries.map(|(_, entry)| (entry, u32::MAX)).collect();
    let mut chosen: Vec<&MemberEntry> = Vec::new();
    let mut next = (!left.is_empty()).then(|| from % left.len());
    while let Some(at) = next.filter(|_| chosen.len() < max) {
        let (last, _) = left.swap_remove(at);
        chosen.push(last);
        for (entry, apart_us) in &mut left {
            *apart_us = entry.place.estimate_us(last.place).min(*apart_us);
        }
        next = (0..left.len()).max_by_key(|&at| left[at].1);
    }
    let named = chosen.into_iter();
    named
        .map(|entry| (entry.contact.clone(), entry.place))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::{self, EntryStatus},
        label::MemberFlags,
    };

    fn entry(index: u32, x_ms: i32, up_s: u32, fit: bool) -> MemberEntry {
        MemberEntry {
            place: OptionalPosition::at(Position([x_ms * 1_000, 0, 0], 1_000, 10)),
            status: EntryStatus::of(MemberFlags::of(fit), None).after(up_s),
            ..cluster::tests::entry(index)
        }
    }

    fn roster(entries: Vec<MemberEntry>) -> Roster {
        (0..).zip(entries).collect()
    }

    /// Fit members along a line.
    fn line(x_ms: &[i32], up_s: u32) -> Roster {
        let entries = (0..)
            .zip(x_ms)
            .map(|(index, &x)| entry(index, x, up_s, true));
        roster(entries.collect())
    }

    #[test]
    fn deputies_are_fit_proven_and_central_in_this_order() {
        let roster = roster(vec![
            entry(0, 0, 60, false),
            entry(1, 50, 60, true),
            entry(2, 10, 5, true),
            entry(3, 11, 60, true),
            entry(4, 9, 60, true),
        ]);
        let ranked = rank(&roster, Duration::from_secs(30), |_| true);
        assert_eq!(ranked, [3, 4, 1, 2]);
    }

    #[test]
    fn unfit_members_are_deputies_only_as_last_resort() {
        let fit = [false, true, false, false];
        let entries = fit.iter().zip(0..);
        let entries = entries.map(|(&fit, index)| entry(index, 10, 60, fit));
        let roster = roster(entries.collect());
        let proven = Duration::from_secs(30);
        assert_eq!(deputies(&[0, 2], &roster, proven, |_| true), [1]);
        // The only fit member is the agent.
        let agent = NodeId::from_index(1);
        let others = |entry: &MemberEntry| entry.id() != agent;
        assert_eq!(deputies(&[2], &roster, proven, others), [2, 0, 3]);
    }

    #[test]
    fn deputies_keep_their_order_unless_another_is_clearly_better() {
        let proven = Duration::from_secs(30);
        // Slot 2 is the most central, by a small margin.
        let even = line(&[0, 12, 10, 20, 9], 60);
        assert_eq!(deputies(&[], &even, proven, |_| true), [2, 4, 1, 3, 0]);
        assert_eq!(
            deputies(&[1, 3, 0], &even, proven, |_| true),
            [1, 3, 0, 2, 4]
        );
        // Slot 0 is far from all others.
        let uneven = line(&[90, 12, 10, 11], 60);
        assert_eq!(
            deputies(&[0, 2, 3], &uneven, proven, |_| true),
            [1, 0, 2, 3]
        );
        assert_eq!(deputies(&[7, 1], &uneven, proven, |_| true)[0], 1);
    }

    #[test]
    fn merge_prefers_nearby_sibling_with_free_capacity() {
        let here = OptionalPosition::at(Position([0, 0, 0], 1_000, 10));
        let host = |up_s, x_ms, size| {
            let entry = MemberEntry {
                size,
                ..entry(0, x_ms, 60, true)
            };
            host_rank(&entry, (10, here, Duration::from_secs(up_s)), &(16..48))
        };
        let old = |x_ms, size| host(60, x_ms, size);
        assert!(old(20, 30) < old(10, 40), "the nearer one would split");
        assert!(old(10, 40) < old(90, 30), "the other one is far away");
        assert!(
            old(15, 20) < old(10, 12),
            "an undersized sibling wants to merge too"
        );
        assert!(old(90, 40) < old(10, 48), "this one has to split already");
        let new = |x_ms, size| host(59, x_ms, size);
        assert!(new(10, 40) < new(20, 30) && new(20, 30) < new(10, 48));
    }

    #[test]
    fn split_separates_two_distant_groups() {
        let roster = line(&[0, 1, 2, 3, 80, 81, 82, 83], 0);
        let (one, other) = poles(&roster).unwrap();
        assert_ne!(
            one < 4,
            other < 4,
            "{one} and {other} are in the same group"
        );
        let us = |slot: u8, pole: u8| {
            let place = |slot| roster.get(slot).unwrap().place;
            place(slot).estimate_us(place(pole))
        };
        let sides = (0..8).map(|slot| (slot, us(slot, one), us(slot, other)));
        let mut away = cut(sides.collect(), |_| None, 2);
        away.sort_unstable();
        let far: Vec<u8> = if other < 4 {
            (0..4).collect()
        } else {
            (4..8).collect()
        };
        assert_eq!(away, far);
    }

    #[test]
    fn both_sides_of_a_split_get_fit_members() {
        let roster = |fit: &[u8]| -> Roster {
            let entries = (0..8).map(|slot| (slot, entry(slot.into(), 0, 60, fit.contains(&slot))));
            entries.collect()
        };
        let agent = NodeId::from_index(0);
        let fit_away = |fit: &[u8], mut away: Vec<u8>| {
            share_fit(&roster(fit), &mut away, agent);
            assert!(!away.contains(&0), "the agent stays");
            away.iter().filter(|slot| fit.contains(slot)).count()
        };
        assert_eq!(fit_away(&[0, 1], vec![4, 5, 6, 7]), 1);
        assert_eq!(fit_away(&[0, 1, 2, 3, 4], vec![5, 6, 7]), 2);
        assert_eq!(fit_away(&[4, 5, 6, 7], vec![4, 5, 6, 7]), 2);
        assert_eq!(fit_away(&[0], vec![4, 5, 6, 7]), 0);
    }

    #[test]
    fn split_keeps_minimum_size_on_both_sides() {
        let lean: Vec<_> = (0..10)
            .map(|slot| (slot, 1, 100 + u32::from(slot)))
            .collect();
        assert_eq!(cut(lean, |_| None, 4).len(), 4);
        let few = vec![(0, 1, 2), (1, 1, 2), (2, 1, 2)];
        assert_eq!(cut(few, |_| None, 4).len(), 1);
    }

    #[test]
    fn split_keeps_labels_together() {
        let of = |labels: &'static [u8]| {
            move |slot: u8| {
                let label = labels[usize::from(slot)];
                (label > 0).then_some(Label([label; 16]))
            }
        };
        // Slots 0 to 4 are nearer to the first pole, the others to the second; label 1 is on both
        // sides.
        let sides = || {
            (0..10)
                .map(|slot| (slot, if slot < 5 { 1 } else { 9 }, 5))
                .collect()
        };
        let mut away = cut(sides(), of(&[0, 0, 0, 1, 1, 1, 0, 0, 0, 0]), 4);
        away.sort_unstable();
        assert_eq!(away, [6, 7, 8, 9]);
        // A label stays together even if the other half is undersized.
        assert_eq!(
            cut(sides(), of(&[1, 1, 1, 1, 1, 1, 1, 1, 0, 0]), 4).len(),
            2
        );
        assert_eq!(cut(sides(), of(&[1; 10]), 4).len(), 5);
    }

    #[test]
    fn member_without_position_is_not_a_pole() {
        let mut entries: Vec<MemberEntry> = (0..6).map(|index| entry(index, 0, 0, true)).collect();
        entries[3].place = OptionalPosition::default();
        let (one, other) = poles(&roster(entries)).unwrap();
        assert!(one != other && one != 3 && other != 3, "{one} and {other}");
    }

    #[test]
    fn finds_poles_without_any_positions() {
        let blind = |index| MemberEntry {
            place: OptionalPosition::default(),
            ..entry(index, 0, 0, true)
        };
        let (one, other) = poles(&roster((0..5).map(blind).collect())).unwrap();
        assert_ne!(one, other);
        assert_eq!(poles(&roster(vec![blind(0)])), None);
    }

    #[test]
    fn spread_selects_distant_members_from_any_start() {
        let roster = line(&[0, 1, 2, 50, 51, 90, 91], 0);
        let firsts: Vec<u32> = (0..7)
            .map(|from| {
                let named = spread(roster.iter(), from, 3);
                let mut groups: Vec<i32> = named
                    .iter()
                    .map(|(_, place)| place.position().unwrap().0[0] / 40_000)
                    .collect();
                groups.sort_unstable();
                assert_eq!(groups, [0, 1, 2], "from {from}");
                named[0].0.id.index()
            })
            .collect();
        assert_eq!(firsts, [0, 1, 2, 3, 4, 5, 6]);
        assert_eq!(spread(roster.iter(), 9, 12).len(), 7);
        assert!(spread(std::iter::empty(), 9, 12).is_empty());
    }

    #[test]
    fn the_nearest_come_first() {
        let roster = line(&[40, 10, 30, 20], 0);
        let here = OptionalPosition::at(Position([0, 0, 0], 1_000, 10));
        let named = nearest(roster.iter(), here, 2);
        let ids: Vec<u32> = named
            .iter()
            .map(|(contact, _)| contact.id.index())
            .collect();
        assert_eq!(ids, [1, 3]);
    }
}
