//! The order and timing of requests, in virtual time.

use opus_core::Seed;

use super::*;
use crate::segment::testing::{info, sign};

struct Driver {
    schedule: Schedule,
    servers: Servers,
    wants: Vec<Want>,
    start: Instant,
    ms: u64,
}

impl Driver {
    /// The relays are called `0`, `1` and so on.
    fn new(seed: u64, relays: usize) -> Self {
        Self {
            schedule: Schedule::new(Seed::new(seed).rng()),
            servers: Servers {
                relays: (0..relays).map(|index| index.to_string()).collect(),
                is_resolved: true,
                source: vec!["source".to_owned()],
            },
            wants: Vec::new(),
            start: Instant::now(),
            ms: 0,
        }
    }

    fn want(&mut self, number: u64, is_live: bool) {
        let (target, due) = (Target::Segment(sign(info(number, b"x"))), self.now());
        self.wants.push(Want {
            target,
            due,
            is_live,
        });
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.ms)
    }

    fn poll(&mut self) -> Vec<Request> {
        let actions = self.schedule.poll(&self.wants, &self.servers, self.now());
        let request = |action| match action {
            FetchAction::Send(request) => Some(request),
            FetchAction::Failed(_) => None,
        };
        actions.into_iter().filter_map(request).collect()
    }

    /// Runs for `ms`, and returns the time and server of each request.
    fn run(&mut self, ms: u64, reply: impl Fn(&str) -> FetchOutcome) -> Vec<(u64, String)> {
        let mut asked = Vec::new();
        for _ in 0..ms / 10 {
            for request in self.poll() {
                let outcome = reply(&request.server);
                if outcome == FetchOutcome::Useful {
                    self.wants.retain(|want| want.target != request.target);
                }
                self.schedule.handle_outcome(&request, outcome, self.now());
                asked.push((self.ms, request.server));
            }
            self.ms += 10;
        }
        asked
    }
}

fn servers(asked: &[(u64, String)]) -> Vec<&str> {
    asked.iter().map(|(_, server)| server.as_str()).collect()
}

#[test]
fn retries_double_from_half_a_second_to_30_s() {
    let mut repairs = Driver::new(1, 0);
    repairs.want(1, true);
    let asked = repairs.run(100_000, |_| FetchOutcome::Absent);
    let pauses: Vec<_> = asked.windows(2).map(|it| it[1].0 - it[0].0 - 10).collect();
    assert_eq!(
        pauses,
        [500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000]
    );
    repairs.schedule.retry_now();
    assert_eq!(repairs.poll().len(), 1);
}

#[test]
fn relays_reach_the_source_at_different_times_and_follow_its_referral() {
    let mut times = std::collections::BTreeSet::new();
    for seed in 0..8 {
        let mut repairs = Driver::new(seed, 10);
        repairs.want(1, true);
        let asked = repairs.run(1_000, |server| match server {
            "source" => FetchOutcome::Busy(Some("lucky".to_owned())),
            "lucky" => FetchOutcome::Useful,
            _ => FetchOutcome::Absent,
        });
        assert_eq!(
            servers(&asked)[RELAYS_PER_ROUND_LIVE..],
            ["source", "lucky"]
        );
        times.insert(asked[RELAYS_PER_ROUND_LIVE].0);
    }
    assert!(times.len() >= 5, "{times:?}");
}

#[test]
fn old_segments_come_from_the_source_only_if_no_relay_has_them() {
    let mut repairs = Driver::new(1, 0);
    repairs.servers.is_resolved = false;
    (0..20).for_each(|number| repairs.want(number, false));
    assert_eq!(repairs.run(1_000, |_| FetchOutcome::Useful), []);
    repairs.servers = Driver::new(1, 8).servers;
    let only = |name| {
        move |it: &str| {
            if it == name {
                FetchOutcome::Useful
            } else {
                FetchOutcome::Absent
            }
        }
    };
    assert!(!servers(&repairs.run(1_000, only("7"))).contains(&"source"));
    assert_eq!(repairs.wants, []);
    repairs.want(20, false);
    assert_eq!(
        servers(&repairs.run(1_000, only("source")))[8..],
        ["source"]
    );
}

#[test]
fn backfill_is_spread_and_leaves_room_for_the_live_edge() {
    let mut repairs = Driver::new(1, 3);
    (0..20).for_each(|number| repairs.want(number, false));
    let mut asked: Vec<_> = repairs.poll().into_iter().map(|it| it.server).collect();
    asked.sort();
    assert_eq!(asked, ["0", "0", "1", "1", "2", "2"]);
    repairs.want(20, true);
    assert!(matches!(&repairs.poll()[..], [request] if request.is_live));
}

#[test]
fn refusing_source_gets_one_request_for_old_segments_per_second() {
    let mut repairs = Driver::new(1, 0);
    (0..100).for_each(|number| repairs.want(number, false));
    assert_eq!(repairs.run(5_000, |_| FetchOutcome::Busy(None)).len(), 5);
}

#[test]
fn hung_relay_is_avoided_for_a_while() {
    let mut repairs = Driver::new(1, 2);
    let mut hangs = 0;
    for number in 0..200 {
        repairs.want(number, true);
        let reply = |it: &str| {
            if it == "0" {
                FetchOutcome::TimedOut
            } else {
                FetchOutcome::Useful
            }
        };
        hangs += servers(&repairs.run(100, reply))
            .iter()
            .filter(|it| **it == "0")
            .count();
    }
    assert_eq!((hangs, repairs.wants.len()), (4, 0));
}

#[test]
fn overdue_list_alternates_and_then_spares_the_source() {
    let mut repairs = Driver::new(1, 1);
    repairs.wants.push(Want {
        target: Target::Newest,
        due: repairs.now(),
        is_live: true,
    });
    let asked = repairs.run(2_000, |_| FetchOutcome::Absent);
    assert_eq!(
        servers(&asked),
        ["0", "source", "0", "source", "0", "source"]
    );
    let asked = repairs.run(16_000, |_| FetchOutcome::Absent);
    assert_eq!(
        servers(&asked).iter().filter(|it| **it == "source").count(),
        2
    );
}
