//! Bytes sent for each application, and the node's recent rates.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{NodeId, Time};
use opus_ipc::message::AppTraffic;
use opus_swarm::meter::Totals;
use serde::{Deserialize, Serialize};

use super::{SendReason, tally::PayloadSums};

/// Period of the rates in `status`. A node counts as a receiver for as long.
const WINDOW: Duration = Duration::from_secs(10);
/// Length and resolution of the history.
const HISTORY: Duration = Duration::from_secs(3_600);
const HISTORY_STEP: Duration = Duration::from_secs(10);
/// Applications that `status` lists.
const APPS_MAX: usize = 256;
/// The row of applications that no longer have their own.
const OVERFLOW: &str = "*";

/// Payload bytes of one application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppBytes {
    /// The latest reason.
    pub why: SendReason,
    /// Bytes for local programs.
    pub own: u64,
    /// Bytes for others.
    pub carried: u64,
    /// Timed frames that were dropped.
    #[serde(skip)]
    pub dropped: u64,
}

/// Rows by application name: at most `MAX`, and the row `*`. Overflow: the row with the fewest
/// bytes is added to `*`, so the sums never fall.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppTable<const MAX: usize>(BTreeMap<String, AppBytes>);

/// Traffic by application since the node started, with samples for the recent rates.
#[derive(Debug, Default)]
pub struct Activity {
    apps: AppTable<APPS_MAX>,
    /// The part of `apps` that the month's record lacks.
    unrecorded: AppTable<APPS_MAX>,
    /// When a node last received payload of an application, within [`WINDOW`].
    receivers: BTreeMap<String, BTreeMap<NodeId, Time>>,
    /// The meter's totals at each second of [`WINDOW`], oldest first.
    samples: VecDeque<(Time, Totals)>,
    /// Payload bytes in and out after each of `samples`, for the applications with any.
    recent: VecDeque<BTreeMap<String, (u64, u64)>>,
    /// The bytes sent and received until each step of [`HISTORY`], oldest first.
    history: VecDeque<(Time, u64, u64)>,
}

/// The mean rates in one step of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PastRates {
    /// Seconds since the step began.
    pub from_s: u64,
    /// Sent, bit/s.
    pub up: u64,
    /// Received, bit/s.
    pub down: u64,
}

impl AppBytes {
    /// No bytes yet.
    pub const fn new(why: SendReason) -> Self {
        Self {
            why,
            own: 0,
            carried: 0,
            dropped: 0,
        }
    }

    fn total(&self) -> u64 {
        self.own.saturating_add(self.carried)
    }

    fn add(&mut self, more: Self) {
        // The reason of a row with bytes stays with these bytes until there are new ones.
        if more.total() > 0 || self.total() == 0 {
            self.why = more.why;
        }
        self.own = self.own.saturating_add(more.own);
        self.carried = self.carried.saturating_add(more.carried);
        self.dropped = self.dropped.saturating_add(more.dropped);
    }
}

impl<const MAX: usize> AppTable<MAX> {
    /// Adds to the row of `app`.
    pub fn add(&mut self, app: &str, more: AppBytes) {
        if let Some(row) = self.0.get_mut(app) {
            return row.add(more);
        }
        let named = self.0.iter().filter(|(name, _)| *name != OVERFLOW);
        if app != OVERFLOW
            && named.clone().count() >= MAX
            && let Some((smallest, _)) = named.min_by_key(|(_, row)| row.total())
            && let Some(row) = self.0.remove(&smallest.clone())
        {
            self.add(OVERFLOW, row);
        }
        self.0.insert(app.to_owned(), more);
    }

    /// The rows, ascending by name.
    pub fn rows(&self) -> impl Iterator<Item = (&str, AppBytes)> {
        self.0.iter().map(|(app, row)| (app.as_str(), *row))
    }
}

impl Activity {
    /// Adds payload that was sent for `app`.
    pub fn add_payload(&mut self, now: Time, app: &str, why: SendReason, sums: &PayloadSums) {
        let bytes = AppBytes {
            own: sums.own,
            carried: sums.carried,
            ..AppBytes::new(why)
        };
        self.apps.add(app, bytes);
        self.unrecorded.add(app, bytes);
        self.add_recent(app, 0, bytes.total());
        let receivers = self.receivers.entry(app.to_owned()).or_default();
        receivers.extend(sums.receivers.iter().map(|node| (*node, now)));
    }

    /// Lists an application in which the node takes part, and adds the frames that it dropped
    /// and the bytes that have arrived.
    pub fn add_participation(&mut self, app: &str, why: SendReason, dropped: u64, arrived: u64) {
        self.add_recent(app, arrived, 0);
        let bytes = AppBytes {
            dropped,
            ..AppBytes::new(why)
        };
        self.apps.add(app, bytes);
    }

    fn add_recent(&mut self, app: &str, arrived: u64, sent: u64) {
        if let Some(second) = self.recent.back_mut().filter(|_| arrived > 0 || sent > 0) {
            let bytes = second.entry(app.to_owned()).or_default();
            *bytes = (bytes.0 + arrived, bytes.1 + sent);
        }
    }

    /// Records the meter's totals. Call it once a second.
    pub fn sample(&mut self, now: Time, totals: Totals) {
        self.samples.push_back((now, totals));
        self.recent.push_back(BTreeMap::new());
        let is_old = |(at, _): &(Time, Totals)| now - *at >= WINDOW;
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
            self.recent.pop_front();
        }
        if self
            .history
            .back()
            .is_none_or(|last| now - last.0 >= HISTORY_STEP)
        {
            self.history.retain(|step| now - step.0 <= HISTORY);
            self.history.push_back((now, totals.sent, totals.received));
        }
        self.receivers.retain(|_, receivers| {
            receivers.retain(|_, at| now - *at < WINDOW);
            !receivers.is_empty()
        });
    }

    /// Takes the payload that was added since the last call.
    pub fn take_unrecorded(&mut self) -> AppTable<APPS_MAX> {
        std::mem::take(&mut self.unrecorded)
    }

    /// Bytes per second by which `counter` has grown to `totals`, over about `period`.
    pub fn rate(
        &self,
        (now, totals): (Time, Totals),
        period: Duration,
        counter: impl Fn(&Totals) -> u64,
    ) -> u64 {
        let start = self.samples.iter().rfind(|(at, _)| now - *at >= period);
        let Some((at, then)) = start.or(self.samples.front()) else {
            return 0;
        };
        per_second(counter(&totals).saturating_sub(counter(then)), now - *at)
    }

    /// Sending and receiving rate over the last 10 s, bit/s.
    pub fn rates(&self, now: Time, totals: Totals) -> (u64, u64) {
        let sent = self.rate((now, totals), WINDOW, |totals| totals.sent);
        let received = self.rate((now, totals), WINDOW, |totals| totals.received);
        (sent.saturating_mul(8), received.saturating_mul(8))
    }

    /// Payload of `app` that arrived and that was sent over the last 10 s, bit/s.
    pub fn app_rates(&self, now: Time, app: &str) -> (u64, u64) {
        let period = self.samples.front().map_or(WINDOW, |(at, _)| now - *at);
        let seconds = self.recent.iter().filter_map(|it| it.get(app));
        let (arrived, sent) = seconds.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        (
            per_second(8 * arrived, period),
            per_second(8 * sent, period),
        )
    }

    /// The rates of the last hour, oldest first.
    pub fn history(&self, now: Time) -> Vec<PastRates> {
        let steps = self.history.iter().zip(self.history.iter().skip(1));
        let rates = steps.map(|(from, to)| PastRates {
            from_s: (now - from.0).as_secs(),
            up: per_second(8 * to.1.saturating_sub(from.1), to.0 - from.0),
            down: per_second(8 * to.2.saturating_sub(from.2), to.0 - from.0),
        });
        rates.collect()
    }

    /// The latest reason of `app`, if it has a row.
    pub fn why(&self, app: &str) -> Option<SendReason> {
        self.apps.0.get(app).map(|row| row.why)
    }

    /// Number of nodes that received payload of `app` within the last 10 s.
    pub fn receivers(&self, app: &str) -> u64 {
        self.receivers.get(app).map_or(0, BTreeMap::len) as u64
    }

    /// The rows of `status`.
    pub fn apps(&self) -> Vec<AppTraffic> {
        let line = |(app, row): (&str, AppBytes)| AppTraffic {
            app: app.to_owned(),
            why: row.why.name().to_owned(),
            own: row.own,
            carried: row.carried,
            to: self.receivers(app),
            dropped: row.dropped,
        };
        self.apps.rows().map(line).collect()
    }
}

fn per_second(amount: u64, period: Duration) -> u64 {
    u64::try_from(u128::from(amount) * 1_000 / period.as_millis().max(1_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_keeps_the_largest_rows_and_the_sum() {
        let mut table = AppTable::<2>::default();
        for (app, carried) in [("a", 900), ("b", 1), ("c", 20), ("d", 300), ("a", 100)] {
            let bytes = AppBytes {
                carried,
                ..AppBytes::new(SendReason::Plan)
            };
            table.add(app, bytes);
        }
        let rows: Vec<_> = table.rows().map(|(app, row)| (app, row.carried)).collect();
        assert_eq!(rows, [("*", 21), ("a", 1_000), ("d", 300)]);
    }

    #[test]
    fn history_covers_an_hour_and_app_rates_ten_seconds() {
        let mut activity = Activity::default();
        let mut totals = Totals::default();
        for second in 0..=7_200 {
            let bytes = if second > 7_195 { 3_000 } else { 1_000 };
            totals.received += bytes;
            activity.add_participation("news", SendReason::Attached, 0, bytes);
            activity.sample(Time::from_secs(second), totals);
        }
        let now = Time::from_secs(7_200);
        assert_eq!(activity.app_rates(now, "news"), (16_000, 0));
        let history = activity.history(now);
        let ends = [history[0], history[359]].map(|it| (it.from_s, it.up, it.down));
        assert_eq!(ends, [(3_600, 0, 8_000), (10, 0, 16_000)]);
    }

    #[test]
    fn rates_and_receivers_cover_the_last_ten_seconds() {
        let mut activity = Activity::default();
        let sums = PayloadSums {
            own: 5,
            receivers: [1, 2].map(NodeId::from_index).into(),
            ..PayloadSums::default()
        };
        activity.add_payload(Time::ZERO, "news", SendReason::Attached, &sums);
        assert_eq!(activity.receivers("news"), 2);
        let mut totals = Totals::default();
        for second in 0..=30 {
            totals.sent += if second > 25 { 2_000 } else { 1_000 };
            activity.sample(Time::from_secs(second), totals);
        }
        assert_eq!(activity.rates(Time::from_secs(30), totals), (8 * 1_500, 0));
        let ended = &activity.apps()[0];
        assert_eq!((ended.own, ended.to), (5, 0));
    }
}
