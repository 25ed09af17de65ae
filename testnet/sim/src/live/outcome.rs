//! The figures of a live-stream run.

use std::{collections::BTreeMap, time::Duration};

use opus_core::Time;
use serde::Serialize;

use super::{
    audience::{Audience, SOURCE, Segment},
    lateness::{LateBranch, explain},
};

/// The stream has recovered once every segment reaches this fraction of the relays in time.
const RECOVERED: f64 = 0.99;

/// The measurements of one run, from `world.measured_s` on. The JSON keys are stable.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LiveOutcome {
    /// Number of living relays.
    pub nodes: usize,
    /// Virtual seconds.
    pub virtual_s: u64,
    /// Inputs to all nodes.
    pub events: u64,
    /// Hash of all inputs.
    pub trace_hash: String,
    /// Nodes that died.
    pub deaths: usize,
    /// Pairs of a segment and a relay that was alive from 5 s before it until it was late.
    pub pairs: usize,
    /// Fraction of the pairs in which the relay had the whole segment within `world.within_s`.
    pub in_time: f64,
    /// Fraction of the pairs in which it never had the whole segment.
    pub never: f64,
    /// Fraction of the relays that got 99 % of their segments.
    pub whole: f64,
    /// Relays that got less than half of their segments, and whose node reported no cause for over
    /// 23 s of that time.
    pub untold: usize,
    /// Bytes of all frames, also control frames, for each byte that reached a program.
    pub sent_per_needed: f64,
    /// The same for the control frames of the living nodes.
    pub control_per_needed: f64,
    /// Percentiles of the delay of whole segments, in milliseconds.
    pub delay_ms: BTreeMap<&'static str, u64>,
    /// Highest upload of any node within 10 s, as a fraction of its limit.
    pub limit_sent: f64,
    /// The same, counting the frames that the node dropped or left in its queues. The meter cannot
    /// keep this figure below 1; only the refusal of requests can.
    pub limit_offered: f64,
    /// The longest queue of frames at any node, in seconds at its limit.
    pub backlog_s: f64,
    /// Bytes of frames that the source sent, as a multiple of the stream. Includes the standby if
    /// the application has many senders.
    pub source_copies: f64,
    /// The same over the worst minute, or over the measured time if that is shorter.
    pub source_copies_minute: f64,
    /// Mean number of hops from the root to a relay.
    pub depth_mean: f64,
    /// Highest number of hops from the root to a relay.
    pub depth_max: usize,
    /// Changes of parent per relay and minute, sampled at each segment.
    pub switches_per_min: f64,
    /// Messages and dials that a node sent on average, bytes per second.
    pub control_bytes_per_s: f64,
    /// The same for the busiest node, in the busier direction.
    pub control_bytes_per_s_worst: f64,
    /// Seconds from the source's death until all later segments reach 99 % of the relays in time.
    pub recovery_s: Option<f64>,
    /// For a file: the time until all relays have it, relative to the fluid optimum of their lines.
    pub times_optimum: Option<f64>,
    /// Number of late pairs by [`LateBranch::cause`].
    pub late_pairs: BTreeMap<&'static str, usize>,
    /// The largest late branches of each cause.
    pub late_branches: Vec<LateBranch>,
    /// Forged frames that programs received, in the whole run.
    pub forged_delivered: u64,
    /// Forged frames that the living nodes discarded, in the whole run.
    pub forged_discarded: u64,
    /// Penalties against honest nodes, in the whole run.
    pub penalties: u64,
    /// Violations of the machines' contract.
    pub defects: Vec<String>,
}

impl LiveOutcome {
    /// Computes the figures of delivery and of the tree, for the segments due from `since` on.
    pub(super) fn of(audience: &Audience, since: Time, within: Duration) -> Self {
        let first = audience.segments.partition_point(|it| it.due < since);
        let segments = &audience.segments[first..];
        let pairs = || {
            let owed = |segment| {
                audience
                    .owed(segment, within)
                    .map(move |node| (segment, node))
            };
            segments.iter().flat_map(owed)
        };
        let count = pairs().count();
        let share = |part: usize| part as f64 / count.max(1) as f64;
        let mut delays: Vec<_> = pairs().filter_map(|(it, node)| it.delays[node]).collect();
        delays.sort_unstable();
        let depths: Vec<_> = pairs().filter_map(|(it, node)| it.depth(node)).collect();
        let (late_pairs, late_branches) = explain(audience, first, within);
        let shares = audience.shares(since);
        let whole = shares.values().filter(|&&share| share >= RECOVERED).count();
        Self {
            whole: whole as f64 / shares.len().max(1) as f64,
            deaths: audience.lives.iter().filter_map(|life| life.death).count(),
            pairs: count,
            forged_delivered: audience.forged,
            in_time: share(delays.partition_point(|&delay| delay <= within)),
            never: share(count - delays.len()),
            delay_ms: percentiles(&delays),
            depth_mean: depths.iter().sum::<usize>() as f64 / depths.len().max(1) as f64,
            depth_max: depths.iter().copied().max().unwrap_or(0),
            switches_per_min: switches_per_min(audience, segments, within),
            recovery_s: recovery_s(audience, within),
            late_pairs,
            late_branches,
            ..Self::default()
        }
    }
}

fn percentiles(sorted: &[Duration]) -> BTreeMap<&'static str, u64> {
    let at = |(name, per_mille): (_, usize)| {
        let delay = sorted.get(sorted.len().checked_sub(1)? * per_mille / 1_000)?;
        Some((name, u64::try_from(delay.as_millis()).ok()?))
    };
    let ranks = [("p50", 500), ("p99", 990), ("p99.9", 999), ("max", 1_000)];
    ranks.into_iter().filter_map(at).collect()
}

fn switches_per_min(audience: &Audience, segments: &[Segment], within: Duration) -> f64 {
    let (mut switches, mut relay_s) = (0_u32, 0.0);
    for (before, after) in segments.iter().zip(segments.iter().skip(1)) {
        for node in audience.owed(before, within) {
            let parent = after.parents[node];
            switches += u32::from(parent.is_some() && parent != before.parents[node]);
            relay_s += after.due.since(before.due).as_secs_f64();
        }
    }
    f64::from(switches) * 60.0 / relay_s.max(1.0)
}

/// `None` if the source did not die, or the stream did not recover.
fn recovery_s(audience: &Audience, within: Duration) -> Option<f64> {
    let died = audience.lives[SOURCE].death?.at;
    let is_good = |segment: &&Segment| {
        let owed = || audience.owed(segment, within);
        let in_time = owed().filter(|&node| segment.is_in_time(node, within));
        in_time.count() as f64 >= RECOVERED * owed().count() as f64
    };
    let later = audience.segments.iter().rev().filter(|it| it.due >= died);
    let first_good = later.take_while(is_good).last()?;
    Some(first_good.due.since(died).as_secs_f64())
}
