//! Request counts and latencies of local programs, for the metrics.
//!
//! Each program chooses its own latency buckets. They are mapped to fixed ones here, so that the
//! histograms of several nodes can be added.

use std::collections::BTreeMap;

use opus_core::OverlayId;
use opus_http::metrics::Exposition;
use opus_ipc::message::{Step, WorkReport};

use crate::page::metrics::APPS_MAX;

/// Upper bounds of the buckets, in milliseconds. One more bucket holds all slower requests.
const BOUNDS_MS: [f64; 12] = [
    1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1_000.0, 2_000.0, 5_000.0,
];
const LATENCY: &str = "opus_service_latency_seconds";

/// Totals of all reports since the start, for at most [`APPS_MAX`] applications. Overflow: further
/// applications are not counted.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestCounts(BTreeMap<OverlayId, AppCounts>);

#[derive(Clone, Debug, Default)]
struct AppCounts {
    served: u64,
    in_time: u64,
    /// Number of requests in each bucket.
    buckets: [u64; BOUNDS_MS.len() + 1],
}

impl RequestCounts {
    pub(super) fn record(&mut self, app: OverlayId, report: &WorkReport) {
        if self.0.len() >= APPS_MAX && !self.0.contains_key(&app) {
            return;
        }
        let counts = self.0.entry(app).or_default();
        counts.served = counts.served.saturating_add(report.served);
        counts.in_time = counts.in_time.saturating_add(report.in_time);
        for &Step(within_ms, answers) in report.hist.iter().flatten() {
            let bucket = BOUNDS_MS.partition_point(|&bound| bound < within_ms);
            counts.buckets[bucket] = counts.buckets[bucket].saturating_add(answers);
        }
    }

    /// The applications with counts, in ascending order.
    pub(super) fn apps(&self) -> Vec<OverlayId> {
        self.0.keys().copied().collect()
    }

    /// Appends the counts as `OpenMetrics` text. `names` are in the order of [`Self::apps`].
    pub(super) fn write(&self, names: &[String], text: &mut Exposition) {
        type Counter = (&'static str, &'static str, fn(&AppCounts) -> u64);
        const COUNTERS: [Counter; 2] = [
            ("requests", "Requests that local programs answered.", |it| {
                it.served
            }),
            (
                "requests_in_time",
                "Requests that local programs answered in time.",
                |it| it.in_time,
            ),
        ];
        let apps = || names.iter().zip(self.0.values());
        for (name, help, count) in COUNTERS {
            text.counter(&format!("opus_service_{name}"), help);
            for (app, counts) in apps() {
                text.sample(&[("app", app)], count(counts));
            }
        }

        text.histogram(LATENCY, "Request latency, as reported by programs.");
        for (app, counts) in apps() {
            let bounds = BOUNDS_MS.iter().map(|bound| format!("{:?}", bound / 1e3));
            let mut sum = 0_u64;
            for (bound, answers) in bounds.chain(["+Inf".to_owned()]).zip(counts.buckets) {
                sum = sum.saturating_add(answers);
                text.sample(&[("app", app), ("le", &bound)], sum);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(buckets: &[(f64, u64)]) -> WorkReport {
        let answers = buckets.iter().map(|(_, answers)| answers).sum();
        WorkReport {
            period_ms: 1_000,
            served: answers,
            in_time: answers / 2,
            hist: Some(buckets.iter().map(|&(ms, n)| Step(ms, n)).collect()),
            load: None,
        }
    }

    #[test]
    fn latencies_add_up_across_different_buckets() {
        let mut served = RequestCounts::default();
        served.record(OverlayId(7), &report(&[(3.0, 10), (1_000.0, 2)]));
        served.record(OverlayId(7), &report(&[(5.0, 4), (9e9, 4)]));
        let mut text = Exposition::default();
        served.write(&["kv.abc".to_owned()], &mut text);
        let text = text.finish();
        for wanted in [
            "opus_service_requests_total{app=\"kv.abc\"} 20\n",
            "opus_service_requests_in_time_total{app=\"kv.abc\"} 10\n",
            "opus_service_latency_seconds_bucket{app=\"kv.abc\",le=\"0.002\"} 0\n",
            "opus_service_latency_seconds_bucket{app=\"kv.abc\",le=\"0.005\"} 14\n",
            "opus_service_latency_seconds_bucket{app=\"kv.abc\",le=\"1.0\"} 16\n",
            "opus_service_latency_seconds_bucket{app=\"kv.abc\",le=\"+Inf\"} 20\n",
        ] {
            assert!(text.contains(wanted), "{wanted}: {text}");
        }
    }

    #[test]
    fn applications_beyond_the_limit_are_not_counted() {
        let mut served = RequestCounts::default();
        for app in 0..100 {
            served.record(OverlayId(app), &report(&[(1.0, u64::MAX)]));
            served.record(OverlayId(app), &report(&[(1.0, u64::MAX)]));
        }
        assert_eq!(served.apps().len(), APPS_MAX);
    }
}
