//! Tests of published records, their ages, and duplicate counting.

use opus_core::{Contact, pack::Few};

use super::*;
use crate::{
    aggregate::{Item, ItemSource, Origin, PushedRecord, Reporter, Summary},
    cluster::{self, EntryStatus},
    label::MemberFlags,
};

const fn origin(level: u8, slot: u8) -> Origin {
    Origin {
        level,
        slot,
        is_sibling: false,
    }
}

fn sent(level: u8, slot: u8, count: u64) -> PushedRecord {
    let record = Record {
        summary: Summary::Count,
        count,
        ..Record::NOTHING
    };
    let origin = origin(level, slot);
    let down = PushedRecord::of(KeyId::MEMBERS, origin, &record, &KeySpec::MEMBERS);
    down.expect("the record covers nodes")
}

/// Delivers the push for a member that acknowledged `acked`.
fn push(collector: &Collector, inbox: &mut Inbox, acked: u32) {
    let base = collector.published.base(acked);
    let records = collector.published.since(Time::ZERO, base).into_iter();
    let records = records.map(|(_, down)| down);
    let numbers = (base, collector.published.latest());
    inbox.take(Time::ZERO, numbers, records.collect(), Duration::ZERO);
}

/// Returns the status of a child cluster with this id.
fn status(id: u64) -> EntryStatus {
    EntryStatus::of(MemberFlags::of(true), Some(ClusterRef { id, epoch: 1 }))
}

fn view_of(nodes: u32) -> View {
    let entry = |index| MemberEntry {
        status: status(u64::from(index)),
        size: 20,
        ..cluster::tests::entry(index)
    };
    View {
        cluster: ClusterRef { id: 1, epoch: 1 },
        level: 2,
        agent: Contact::bare(NodeId::from_index(0)),
        deputies: Few(Vec::new()),
        roster: (0..).zip((0..nodes).map(entry)).collect(),
    }
}

/// Applies a full report of `count` nodes from `slot`.
fn report(collector: &mut Collector, view: &View, slot: u8, now: Time, count: u64) {
    let entry = view.roster.get(slot).unwrap();
    let term = collector.term(entry);
    let count = Record {
        count,
        ..Record::of_one(Summary::Count)
    };
    let item = Item {
        key: KeyId::MEMBERS,
        spec: &KeySpec::MEMBERS,
        source: ItemSource::Cluster(&count),
        wait: Duration::ZERO,
    };
    let mut reporter = Reporter::new(u64::from(slot));
    // Advance the report number by one per second, so that it exceeds earlier ones.
    for _ in 0..now.since(Time::ZERO).as_secs() {
        reporter.compose(now, &[item]);
        reporter.on_asked();
    }
    let report = reporter.compose(now, &[item]);
    let spec_of = |_| Some(&KeySpec::MEMBERS);
    collector
        .slots
        .apply(slot, now, term, &report, Duration::ZERO, spec_of);
    collector.on_reported(now, slot, entry.id(), term);
}

/// Creates a cluster whose `children` have each reported 20 nodes in the first second.
fn reported(children: u8) -> (View, Collector) {
    let view = view_of(children.into());
    let mut collector = Collector::new(Time::ZERO, &view, &Keys::default());
    for slot in 0..children {
        report(&mut collector, &view, slot, seconds(1), 20);
    }
    (view, collector)
}

const fn seconds(seconds: u64) -> Time {
    Time::from_secs(seconds)
}

/// Returns the count, the possible duplicates and the missing nodes.
fn counted(collector: &Collector, now: Time) -> (u64, u64, u64) {
    let record = collector
        .record(now, KeyId::MEMBERS, &KeySpec::MEMBERS)
        .unwrap();
    (record.count, record.double, record.missing)
}

/// Advances the child at `slot` to its next epoch.
fn promote(collector: &mut Collector, view: &mut View, slot: u8, now: Time) {
    let entry = view.roster.get_mut(slot).unwrap();
    entry.set_child(entry.child().unwrap().next());
    collector.sync(now, view);
}

#[test]
fn merged_child_stays_counted_until_sibling_reports() {
    for answered in [true, false] {
        let (mut view, mut collector) = reported(3);
        // The duplicate mark of a recent join must neither outlive the slot nor clear another mark.
        collector.suspect(seconds(1), 2, 20, Duration::from_secs(5));
        assert_eq!(counted(&collector, seconds(1)), (60, 20, 0));
        promote(&mut collector, &mut view, 1, seconds(4));
        collector.mark_absorbed(seconds(4), 2);
        collector.until_reported(1, &view, 2);
        view.roster.remove(2);
        collector.sync(seconds(4), &view);
        // A new member must not displace the merged child that is still counted.
        let another = MemberEntry {
            status: status(77),
            ..view.roster.get(0).unwrap().clone()
        };
        let other = view
            .roster
            .add_sparing(another, |it| collector.is_absorbed(it));
        collector.sync(seconds(5), &view);
        view.roster.remove(other.unwrap());
        collector.sync(seconds(6), &view);
        collector.sweep(seconds(7));
        assert_eq!(counted(&collector, seconds(7)), (60, 0, 0));
        if answered {
            report(&mut collector, &view, 1, seconds(8), 40);
            assert_eq!(counted(&collector, seconds(8)), (60, 0, 0));
        } else {
            collector.sweep(seconds(4) + ABSORBED_FOR);
            for slot in 0..2 {
                report(&mut collector, &view, slot, seconds(14), 20);
            }
            assert_eq!(counted(&collector, seconds(14)), (40, 0, 20));
        }
    }
}

/// The child is held when it merges. The hold expires before the parent knows whether the sibling's
/// new agent counts the same nodes.
#[test]
fn held_merged_child_is_possible_duplicate_after_successor_reports() {
    let (mut view, mut collector) = reported(2);
    collector.hold(seconds(1), 1);
    let released = seconds(1) + DOUBLE_JOINED;
    report(&mut collector, &view, 1, seconds(9), 20);
    promote(&mut collector, &mut view, 0, seconds(10));
    collector.mark_absorbed(seconds(10), 1);
    collector.until_reported(0, &view, 1);
    view.roster.remove(1);
    collector.sync(seconds(10), &view);
    view.roster.get_mut(0).unwrap().contact = Contact::bare(NodeId::from_index(9));
    promote(&mut collector, &mut view, 0, seconds(12));
    report(&mut collector, &view, 0, seconds(13), 40);
    assert_eq!(counted(&collector, seconds(13)), (40, 0, 20));
    collector.sweep(released);
    report(&mut collector, &view, 0, released, 40);
    assert_eq!(counted(&collector, released), (60, 20, 0));
    collector.sweep(seconds(10) + ABSORBED_FOR);
    let (count, double, _) = counted(&collector, seconds(10) + ABSORBED_FOR);
    assert_eq!((count, double), (40, 0));
}

#[test]
fn split_half_is_possible_duplicate_until_other_half_reports() {
    let (mut view, mut collector) = reported(2);
    let half = MemberEntry {
        status: status(77),
        size: 8,
        ..view.roster.get(1).unwrap().clone()
    };
    promote(&mut collector, &mut view, 1, seconds(2));
    view.roster.put(2, half);
    collector.sync(seconds(2), &view);
    collector.suspect(seconds(2), 2, 8, DOUBLE_JOINED);
    collector.until_reported(1, &view, 2);
    report(&mut collector, &view, 2, seconds(3), 8);
    assert_eq!(counted(&collector, seconds(3)), (48, 8, 0));
    report(&mut collector, &view, 1, seconds(3), 12);
    assert_eq!(counted(&collector, seconds(3)), (40, 0, 0));
}

#[test]
fn delayed_push_carries_current_age() {
    let mut collector = Collector::new(Time::ZERO, &view_of(2), &Keys::default());
    collector
        .published
        .publish(Time::from_secs(1), sent(2, 0, 30));
    let ages = |now| {
        let due = collector.published.since(Time::from_secs(now), 0);
        due.iter().map(|(_, down)| down.age()).collect::<Vec<_>>()
    };
    assert_eq!(ages(1), [Duration::ZERO]);
    assert!(ages(4)[0] >= Duration::from_secs(3));
}

#[test]
fn former_root_record_is_dropped_despite_stale_acknowledgement() {
    let view = View {
        level: 1,
        ..view_of(0)
    };
    let mut collector = Collector::new(Time::ZERO, &view, &Keys::default());
    let mut inbox = Inbox::default();
    collector.published.publish(Time::ZERO, sent(2, 0, 30));
    push(&collector, &mut inbox, 0);
    let old = inbox.pushed;
    assert_eq!(inbox.get(KeyId::MEMBERS, None).unwrap().down.count(), 30);
    // The tree grows by one level and gets a new root.
    collector.published.publish(Time::ZERO, sent(2, 3, 31));
    collector.published.publish(Time::ZERO, sent(3, 0, 900));
    let old_root = origin(2, 0);
    collector.published.retain(|(_, it)| *it != old_root);
    push(&collector, &mut inbox, old);
    assert_eq!(inbox.get(KeyId::MEMBERS, None).unwrap().down.count(), 900);
    assert_eq!(inbox.get(KeyId::MEMBERS, Some(2)).unwrap().down.count(), 31);
    assert_eq!(inbox.iter().count(), 2);
    assert_eq!(inbox.pushed, collector.published.latest());
}

#[test]
fn moved_member_is_missing_until_hold_expires() {
    let view = view_of(2);
    let mut collector = Collector::new(seconds(0), &view, &Keys::default());
    collector.hold(seconds(1), 1);
    for slot in 0..2 {
        report(&mut collector, &view, slot, seconds(2), 20);
    }
    assert_eq!(counted(&collector, seconds(2)), (20, 0, 20));
    // The successor continues the hold.
    let mut successor = Collector::new(seconds(9), &view, &Keys::default());
    successor.apply_adjustments(seconds(9), &collector.adjustments(seconds(9), &view.roster));
    for slot in 0..2 {
        report(&mut successor, &view, slot, seconds(10), 20);
    }
    for slot in 0..2 {
        report(&mut successor, &view, slot, seconds(15), 20);
        report(&mut collector, &view, slot, seconds(15), 20);
    }
    successor.sweep(seconds(15));
    assert_eq!(counted(&successor, seconds(15)), (20, 0, 20));
    successor.sweep(seconds(16));
    assert_eq!(counted(&successor, seconds(16)), (40, 0, 0));
    collector.sweep(seconds(15));
    assert_eq!(counted(&collector, seconds(15)), (20, 0, 20));
    collector.sweep(seconds(16));
    assert_eq!(counted(&collector, seconds(16)), (40, 0, 0));
}

/// The departure may reach an ancestor before the arrival does.
#[test]
fn departed_member_is_temporarily_missing() {
    let (mut view, mut collector) = reported(2);
    collector.depart(seconds(2), 1);
    view.roster.remove(1);
    collector.sync(seconds(2), &view);
    assert_eq!(counted(&collector, seconds(2)), (20, 0, 20));
    let later = seconds(2) + DEPARTED_FOR;
    report(&mut collector, &view, 0, later, 20);
    collector.sweep(later);
    assert_eq!(counted(&collector, later), (20, 0, 0));
}

#[test]
fn silent_child_expires_before_its_fork_counts() {
    let (mut view, mut collector) = reported(2);
    // The child in slot 1 falls silent. Its members follow a deputy without a grant, which rejoins
    // under a new name, while the old agent still answers pings.
    let fork = MemberEntry {
        status: status(77),
        ..view.roster.get(1).unwrap().clone()
    };
    view.roster.put(2, fork);
    collector.sync(seconds(4), &view);
    collector.hold(seconds(4), 2);
    for second in 5..30 {
        let now = seconds(second);
        report(&mut collector, &view, 0, now, 20);
        report(&mut collector, &view, 2, now, 20);
        collector.sweep(now);
        let (count, double, missing) = counted(&collector, now);
        assert!(count <= 40 && double == 0, "{second}: {count}");
        assert_eq!(count + missing, 60, "{second}");
    }
    assert_eq!(counted(&collector, seconds(29)).0, 40);
}
