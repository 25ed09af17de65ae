//! Explores the probable states of a frame.
//!
//! States advance event by event in time order. Equal states merge, and their probabilities add up.
//! States below a given probability are left undecided, so the result is a pair of bounds.

use std::{cmp::Ordering, collections::BinaryHeap};

use super::{
    compiled::CompiledPlan,
    frame_state::{FrameState, Randomness, Sent},
};

/// Unfinished states that an exploration may return: about 3 MB. Poor links would leave 30 times
/// as many, and sampling does as well with fewer, larger strata.
const REST_MAX: usize = 1 << 12;

/// The precision of an exploration.
#[derive(Clone, Copy, Debug)]
pub(super) struct Precision {
    /// States below this probability are left undecided.
    pub(super) undecided: f64,
    /// The same threshold after delivery, when only the number of sends is affected.
    pub(super) delivered: f64,
    /// Maximum events evaluated. States still pending then are left undecided.
    pub(super) events_max: usize,
}

impl Precision {
    /// Precision for a prediction: a miss rate of 0.0001 is accurate to 1 %.
    pub(super) const FINE: Self = Self {
        undecided: 1e-9,
        delivered: 1e-6,
        events_max: 200_000,
    };
}

/// The result of an exploration.
#[derive(Clone, Debug, Default)]
pub(super) struct Exploration {
    /// Probability of timely delivery.
    pub(super) delivered: f64,
    /// Probability of a miss.
    pub(super) lost: f64,
    /// Expected sends and cost in the explored states.
    pub(super) sent: Sent,
    /// Unfinished states, with their probabilities.
    pub(super) rest: Vec<(f64, FrameState)>,
    /// Events evaluated.
    pub(super) events: usize,
}

/// Explores frame states, reusing its allocations.
#[derive(Debug, Default)]
pub(super) struct Explorer {
    heap: BinaryHeap<PendingState>,
    courses: Vec<FrameState>,
    /// Positions in `courses` that are free.
    free: Vec<usize>,
    branches: Branches,
}

/// A heap entry for an unfinished state, earliest event first.
#[derive(Clone, Copy, Debug)]
struct PendingState {
    at_ms: f64,
    hash: u64,
    chance: f64,
    course: usize,
}

impl Explorer {
    /// Explores the states of a frame. Returns unfinished states in `rest` only if `keeps` is set.
    pub(super) fn spread(
        &mut self,
        stage: &CompiledPlan,
        grain: Precision,
        keeps: bool,
    ) -> Exploration {
        let mut spread = Exploration::default();
        self.heap.clear();
        self.free.clear();
        self.free.extend(0..self.courses.len());
        let first = self.take();
        let mut sent = Sent::default();
        self.courses[first].start(stage, &mut sent);
        spread.add(1.0, sent);
        if self.courses[first].is_delivered(stage) {
            spread.delivered = 1.0;
        }
        self.enter(stage, &mut spread, 1.0, first);
        for _ in 0..grain.events_max {
            if keeps && self.heap.len() + spread.rest.len() >= REST_MAX {
                break;
            }
            let Some(pending) = self.next() else { break };
            let was_delivered = self.courses[pending.course].is_delivered(stage);
            let chance_min = if was_delivered {
                grain.delivered
            } else {
                grain.undecided
            };
            if pending.chance < chance_min {
                if keeps {
                    let course = self.courses[pending.course].clone();
                    spread.rest.push((pending.chance, course));
                }
                self.free.push(pending.course);
                continue;
            }
            let chance_min = if keeps { 0.0 } else { chance_min };
            self.branches.begin(pending.chance, chance_min);
            self.step(stage, &mut spread, pending.course, was_delivered);
            spread.events += 1;
        }
        if keeps {
            while let Some(pending) = self.next() {
                let course = std::mem::take(&mut self.courses[pending.course]);
                spread.rest.push((pending.chance, course));
            }
        }
        spread
    }

    /// Expands all outcomes of the next event of state `from`.
    fn step(
        &mut self,
        stage: &CompiledPlan,
        spread: &mut Exploration,
        from: usize,
        was_delivered: bool,
    ) {
        loop {
            // The last branch would need no copy, but it is only recognised afterwards.
            let slot = self.take();
            let mut course = std::mem::take(&mut self.courses[slot]);
            course.clone_from(&self.courses[from]);
            let mut sent = Sent::default();
            course.step(stage, &mut self.branches, &mut sent);
            let chance = self.branches.chance;
            spread.add(chance, sent);
            if !was_delivered && course.is_delivered(stage) {
                spread.delivered += chance;
            }
            self.courses[slot] = course;
            self.enter(stage, spread, chance, slot);
            if !self.branches.turn() {
                break;
            }
        }
        self.free.push(from);
    }

    fn enter(
        &mut self,
        stage: &CompiledPlan,
        spread: &mut Exploration,
        chance: f64,
        course: usize,
    ) {
        let at = &self.courses[course];
        if let Some(at_ms) = at.next_ms() {
            self.heap.push(PendingState {
                at_ms,
                hash: at.hash(),
                chance,
                course,
            });
            return;
        }
        if !at.is_delivered(stage) {
            spread.lost += chance;
        }
        self.free.push(course);
    }

    /// The earliest state, merged with all equal states.
    fn next(&mut self) -> Option<PendingState> {
        let mut next = self.heap.pop()?;
        while let Some(&other) = self.heap.peek()
            && other == next
            && self.courses[other.course] == self.courses[next.course]
        {
            next.chance += other.chance;
            self.free.push(other.course);
            self.heap.pop();
        }
        Some(next)
    }

    fn take(&mut self) -> usize {
        self.free.pop().unwrap_or_else(|| {
            self.courses.push(FrameState::default());
            self.courses.len() - 1
        })
    }
}

impl Exploration {
    fn add(&mut self, chance: f64, sent: Sent) {
        self.sent.sends += chance * sent.sends;
        self.sent.cost += chance * sent.cost;
    }
}

impl Ord for PendingState {
    fn cmp(&self, other: &Self) -> Ordering {
        let order = other.at_ms.total_cmp(&self.at_ms);
        order.then(other.hash.cmp(&self.hash))
    }
}

impl PartialOrd for PendingState {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PendingState {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for PendingState {}

/// Enumerates the combinations of random outcomes within one event.
#[derive(Debug, Default)]
struct Branches {
    /// The outcomes chosen in the current combination.
    outcomes: Vec<BranchOutcome>,
    next: usize,
    /// Probability of the state, including the outcomes chosen so far.
    chance: f64,
    /// Probability of the state before this event.
    whole: f64,
    /// Combinations below this probability are skipped, except the first, in which no failure
    /// occurs.
    chance_min: f64,
}

#[derive(Clone, Copy, Debug)]
struct BranchOutcome {
    happens: bool,
    is_second: bool,
    /// Probability of each outcome, including all earlier ones.
    yes: f64,
    no: f64,
}

impl Branches {
    fn begin(&mut self, chance: f64, chance_min: f64) {
        self.outcomes.clear();
        self.next = 0;
        self.whole = chance;
        self.chance = chance;
        self.chance_min = chance_min;
    }

    /// Advances to the next combination. Returns false after the last.
    fn turn(&mut self) -> bool {
        while let Some(last) = self.outcomes.last_mut() {
            let chance = if last.happens { last.no } else { last.yes };
            if last.is_second || chance < self.chance_min {
                self.outcomes.pop();
                continue;
            }
            last.happens = !last.happens;
            last.is_second = true;
            self.next = 0;
            self.chance = self.whole;
            return true;
        }
        false
    }
}

impl Randomness for Branches {
    fn happens(&mut self, chance: f64) -> bool {
        if chance <= 0.0 || chance >= 1.0 {
            return chance >= 1.0;
        }
        if self.next == self.outcomes.len() {
            self.outcomes.push(BranchOutcome {
                happens: false,
                is_second: false,
                yes: self.chance * chance,
                no: self.chance * (1.0 - chance),
            });
        }
        let outcome = self.outcomes[self.next];
        self.next += 1;
        self.chance = if outcome.happens {
            outcome.yes
        } else {
            outcome.no
        };
        outcome.happens
    }
}
