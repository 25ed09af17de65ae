//! The kinds of faults, and how a schedule of them is drawn.

use std::{fmt, ops::Range, time::Duration};

use opus_core::Rng;
use rand::{RngExt, seq::IndexedRandom};
use serde::{Deserialize, Serialize};

use crate::plan::{App, Plan};

/// Pause between the starts of two faults, in milliseconds. Most faults last longer, and overlap.
const SPACING_MS: Range<u64> = 100..12_000;

/// A kind of fault that a driver can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// [`Disturbance::Restart`] of any node.
    Restart,
    /// [`Disturbance::Restart`] of a sender or replica, and thus often of a root.
    SenderRestart,
    /// [`Disturbance::Restart`] of all nodes that have no other fault.
    Blackout,
    /// [`Disturbance::Death`].
    Death,
    /// [`Disturbance::Pause`].
    Pause,
    /// [`Disturbance::Cut`] of one node.
    Cut,
    /// [`Disturbance::Cut`] of up to half of the nodes.
    Split,
    /// [`Disturbance::OneWayCut`].
    OneWayCut,
    /// [`Disturbance::Loss`].
    Loss,
    /// [`Disturbance::Skew`].
    Skew,
    /// [`Disturbance::Renumber`].
    Renumber,
    /// [`Disturbance::Leave`].
    Leave,
    /// [`Disturbance::Deploy`].
    Deploy,
    /// [`Disturbance::CarryNothing`].
    CarryNothing,
    /// [`Disturbance::Limit`].
    Limit,
}

/// One entry of a schedule. Its nodes have no other fault meanwhile, except in a split or while
/// a line shrinks, a path is bad or a member is faulty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Position in the drawn schedule, from 1. Shrinking does not change it.
    pub number: usize,
    /// Start, counted from the beginning of the faults.
    pub at: Duration,
    /// Duration. Each fault ends before the calm.
    pub lasts: Duration,
    /// The affected nodes. Only restarts, cuts and bad paths have more than one.
    pub nodes: Vec<usize>,
    /// The effect on these nodes.
    pub what: Disturbance,
}

/// What happens to the nodes of a [`Fault`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disturbance {
    /// The nodes stop, and start again with their stored data. Their programs keep running.
    Restart(Shutdown),
    /// A node without programs loses power and never returns.
    Death,
    /// The node's process is suspended.
    Pause,
    /// No packet passes between these nodes and the others.
    Cut,
    /// Packets between the node and the others pass in one direction only.
    OneWayCut {
        /// Whether the node can still send.
        can_send: bool,
    },
    /// The node's line loses packets in both directions.
    Loss {
        /// Fraction lost.
        percent: u8,
    },
    /// The path between two nodes loses packets in both directions. All other paths work.
    BadPath {
        /// Fraction lost; 100 for a dead path.
        percent: u8,
    },
    /// The node's clock jumps forward by the fault's duration, and drifts from then on.
    Skew {
        /// Drift in parts per million.
        ppm: i32,
    },
    /// The router of the node gets a new public address.
    Renumber,
    /// The node's receiver detaches. A new one attaches when the fault ends.
    Leave(App),
    /// The next version of a spec is deployed at the node.
    Deploy(App),
    /// The node's owner sets `carry` to `nothing`.
    CarryNothing,
    /// The node's owner limits its upload.
    Limit {
        /// The limit.
        kbit_per_s: u32,
    },
    /// The upload of the node's line shrinks, and recovers when the fault ends.
    Shrink {
        /// The remaining rate.
        kbit_per_s: u32,
    },
    /// The node, which has no sender, is a faulty member of its overlays.
    Faulty(Misconduct),
}

/// What a faulty member does with data frames. It follows all other protocols.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Misconduct {
    /// It loses a third of the frames that it forwards.
    Weak,
    /// It forwards none.
    Withholds,
    /// It forwards them 3 s late.
    Delays,
    /// It changes their payload, and renews their tag.
    Alters,
    /// It raises their sequence number by 2^32, and renews their tag.
    Jumps,
    /// It loses a third of the frames that it receives, as behind a weak downlink.
    Misses,
    /// It falsely accuses its parent.
    Complains,
    /// It announces pieces that it lacks, which also fakes echoes, and sends none.
    Pretends,
}

/// How a node stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shutdown {
    /// It leaves its overlays first, as after SIGTERM.
    Graceful,
    /// Its process is killed, and the system closes its connections.
    Kill,
    /// Its machine loses power. A driver that cannot emulate this kills the process.
    PowerLoss,
    /// Its process is killed, and its data directory is replaced by a backup from an earlier run.
    Restore,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: [Self; 15] = [
        Self::Restart,
        Self::SenderRestart,
        Self::Blackout,
        Self::Death,
        Self::Pause,
        Self::Cut,
        Self::Split,
        Self::OneWayCut,
        Self::Loss,
        Self::Skew,
        Self::Renumber,
        Self::Leave,
        Self::Deploy,
        Self::CarryNothing,
        Self::Limit,
    ];

    /// Relative frequency. A blackout keeps all other faults from starting, so it is rare.
    fn weight(self) -> usize {
        if self == Self::Blackout { 1 } else { 4 }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, until) = (self.at.as_secs_f64(), (self.at + self.lasts).as_secs_f64());
        write!(f, "{:3}. {from:5.1} s to {until:5.1} s  ", self.number)?;
        write!(f, "{:?} at {:?}", self.what, self.nodes)
    }
}

/// Draws faults of the plan's enabled kinds, ordered by their start.
pub(crate) fn draw_schedule(plan: &Plan, rng: &mut Rng) -> Vec<Fault> {
    let mut schedule = Vec::new();
    let mut busy_until = vec![Duration::ZERO; plan.nodes.len()];
    let mut at = Duration::ZERO;
    loop {
        at += Duration::from_millis(rng.random_range(SPACING_MS));
        let kind = plan.kinds.choose_weighted(rng, |kind| kind.weight());
        let Some(&kind) = kind.ok().filter(|_| at < plan.faulty) else {
            return schedule;
        };
        // Short faults end before any timeout, and long ones after all but the keep time.
        let longest_ms = if rng.random() { 5_000 } else { 35_000 };
        let drawn = Duration::from_millis(rng.random_range(500..longest_ms));
        let lasts = drawn.min(plan.faulty.saturating_sub(at));
        let mut free: Vec<usize> = (0..plan.nodes.len()).collect();
        free.retain(|&node| busy_until[node] < at);
        let (what, candidates) = draw_effect(kind, plan, free, rng);
        let count = if kind == FaultKind::Blackout {
            candidates.len()
        } else if kind == FaultKind::Split {
            rng.random_range(2..=plan.nodes.len() / 2)
        } else {
            1
        };
        let mut nodes: Vec<usize> = candidates.sample(rng, count).copied().collect();
        nodes.sort_unstable();
        for &node in nodes.iter().filter(|_| kind != FaultKind::Split) {
            let is_final = kind == FaultKind::Death;
            busy_until[node] = if is_final { Duration::MAX } else { at + lasts };
        }
        if !nodes.is_empty() {
            schedule.push(Fault {
                number: schedule.len() + 1,
                at,
                lasts,
                nodes,
                what,
            });
        }
    }
}

/// Draws up to two lines that shrink, whatever kinds of faults the plan has.
pub(crate) fn draw_shrinks(plan: &Plan, rng: &mut Rng) -> Vec<Fault> {
    let all: Vec<usize> = (0..plan.nodes.len()).collect();
    let count = rng.random_range(0..=2) * usize::from(!plan.schedule.is_empty());
    let nodes = all.sample(rng, count).copied().collect();
    draw_additional(plan, nodes, rng, |rng| Disturbance::Shrink {
        kbit_per_s: rng.random_range(300..=2_000),
    })
}

/// In half of the plans with faults, draws a bad path between a sender and one of its receivers.
pub(crate) fn draw_bad_path(plan: &Plan, rng: &mut Rng) -> Option<Fault> {
    let stream = plan.streams.choose(rng)?;
    let sender = *stream.senders.choose(rng)?;
    let receiver = *stream.receivers.choose(rng)?;
    if plan.schedule.is_empty() || sender == receiver || rng.random() {
        return None;
    }

    let effect = |rng: &mut Rng| Disturbance::BadPath {
        percent: if rng.random() {
            100
        } else {
            rng.random_range(5..=30)
        },
    };
    let mut fault = draw_additional(plan, vec![sender], rng, effect).pop()?;
    fault.nodes.push(receiver);

    Some(fault)
}

/// Draws a fifth of the nodes as faulty members.
pub(crate) fn draw_faulty(plan: &Plan, rng: &mut Rng) -> Vec<Fault> {
    use Misconduct::{Alters, Complains, Delays, Jumps, Misses, Weak, Withholds};
    let kinds = [Weak, Withholds, Delays, Alters, Jumps, Misses, Complains];
    let mut nodes: Vec<usize> = (0..plan.nodes.len()).collect();
    nodes.retain(|&node| !plan.sends(node) && rng.random_ratio(1, 5));
    draw_additional(plan, nodes, rng, |rng| {
        Disturbance::Faulty(kinds[rng.random_range(0..kinds.len())])
    })
}

/// Draws a fault for each of the `nodes`. They follow the plan's other faults in the schedule.
fn draw_additional(
    plan: &Plan,
    nodes: Vec<usize>,
    rng: &mut Rng,
    effect: impl Fn(&mut Rng) -> Disturbance,
) -> Vec<Fault> {
    let fault = |(number, node)| {
        let at = plan.faulty * rng.random_range(0..900) / 1_000;
        let drawn = Duration::from_millis(rng.random_range(5_000..35_000));
        Fault {
            number,
            at,
            lasts: drawn.min(plan.faulty.saturating_sub(at)),
            nodes: vec![node],
            what: effect(rng),
        }
    };
    (plan.schedule.len() + 1..).zip(nodes).map(fault).collect()
}

/// Draws the effect of a fault, and returns it with the `nodes` that it can affect.
fn draw_effect(
    kind: FaultKind,
    plan: &Plan,
    mut nodes: Vec<usize>,
    rng: &mut Rng,
) -> (Disturbance, Vec<usize>) {
    let shutdowns = [Shutdown::Graceful, Shutdown::Kill, Shutdown::PowerLoss];
    let restart = Disturbance::Restart(shutdowns[rng.random_range(0..shutdowns.len())]);
    let stream = &plan.streams[rng.random_range(0..plan.streams.len())];
    let what = match kind {
        FaultKind::Restart | FaultKind::Blackout => restart,
        FaultKind::SenderRestart => {
            nodes.retain(|&node| plan.sends(node));
            restart
        }
        FaultKind::Death => {
            nodes.retain(|&node| !plan.has_program(node) && node != Plan::SURVIVOR);
            Disturbance::Death
        }
        FaultKind::Pause => Disturbance::Pause,
        FaultKind::Cut | FaultKind::Split => Disturbance::Cut,
        FaultKind::OneWayCut => Disturbance::OneWayCut {
            can_send: rng.random(),
        },
        FaultKind::Loss => Disturbance::Loss {
            percent: rng.random_range(5..=30),
        },
        FaultKind::Skew => Disturbance::Skew {
            ppm: rng.random_range(-500..=500),
        },
        FaultKind::Renumber => {
            nodes.retain(|&node| plan.nodes[node].is_behind_router);
            Disturbance::Renumber
        }
        FaultKind::Leave => {
            nodes.retain(|node| stream.receivers.contains(node));
            Disturbance::Leave(stream.app)
        }
        FaultKind::Deploy => Disturbance::Deploy(stream.app),
        FaultKind::CarryNothing => Disturbance::CarryNothing,
        FaultKind::Limit => Disturbance::Limit {
            kbit_per_s: rng.random_range(100..=1_000),
        },
    };
    (what, nodes)
}
