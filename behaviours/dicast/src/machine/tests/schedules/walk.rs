//! Exhaustive depth-first search over schedules. A state already visited with at least as many
//! remaining steps is skipped.

use std::collections::{BTreeSet, HashMap, hash_map::Entry};

use opus_core::{Machine, Time};

use super::{
    digest, recovery,
    scene::{Node, Payload, Scene, Step, Violation},
};

/// The faults and limits of a walk.
#[derive(Clone, Debug)]
pub(super) struct Rules {
    /// Maximum number of steps in a schedule.
    pub(super) depth: u8,
    /// Number of distinct states after which the walk is cut off.
    pub(super) states_max: usize,
    /// Recovery is checked for one state in this many.
    pub(super) heal_every: usize,
    /// How far a timer may overtake the earliest timer of all nodes, in microseconds. With 0,
    /// clocks are synchronous and only messages are reordered.
    pub(super) ahead_us_max: u64,
    pub(super) budget: FaultBudget,
    /// Nodes that may crash.
    pub(super) crashable: &'static [u8],
}

/// The remaining fault budget of a schedule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct FaultBudget {
    pub(super) losses: u8,
    pub(super) doubles: u8,
    pub(super) crashes: u8,
}

/// Statistics of a walk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WalkStats {
    pub(super) states: usize,
    pub(super) steps: usize,
    /// States whose recovery was checked.
    pub(super) healed: usize,
    /// Longest recovery, in seconds.
    pub(super) healed_s_max: u64,
    /// Recoveries that needed a directory.
    pub(super) directory: usize,
    /// Steps of the longest schedules.
    pub(super) depth: u8,
    /// Whether the walk finished within the state limit.
    pub(super) whole: bool,
}

/// A schedule that violates an invariant.
#[derive(Clone, Debug)]
pub(super) struct Counterexample {
    pub(super) schedule: Vec<Step>,
    pub(super) violation: Violation,
    /// Whether the violation appeared only during recovery.
    pub(super) in_recovery: bool,
}

/// Explores all allowed schedules by iterative deepening, until the state limit is reached. Returns
/// the statistics of the deepest complete walk.
pub(super) fn walk(start: &Scene, rules: &Rules) -> Result<WalkStats, Counterexample> {
    let mut best = WalkStats::default();
    for depth in 1..=rules.depth {
        // One further step can multiply the states by more than four.
        let is_shallow = best.states < rules.states_max / 4;
        let rules = Rules {
            states_max: rules.states_max << u8::from(is_shallow),
            ..rules.clone()
        };

        let seen = walk_to(start, &rules, depth)?;
        if !seen.whole {
            break;
        }
        best = seen;
    }
    Ok(best)
}

fn walk_to(start: &Scene, rules: &Rules, depth: u8) -> Result<WalkStats, Counterexample> {
    let whole = true;
    let mut walk = Walk {
        rules,
        known: HashMap::new(),
        schedule: Vec::new(),
        seen: WalkStats {
            depth,
            whole,
            ..WalkStats::default()
        },
    };
    match walk.go(start, rules.budget, depth) {
        Ok(()) => Ok(walk.seen),
        Err((violation, in_recovery)) => Err(Counterexample {
            schedule: walk.schedule,
            violation,
            in_recovery,
        }),
    }
}

struct Walk<'a> {
    rules: &'a Rules,
    /// The remaining steps with which each state was visited.
    known: HashMap<u64, u8>,
    /// The steps that led to the current state.
    schedule: Vec<Step>,
    seen: WalkStats,
}

impl Walk<'_> {
    fn go(
        &mut self,
        scene: &Scene,
        budget: FaultBudget,
        left: u8,
    ) -> Result<(), (Violation, bool)> {
        if !self.seen.whole {
            return Ok(());
        }
        let digest = digest::of_scene(scene, budget);
        match self.known.entry(digest) {
            Entry::Occupied(mut known) => {
                if *known.get() >= left {
                    return Ok(());
                }
                known.insert(left);
            }
            Entry::Vacant(free) => {
                if self.seen.states >= self.rules.states_max {
                    self.seen.whole = false;
                    return Ok(());
                }
                free.insert(left);
                self.seen.states += 1;
                if self.seen.states.is_multiple_of(self.rules.heal_every) {
                    let rest = recovery::recovers(scene).map_err(|violation| (violation, true))?;
                    self.seen.healed += 1;
                    self.seen.healed_s_max = self.seen.healed_s_max.max(rest.seconds);
                    self.seen.directory += usize::from(rest.directory);
                }
            }
        }
        if left == 0 {
            return Ok(());
        }
        for (step, budget) in choices(scene, budget, self.rules) {
            let mut next = scene.clone();
            self.schedule.push(step);
            next.apply(step).map_err(|violation| (violation, false))?;
            self.seen.steps += 1;
            self.go(&next, budget, left - 1)?;
            self.schedule.pop();
        }
        Ok(())
    }
}

/// Returns all possible next steps, each with the fault budget left after it.
fn choices(scene: &Scene, budget: FaultBudget, rules: &Rules) -> Vec<(Step, FaultBudget)> {
    let mut schedule = Vec::new();
    let mut equal = BTreeSet::new();
    for (at, flight) in scene.flights.iter().enumerate() {
        if !scene.is_next(at) {
            continue;
        }
        // Identical messages on one link are interchangeable.
        if let Payload::Message(bytes, _) = &flight.what
            && !equal.insert((flight.id.0, flight.to, bytes))
        {
            continue;
        }
        schedule.push((Step::Deliver(flight.id), budget));
        if !flight.is_message() {
            continue;
        }
        if let Some(losses) = budget.losses.checked_sub(1) {
            schedule.push((Step::Lose(flight.id), FaultBudget { losses, ..budget }));
        }
        if let Some(doubles) = budget.doubles.checked_sub(1) {
            schedule.push((Step::Double(flight.id), FaultBudget { doubles, ..budget }));
        }
    }
    let due = |(node, it): (u8, &Node)| Some((node, it.machine.poll_timeout()?.at));
    let timers: Vec<(u8, Time)> = scene.alive().filter_map(due).collect();
    let first = timers.iter().map(|(_, at)| *at).min();
    let first = first.map_or(0, Time::as_micros);
    let last = Time(first.saturating_add(rules.ahead_us_max));
    let ready = timers.into_iter().filter(|(_, at)| *at <= last);
    schedule.extend(ready.map(|(node, _)| (Step::Fire(node), budget)));
    if let Some(crashes) = budget.crashes.checked_sub(1) {
        let crashable = rules.crashable.iter().copied();
        for node in crashable.filter(|&node| scene.node(node).is_some()) {
            schedule.push((Step::Crash(node), FaultBudget { crashes, ..budget }));
        }
    }
    if scene.side != 0 {
        schedule.push((Step::Heal, budget));
    }
    schedule
}
