//! Bounds the fraction of frames that reach one sink in time over given links.
//!
//! A *cause* of failure is the outage of a link or shared-risk group, or the loss of one send. A
//! frame is in time unless a cause on the fastest path occurs. Conditioning on the first such cause
//! leaves a smaller problem of the same kind. The recursion decides the most probable states first,
//! and stops when the undecided probability is small.
//!
//! A retransmission is modelled as a parallel link with a longer delay. Acknowledgements only
//! affect the number of sends, because a suppressed send would have reached a node that holds the
//! frame.
//!
//! Source: Opus 3.4; Dotson and Gobien 1979, "A new analysis technique for probabilistic graphs".

use crate::{flow::Reach, network::latest_ms};

/// Maximum sends examined per result: about 5 ms. Remaining states stay undecided.
const WORK_MAX: usize = 2_000_000;
/// Probability below which the first pass leaves states undecided.
const GRAIN: f64 = 1e-3;
/// Factor by which each further pass lowers that threshold.
const FINER: f64 = 0.1;

/// Fraction of the misses that may stay undecided.
const DOUBT: f64 = 0.01;

/// Bounds of the fraction of frames that arrive in time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Share {
    pub(super) low: f64,
    pub(super) high: f64,
    /// Sends examined.
    pub(super) work: usize,
}

/// A send that may be made.
#[derive(Clone, Copy, Debug)]
struct Send {
    from: usize,
    to: usize,
    delay_ms: f64,
    /// Its causes of failure, as a range in [`DeliverySolver::hits`].
    hits: (usize, usize),
}

/// The assumed state of a cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    Intact,
    Failed,
}

/// Computes delivery bounds for one sink at a time, reusing its allocations.
#[derive(Debug, Default)]
pub(super) struct DeliverySolver {
    sends: Vec<Send>,
    hits: Vec<usize>,
    /// Probability and assumed state of each cause.
    causes: Vec<(f64, State)>,
    /// The cause that represents each shared-risk group, if any.
    groups: Vec<Option<usize>>,
    /// Arrival time at each node. `by` holds the send that delivered the frame.
    at_ms: Vec<f64>,
    by: Vec<usize>,
    /// Stack of the causes on the paths being examined.
    trail: Vec<usize>,
    ends: (usize, usize),
    latest_ms: f64,
    grain: f64,
    low: f64,
    open: f64,
    work: usize,
}

impl DeliverySolver {
    /// Bounds the delivery to the sink of `reach` if each frame uses all `links`, with one
    /// retransmission if `recovers`. Unless the work limit is reached, `high - low` is at most
    /// `doubt` or 1 % of the misses, whichever is larger.
    pub(super) fn share(
        &mut self,
        reach: &Reach<'_>,
        links: &[usize],
        recovers: bool,
        doubt: f64,
    ) -> Share {
        self.set(reach, links, recovers);
        self.work = 0;
        self.grain = GRAIN;
        loop {
            (self.low, self.open) = (0.0, 0.0);
            self.decide(1.0);
            let enough = doubt.max(DOUBT * (1.0 - self.low));
            if self.open <= enough || self.work >= WORK_MAX {
                return Share {
                    low: self.low,
                    high: (self.low + self.open).min(1.0),
                    work: self.work,
                };
            }
            self.grain *= FINER;
        }
    }

    fn set(&mut self, reach: &Reach<'_>, links: &[usize], recovers: bool) {
        let network = reach.network;
        self.sends.clear();
        self.hits.clear();
        self.causes.clear();
        self.groups.clear();
        self.groups.resize(network.groups().len(), None);
        self.at_ms.resize(network.nodes(), f64::INFINITY);
        self.by.resize(network.nodes(), 0);
        self.ends = (reach.flow.source, reach.flow.destination);
        self.latest_ms = latest_ms(reach.flow.deadline_ms);
        for &link in links {
            let of = &network.links()[link];
            let start = self.hits.len();
            for &group in &of.groups {
                let outage = network.groups()[group];
                if outage > 0.0 {
                    let known = self.groups[group].unwrap_or(self.causes.len());
                    if known == self.causes.len() {
                        self.causes.push((outage, State::Open));
                        self.groups[group] = Some(known);
                    }
                    self.hits.push(known);
                }
            }
            if of.outage > 0.0 {
                self.add_cause(of.outage);
            }
            let shared = (start, self.hits.len());
            let add = |sharing: &mut Self, delay_ms: f64| {
                let start = sharing.hits.len();
                sharing.hits.extend_from_within(shared.0..shared.1);
                if of.loss > 0.0 {
                    sharing.add_cause(of.loss);
                }
                sharing.sends.push(Send {
                    from: of.from,
                    to: of.to,
                    delay_ms,
                    hits: (start, sharing.hits.len()),
                });
            };
            add(self, of.delay_ms);
            if recovers && of.loss > 0.0 {
                add(self, reach.timeout_ms(link) + of.delay_ms);
            }
        }
        // With sends sorted by start time, the relaxation needs about one pass.
        self.sends.sort_by(|a, b| {
            let since_ms = |send: &Send| reach.since_ms[send.from];
            since_ms(a).total_cmp(&since_ms(b))
        });
    }

    fn add_cause(&mut self, chance: f64) {
        self.hits.push(self.causes.len());
        self.causes.push((chance, State::Open));
    }

    /// Adds the states that match the current assumptions, of total probability `chance`, to `low`
    /// and `open`.
    fn decide(&mut self, chance: f64) {
        if self.work >= WORK_MAX {
            self.open += chance;
            return;
        }
        if !self.run() {
            return;
        }
        let start = self.trail.len();
        let mut node = self.ends.1;
        while node != self.ends.0 {
            let send = self.sends[self.by[node]];
            for &cause in &self.hits[send.hits.0..send.hits.1] {
                let is_open = self.causes[cause].1 == State::Open;
                if is_open && !self.trail[start..].contains(&cause) {
                    self.trail.push(cause);
                }
            }
            node = send.from;
        }
        let mut intact = chance;
        for at in start..self.trail.len() {
            let cause = self.trail[at];
            let fails = intact * self.causes[cause].0;
            if fails >= self.grain {
                self.causes[cause].1 = State::Failed;
                self.decide(fails);
            } else {
                self.open += fails;
            }
            self.causes[cause].1 = State::Intact;
            intact -= fails;
        }
        self.low += intact;
        for cause in self.trail.drain(start..) {
            self.causes[cause].1 = State::Open;
        }
    }

    /// Propagates a frame over all sends that are not assumed to fail. Returns whether it is in
    /// time.
    fn run(&mut self) -> bool {
        self.at_ms.fill(f64::INFINITY);
        self.at_ms[self.ends.0] = 0.0;
        let mut changed = true;
        while changed {
            changed = false;
            self.work += self.sends.len();
            for (at, send) in self.sends.iter().enumerate() {
                let through_ms = self.at_ms[send.from] + send.delay_ms;
                if through_ms < self.at_ms[send.to] && through_ms <= self.latest_ms {
                    let mut hits = self.hits[send.hits.0..send.hits.1].iter();
                    if hits.all(|&cause| self.causes[cause].1 != State::Failed) {
                        self.at_ms[send.to] = through_ms;
                        self.by[send.to] = at;
                        changed = true;
                    }
                }
            }
        }
        self.at_ms[self.ends.1].is_finite()
    }
}
