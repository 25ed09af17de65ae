//! A replica's recent request rate and latency, computed from its totals.

use std::time::Duration;

use opus_core::Time;
use opus_fetch::HolderState;
use opus_ipc::message::ContentReport;

/// The period of a replica's rates. It counts as stopped after this time without a report.
pub(super) const SAMPLE_TIME: Duration = Duration::from_secs(2);

/// The totals at both ends of the last complete period.
#[derive(Default)]
pub(super) struct LoadSamples {
    begin: TotalsSample,
    end: TotalsSample,
}

#[derive(Default)]
struct TotalsSample {
    at: Time,
    totals: ContentReport,
}

impl LoadSamples {
    /// Completes the current period if its time is over.
    pub(super) fn sample(&mut self, now: Time, totals: &ContentReport) {
        if now - self.end.at >= SAMPLE_TIME {
            let totals = totals.clone();
            self.begin = std::mem::replace(&mut self.end, TotalsSample { at: now, totals });
        }
    }

    /// A state in which only the figures of requests are set.
    pub(super) fn figures(&self) -> HolderState {
        let (old, new) = (&self.begin.totals, &self.end.totals);
        let requests = new.requests.saturating_sub(old.requests);
        let period_us = self.end.at.as_micros() - self.begin.at.as_micros();
        HolderState {
            rate: requests.saturating_mul(60_000_000) / period_us.max(1),
            latency_us: new.latency_us.saturating_sub(old.latency_us) / requests.max(1),
            requests: new.requests,
            errors: new.errors,
            ..HolderState::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_describe_the_last_complete_period() {
        let mut load = LoadSamples::default();
        for (now_s, requests, latency_us, rate_and_latency) in [
            (1, 5, 100, (0, 0)),
            (2, 10, 500, (300, 50)),
            (3, 20, 600, (300, 50)),
            (5, 30, 700, (400, 10)),
            (7, 30, 700, (0, 0)),
        ] {
            let totals = ContentReport {
                requests,
                latency_us,
                ..ContentReport::default()
            };
            load.sample(Time::from_secs(now_s), &totals);

            let figures = load.figures();
            assert_eq!((figures.rate, figures.latency_us), rate_and_latency);
        }
    }
}
