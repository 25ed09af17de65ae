//! Random trees with edge changes, crashes, loss and reordering. Every surviving sink that was
//! attached from the start must receive every frame once and in order.

use std::time::Duration;

use opus_core::{Rng, Seed};
use opus_model::Class;
use opus_relay::Policy;
use proptest::prelude::*;
use rand::RngExt;

use crate::net::{BOOT, Faults, Net, att, commands::root, payload, window_of};

#[derive(Clone, Debug)]
struct Schedule {
    seed: u64,
    nodes: usize,
    window: usize,
    loss: f64,
    jitter_ms: u64,
    steps: usize,
    /// Whether the nodes follow the implied delivery policy, and sinks state when they attached.
    has_policy: bool,
}

fn schedule() -> impl Strategy<Value = Schedule> {
    let loss = prop_oneof![Just(0.0), Just(0.02), Just(0.1), Just(0.25)];
    let window = prop_oneof![Just(8_usize), Just(64), Just(1_024)];
    (
        any::<u64>(),
        2..10_usize,
        window,
        loss,
        0..12_u64,
        4..20_usize,
        any::<bool>(),
    )
        .prop_map(
            |(seed, nodes, window, loss, jitter_ms, steps, has_policy)| Schedule {
                seed,
                nodes,
                window,
                loss,
                jitter_ms,
                steps,
                has_policy,
            },
        )
}

/// The tree and the live nodes, as the overlay machine would maintain them.
struct World {
    net: Net,
    rng: Rng,
    parents: Vec<Option<usize>>,
    sent: u64,
    policy: Option<Policy>,
}

impl World {
    fn new(schedule: &Schedule) -> Self {
        let faults = Faults {
            delay: Duration::from_millis(10),
            jitter: Duration::from_millis(schedule.jitter_ms),
            loss: schedule.loss,
            copies: 0.02,
        };
        let mut config = window_of(schedule.window);
        config.complete.hold = Duration::from_secs(5);
        let mut rng = Seed::new(schedule.seed).derive("schedule", 0).rng();
        let parents: Vec<Option<usize>> = (0..schedule.nodes)
            .map(|n| (n > 0).then(|| rng.random_range(0..n)))
            .collect();
        let mut net = Net::new(
            schedule.nodes,
            Class::Complete,
            config,
            schedule.seed,
            faults,
        );
        let policy = schedule
            .has_policy
            .then(|| Policy::implied(Class::Complete));
        if let Some(policy) = policy {
            net.policy(policy);
        }
        net.tree(&parents);
        net.source(0, BOOT | 1);
        for node in 1..schedule.nodes {
            match policy {
                Some(_) => net.sink_with_last(node, 0),
                None => net.sink(node, None),
            }
        }
        // Without a policy, every sink must learn its start position first.
        net.run_for(Duration::from_millis(policy.map_or(3_000, |_| 1)));
        Self {
            net,
            rng,
            parents,
            sent: 0,
            policy,
        }
    }

    fn send(&mut self, count: u64) {
        for _ in 0..count {
            let mut waited = 0;
            while self.net.send(0, &[payload(self.sent)]).is_err() {
                self.net.run_for(Duration::from_millis(50));
                waited += 1;
                assert!(waited < 2_000, "the source is blocked for 100 s");
            }
            self.sent += 1;
            if self.rng.random_bool(0.3) {
                self.net.run_for(Duration::from_millis(1));
            }
        }
    }

    fn is_below(&self, node: usize, above: usize) -> bool {
        let mut at = Some(node);
        while let Some(here) = at {
            if here == above {
                return true;
            }
            at = self.parents[here];
        }
        false
    }

    /// Picks a live parent for `child` outside its subtree.
    fn some_parent(&mut self, child: usize) -> usize {
        let fits: Vec<usize> = (0..self.parents.len())
            .filter(|&other| self.net.nodes[other].alive && !self.is_below(other, child))
            .filter(|&other| self.is_below(other, 0))
            .collect();
        fits[self.rng.random_range(0..fits.len())]
    }

    /// Switches parents. The child and both parents learn of it at different times.
    fn attach(&mut self, child: usize, parent: usize) {
        let former = self.parents[child];
        self.parents[child] = Some(parent);
        let mut order = vec![child, parent];
        order.extend(former);
        let first = self.rng.random_range(0..order.len());
        order.rotate_left(first);
        for node in order {
            self.net.set_parent(child, parent);
            self.net.edges(node);
            let pause = self.rng.random_range(0..40);
            self.net.run_for(Duration::from_millis(pause));
        }
    }

    fn kill(&mut self, node: usize) {
        self.net.kill(node);
        let around: Vec<usize> = (0..self.parents.len())
            .filter(|&other| self.parents[other] == Some(node) || self.parents[node] == Some(other))
            .filter(|&other| self.net.nodes[other].alive)
            .collect();
        for &other in &around {
            self.net.edges(other);
        }
        self.parents[node] = None;
        let pause = self.rng.random_range(0..800);
        self.net.run_for(Duration::from_millis(pause));
        let orphans: Vec<usize> = (0..self.parents.len())
            .filter(|&other| self.parents[other] == Some(node))
            .collect();
        for &orphan in &orphans {
            self.parents[orphan] = None;
        }
        for orphan in orphans {
            if self.net.nodes[orphan].alive {
                let parent = self.some_parent(orphan);
                self.attach(orphan, parent);
            }
        }
    }

    /// Crashes and restarts a node, whose sink resumes where it stopped.
    fn restart(&mut self, node: usize) {
        let Some(parent) = self.parents[node] else {
            return;
        };
        let children: Vec<usize> = (0..self.parents.len())
            .filter(|&other| self.parents[other] == Some(node))
            .collect();
        let resume = self.net.deliveries(node).last().map(|got| got.seq);
        self.net.kill(node);
        for &other in children.iter().chain([&parent]) {
            self.net.edges(other);
        }
        let pause = self.rng.random_range(0..800);
        self.net.run_for(Duration::from_millis(pause));
        self.net.restart(node);
        if let Some(policy) = self.policy {
            self.net.policy(policy);
        }
        self.net.command(node, root(0));
        self.net.sink(node, resume);
        self.attach(node, parent);
        for child in children {
            self.attach(child, node);
        }
        self.net.run_for(Duration::from_secs(2));
    }

    fn step(&mut self) {
        let node = self.rng.random_range(0..self.parents.len());
        let is_inner = node > 0 && self.net.nodes[node].alive;
        match self.rng.random_range(0..7) {
            0 if is_inner => {
                let parent = self.some_parent(node);
                self.attach(node, parent);
            }
            1 if is_inner => self.kill(node),
            2 if is_inner && self.sent > 0 => {
                // A sink that never got a frame has nothing to resume after.
                if self.net.nodes[node].got.contains_key(&att(node)) {
                    self.restart(node);
                }
            }
            3 if is_inner => {
                if let Some(parent) = self.parents[node] {
                    self.net.disconnect(node, parent);
                    // Send only what fits in the window, or the source would wait for the branch.
                    while self.sent % 10 < 9 && self.net.send(0, &[payload(self.sent)]).is_ok() {
                        self.sent += 1;
                    }
                    self.net.run_for(Duration::from_millis(300));
                    self.net.connect(node, parent);
                }
            }
            _ => {
                let count = self.rng.random_range(1..60);
                self.send(count);
            }
        }
    }
}

/// Runs a schedule and checks every surviving sink.
fn check(schedule: &Schedule) {
    let mut world = World::new(schedule);
    for _ in 0..schedule.steps {
        world.step();
    }
    world.send(20);
    world.net.run_for(Duration::from_secs(20));
    let due: Vec<u64> = (0..world.sent).collect();
    for node in 1..schedule.nodes {
        if world.net.nodes[node].alive {
            assert_eq!(world.net.numbers(node), due.clone(), "sink {node}");
            assert_eq!(world.net.losses(node), 0);
            assert_eq!(world.net.stats(node, 0).progress.stable, BOOT + world.sent);
        }
    }
    world.net.assert_no_offence();
    let before = world.net.bytes_sent;
    world.net.run_for(Duration::from_secs(20));
    assert_eq!(
        world.net.bytes_sent, before,
        "an idle network sends nothing"
    );
}

/// Regression cases: a reordered digest moved a child backwards; a rewind looped below the
/// available frames; a child skipped frames that its parent was about to fetch.
#[test]
fn regression_schedules_lose_no_frames() {
    let schedule = |seed, nodes, window, loss, jitter_ms, steps| Schedule {
        seed,
        nodes,
        window,
        loss,
        jitter_ms,
        steps,
        has_policy: false,
    };
    check(&schedule(16_855_716_875_009_220_692, 5, 8, 0.0, 6, 7));
    check(&schedule(17_242_280_855_032_843_040, 5, 64, 0.1, 0, 7));
    check(&schedule(13_141_386_892_320_102_581, 9, 8, 0.25, 1, 4));
    check(&schedule(6_179_132_577_679_708_850, 6, 64, 0.0, 0, 8));
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 96,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "slow"]
    fn surviving_sinks_receive_every_frame_once_in_order(schedule in schedule()) {
        check(&schedule);
    }
}
