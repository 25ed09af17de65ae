//! Several threads must give the same run as one.

use std::time::Duration;

use opus_core::HomeRouter;
use rand::RngExt;

use super::*;

const NODES: usize = 120;

impl ScriptedHost {
    /// Answers each input with random work, so that any change of order changes the trace.
    fn busy(node: usize, seed: Seed) -> Self {
        Self {
            work: Some((node, seed.derive("host", node as u64).rng())),
            ..Self::default()
        }
    }

    /// Executes a random script if the host is busy.
    pub(super) fn act(&mut self, now: Time) {
        let Some((node, rng)) = &mut self.work else {
            return;
        };
        // Offset 0 is the node itself, and some peers lie beyond the network. Such dials fail.
        let peer = *node + rng.random_range(0..5);
        let script = match rng.random_range(0..100) {
            0..8 => Script::Dial(peer),
            8..16 => Script::Release(peer),
            16..45 => Script::Send(peer, rng.random()),
            45..65 => Script::SendDatagram(rng.random_range(0..NODES), rng.random()),
            65..67 => Script::Frames(peer, 2),
            // Shorter than the lookahead, and on a grid, so that many events have equal times.
            67..80 => Script::Alarm(Time((now.0 / 500 + 1) * 500)),
            _ => Script::Alarm(Time((now.0 / 500 + rng.random_range(1..60)) * 500)),
        };
        if !matches!(script, Script::SendDatagram(to, _) if to == *node) {
            self.execute(script);
        }
    }
}

/// Creates a network whose delays are close to the lookahead. Odd seeds have equal delays without
/// jitter, which gives the most ties.
fn busy_driver(number: u64, threads: usize) -> Driver<ScriptedHost> {
    let (seed, spread) = (Seed::new(number), f64::from(number.is_multiple_of(2)));
    let mut rng = seed.derive("delays", 0).rng();
    let delays = Matrix::from_fn(NODES, |_, _| 4.0 + 6.0 * spread * rng.random::<f64>());
    let conditions = Conditions {
        jitter: spread / 10.0,
        duplicate: 0.01,
        ..Conditions::lossy(0.01)
    };
    let options = DriverOptions {
        transport: [Transport::Streams, Transport::Datagrams][usize::from(number % 4 < 2)],
        encode: number % 5 == 4,
        record: number.is_multiple_of(3),
        recent: 0,
        circuits: true,
        count_probes: true,
        dial_timeout: Duration::from_millis(30),
        silence: Duration::from_millis(40),
        idle: Duration::from_millis(1),
        redial: Duration::from_millis(1),
    };
    let network = Network::new(delays.unwrap().into(), conditions, seed).unwrap();
    let mut driver = Driver::new(network, options);
    driver.use_threads(Threads::new(threads));
    driver.filter_events(|event| !matches!(event, Observed::Down(_)));
    for node in 0..NODES {
        // Pairs of hidden neighbours open circuits and punch holes.
        if node % 20 >= 18 {
            driver.hide_behind(node, HomeRouter::KeepsPorts);
        }
        driver.keep(node, (node + 1) % NODES);
        driver.start(node, ScriptedHost::busy(node, seed));
    }
    driver
}

/// Injects a random fault, sends commands to random nodes, and runs for 25 ms.
fn disturb(driver: &mut Driver<ScriptedHost>, rng: &mut Rng) {
    let node = rng.random_range(0..NODES);
    let wake = [Wake::InputsFirst, Wake::TimersFirst][node % 2];
    driver.pause(node, Duration::from_millis(rng.random_range(1..80)), wake);
    let node = rng.random_range(0..NODES);
    match rng.random_range(0..8) {
        0 | 1 => {
            driver.crash(node, rng.random());
        }
        2 => drop(driver.partition(&[node, (node + 2) % NODES])),
        3 => drop(driver.partition(&[node])),
        4 => driver.hide(node),
        5 => driver.skew(node, Duration::from_millis(3), 50_000),
        6 => driver.tamper(node, |message, _| *message /= 3, Seed::new(1).rng()),
        _ => {
            driver.repair_all();
            for node in 0..NODES {
                driver.restart(node, ScriptedHost::busy(node, Seed::new(2)));
            }
        }
    }
    let until = driver.now() + Duration::from_millis(25);
    driver.command_all((0..NODES).map(|_| (rng.random_range(0..NODES), Script::Alarm(until))));
    driver.run_until(until);
}

#[test]
#[ignore = "slow"]
fn any_thread_count_gives_the_same_run_under_faults() {
    let first = opus_core::testing::test_seed(0);
    for seed in first..first + 12 {
        let run = |threads, always_batches| {
            let (mut driver, mut rng) = (busy_driver(seed, threads), Seed::new(seed).rng());
            if always_batches {
                driver.use_batches(threads - 1);
            }
            for _ in 0..60 {
                disturb(&mut driver, &mut rng);
            }
            let events: Vec<_> = std::iter::from_fn(|| driver.poll_event()).collect();
            let tallies: Vec<_> = (0..NODES).map(|node| driver.tallies_of(node)).collect();
            let trace = (driver.trace.hash(), driver.trace.recorded().map(Vec::from));
            let totals = (driver.counts(), driver.traffic(), tallies);
            (trace, events, totals, driver.defects().to_vec())
        };
        let one = run(1, false);
        assert!(one.1.len() > 10_000, "OPUS_SEED={seed}: {}", one.1.len());
        assert!(!one.1.iter().any(|it| matches!(it.1, Observed::Down(_))));
        for (threads, always_batches) in [(1, true), (2, false), (4, false)] {
            assert!(one == run(threads, always_batches), "OPUS_SEED={seed}");
        }
    }
}

#[test]
fn second_thread_handles_inputs() {
    let mut driver = busy_driver(0, 2);
    driver.command_all((0..NODES).map(|node| (node, Script::Alarm(Time(1)))));
    // On a busy machine, the worker may wait long for a core.
    let worked = (1..=100_000).any(|step| {
        driver.run_until(Time::from_millis(10 * step));
        while driver.poll_event().is_some() {}
        driver.batches_on_workers() >= 3
    });
    assert!(worked);
}
