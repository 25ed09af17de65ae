//! Tests of the announced rate and load, and of strengths.

use super::*;

const CAP: u8 = 12;
/// Bytes per second in 1 Mbit/s.
const MBIT: u64 = 125_000;

fn audience(mbits: impl IntoIterator<Item = u64>) -> Audience {
    Audience::new(mbits.into_iter().map(|it| Some(it * MBIT)), 1, CAP)
}

fn mixed() -> Audience {
    audience((0..1_000).map(|index| 5 + index % 46))
}

/// A root whose stream arrives in bursts.
#[derive(Default)]
struct Root {
    pace: Pace,
    gauge: Gauge,
    total: u64,
    secs: u64,
    announced: Option<Rate>,
}

impl Root {
    /// Sends a burst every 2 s, and returns the announcement of each second.
    fn stream(&mut self, secs: u64, mbit: u64, audience: &Audience) -> Vec<Rate> {
        let second = |_| {
            self.secs += 1;
            self.total += self.secs % 2 * 2 * mbit * MBIT;
            self.gauge.note(self.total, Duration::from_secs(1));
            let now = Time::from_secs(self.secs);
            let rate = self
                .pace
                .review(now, self.announced, Some(&self.gauge), audience);
            *self.announced.insert(rate)
        };
        (0..secs).map(second).collect()
    }
}

fn measured(mbit: u32, load_percent: u8) -> Rate {
    Rate {
        is_backlog: false,
        wants_estimates: true,
        bytes_per_s: mbit * 125_000,
        measured: true,
        load_percent: Some(load_percent),
    }
}

#[test]
fn announces_the_steady_mean_of_bursts() {
    let rates = Root::default().stream(90, 3, &mixed());
    assert!(
        rates[..11]
            .iter()
            .all(|it| !it.measured && u64::from(it.bytes_per_s) == PRESUMED)
    );
    assert!(rates[11..].iter().all(|it| *it == measured(3, 35)));
}

#[test]
fn rate_survives_a_pause_and_follows_lasting_changes() {
    let (mut root, audience) = (Root::default(), mixed());
    root.stream(40, 3, &audience);
    let paused = root.stream(120, 0, &audience);
    assert!(paused.iter().all(|it| *it == measured(3, 35)));
    assert!(root.stream(10, 6, &audience)[9].bytes_per_s >= 750_000);
    assert_eq!(root.stream(120, 1, &audience)[119].bytes_per_s, 125_000);
}

#[test]
fn weak_members_get_a_higher_load_instead_of_a_chain() {
    let load = |audience| Root::default().stream(20, 3, &audience)[19].load_percent;
    assert_eq!(load(audience([10; 8])), Some(60));
    assert_eq!(load(audience([50; 8])), Some(35));
    assert_eq!(load(audience([2; 8])), Some(80));
}

#[test]
fn new_root_keeps_the_load_while_members_rejoin() {
    let mut root = Root {
        announced: Some(measured(3, 60)),
        ..Root::default()
    };
    let alone = |load| Rate {
        wants_estimates: false,
        ..measured(3, load)
    };
    assert_eq!(root.stream(4, 3, &audience([]))[3], alone(60));
    assert_eq!(root.stream(8, 3, &audience([]))[7], alone(35));
}

#[test]
fn presumes_a_rate_that_the_members_can_carry() {
    assert_eq!(mixed().presume(), PRESUMED);
    let rate = audience([1; 5]).presume();
    assert!((MBIT / 2..=divide::budget(MBIT)).contains(&rate), "{rate}");
}

#[test]
fn strength_follows_the_limit_unless_other_work_takes_it() {
    let means = Means {
        limit: Some(30 * MBIT),
        rate: 3 * MBIT,
        load_percent: Some(40),
        exempt: 0,
        cap: 8,
        cap_max: CAP,
    };
    let shape = |means: Means| {
        let shape = means.shape(1, false);
        (shape.slots, shape.strength)
    };
    assert_eq!(shape(means), (4, 300));
    assert_eq!(shape(Means { cap: 1, ..means }).1, 60);
    assert_eq!(
        shape(Means {
            rate: 0,
            cap: CAP,
            ..means
        }),
        (8, 300)
    );
    assert_eq!(
        shape(Means {
            limit: None,
            cap: CAP,
            ..means
        }),
        (8, STRENGTH_MAX)
    );
}
