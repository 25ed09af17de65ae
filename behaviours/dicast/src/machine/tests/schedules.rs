//! Model checking of the real machine: takeover, split, merge and tree merge among three to six
//! nodes, under all schedules that a network can produce.
//!
//! A *scene* holds machines with separate clocks, and the messages in flight between them. A
//! *schedule* is a list of steps: a message arrives, is lost or is duplicated; a timer fires; a
//! node crashes, restarts or leaves; a partition starts or ends. Messages may take arbitrarily
//! long, and a node may pause while others continue.
//!
//! - [`walk`] explores all schedules up to a depth, from a scene just before a takeover, split or
//!   merge. Heartbeats, values and rosters arrive immediately. Messages that change memberships or
//!   roles are reordered, lost and duplicated.
//! - [`random`] draws long random schedules in which any message may arrive at any time. In some,
//!   nodes change position and relocate constantly.
//!
//! After each step, [`invariants`] checks that no two nodes ever hold or are granted the same
//! cluster and epoch, nothing panics, all state is bounded, no message loops locally, and
//! memberships match roles. Once the faults stop ([`recovery`]), the nodes must form one tree, each
//! with one membership and the correct count.
//!
//! Environment variables: `OPUS_SCHEDULES=50` multiplies the numbers of states and random schedules
//! by 50. `OPUS_SEED` is the first random seed. `OPUS_SURVEY` lists all failing seeds.
//! `OPUS_TRACE_S` prints that many seconds of a failed recovery. `OPUS_STRICT` fails a recovery
//! that needs a directory. `OPUS_TRIES` limits the attempts to shrink a schedule.

mod random;
mod recovery;

mod digest;
mod invariants;
mod network;
mod regressions;
mod scene;
mod shrink;
mod walk;

use std::time::Duration;

use self::{
    random::FaultRates,
    recovery::FaultFreeRun,
    scene::{Scene, Step},
    walk::{Counterexample, FaultBudget, Rules},
};

/// Inputs that an exhaustive walk delivers immediately, because they change no membership or role.
const EAGER: &[&str] = &[
    "Connected",
    "Disconnected",
    "DialFailed",
    "Heartbeat",
    "AgentHeartbeat",
    "Ping",
    "Pong",
    "Push",
    "PushAck",
    "Widths",
    "GetFullReport",
    "Specs",
    "GetView",
    "EntryUpdate",
    "SplitProbe",
    "SplitDelays",
];

/// Maximum number of distinct states in one walk.
const STATES: usize = 3_000;

/// Number of random schedules, of those with moving nodes, and of steps in each.
const SCHEDULES: u64 = 36;
const MOVING_SCHEDULES: u64 = 60;
const STEPS: usize = 400;

/// Maximum attempts to shrink a schedule.
const TRIES: usize = 400;
const TYPICAL: FaultRates = FaultRates {
    fire: 150,
    lose: 20,
    double: 10,
    crash: 4,
    restart: 3,
    leave: 1,
    travel: 0,
    cut: 3,
    heal: 6,
    order: 80,
    alive_min: 2,
};

/// Nodes change position, and more timers fire so that they relocate.
const MOVING: FaultRates = FaultRates {
    fire: 250,
    travel: 30,
    ..TYPICAL
};

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Returns the factor by which to exceed the CI limits.
fn far() -> u64 {
    number("OPUS_SCHEDULES").unwrap_or(1).max(1)
}

/// Starts the nodes one after another.
fn started(nodes: u8, size_min: usize, seed: u64) -> FaultFreeRun {
    start_all(Scene::new(nodes, size_min, seed))
}

fn start_all(scene: Scene) -> FaultFreeRun {
    let nodes = scene.count();
    let mut run = FaultFreeRun::new(scene);
    run.start(0, None).unwrap();
    for node in 1..nodes {
        run.run(Duration::from_millis(700)).unwrap();
        run.start(node, Some(0)).unwrap();
    }
    run
}

/// Starts the nodes and waits until they form one tree.
fn formed(nodes: u8, size_min: usize, seed: u64) -> FaultFreeRun {
    let mut run = started(nodes, size_min, seed);
    run.run(Duration::from_secs(40)).unwrap();
    run
}

/// Runs until a message of this kind is first in flight.
fn at_first(mut run: FaultFreeRun, kind: &str) -> Scene {
    let under_way = |scene: &Scene| scene.flights.iter().any(|flight| flight.kind() == kind);
    let came = run.until(120, under_way).unwrap();
    assert!(
        came,
        "no {kind} was sent: {}",
        shrink::summarise(&run.scene)
    );
    let mut scene = run.end();
    scene.eager = EAGER;
    scene
}

fn fail(start: &Scene, found: Counterexample) -> ! {
    println!(
        "found {} after {} steps",
        found.violation,
        found.schedule.len()
    );
    let tries = number("OPUS_TRIES").and_then(|it| usize::try_from(it).ok());
    let found = shrink::shrink(start, found, tries.unwrap_or(TRIES));
    let reported = shrink::describe(start, &found);
    if let Some(seconds) = number("OPUS_TRACE_S") {
        println!(
            "{}",
            shrink::trace_recovery(start, &found.schedule, seconds).unwrap_or_default()
        );
    }
    panic!("{reported}");
}

/// Explores all schedules with these faults, as deep as the state limit allows.
fn walk_all(what: &str, start: &Scene, budget: FaultBudget, crashable: &'static [u8]) {
    walk_with(what, start, budget, crashable, 0);
}

/// Like [`walk_all`], but also reorders timers of different nodes that are at most `ahead_us_max`
/// apart.
fn walk_with(
    what: &str,
    start: &Scene,
    budget: FaultBudget,
    crashable: &'static [u8],
    ahead_us_max: u64,
) {
    let states_max = STATES * usize::try_from(far()).unwrap();
    let rules = Rules {
        depth: 40,
        states_max,
        heal_every: 250,
        ahead_us_max,
        budget,
        crashable,
    };
    match walk::walk(start, &rules) {
        Ok(seen) => {
            println!("{what}: {seen:?}");
            // A shallow walk would prove nothing.
            let far = seen.states >= STATES / 4 && seen.depth >= 3 && seen.healed > 0;
            assert!(far, "{what} ended early: {seen:?}");
        }
        Err(found) => fail(start, found),
    }
}

const LOSSY: FaultBudget = FaultBudget {
    losses: 1,
    doubles: 1,
    crashes: 0,
};
const WITH_CRASH: FaultBudget = FaultBudget {
    losses: 1,
    doubles: 0,
    crashes: 1,
};

fn crash(run: &mut FaultFreeRun, node: u8) {
    assert_eq!(run.scene.apply(Step::Crash(node)), Ok(true));
}

/// Six nodes: 0 is the root's agent; 1 leads 0, 1, 2; and 4 leads 3, 4, 5.
fn six() -> FaultFreeRun {
    let run = formed(6, 2, 1);
    let levels = |node: u8| {
        let node = run.scene.node(node).unwrap();
        node.machine
            .ctx
            .tree
            .roles
            .keys()
            .copied()
            .collect::<Vec<u8>>()
    };
    assert_eq!(
        (levels(0), levels(1), levels(4)),
        (vec![2], vec![1], vec![1])
    );
    run
}

#[test]
#[ignore = "slow"]
fn every_schedule_of_a_takeover() {
    let mut run = six();
    crash(&mut run, 4);
    let start = at_first(run, "RoleClaim");
    walk_all("takeover, loss", &start, LOSSY, &[]);
    walk_all("takeover, crashes", &start, WITH_CRASH, &[0, 3, 5]);
    // Half a heartbeat more than the pause after which an agent is suspected.
    walk_with(
        "takeover, any clocks",
        &start,
        FaultBudget::default(),
        &[],
        2_750_000,
    );
}

#[test]
#[ignore = "slow"]
fn every_schedule_of_a_takeover_from_a_live_agent() {
    let mut run = six();
    run.scene.apply(Step::Cut(1 << 4)).unwrap();
    let start = at_first(run, "RoleClaim");
    walk_all("takeover, cut off", &start, LOSSY, &[]);
}

#[test]
#[ignore = "slow"]
fn every_schedule_of_a_root_crash() {
    let mut run = six();
    crash(&mut run, 0);
    let start = at_first(run, "IndirectPing");
    walk_all("root crashes", &start, LOSSY, &[]);
    walk_all("root and another node crash", &start, WITH_CRASH, &[1, 4]);
}

#[test]
#[ignore = "slow"]
fn every_schedule_of_a_takeover_among_few() {
    for nodes in 3..=4 {
        let mut run = formed(nodes, 2, 1);
        crash(&mut run, 0);
        let start = at_first(run, "IndirectPing");
        walk_all(&format!("root of {nodes} crashes"), &start, LOSSY, &[]);
    }
    // Two levels: 0 is the root and alone in its cluster, 1 the agent of itself and 2.
    let mut run = formed(3, 1, 1);
    crash(&mut run, 1);
    let start = at_first(run, "RoleClaim");
    walk_all("agent of 3 crashes", &start, LOSSY, &[]);
}

#[test]
#[ignore = "slow"]
fn every_schedule_of_a_split() {
    let mut run = formed(5, 2, 1);
    run.scene.config.size_min = 2;
    let mut more = Scene::clone(&run.scene);
    more.grow();
    run = FaultFreeRun::new(more);
    run.start(5, Some(0)).unwrap();
    let start = at_first(run, "SplitDelays");
    walk_all("root splits, loss", &start, LOSSY, &[]);
    walk_all("root splits, crashes", &start, WITH_CRASH, &[0, 1, 3, 4]);
}

#[test]
#[ignore = "slow"]
fn every_schedule_of_a_split_below_a_parent() {
    let start = at_first(started(5, 1, 1), "Reshape");
    walk_all("child splits, loss", &start, LOSSY, &[]);
    walk_all("child splits, crashes", &start, WITH_CRASH, &[0, 1, 2, 3]);
}

#[test]
#[ignore = "slow"]
fn every_schedule_of_a_merge() {
    let mut run = six();
    crash(&mut run, 4);
    crash(&mut run, 5);
    let start = at_first(run, "Merge");
    walk_all("merge, loss", &start, LOSSY, &[]);
    walk_all("merge, crashes", &start, WITH_CRASH, &[0, 1, 3]);
}

#[test]
#[ignore = "slow"]
fn every_schedule_of_a_role_transfer() {
    let mut run = started(6, 2, 1);
    // The split is complete; ten seconds later the new root's agent transfers its lower role.
    run.run(Duration::from_secs(9)).unwrap();
    let start = at_first(run, "RoleTransfer");
    walk_all("role transfer, loss", &start, LOSSY, &[]);
    walk_all("role transfer, crashes", &start, WITH_CRASH, &[0, 1, 2]);
}

#[test]
#[ignore = "slow"]
fn every_schedule_of_two_trees_that_meet() {
    for side in [0b11_1000, 0b10_1010] {
        let mut run = six();
        run.scene.apply(Step::Cut(side)).unwrap();
        run.run(Duration::from_secs(60)).unwrap();
        run.scene.apply(Step::Heal).unwrap();
        let start = at_first(run, "Merge");
        walk_all(&format!("heal {side:b}, loss"), &start, LOSSY, &[]);
        walk_all(
            &format!("heal {side:b}, crashes"),
            &start,
            WITH_CRASH,
            &[0, 1, 3, 4],
        );
    }
}

#[test]
#[ignore = "slow"]
fn long_random_schedules() {
    let first = opus_core::seed::test_seed(0);
    let mut surveyed = Survey::default();
    for seed in first..first + SCHEDULES * far() {
        let nodes = 3 + u8::try_from(seed % 4).unwrap();
        // With d = 1, a chain of single-member clusters has more roles than nodes, which pass them
        // around forever. Only the safety invariants are checked there.
        let size_min = if seed / 4 % 3 == 2 { 1 } else { 2 };
        let start = formed(nodes, size_min, seed).end();
        surveyed.run(&start, TYPICAL, seed);
    }
    surveyed.end();
}

/// Random schedules in which nodes change position, so that members and whole clusters relocate.
/// Clusters relocate only with three levels, which so few nodes reach only with d = 1.
#[test]
#[ignore = "slow"]
fn long_random_schedules_with_moving_nodes() {
    let first = opus_core::seed::test_seed(0);
    let mut surveyed = Survey::default();
    for seed in first..first + MOVING_SCHEDULES * far() {
        let size_min = 2 - usize::try_from(seed % 2).unwrap();
        let mut run = start_all(Scene::relocating(8, size_min, seed));
        let formed = run.run(Duration::from_secs(30));
        formed.unwrap_or_else(|violation| panic!("OPUS_SEED={seed}: {violation}"));
        surveyed.run(&run.end(), MOVING, seed);
    }
    let (nodes, clusters) = surveyed.moves;
    surveyed.end();
    // Schedules without any relocation would prove nothing.
    let lower = u32::try_from(MOVING_SCHEDULES).unwrap();
    assert!(
        nodes >= lower && clusters > 0,
        "{nodes} and {clusters} moved"
    );
}

/// Statistics of the random schedules.
#[derive(Debug, Default)]
struct Survey {
    schedules: u64,
    /// Longest recovery, in seconds.
    worst_s: u64,
    /// Schedules whose recovery needed a directory.
    directory: u64,
    /// Number of relocated nodes and clusters.
    moves: (u32, u32),
    violation: u64,
}

impl Survey {
    fn run(&mut self, start: &Scene, rates: FaultRates, seed: u64) {
        let size_min = start.config.size_min;
        let reported = format!("OPUS_SEED={seed}: {} nodes, d = {size_min}", start.count());
        self.schedules += 1;
        match random::run(start, rates, (STEPS, size_min > 1), seed) {
            Ok(rest) => {
                self.worst_s = self.worst_s.max(rest.seconds);
                self.directory += u64::from(rest.directory);
                self.moves.0 += rest.moves.0;
                self.moves.1 += rest.moves.1;
            }
            Err(found) if number("OPUS_SURVEY").is_some() => {
                println!("{reported}: {}", found.violation);
                self.violation += 1;
            }
            Err(found) => {
                println!("{reported}");
                fail(start, found);
            }
        }
    }

    fn end(self) {
        println!("of {STEPS} steps each: {self:?}");
        assert_eq!(self.violation, 0, "see above");
    }
}
