//! Exhaustive depth-first search over schedules. A state already visited with at least as many
//! remaining steps is skipped.

use std::collections::{BTreeSet, HashMap, hash_map::Entry};

use opus_core::{Machine, Time};

use super::{
    calm, digest,
    scene::{Act, Broken, Node, Scene, What},
};

/// The faults and limits of a walk.
#[derive(Clone, Debug)]
pub(super) struct Rules {
    /// Maximum number of steps in a schedule.
    pub(super) depth: u8,
    /// Number of distinct states after which the walk is cut off.
    pub(super) states_max: usize,
    /// Recovery is checked for one state in this many.
    pub(super) heal_every: u64,
    /// How far a timer may overtake the earliest timer of all nodes, in microseconds. With 0,
    /// clocks are synchronous and only messages are reordered.
    pub(super) ahead_us_max: u64,
    pub(super) spare: Spare,
    /// Nodes that may crash.
    pub(super) mortal: &'static [u8],
}

/// The remaining fault budget of a schedule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Spare {
    pub(super) losses: u8,
    pub(super) doubles: u8,
    pub(super) crashes: u8,
}

/// Statistics of a walk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Seen {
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
pub(super) struct Found {
    pub(super) acts: Vec<Act>,
    pub(super) broken: Broken,
    /// Whether the violation appeared only during recovery.
    pub(super) in_peace: bool,
}

/// Explores all allowed schedules by iterative deepening, until the state limit is reached. Returns
/// the statistics of the deepest complete walk.
pub(super) fn walk(start: &Scene, rules: &Rules) -> Result<Seen, Found> {
    let mut best = Seen::default();
    for depth in 1..=rules.depth {
        let seen = walk_to(start, rules, depth)?;
        if !seen.whole {
            break;
        }
        best = seen;
    }
    Ok(best)
}

fn walk_to(start: &Scene, rules: &Rules, depth: u8) -> Result<Seen, Found> {
    let whole = true;
    let mut walk = Walk {
        rules,
        known: HashMap::new(),
        acts: Vec::new(),
        seen: Seen {
            depth,
            whole,
            ..Seen::default()
        },
    };
    match walk.go(start, rules.spare, depth) {
        Ok(()) => Ok(walk.seen),
        Err((broken, in_peace)) => Err(Found {
            acts: walk.acts,
            broken,
            in_peace,
        }),
    }
}

struct Walk<'a> {
    rules: &'a Rules,
    /// The remaining steps with which each state was visited.
    known: HashMap<u64, u8>,
    /// The steps that led to the current state.
    acts: Vec<Act>,
    seen: Seen,
}

impl Walk<'_> {
    fn go(&mut self, scene: &Scene, spare: Spare, left: u8) -> Result<(), (Broken, bool)> {
        if !self.seen.whole {
            return Ok(());
        }
        let digest = digest::of_scene(scene, spare);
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
                if digest.is_multiple_of(self.rules.heal_every) {
                    let rest = calm::heals(scene).map_err(|broken| (broken, true))?;
                    self.seen.healed += 1;
                    self.seen.healed_s_max = self.seen.healed_s_max.max(rest.seconds);
                    self.seen.directory += usize::from(rest.directory);
                }
            }
        }
        if left == 0 {
            return Ok(());
        }
        for (act, spare) in choices(scene, spare, self.rules) {
            let mut next = scene.clone();
            self.acts.push(act);
            next.apply(act).map_err(|broken| (broken, false))?;
            self.seen.steps += 1;
            self.go(&next, spare, left - 1)?;
            self.acts.pop();
        }
        Ok(())
    }
}

/// Returns all possible next steps, each with the fault budget left after it.
fn choices(scene: &Scene, spare: Spare, rules: &Rules) -> Vec<(Act, Spare)> {
    let mut acts = Vec::new();
    let mut equal = BTreeSet::new();
    for (at, flight) in scene.flights.iter().enumerate() {
        if !scene.is_next(at) {
            continue;
        }
        // Identical messages on one link are interchangeable.
        if let What::Message(bytes, _) = &flight.what
            && !equal.insert((flight.id.0, flight.to, bytes))
        {
            continue;
        }
        acts.push((Act::Deliver(flight.id), spare));
        if !flight.is_message() {
            continue;
        }
        if let Some(losses) = spare.losses.checked_sub(1) {
            acts.push((Act::Lose(flight.id), Spare { losses, ..spare }));
        }
        if let Some(doubles) = spare.doubles.checked_sub(1) {
            acts.push((Act::Double(flight.id), Spare { doubles, ..spare }));
        }
    }
    let due = |(node, it): (u8, &Node)| Some((node, it.machine.poll_timeout()?.at));
    let timers: Vec<(u8, Time)> = scene.alive().filter_map(due).collect();
    let first = timers.iter().map(|(_, at)| *at).min();
    let first = first.map_or(0, Time::as_micros);
    let last = Time(first.saturating_add(rules.ahead_us_max));
    let ready = timers.into_iter().filter(|(_, at)| *at <= last);
    acts.extend(ready.map(|(node, _)| (Act::Fire(node), spare)));
    if let Some(crashes) = spare.crashes.checked_sub(1) {
        let mortal = rules.mortal.iter().copied();
        for node in mortal.filter(|&node| scene.node(node).is_some()) {
            acts.push((Act::Crash(node), Spare { crashes, ..spare }));
        }
    }
    if scene.side != 0 {
        acts.push((Act::Heal, spare));
    }
    acts
}
