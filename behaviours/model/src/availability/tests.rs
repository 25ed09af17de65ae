//! Checks against enumeration of all failure states and all replica sets.

use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::*;

const LEVELS: [Consistency; 4] = [
    Consistency::None,
    Consistency::Bounded(9),
    Consistency::Quorum,
    Consistency::All,
];

fn need(consistency: Consistency) -> Need {
    Need {
        consistency,
        writes: 0.4,
        outage_s: 20.0,
    }
}

fn bid(each: f64, most: usize) -> Bid {
    Bid {
        worth: 1.0,
        each,
        most,
    }
}

/// Cells with random delays and outages. Some pairs are too far apart to serve each other.
fn random(rng: &mut Xoshiro256PlusPlus, cells: usize, regions: usize, worst: f64) -> Sites {
    let mut share = || rng.random_range(0.0..worst);
    let sites = (0..cells).map(|cell| Site {
        region: cell % regions,
        rate: 0.01 + 4.0 * share(),
        out: share(),
        room: f64::INFINITY,
    });
    let sites = sites.collect();
    let cuts = (0..regions).map(|_| share()).collect();
    Sites::new(sites, cuts, |_, _| CellPath {
        out: rng.random_range(0.0..worst),
        delay_ms: if rng.random_bool(0.2) {
            f64::INFINITY
        } else {
            rng.random_range(1.0..90.0)
        },
    })
}

/// Availability by definition: enumerates all states of cells, regions and links.
fn counted(sites: &Sites, need: Need, replicas: &[usize]) -> f64 {
    let (cells, regions) = (sites.cells.len(), sites.regions.len());
    let link = |one: usize, other: usize| {
        let (low, high) = (one.min(other), one.max(other));
        cells + regions + high * (high - 1) / 2 + low
    };
    let mut outs: Vec<f64> = sites.cells.iter().map(|site| site.out).collect();
    outs.extend(&sites.regions);
    for high in 1..cells {
        outs.extend((0..high).map(|low| sites.links[low * cells + high]));
    }
    let total: f64 = sites.cells.iter().map(|site| site.rate).sum();
    let mut answered = 0.0;
    for state in 0_u32..1 << outs.len() {
        let is_out = |at: usize| state >> at & 1 == 1;
        let likely: f64 = (0..outs.len())
            .map(|at| if is_out(at) { outs[at] } else { 1.0 - outs[at] })
            .product();
        let reaches = |from: usize, to: usize| {
            let (here, there) = (sites.cells[from].region, sites.cells[to].region);
            let cut = here != there && (is_out(cells + here) || is_out(cells + there));
            !is_out(to) && !cut && (from == to || !is_out(link(from, to)))
        };
        for (user, site) in sites.cells.iter().enumerate() {
            let mut near = sites.near[user].iter();
            let server = near.find(|&&cell| replicas.contains(&cell) && reaches(user, cell));
            let Some(&server) = server else { continue };
            let seen = replicas
                .iter()
                .filter(|&&cell| reaches(server, cell))
                .count();
            let of_server = |(other, site): (usize, &Site)| {
                let takes = sites.nearest(other, replicas) == Some(server) || other == user;
                if takes { site.rate } else { 0.0 }
            };
            let rate: f64 = sites.cells.iter().enumerate().map(of_server).sum();
            let taken = need.taken(seen, replicas.len(), rate * need.writes);
            answered += likely * site.rate * (1.0 - need.writes + need.writes * taken);
        }
    }
    answered / total
}

#[test]
fn matches_enumeration_of_all_states() {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    for case in 0..24 {
        let (cells, regions) = ([2, 3, 4, 4][case % 4], [1, 2, 3][case % 3]);
        let sites = random(&mut rng, cells, regions, 0.6);
        let replicas: Vec<usize> = (0..cells).filter(|_| rng.random_bool(0.8)).collect();
        for consistency in LEVELS {
            let need = need(consistency);
            let (is, right) = (
                availability(&sites, need, &replicas),
                counted(&sites, need, &replicas),
            );
            assert!(
                (is - right).abs() < 1e-12,
                "case {case}, {consistency:?}: {is} for {right}"
            );
        }
    }
}

#[test]
fn accepted_writes_match_simulated_outages() {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(2);
    for (budget, expected) in [(0, 3.0), (1, 0.5), (4, 3.0), (20, 30.0)] {
        let (mut taken, mut all) = (0.0, 0.0);
        for _ in 0..40_000 {
            // The outage may end before each write. Until then, writes use up the budget.
            let mut before = 0;
            while rng.random_bool(expected / (1.0 + expected)) {
                taken += f64::from(u8::from(before < budget));
                all += 1.0;
                before += 1;
            }
        }
        let (is, share) = (ahead(budget, expected), taken / all);
        assert!((is - share).abs() < 0.02, "{budget}: {is} for {share}");
    }
}

/// Identical cells, each in its own region.
fn even(cells: usize) -> Sites {
    let site = |region| Site {
        region,
        rate: 1.0,
        out: 0.01,
        room: f64::INFINITY,
    };
    Sites::new((0..cells).map(site).collect(), vec![0.0; cells], |u, v| {
        CellPath {
            out: 0.02,
            delay_ms: 10.0 * (v - u) as f64,
        }
    })
}

#[test]
fn effect_of_more_replicas_depends_on_consistency() {
    let sites = even(9);
    let of = |consistency, replicas: usize| {
        let replicas: Vec<usize> = (0..replicas).collect();
        availability(&sites, need(consistency), &replicas)
    };
    for more in 2..=9 {
        assert!(of(Consistency::None, more) > of(Consistency::None, more - 1));
    }
    assert!(of(Consistency::All, 9) < of(Consistency::All, 3) - 0.05);
    assert!(of(Consistency::Quorum, 9) > of(Consistency::All, 9) + 0.08);
    // A majority of two needs both, so three replicas do better than two.
    assert!(of(Consistency::Quorum, 2) < of(Consistency::Quorum, 3));
    let ordered = LEVELS.map(|level| of(level, 8));
    assert!(ordered[0] > ordered[1] && ordered[1] > ordered[3]);
    assert!((availability(&sites, need(Consistency::All), &[])).abs() < 1e-12);
}

#[test]
fn chosen_set_is_nearly_optimal() {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(3);
    let mut best_found = 0;
    for case in 0..40 {
        let sites = random(&mut rng, 6, 3, 0.15);
        let bid = bid(rng.random_range(0.001..0.03), 6);
        let need = need(LEVELS[case % 4]);
        let found = choose(&sites, need, bid, &[]);
        let sets = (1_u32..1 << 6).map(|set| {
            let replicas = (0..6).filter(|cell| set >> cell & 1 == 1).collect();
            Choice::of(&sites, need, bid, replicas).value
        });
        let best = sets.fold(0.0, f64::max);
        assert!(found.value > best - 0.005, "{case}: {found:?} for {best}");
        best_found += usize::from(found.value > best - 1e-8);
    }
    assert!(best_found >= 38, "{best_found} of 40");
}

#[test]
fn set_grows_with_value_and_shrinks_with_strictness() {
    let sites = even(8);
    let size = |consistency, each| {
        let bid = bid(each, 8);
        choose(&sites, need(consistency), bid, &[0]).replicas.len()
    };
    assert!(size(Consistency::None, 0.0001) > size(Consistency::None, 0.01));
    assert!(size(Consistency::All, 0.0001) < size(Consistency::None, 0.0001));
    // The current set stays if no other is better.
    let bid = bid(0.001, 3);
    let found = choose(&sites, need(Consistency::Quorum), bid, &[]);
    let again = choose(&sites, need(Consistency::Quorum), bid, &found.replicas);
    assert_eq!(found, again);
}

#[test]
fn limited_capacity_adds_replicas_despite_strict_consistency() {
    let full = even(6);
    let cells = full.sites().iter().map(|&site| Site { room: 2.5, ..site });
    let sites = Sites::new(cells.collect(), vec![0.0; 6], |_, _| CellPath {
        out: 0.02,
        delay_ms: 10.0,
    });
    let bid = bid(0.001, 6);
    let size = |sites| {
        choose(sites, need(Consistency::All), bid, &[])
            .replicas
            .len()
    };
    assert_eq!((size(&full), size(&sites)), (2, 3));
}
