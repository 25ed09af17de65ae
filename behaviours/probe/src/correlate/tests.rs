//! Detection of planted shared outages, and rejection of independent links.

use std::collections::BTreeMap;

use opus_core::{NodeId, Rng, Seed, testing::test_seed};
use rand::RngExt;

use super::*;
use crate::hint::Hint;
use crate::ring::SlotWord;

fn link(index: u32) -> LinkId {
    LinkId {
        from: NodeId::from_index(index),
        to: NodeId::from_index(1_000),
    }
}

/// An on-off process with a given fraction of on-time and mean duration in slots.
pub(crate) struct Process {
    share: f64,
    slots: f64,
    on: bool,
}

impl Process {
    pub(crate) fn new(share: f64, slots: f64) -> Self {
        let on = false;
        Self { share, slots, on }
    }

    pub(crate) fn step(&mut self, rng: &mut Rng) -> bool {
        let ends = 1.0 / self.slots;
        let begins = (self.share / (1.0 - self.share) * ends).min(1.0);
        self.on = if self.on {
            !rng.random_bool(ends)
        } else {
            rng.random_bool(begins)
        };
        self.on
    }
}

/// A test setup: `links` links, of which the first `sharing` share an outage.
#[derive(Clone, Copy)]
struct Plant {
    links: u32,
    sharing: u32,
    /// The shared outage: fraction of time, and mean length in slots.
    shared: (f64, f64),
    /// Each link's own outage, in the same form.
    own: (f64, f64),
    /// Loss rate during a link's own outage.
    loses: f64,
    probed: u64,
}

/// Simulates `plant.probed` probed slots. As on idle links, four slots in ten are probed.
fn ring(plant: Plant, seed: u64) -> (Ring, u64) {
    let mut draws = Seed::new(test_seed(3)).derive("ring", seed).rng();
    let mut shared = Process::new(plant.shared.0, plant.shared.1);
    let mut own: Vec<Process> = (0..plant.links)
        .map(|_| Process::new(plant.own.0, plant.own.1))
        .collect();
    let mut ring = Ring::new(65_536, 1_000);
    let slots = plant.probed * 5 / 2;
    let mut words = vec![SlotWord::default(); own.len()];
    for slot in 0..slots {
        let out = shared.step(&mut draws);
        for (index, (own, word)) in (0..).zip(own.iter_mut().zip(&mut words)) {
            let own = own.step(&mut draws) && draws.random_bool(plant.loses);
            let down = own || (out && index < plant.sharing);
            let probed = matches!(slot % 10, 0 | 2 | 5 | 7);
            word.known = word.known << 1 | u64::from(probed);
            word.up = word.up << 1 | u64::from(probed && !down);
        }
        if slot % 60 == 59 || slot + 1 == slots {
            for (index, &word) in (0..).zip(&words) {
                assert!(ring.merge(slot, link(index), slot, word));
            }
        }
    }
    (ring, slots - 1)
}

/// Returns the number of runs that find the planted pair, and the total of false findings.
fn count(plant: Plant, seeds: u64) -> (u64, usize) {
    let (mut right, mut wrong) = (0, 0);
    for seed in 0..seeds {
        let (ring, now) = ring(plant, seed);
        let findings = Rows::new(&ring, now).findings(&BTreeMap::new());
        let planted = |finding: &&Finding| finding.links == [link(0), link(1)];
        let found = findings.iter().filter(planted).count();
        right += found as u64;
        wrong += findings.len() - found;
    }
    (right, wrong)
}

const PLANT: Plant = Plant {
    links: 30,
    sharing: 2,
    shared: (0.01, 1.0),
    own: (0.01, 1.0),
    loses: 1.0,
    probed: 2_000,
};

/// Links that have only their `own` outages.
const fn independent(own: (f64, f64)) -> Plant {
    Plant {
        sharing: 0,
        own,
        ..PLANT
    }
}

/// Numbers of probed slots after which detection is checked.
const AFTER: [u64; 4] = [500, 1_000, 2_000, 4_000];

/// Minimum detections in 100 runs, by number of links and own outage. The bounds lie three standard
/// deviations below the measured rates.
const FOUND: [(u32, f64, [u64; 4]); 5] = [
    (10, 0.002, [85, 95, 95, 97]),
    (30, 0.002, [76, 95, 95, 97]),
    (30, 0.01, [57, 93, 95, 97]),
    (30, 0.05, [0, 11, 76, 97]),
    (100, 0.01, [40, 90, 95, 97]),
];

/// At a false discovery rate of 5 %, about 5 of 100 runs have a false finding. This adds a margin.
const FALSE_MAX: usize = 12;

/// Runs one row of [`FOUND`] 100 times, with `AFTER[at]` probed slots.
fn assert_found((links, own, found): (u32, f64, [u64; 4]), at: usize) {
    let plant = Plant {
        links,
        own: (own, 1.0),
        probed: AFTER[at],
        ..PLANT
    };
    let (right, wrong) = count(plant, 100);
    let what = format!(
        "{links} links, {own}, {} slots: {right}, {wrong}",
        AFTER[at]
    );
    println!("{what}");
    assert!(right >= found[at] && wrong <= FALSE_MAX, "{what}");
}

#[test]
#[ignore = "slow"]
fn finds_one_percent_shared_outage_within_2000_probed_slots() {
    assert_found(FOUND[0], 2);
}

#[test]
#[ignore = "long: simulates 2,500 rings to print the detection rates"]
fn figures() {
    println!("links, own outage, probed slots: found of 100, false findings in all");
    for row in FOUND {
        for at in 0..AFTER.len() {
            assert_found(row, at);
        }
    }
    for own in [
        (0.01, 1.0),
        (0.01, 10.0),
        (0.03, 30.0),
        (0.1, 2.0),
        (0.2, 100.0),
    ] {
        let (_, wrong) = count(independent(own), 100);
        println!("nothing shared, {own:?}: {wrong}");
        assert!(wrong <= FALSE_MAX, "{wrong} false with {own:?}");
    }
}

/// Reference for [`Rows::findings`] without hints, computed pair by pair and slot by slot.
fn findings_by_pairs(rows: &Rows) -> Vec<Finding> {
    let mut all = Vec::new();
    for (one, a) in rows.rows.iter().enumerate() {
        for b in &rows.rows[one + 1..] {
            let (mut episodes, mut before) = (0.0, None);
            for slot in 0..64 * rows.weights.len() {
                let weight = rows.weights[slot / 64];
                if (a.lost[slot / 64] & b.lost[slot / 64]) >> (slot % 64) & 1 == 1 {
                    let begins = before.is_none_or(|before| slot - before > 16);
                    episodes += if begins { weight } else { 0.0 };
                    before = Some(slot);
                }
            }
            let known = JointSlots::new(a, b, &rows.weights);
            all.push(Finding {
                links: [a.link, b.link],
                chance: known.p_value(a, b, episodes),
            });
        }
    }
    all.sort_by(|a, b| a.chance.total_cmp(&b.chance));
    let ranked = (1_u32..).map(f64::from).zip(&all);
    let bounds = ranked.map(|(rank, it)| it.chance <= rank / all.len() as f64 * FALSE_RATE);
    let believed = bounds.collect::<Vec<_>>().iter().rposition(|&below| below);
    all.truncate(believed.map_or(0, |last| last + 1));
    all
}

#[test]
#[ignore = "slow"]
fn batched_comparison_matches_the_pairwise_reference() {
    let mut found = 0;
    for (seed, own) in (0..).zip([(0.002, 1.0), (0.02, 4.0), (0.1, 20.0), (0.4, 300.0)]) {
        for sharing in [0, 2, 5] {
            let plant = Plant {
                links: 12,
                sharing,
                own,
                probed: 3_000 + 20_000 * (seed % 2),
                ..PLANT
            };
            let (ring, now) = ring(plant, seed);
            let rows = Rows::new(&ring, now);
            let (got, right) = (rows.findings(&BTreeMap::new()), findings_by_pairs(&rows));
            assert_eq!(got.len(), right.len(), "{own:?}, {sharing}");
            for right in &right {
                let got = got.iter().find(|got| got.links == right.links).unwrap();
                let values = (got.chance - right.chance).abs();
                assert!(values <= 1e-6 * right.chance, "{got:?}, {right:?}");
            }
            found += right.len();
        }
    }
    assert!(found > 20, "{found} findings");
}

#[test]
#[ignore = "slow"]
fn independent_long_outages_form_no_group() {
    for own in [
        (0.01, 10.0),
        (0.03, 30.0),
        (0.1, 2.0),
        (0.2, 100.0),
        (0.001, 1.0),
    ] {
        let (_, wrong) = count(independent(own), 30);
        assert!(wrong <= 6, "{wrong} false with {own:?}");
    }
}

#[test]
#[ignore = "slow"]
fn independent_loss_bursts_form_no_group() {
    for own in [(0.05, 20.0), (0.2, 50.0)] {
        let bad = Plant {
            loses: 0.4,
            ..independent(own)
        };
        let (_, wrong) = count(bad, 40);
        assert!(wrong <= 8, "{wrong} false with {own:?}");
    }
}

#[test]
#[ignore = "slow"]
fn finds_long_shared_outage_after_a_few_occurrences() {
    let lasting = Plant {
        shared: (0.01, 5.0),
        probed: 8_000,
        ..PLANT
    };
    let (right, wrong) = count(lasting, 40);
    assert!(right >= 36 && wrong <= 8, "{right} found, {wrong} false");
}

#[test]
fn links_with_a_shared_outage_form_one_group() {
    let three = Plant {
        sharing: 3,
        shared: (0.02, 1.0),
        probed: 4_000,
        ..PLANT
    };
    let (ring, now) = ring(three, 1);
    let rows = Rows::new(&ring, now);
    let findings = rows.findings(&BTreeMap::new());
    let groups = rows.groups(&findings, &BTreeMap::new(), |_| 0.03);
    let [group] = groups.as_slice() else {
        panic!("{groups:?}");
    };
    assert_eq!(group.links, [0, 1, 2].map(link));
    assert!(
        group.found && (0.014..0.026).contains(&group.outage),
        "{group:?}"
    );
    let limited = rows.groups(&findings, &BTreeMap::new(), |_| 0.005);
    assert!(
        limited[0].outage <= 0.005,
        "capped at the outage of the best link"
    );
}

/// Runs two hinted links with 40 seeds. Returns the mean outage of their group, and the number of
/// runs that find them without the hint.
fn hinted(shared: f64, probed: u64) -> (f64, usize) {
    const SEEDS: u64 = 40;
    let plant = Plant {
        links: 6,
        shared: (shared.max(1e-9), 1.0),
        own: (0.002, 1.0),
        sharing: if shared > 0.0 { 2 } else { 0 },
        probed,
        ..PLANT
    };
    let hint = BTreeMap::from([(Hint::System(7), BTreeSet::from([link(0), link(1)]))]);
    let (mut mean, mut found) = (0.0, 0);
    for seed in 0..SEEDS {
        let (ring, now) = ring(plant, seed);
        let rows = Rows::new(&ring, now);
        found += usize::from(!rows.findings(&BTreeMap::new()).is_empty());
        let groups = rows.groups(&[], &hint, |_| 0.001);
        assert_eq!((groups.len(), groups[0].found), (1, false));
        mean += groups[0].outage / SEEDS as f64;
    }
    (mean, found)
}

#[test]
#[ignore = "slow"]
fn hints_cover_rare_outages_and_fade_without_evidence() {
    let (mean, found) = hinted(0.001, 500);
    assert!(found <= 4, "{found} of 40 are found without the hint");
    assert!((0.0004..0.0012).contains(&mean), "{mean}");
    let (apart, _) = hinted(0.0, 20_000);
    assert!(apart < 0.0003, "{apart}");
}

#[test]
#[ignore = "slow"]
fn hint_makes_a_pair_easier_to_detect() {
    let faint = Plant {
        shared: (0.002, 1.0),
        own: (0.005, 1.0),
        ..PLANT
    };
    let hint = BTreeMap::from([(Hint::FirstHop([1; 16]), BTreeSet::from([link(0), link(1)]))]);
    let (mut with, mut without) = (0, 0);
    for seed in 0..60 {
        let (ring, now) = ring(faint, seed);
        let rows = Rows::new(&ring, now);
        with += rows.findings(&hint).len();
        without += rows.findings(&BTreeMap::new()).len();
    }
    assert!(with > without + 10, "{with} with a hint, {without} without");
}
