//! The file `traffic`: the month's bytes, recorded before they are used.
//!
//! The meter lets traffic pass only up to the recorded count, so after a crash the count is too
//! high by at most one step, and never too low. A clean exit records the exact count.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use opus_config::{
    Limits,
    settings::Settings,
    state::{FileKind, Loaded, StateDir},
    wall_clock::since_1970,
};
use opus_swarm::meter::{Meter, MonthBudget};
use opus_transport::traffic::AppTable;
use tokio::{sync::Notify, time::sleep};
use web_time::Instant;

use super::month::{BudgetStage, Months};
use crate::runtime::{EventLog, Level};

/// The payload is [`Months`] as JSON.
const KIND: FileKind = FileKind {
    name: "traffic",
    tag: *b"TRAF",
    version: 1,
    bytes_max: 64 << 10,
};
/// Smallest step under a limit: with less, the disk would bound the node's rate.
const STEP_BYTES_MIN: u64 = 64 << 10;
/// Step without a limit. No traffic waits for the disk then.
const STEP_BYTES_UNLIMITED: u64 = 1 << 20;
/// Interval of the checks whether the file is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// While applications keep sending, their rows are written at this interval: flash memory wears.
const APPS_INTERVAL: Duration = Duration::from_secs(30);

/// The month's traffic and its file.
#[derive(Debug)]
pub(super) struct Record {
    /// `None`: a newer node wrote the file, and it must not be replaced.
    dir: Option<StateDir>,
    meter: Meter,
    state: Mutex<RecordState>,
    /// Held during a write, which outlives the task that started it.
    writing: Arc<tokio::sync::Mutex<()>>,
    saved: Notify,
}

#[derive(Debug)]
struct RecordState {
    months: Months,
    /// The meter's count that `months` includes.
    metered: u64,
    /// The instant up to which `months` includes the running time.
    timed: Instant,
    /// The month's bytes in the file.
    recorded: u64,
    /// The month's bytes at the last write, and its time.
    last_write: (u64, Instant),
    /// When the rows of applications last changed, if the file lacks that change.
    apps_changed: Option<Instant>,
    /// Why the file could not be written.
    failure: Option<String>,
}

impl Record {
    /// Reads the file. If it is lost, the month starts at zero, and an event reports that.
    pub(super) fn load(dir: StateDir, meter: Meter, tellers: &EventLog) -> Self {
        let warn = |msg: String| tellers.record(Level::Warn, "limit", msg);
        let (payload, failure) = match dir.load(&KIND) {
            Ok(Loaded::Absent) => (None, None),
            Ok(Loaded::Good(payload)) => (Some(payload), None),
            Ok(Loaded::Recovered { payload, aside, .. }) => {
                let aside = aside.display();
                warn(format!(
                    "the month's traffic may be too low: {aside} was corrupt"
                ));
                (payload, None)
            }
            Ok(Loaded::Newer(version)) => {
                let why = format!("the file traffic has version {version}, from a newer node");
                (None, Some(why))
            }
            Err(error) => {
                warn(format!("the month's traffic starts at zero: {error}"));
                (None, None)
            }
        };
        let months = payload.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let months = months.unwrap_or_else(|| Months::new(since_1970().as_secs()));
        let (bytes, now) = (months.current().bytes, Instant::now());
        Self {
            dir: failure.is_none().then_some(dir),
            state: Mutex::new(RecordState {
                months,
                metered: meter.totals().month,
                timed: now,
                recorded: bytes,
                last_write: (bytes, now),
                apps_changed: None,
                failure,
            }),
            meter,
            writing: Arc::default(),
            saved: Notify::new(),
        }
    }

    /// Writes the file whenever it is due. Never ends.
    pub(super) async fn keep(&self, settings: &Settings) {
        let mut changes = settings.watch();
        loop {
            let limits = changes.borrow_and_update().limits;
            let step = self.state().step(limits.month_bytes);
            if self.state().is_due(step) {
                self.write(step).await;
                self.limit(&settings.current().limits);
                self.saved.notify_one();
            }
            // Without a limit, the step covers the time until the next check.
            let alarm = limits.month_bytes.map_or(u64::MAX, |_| {
                let state = self.state();
                state.metered_at(state.recorded.saturating_sub(step / 2))
            });
            tokio::select! {
                () = sleep(CHECK_INTERVAL) => {}
                () = self.meter.month_reaches(alarm) => {}
                Ok(()) = changes.changed() => {}
            }
        }
    }

    /// Waits until [`Record::keep`] has written the file.
    pub(super) async fn saved(&self) {
        self.saved.notified().await;
    }

    /// Writes the exact count.
    pub(super) async fn close(&self) {
        self.write(0).await;
    }

    /// Passes the month's remaining budget to the meter.
    pub(super) fn limit(&self, limits: &Limits) {
        let state = self.state();
        let budget = |limit| MonthBudget {
            recorded: state.metered_at(state.recorded),
            programs: state.metered_at(BudgetStage::Membership.begins(limit)),
            membership: state.metered_at(BudgetStage::Offline.begins(limit)),
            exempts_local: limits.from_profile.month,
        };
        let budget = limits.month_bytes.map(budget);
        self.meter.set_month(budget.unwrap_or_default());
    }

    /// Adds the payload of applications to the current month.
    pub(super) fn add_apps<const MAX: usize>(&self, apps: &AppTable<MAX>) {
        let mut state = self.state();
        for (app, bytes) in apps.rows() {
            state.months.current_mut().apps.add(app, bytes);
            state.apps_changed = Some(Instant::now());
        }
    }

    /// Reads the months, up to date.
    pub(super) fn read<T>(&self, read: impl FnOnce(&Months) -> T) -> T {
        read(&self.state().months)
    }

    /// Why the file could not be written at the last attempt.
    pub(super) fn failure(&self) -> Option<String> {
        self.state().failure.clone()
    }

    /// Records `ahead` more bytes than are used. After a failure the node continues, and counts in
    /// memory: a broken disk must not cut it off.
    async fn write(&self, ahead: u64) {
        let writing = Arc::clone(&self.writing).lock_owned().await;
        let mut months = {
            let mut state = self.state();
            state.apps_changed = None;
            state.last_write = (state.months.current().bytes, Instant::now());
            state.months.clone()
        };
        let month = months.current_mut();
        month.bytes = month.bytes.saturating_add(ahead);
        let (recorded, ends_s) = (month.bytes, month.ends_s());
        if let Some(dir) = self.dir.clone() {
            let save = move || {
                let payload = serde_json::to_vec(&months).expect("all keys are text");
                let saved = dir.save(&KIND, &payload);
                drop(writing);
                saved.err().map(|error| error.to_string())
            };
            let failure = tokio::task::spawn_blocking(save).await;
            self.state().failure = failure.unwrap_or_else(|error| Some(error.to_string()));
        }
        let mut state = self.state();
        if state.months.current().ends_s() == ends_s {
            state.recorded = recorded;
        }
    }

    /// The state, with the meter's latest bytes and the current month.
    fn state(&self) -> MutexGuard<'_, RecordState> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let metered = self.meter.totals().month;
        let bytes = metered - std::mem::replace(&mut state.metered, metered);
        let seconds = state.timed.elapsed().as_secs();
        state.timed += Duration::from_secs(seconds);
        let month = state.months.current_mut();
        month.bytes = month.bytes.saturating_add(bytes);
        month.running_s = month.running_s.saturating_add(seconds);
        if state.months.turn(since_1970().as_secs()) {
            (state.recorded, state.last_write.0) = (0, 0);
        }
        state
    }
}

impl RecordState {
    /// Bytes to record ahead: a thousandth of the limit. Without one, four seconds of traffic.
    fn step(&self, limit: Option<u64>) -> u64 {
        if let Some(limit) = limit {
            return (limit / 1_000).max(STEP_BYTES_MIN);
        }
        let (bytes, at) = self.last_write;
        let used = self.months.current().bytes.saturating_sub(bytes);
        let per_s = used / at.elapsed().as_secs().max(1);
        per_s.saturating_mul(4).max(STEP_BYTES_UNLIMITED)
    }

    fn is_due(&self, step: u64) -> bool {
        let ahead = self.recorded.saturating_sub(self.months.current().bytes);
        let since_write = self.last_write.1.elapsed();
        let apps_are_due = self.apps_changed.is_some_and(|changed| {
            changed.elapsed() > CHECK_INTERVAL * 3 / 2 || since_write >= APPS_INTERVAL
        });
        let retries = self.failure.is_some() && since_write >= 2 * CHECK_INTERVAL;
        // Far ahead: the limit was lowered, and a crash would now cost too much of it.
        ahead <= step / 2 || ahead / 4 > step || apps_are_due || retries
    }

    /// The meter's count at which the month will have used `bytes`.
    fn metered_at(&self, bytes: u64) -> u64 {
        let left = bytes.saturating_sub(self.months.current().bytes);
        self.metered.saturating_add(left)
    }
}
