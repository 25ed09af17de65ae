//! Checks the service model against a simulation of single requests.

use std::{cmp::Reverse, collections::BinaryHeap};

use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus as Rng;

use super::*;

const REQUESTS: u32 = 200_000;

fn exponential(rng: &mut Rng, rate: f64) -> f64 {
    -libm::log1p(-rng.random_range(0.0..1.0)) / rate
}

/// Share of requests answered within `bound` service times by one slot that serves them in order.
fn in_order(rng: &mut Rng, load: f64, bound: f64) -> f64 {
    let (mut busy_until, mut now, mut in_time) = (0.0_f64, 0.0, 0);
    for _ in 0..REQUESTS {
        now += exponential(rng, load);
        busy_until = busy_until.max(now) + exponential(rng, 1.0);
        in_time += u32::from(busy_until - now <= bound);
    }
    f64::from(in_time) / f64::from(REQUESTS)
}

/// The same under processor sharing. All requests receive equal service, so they finish in order of
/// virtual finishing time.
fn shared(rng: &mut Rng, load: f64, bound: f64) -> f64 {
    let nanos = |time: f64| format!("{:.0}", time * 1e9).parse::<u64>().unwrap();
    let mut waiting: BinaryHeap<Reverse<(u64, u64)>> = BinaryHeap::new();
    let (mut now, mut had, mut in_time, mut left) = (0.0, 0.0, 0, 0);
    let mut arrival = exponential(rng, load);
    while left < REQUESTS {
        let sharing = waiting.len() as f64;
        let first = waiting
            .peek()
            .map(|Reverse((at, came))| (*at as f64 / 1e9, *came));
        let ends = first.map(|(at, came)| (now + (at - had) * sharing, at, came));
        if let Some((end, at, came)) = ends.filter(|(end, ..)| *end <= arrival) {
            waiting.pop();
            (now, had) = (end, at);
            in_time += u32::from(now - came as f64 / 1e9 <= bound);
            left += 1;
            continue;
        }
        if sharing > 0.0 {
            had += (arrival - now) / sharing;
        }
        now = arrival;
        let work = exponential(rng, 1.0);
        waiting.push(Reverse((nanos(had + work), nanos(now))));
        arrival += exponential(rng, load);
    }
    f64::from(in_time) / f64::from(REQUESTS)
}

#[test]
fn admitted_load_maximises_timely_throughput() {
    let in_order: fn(f64) -> Option<Timely> = Timely::in_order;
    let cases = [
        (in_order, [0.557, 0.642, 0.782]),
        (Timely::shared, [0.665, 0.722, 0.814]),
    ];
    for (new, loads) in cases {
        for (bound, right) in [1.0, 3.0, 10.0].into_iter().zip(loads) {
            let load = new(bound).unwrap().load();
            assert!((load - right).abs() < 5e-4, "{bound}: {load}");
        }
        assert!(new(0.0).is_none() && new(f64::NAN).is_none());
    }
    let timely = Timely::in_order(3.0).unwrap();
    let at = |load: f64| timely.in_time(load);
    let best = at(timely.load());
    assert!(best >= at(timely.load() + 1e-3) && best >= at(timely.load() - 1e-3));
}

/// A slot's model, and a simulation of one: the share in time by load and bound.
type Case = (
    fn(f64) -> Option<Timely>,
    fn(&mut Rng, f64, f64) -> f64,
    &'static str,
);

#[test]
#[ignore = "slow"]
fn timely_fraction_is_within_2_percent_of_simulation() {
    let mut rng = Rng::seed_from_u64(1);
    let cases: [Case; 2] = [
        (Timely::in_order, in_order, "in order"),
        (Timely::shared, shared, "shared"),
    ];
    for (new, simulate, name) in cases {
        for bound in [1.0, 3.0, 10.0] {
            let timely = new(bound).unwrap();
            let service = Service::Timely(timely.clone());
            for slots in [1.0, 3.0, 4.0, 6.0, 12.0] {
                let demand = 3.0;
                let load = f64::min(demand / slots, timely.load());
                let simulated = slots * load / demand * simulate(&mut rng, load, bound);
                let ratio = service.share(slots, demand) / simulated;
                assert!(
                    (ratio - 1.0).abs() < 0.02,
                    "{name}, {bound}, {slots} slots: {ratio}"
                );
            }
        }
    }
}

#[test]
fn served_fraction_is_increasing_and_concave() {
    for timely in [Timely::in_order, Timely::shared] {
        for bound in [0.01, 3.0, 300.0] {
            let service = Service::Timely(timely(bound).unwrap());
            let shares: Vec<f64> = (0..100)
                .map(|n| service.share(f64::from(n), 10.0))
                .collect();
            let gains: Vec<f64> = shares.windows(2).map(|pair| pair[1] - pair[0]).collect();
            assert!(gains.iter().all(|gain| *gain >= -1e-12), "{bound}");
            let bends = |pair: &[f64]| pair[1] <= pair[0] + 1e-12;
            assert!(gains.windows(2).all(bends), "{bound}");
        }
    }
}
