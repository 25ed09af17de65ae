//! Availability: the fraction of the frames for local programs that met their application's
//! deadline (Opus 3.4). It covers the last ten seconds, the last hour and the whole flow.
//!
//! The data plane keeps cumulative counters. This module samples them every second for ten seconds
//! and every minute for an hour, and computes the differences.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{OverlayId, Time};
use opus_ipc::message::Availability;
use opus_relay::{FlowId, FlowStats, Forward};
use opus_site::plans::Forecast;

use super::ctx::RuntimeCtx;

/// Interval between samples.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// Cumulative frame counts of a flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct FrameCounts {
    due: u64,
    on_time: u64,
}

/// Past samples of a flow's counts.
#[derive(Clone, Debug, Default)]
struct FlowHistory {
    /// One per second; at most 11.
    seconds: VecDeque<(Time, FrameCounts)>,
    /// One per minute; at most 61.
    minutes: VecDeque<(Time, FrameCounts)>,
}

/// The histories of all flows. Bounded by the flows of the data plane.
#[derive(Debug, Default)]
pub(super) struct FlowHistories(BTreeMap<FlowId, FlowHistory>);

impl From<&FlowStats> for FrameCounts {
    fn from(stats: &FlowStats) -> Self {
        Self {
            due: stats.offered + stats.refused,
            on_time: stats.on_time,
        }
    }
}

impl FrameCounts {
    /// The fraction of the frames due since `before` that arrived in time.
    fn fraction_since(self, before: Self) -> Option<f64> {
        let due = self.due.checked_sub(before.due).filter(|&due| due > 0)?;
        let on_time = self.on_time.saturating_sub(before.on_time).min(due);
        Some(on_time as f64 / due as f64)
    }
}

impl FlowHistory {
    fn record(&mut self, now: Time, counts: FrameCounts) {
        let before = self.seconds.back().map(|(_, before)| before.due);
        if before.is_some_and(|before| before > counts.due) {
            // The flow was closed and has restarted.
            *self = Self::default();
        }
        keep(&mut self.seconds, now, counts, 10 * SAMPLE_INTERVAL);
        let newest = self.minutes.back();
        if newest.is_none_or(|&(at, _)| now.since(at) >= MINUTE) {
            keep(&mut self.minutes, now, counts, HOUR);
        }
    }

    fn shares(&self, now: Time, counts: FrameCounts) -> Availability {
        Availability {
            last_10s: counts.fraction_since(before(&self.seconds, now, 10 * SAMPLE_INTERVAL)),
            last_1h: counts.fraction_since(before(&self.minutes, now, HOUR)),
            all: counts.fraction_since(FrameCounts::default()),
        }
    }
}

/// Adds a sample, and keeps only one of the samples older than `span`.
fn keep(
    samples: &mut VecDeque<(Time, FrameCounts)>,
    now: Time,
    counts: FrameCounts,
    span: Duration,
) {
    samples.push_back((now, counts));
    while samples.get(1).is_some_and(|&(at, _)| now.since(at) >= span) {
        samples.pop_front();
    }
}

/// The newest sample that is at least `span` old, or zero counts for a younger flow.
fn before(samples: &VecDeque<(Time, FrameCounts)>, now: Time, span: Duration) -> FrameCounts {
    let old = samples.iter().rev().find(|(at, _)| now.since(*at) >= span);
    old.map_or_default(|&(_, counts)| counts)
}

impl FlowHistories {
    fn record(&mut self, now: Time, flows: &[(FlowId, FlowStats)]) {
        self.0
            .retain(|id, _| flows.binary_search_by_key(id, |(flow, _)| *flow).is_ok());
        for (id, stats) in flows {
            self.0.entry(*id).or_default().record(now, stats.into());
        }
    }

    /// Samples all flows, and updates the attainable reliability of the local sources.
    pub(super) fn poll(&mut self, ctx: &RuntimeCtx) {
        let now = ctx.clock.now();
        let flows = ctx.data.inspect(Forward::flows);
        self.record(now, &flows);
        for overlay in ctx.data.sources() {
            let kept = attainable_fraction(ctx, overlay);
            ctx.data.set_attainable(overlay, kept);
        }
    }

    pub(super) fn availability(
        &self,
        ctx: &RuntimeCtx,
        flow: FlowId,
        stats: &FlowStats,
    ) -> Option<Availability> {
        let history = self.0.get(&flow);
        let is_due = flow.source != ctx.me && stats.offered > 0;
        is_due.then(|| {
            history
                .cloned()
                .unwrap_or_default()
                .shares(ctx.clock.now(), stats.into())
        })
    }
}

/// The fraction of frames that the worst sink of a planned overlay is expected to get in time, if
/// it is below the application's target.
fn attainable_fraction(ctx: &RuntimeCtx, overlay: OverlayId) -> Option<f64> {
    let plan = ctx.site().plan(overlay)?;
    let target = ctx.site().spec(overlay)?.sla.reliability;
    let expected = plan.sinks.iter().map(Forecast::expected);
    expected
        .min_by(f64::total_cmp)
        .filter(|&expected| expected < target)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(due: u64, on_time: u64) -> FrameCounts {
        FrameCounts { due, on_time }
    }

    /// A history at 100 frames per second, in which all frames of the first `bad` seconds are late.
    fn after(seconds: u64, bad: u64) -> (FlowHistory, Time, FrameCounts) {
        let mut history = FlowHistory::default();
        let at = |second: u64| counts(100 * second, 100 * second.saturating_sub(bad));
        for second in 0..=seconds {
            history.record(Time::from_secs(second), at(second));
        }
        (history, Time::from_secs(seconds), at(seconds))
    }

    #[test]
    fn each_fraction_covers_its_own_window() {
        let (history, now, counts) = after(5, 1);
        let shares = history.shares(now, counts);
        assert_eq!(
            shares.last_10s,
            Some(0.8),
            "the flow is younger than the window"
        );
        assert_eq!(shares.last_10s, shares.last_1h);
        let (history, now, counts) = after(100, 50);
        let shares = history.shares(now, counts);
        assert_eq!((shares.last_10s, shares.all), (Some(1.0), Some(0.5)));
        assert_eq!(shares.last_1h, Some(0.5));
        let (history, now, counts) = after(7_200, 3_000);
        let shares = history.shares(now, counts);
        assert_eq!(shares.last_1h, Some(1.0));
        assert_eq!(shares.all, Some(7.0 / 12.0));
        assert!(history.seconds.len() <= 11 && history.minutes.len() <= 61);
    }

    #[test]
    fn idle_flow_has_no_fraction_and_restart_resets_history() {
        let (mut history, _, last) = after(20, 20);
        let later = Time::from_secs(40);
        for second in 21..=40 {
            history.record(Time::from_secs(second), last);
        }
        assert_eq!(history.shares(later, last).last_10s, None);
        assert_eq!(history.shares(later, last).all, Some(0.0));
        history.record(Time::from_secs(41), counts(10, 10));
        let shares = history.shares(Time::from_secs(41), counts(10, 10));
        assert_eq!((shares.last_10s, shares.last_1h), (Some(1.0), Some(1.0)));
    }
}
