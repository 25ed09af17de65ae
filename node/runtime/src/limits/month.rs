//! `limits.month` as plain data: the calendar, the bytes used, and the stages of the budget.

use opus_ipc::message::TrafficLine;
use opus_site::Restraint;
use opus_transport::traffic::AppTable;
use serde::{Deserialize, Serialize};
use time::{Date, OffsetDateTime};

const DAY_S: u64 = 86_400;
/// Months that the record keeps, the current one included.
const MONTHS_MAX: usize = 3;
/// Applications with their own row in a month. Three such months fit into 64 KiB.
const APPS_MAX: usize = 96;
/// Running time before a prediction is made, seconds. The start of a node is not typical.
const PREDICTION_AFTER_S: u64 = 10;
/// Bytes that may still arrive after the node has stopped reading: a few transport windows.
const IN_FLIGHT_BYTES: u64 = 2 << 20;

/// The traffic of one calendar month (UTC).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Month {
    /// Start of its first day, seconds since 1970.
    starts_s: u64,
    /// Bytes that count against the limit.
    pub(super) bytes: u64,
    /// Time for which the node has run in this month, seconds.
    pub(super) running_s: u64,
    pub(super) apps: AppTable<APPS_MAX>,
}

/// The current month and the previous months.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Months {
    current: Month,
    /// Oldest first. Overflow: the oldest is dropped.
    earlier: Vec<Month>,
}

/// Stages of the month's budget, by the fraction used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BudgetStage {
    /// Below 90 %.
    Open,
    /// From 90 %: no new work for others.
    NoNewWork,
    /// From 95 %: children are handed over.
    Shed,
    /// From 99 %: the rest keeps the node a member.
    Membership,
    /// Used up.
    Offline,
}

impl BudgetStage {
    /// The stage after `used` bytes of `limit`.
    pub(super) fn of(used: u64, limit: u64) -> Self {
        let stages = [Self::Offline, Self::Membership, Self::Shed, Self::NoNewWork];
        let reached = stages.into_iter().find(|it| used >= it.begins(limit));
        reached.unwrap_or(Self::Open)
    }

    /// The bytes used when this stage begins. The last two stages leave room for bytes that are
    /// already in flight, which under a small limit is more than 1 %.
    pub(super) fn begins(self, limit: u64) -> u64 {
        let in_flight = IN_FLIGHT_BYTES.min(limit / 20);
        let reserve = match self {
            Self::Open => limit,
            Self::NoNewWork => limit / 10,
            Self::Shed => limit / 20,
            Self::Membership => in_flight.max(limit / 100),
            Self::Offline => in_flight * 3 / 4,
        };
        limit - reserve
    }

    pub(super) const fn restraint(self) -> Restraint {
        match self {
            Self::Open => Restraint::None,
            Self::NoNewWork => Restraint::NoNewWork,
            Self::Shed | Self::Membership | Self::Offline => Restraint::Shed,
        }
    }
}

impl Months {
    /// A record that begins at `now_s`, seconds since 1970.
    pub(super) fn new(now_s: u64) -> Self {
        Self {
            current: Month::new(now_s),
            earlier: Vec::new(),
        }
    }

    pub(super) const fn current(&self) -> &Month {
        &self.current
    }

    pub(super) const fn current_mut(&mut self) -> &mut Month {
        &mut self.current
    }

    /// Starts a new month if one is due at `now_s`. Returns whether it did.
    ///
    /// A clock that is set back starts none. A month that a wrong clock has put into the future
    /// ends when the node has run for 31 days.
    pub(super) fn turn(&mut self, now_s: u64) -> bool {
        let is_overdue = now_s < self.current.starts_s && self.current.running_s > 31 * DAY_S;
        if now_s < self.current.ends_s() && !is_overdue {
            return false;
        }
        let ended = std::mem::replace(&mut self.current, Month::new(now_s));
        self.earlier.push(ended);
        let excess = (self.earlier.len() + 1).saturating_sub(MONTHS_MAX);
        self.earlier.drain(..excess);
        true
    }

    /// A line for each month and application, oldest month first.
    pub(super) fn lines(&self) -> Vec<TrafficLine> {
        let months = self.earlier.iter().chain([&self.current]);
        months.flat_map(Month::lines).collect()
    }
}

impl Month {
    fn new(now_s: u64) -> Self {
        let days_in = u64::from(date_of(now_s).day() - 1);
        Self {
            starts_s: (now_s / DAY_S).saturating_sub(days_in) * DAY_S,
            bytes: 0,
            running_s: 0,
            apps: AppTable::default(),
        }
    }

    /// Start of the next month, seconds since 1970.
    pub(super) fn ends_s(&self) -> u64 {
        let first = date_of(self.starts_s);
        let days = u64::from(first.month().length(first.year()));
        self.starts_s.saturating_add(days * DAY_S)
    }

    /// The first day of the next month, as `2027-01-01`.
    pub(super) fn ends_on(&self) -> String {
        date_of(self.ends_s()).to_string()
    }

    /// When `limit` runs out at the mean rate of the running time, if that is within the month.
    pub(super) fn runs_out_s(&self, limit: u64, now_s: u64) -> Option<u64> {
        let left = BudgetStage::Membership
            .begins(limit)
            .saturating_sub(self.bytes);
        if left > 0 && self.running_s < PREDICTION_AFTER_S {
            return None;
        }
        let lasts_s =
            (u128::from(left) * u128::from(self.running_s)).checked_div(self.bytes.into());
        let at = now_s.checked_add(u64::try_from(lasts_s?).ok()?)?;
        (at < self.ends_s()).then_some(at)
    }

    fn lines(&self) -> impl Iterator<Item = TrafficLine> {
        let first = date_of(self.starts_s);
        self.apps.rows().map(move |(app, row)| TrafficLine {
            month: format!("{}-{:02}", first.year(), u8::from(first.month())),
            app: app.to_owned(),
            why: row.why.name().to_owned(),
            own: row.own,
            carried: row.carried,
            to: 0,
        })
    }
}

fn date_of(seconds: u64) -> Date {
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    OffsetDateTime::from_unix_timestamp(seconds).map_or(Date::MAX, OffsetDateTime::date)
}

#[cfg(test)]
mod tests {
    use opus_transport::traffic::{AppBytes, SendReason};

    use super::*;

    /// 2028-02-01 00:00 UTC; that February has 29 days.
    const FEBRUARY: u64 = 1_832_976_000;
    const MARCH: u64 = FEBRUARY + 29 * DAY_S;

    #[test]
    fn month_turns_at_midnight_utc() {
        let mut months = Months::new(FEBRUARY + 10 * DAY_S + 77);
        months.current_mut().bytes = 5;
        assert_eq!(months.current().ends_on(), "2028-03-01");
        assert!(!months.turn(MARCH - 1));
        assert!(months.turn(MARCH));
        assert_eq!((months.current.starts_s, months.current.bytes), (MARCH, 0));
    }

    #[test]
    fn setting_the_clock_back_starts_no_month() {
        let mut months = Months::new(MARCH);
        for now_s in [MARCH - 1, 0, FEBRUARY - 1, FEBRUARY, MARCH + 5] {
            assert!(!months.turn(now_s), "{now_s}");
        }
    }

    #[test]
    fn month_in_the_future_ends_after_31_running_days() {
        let mut months = Months::new(MARCH + 4_000 * DAY_S);
        months.current_mut().running_s = 31 * DAY_S + 1;
        assert!(months.turn(MARCH));
        assert_eq!(months.current().ends_on(), "2028-04-01");
    }

    #[test]
    fn stages_follow_the_share_of_the_limit() {
        let percent = 10_000_000_000;
        let stage = |used| BudgetStage::of(used, 100 * percent);
        assert_eq!(stage(90 * percent - 1), BudgetStage::Open);
        assert_eq!(stage(90 * percent), BudgetStage::NoNewWork);
        assert_eq!(stage(95 * percent), BudgetStage::Shed);
        assert_eq!(stage(99 * percent), BudgetStage::Membership);
        assert_eq!(stage(100 * percent - 1), BudgetStage::Offline);
        assert_eq!(
            BudgetStage::of(9_500_000, 10_000_000),
            BudgetStage::Membership
        );
    }

    #[test]
    fn predicts_the_end_of_the_budget_within_the_month_only() {
        let mut month = Month::new(FEBRUARY);
        (month.bytes, month.running_s) = (33 << 30, 4 * DAY_S);
        let now_s = FEBRUARY + 4 * DAY_S;
        assert_eq!(month.runs_out_s(100 << 30, now_s), Some(now_s + 8 * DAY_S));
        assert_eq!(month.runs_out_s(300 << 30, now_s), None);
    }

    #[test]
    fn fullest_record_fits_its_file() {
        let mut months = Months::new(FEBRUARY);
        for turn in 0..5 {
            months.turn(FEBRUARY + turn * 31 * DAY_S);
            for app in 0..200 {
                let (own, carried) = (u64::MAX, u64::MAX);
                let bytes = AppBytes {
                    own,
                    carried,
                    ..AppBytes::new(SendReason::Attached)
                };
                // A name of 63 characters, a dot and the owner's key.
                let name = format!("{app:0116}");
                months.current_mut().apps.add(&name, bytes);
            }
        }
        let bytes = serde_json::to_vec(&months).unwrap();
        assert!(bytes.len() <= 64 << 10, "{}", bytes.len());
        assert_eq!(serde_json::from_slice::<Months>(&bytes).unwrap(), months);
    }
}
