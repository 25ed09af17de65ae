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
                are_relays_fed: false,
            },
            wants: Vec::new(),
            start: Instant::now(),
            ms: 0,
        }
    }

    fn want(&mut self, number: u64, is_passed: bool) {
        let (target, due) = (Target::Segment(sign(info(number, b"x"))), self.now());
        self.wants.push(Want {
            target,
            due,
            is_passed,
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

/// A reply from servers of which only `holder` has the target.
fn only(holder: &str) -> impl Fn(&str) -> FetchOutcome {
    move |server| {
        if server == holder {
            FetchOutcome::Useful
        } else {
            FetchOutcome::Absent
        }
    }
}

#[test]
fn retries_double_from_half_a_second_to_8_s() {
    let mut repairs = Driver::new(1, 0);
    repairs.want(1, true);

    let asked = repairs.run(30_000, |_| FetchOutcome::Absent);

    let pauses = asked.windows(2).map(|pair| pair[1].0 - pair[0].0 - 10);
    assert!(pauses.eq([500, 1_000, 2_000, 4_000, 8_000, 8_000]));
    repairs.schedule.retry_now();
    assert_eq!(repairs.poll().len(), 1);
}

#[test]
fn asks_relays_then_the_source_then_its_referral() {
    let mut repairs = Driver::new(1, 10);
    repairs.want(1, true);

    let asked = repairs.run(1_000, |server| match server {
        "source" => FetchOutcome::Busy(Some("lucky".to_owned())),
        "lucky" => FetchOutcome::Useful,
        _ => FetchOutcome::Absent,
    });

    assert_eq!(servers(&asked)[RELAYS_PER_ROUND..], ["source", "lucky"]);
}

#[test]
fn window_comes_from_the_source_only_if_relays_lack_it() {
    let mut repairs = Driver::new(1, 0);
    repairs.servers.is_resolved = false;
    (0..20).for_each(|number| repairs.want(number, true));
    assert_eq!(repairs.run(1_000, |_| FetchOutcome::Useful), []);

    repairs.servers = Driver::new(1, 3).servers;
    assert!(!servers(&repairs.run(1_000, only("2"))).contains(&"source"));
    assert_eq!(repairs.wants, []);

    repairs.want(20, true);
    assert_eq!(
        servers(&repairs.run(1_000, only("source")))[3..],
        ["source"]
    );
}

#[test]
fn shed_relay_asks_the_source_only_for_passed_segments() {
    let mut repairs = Driver::new(1, 2);
    repairs.servers.are_relays_fed = true;
    repairs.want(1, false);
    repairs.want(2, true);

    repairs.run(10_000, only("source"));
    assert!(matches!(&repairs.wants[..], [want] if !want.is_passed));

    repairs.servers.are_relays_fed = false;
    repairs.run(10_000, only("source"));
    assert_eq!(repairs.wants, []);
}

#[test]
fn runs_four_downloads_and_one_at_the_source() {
    for (relays, expected) in [(3, ROUNDS_MAX), (0, 1)] {
        let mut repairs = Driver::new(1, relays);
        (0..20).for_each(|number| repairs.want(number, true));

        let targets = repairs.poll().into_iter().map(|request| request.target);

        let first = repairs.wants[..expected].iter();
        assert!(targets.eq(first.map(|want| want.target.clone())));
        assert_eq!(repairs.poll(), []);
    }
}

#[test]
fn refusing_source_gets_five_requests_per_second() {
    let mut repairs = Driver::new(1, 0);
    (0..100).for_each(|number| repairs.want(number, true));
    assert_eq!(repairs.run(5_000, |_| FetchOutcome::Busy(None)).len(), 25);
}

#[test]
fn failed_way_to_the_source_gives_way_to_the_other() {
    let mut repairs = Driver::new(1, 0);
    repairs.servers.source.push("tunnel".to_owned());
    (0..2).for_each(|number| repairs.want(number, true));

    let asked = repairs.run(1_000, |server| match server {
        "source" => FetchOutcome::TimedOut,
        _ => FetchOutcome::Useful,
    });

    assert_eq!(servers(&asked), ["source", "tunnel", "tunnel"]);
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
    assert_eq!((hangs, repairs.wants.len()), (2, 0));
}

#[test]
fn polls_the_source_only_if_a_relay_has_no_news() {
    let mut repairs = Driver::new(1, 1);
    let want = Want {
        target: Target::Newest,
        due: repairs.now(),
        is_passed: false,
    };
    repairs.wants.push(want);

    let asked = repairs.run(2_000, |_| FetchOutcome::Absent);
    assert_eq!(servers(&asked), ["0", "source", "0", "source"]);

    repairs.ms += 1_000;
    let request = repairs.poll().remove(0);
    let now = repairs.now();
    repairs
        .schedule
        .handle_outcome(&request, FetchOutcome::Useful, now);
    assert_eq!(repairs.run(1_000, |_| FetchOutcome::Absent), []);
}
