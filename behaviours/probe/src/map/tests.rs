//! Network models built from the link states of a few nodes.

use opus_core::{Rng, Seed, testing::test_seed};
use proptest::prelude::*;
use rand::RngExt;

use super::*;
use crate::{
    delay::Quantiles,
    loss::LossRates,
    ring::{SLOT, SlotWord},
    state::{ReportedLoss, tests::valid_states},
};

fn id(index: u32) -> NodeId {
    NodeId::from_index(index)
}

fn link(from: u32, to: u32) -> LinkId {
    LinkId {
        from: id(from),
        to: id(to),
    }
}

fn state(to: u32, outage: f64, slots: SlotWord) -> LinkState {
    let reported = ReportedLoss::from(LossRates { loss: 0.01, outage });
    LinkState {
        to: id(to),
        delay: Quantiles {
            min_us: 9_000,
            mean_us: 10_000,
            p95_us: 12_000,
            p99_us: 14_000,
        },
        planned: reported,
        expected: reported,
        slots,
    }
}

fn states(slot: u64, hints: &[Hint], links: Vec<LinkState>) -> LinkStates {
    LinkStates {
        slot,
        hints: Few(hints.to_vec()),
        links: Few(links),
    }
}

fn at(slot: u64) -> Time {
    Time::ZERO + SLOT * u32::try_from(slot).unwrap()
}

/// Merges a report of node `from` at `slot`, with lossless links to `to`.
fn report_lossless(map: &mut LinkMap, slot: u64, from: u32, hints: &[Hint], to: &[u32]) -> bool {
    let up = SlotWord {
        known: u64::MAX,
        up: u64::MAX,
    };
    let links = to.iter().map(|&to| state(to, 0.002, up)).collect();
    map.take(at(slot), slot, id(from), &states(slot, hints, links))
}

#[test]
fn keeps_newest_report_and_removes_silent_nodes() {
    let mut map = LinkMap::new(4_096, 10);
    assert!(report_lossless(&mut map, 100, 1, &[], &[2, 3]));
    assert!(report_lossless(&mut map, 100, 2, &[], &[3, 2]));
    assert!(!report_lossless(&mut map, 100, 1, &[], &[4]), "repeated");
    assert!(!report_lossless(&mut map, 90, 1, &[], &[4]), "older");
    let links = |map: &LinkMap, slot| map.overlay(slot).links;
    assert_eq!(
        links(&map, 100),
        [link(1, 2), link(1, 3), link(2, 3)],
        "self-loops are omitted"
    );
    assert!(report_lossless(&mut map, 160, 1, &[], &[3]));
    assert_eq!(links(&map, 160), [link(1, 3), link(2, 3)]);
    assert_eq!(map.ring().links().count(), 2);
    map.forget(at(400));
    assert_eq!(links(&map, 400), [link(1, 3)]);
    map.forget(at(460));
    assert_eq!((links(&map, 460).len(), map.prior()), (0, None));
    assert!(
        report_lossless(&mut map, 90, 1, &[], &[4]),
        "its clock was set back"
    );
}

#[test]
fn full_map_omits_new_links() {
    let mut map = LinkMap::new(4_096, 3);
    assert!(report_lossless(&mut map, 100, 1, &[], &[2, 3]));
    assert!(report_lossless(&mut map, 100, 2, &[], &[3, 4, 5]));
    assert_eq!(map.overlay(100).links, [link(1, 2), link(1, 3), link(2, 3)]);
    assert!(
        report_lossless(&mut map, 110, 2, &[], &[3, 4]),
        "a known node may still report"
    );
    assert_eq!(map.overlay(110).links.len(), 3);
}

#[test]
fn common_hint_creates_a_shared_risk_group() {
    let (shared, alone) = (Hint::System(64_500), Hint::System(64_501));
    let mut map = LinkMap::new(4_096, 10);
    report_lossless(&mut map, 100, 0, &[alone], &[1, 2, 3]);
    for relay in 1..=2 {
        report_lossless(&mut map, 100, relay, &[shared], &[4]);
    }
    report_lossless(&mut map, 100, 3, &[], &[4]);
    let overlay = map.overlay(100);
    let [group] = overlay.groups.as_slice() else {
        panic!("{:?}", overlay.groups);
    };
    assert_eq!(
        group.links,
        [link(0, 1), link(0, 2), link(1, 4), link(2, 4)]
    );
    assert!(!group.found && (0.0002..=0.001).contains(&group.outage));
    for (link, of) in overlay.links.iter().zip(overlay.network.links()) {
        let shared = if group.links.contains(link) {
            group.outage
        } else {
            0.0
        };
        let out = 1.0 - (1.0 - of.outage) * (1.0 - shared);
        assert!((out - 0.002).abs() < 1e-8, "{link:?} is out {out}");
        assert_eq!((of.delay_ms, of.loss), (12.0, 0.01));
    }
}

#[test]
fn correlated_failures_create_a_shared_risk_group() {
    let mut rng: Rng = Seed::new(test_seed(8)).rng();
    let mut map = LinkMap::new(8_192, 10);
    for slot in (63..5_000).step_by(60) {
        // Two of four links fail together in 2 % of the slots. About a tenth of all slots is
        // unknown.
        let shared = (0..64).fold(0, |bits, _| bits << 1 | u64::from(rng.random_bool(0.02)));
        let mut links = Vec::new();
        for to in 1..=4 {
            let known = rng.random::<u64>() | rng.random::<u64>() | rng.random::<u64>();
            let down = if to <= 2 { shared } else { 0 };
            let word = SlotWord {
                known,
                up: known & !down,
            };
            links.push(state(to, 0.025, word));
        }
        assert!(map.take(at(slot), slot, id(0), &states(slot, &[], links)));
    }
    let overlay = map.overlay(5_000);
    let [group] = overlay.groups.as_slice() else {
        panic!("{:?}", overlay.groups);
    };
    assert_eq!(
        (&group.links[..], group.found),
        (&[link(0, 1), link(0, 2)][..], true)
    );
    assert!((0.014..=0.025).contains(&group.outage), "{group:?}");
    let members: Vec<_> = overlay
        .network
        .links()
        .iter()
        .map(|it| it.groups.len())
        .collect();
    assert_eq!(members, [1, 1, 0, 0]);
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn arbitrary_reports_yield_a_valid_model(
        reported in proptest::collection::vec((0_u32..6, 0_u64..400, valid_states()), 1..12),
    ) {
        let mut map = LinkMap::new(0, 40);
        let mut slot = 1_000;
        for (from, later, mut states) in reported {
            slot += later;
            states.slot = if later % 5 == 0 { states.slot } else { slot - later % 9 };
            for state in &mut states.links.0 {
                state.to = id(state.to.index() % 9);
            }
            map.take(at(slot), slot, id(from), &states);
            let Overlay { links, network, groups, .. } = map.overlay(slot);
            prop_assert!(links.len() <= 40 && network.links().len() == links.len());
            prop_assert_eq!(network.groups().len(), groups.len());
        }
    }
}
