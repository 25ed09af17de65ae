//! Keeps a running node within the limits that its owner has set.
//!
//! The [`Limiter`] follows the configuration. It passes the rates to the meter, records the month's
//! traffic on disk before it is used, and measures the resident memory. Once a second it sends the
//! remaining allowance to the node's loop. [`opus_config::state`] enforces `limits.disk`.

mod memory;
mod month;
mod record;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use opus_config::{
    Config, Limits, keys, settings::Settings, state::StateDir, units, wall_clock::since_1970,
};
use opus_ipc::message::{Check, NodeLimits, Resources, TrafficLine};
use opus_site::{Lending, Restraint};
use opus_swarm::meter::{Direction, Meter, RateLimit};
use opus_transport::traffic::Admission;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use self::{month::BudgetStage, record::Record};
use crate::{
    runtime::{Handle, Level, Permits},
    specs::Specs,
    sys,
};

pub use self::memory::share_for_buffers;

/// Interval at which the loop learns the state of the limits.
const INTERVAL: Duration = Duration::from_secs(1);
/// Memory of a stalled client of a gateway: the first window of its channel, and a buffer.
const CLIENT_BYTES: u64 = (32 + 8) << 10;

/// Enforces the limits on traffic and memory. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Limiter(Arc<LimiterState>);

#[derive(Debug)]
struct LimiterState {
    settings: Settings,
    handle: Handle,
    dir: StateDir,
    record: Record,
    started_s: u64,
    closed: CancellationToken,
    /// The state that the loop and the log last learned.
    reported: Mutex<(BudgetStage, Restraint)>,
}

impl Limiter {
    /// Reads the month's record and puts the limits in force. Call it before the node runs, and
    /// end it with [`Limiter::close`].
    pub fn start(settings: Settings, handle: Handle, dir: StateDir, specs: Specs) -> Self {
        let meter = handle.traffic().meter().clone();
        let limiter = Self(Arc::new(LimiterState {
            record: Record::load(dir.clone(), meter, handle.event_log()),
            settings,
            handle,
            dir,
            started_s: since_1970().as_secs(),
            closed: CancellationToken::new(),
            reported: Mutex::new((BudgetStage::Open, Restraint::None)),
        }));
        limiter.apply(&specs);
        opus_transport::task::spawn(limiter.clone().run(specs));
        limiter
    }

    /// Follows the configuration and the use of the limits, until the limiter is closed.
    async fn run(self, specs: Specs) {
        let settings = &self.0.settings;
        let follow = async {
            let mut changes = settings.watch();
            let mut ticks = interval(INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while self.collect().await {
                self.apply(&specs);
                tokio::select! {
                    _ = ticks.tick() => {}
                    Ok(()) = changes.changed() => {}
                    // A fast link can pass a whole stage of a small budget between two ticks.
                    () = self.0.record.saved() => {}
                }
            }
        };
        tokio::select! {
            () = follow => {}
            () = self.0.closed.cancelled() => {}
            () = self.0.record.keep(settings) => {}
        }
    }

    /// Stops, and records the exact traffic of the month.
    pub async fn close(&self) {
        self.0.closed.cancel();
        self.collect().await;
        self.0.record.close().await;
    }

    /// The limits in force.
    pub fn limits(&self) -> NodeLimits {
        let limits = self.0.settings.current().limits;
        let finite = |bytes: u64| (bytes < u64::MAX).then_some(bytes);
        NodeLimits {
            up: limits.up_bits_per_s,
            down: limits.down_bits_per_s,
            month: limits.month_bytes,
            memory: finite(limits.memory_bytes),
            disk: finite(limits.disk_bytes),
        }
    }

    /// Bytes that count against `limits.month` so far.
    pub fn month_bytes(&self) -> u64 {
        self.0.record.read(|months| months.current().bytes)
    }

    /// Use of memory and disk, and the outlook for the month.
    pub fn resources(&self) -> Resources {
        let limits = self.0.settings.current().limits;
        let now_s = since_1970().as_secs();
        let (month_ends_s, month_runs_out_s) = self.0.record.read(|months| {
            let month = months.current();
            let runs_out = limits
                .month_bytes
                .and_then(|it| month.runs_out_s(it, now_s));
            (month.ends_s(), runs_out)
        });
        let defaults = limits.from_profile;
        let exempt = [
            ("up", defaults.up),
            ("down", defaults.down),
            ("month", defaults.month),
        ];
        let exempt = exempt.into_iter().filter(|(_, exempts)| *exempts);
        Resources {
            memory: sys::resident_bytes().unwrap_or(0),
            disk: self.0.dir.used_bytes(),
            disk_reserved: Some(self.0.dir.reserved_bytes()).filter(|&bytes| bytes > 0),
            started_s: self.0.started_s,
            month_ends_s,
            month_runs_out_s,
            local_exempt: exempt.map(|(name, _)| name.to_owned()).collect(),
        }
    }

    /// The payload of the recorded months, by application. `to` is left 0.
    pub async fn months(&self) -> Vec<TrafficLine> {
        self.collect().await;
        self.0.record.read(month::Months::lines)
    }

    /// The checks `month` and `memory` of `doctor`.
    pub fn checks(&self) -> [Check; 2] {
        let config = self.0.settings.current();
        let memory = memory::finding(self.reported().1, config.limits.memory_bytes);
        let stage = self.stage(&config.limits);
        let month = self.month_finding(stage, &config.limits);
        let month = month.filter(|_| stage >= BudgetStage::Membership);
        let unsaved = || {
            let cause = format!("{}; a crash would lose traffic", self.0.record.failure()?);
            Some((cause, "make the data directory writable".to_owned()))
        };
        let check = |name: &str, finding: Option<(String, String)>| {
            let (cause, fix) = finding.unzip();
            Check {
                name: name.to_owned(),
                ok: cause.is_none(),
                cause,
                fix,
            }
        };
        [
            check("month", month.or_else(unsaved)),
            check("memory", memory),
        ]
    }

    /// Moves the applications' payload to the month's record. Returns whether the node still runs.
    async fn collect(&self) -> bool {
        let payload = self.0.handle.ask(crate::runtime::Core::take_payload).await;
        payload.map(|apps| self.0.record.add_apps(&apps)).is_ok()
    }

    fn apply(&self, specs: &Specs) {
        let config = self.0.settings.current();
        let (limits, traffic) = (&config.limits, self.0.handle.traffic());
        set_rates(traffic.meter(), limits);
        self.0.record.limit(limits);
        let (stage, memory) = self.report(limits);
        traffic.set_offline(stage == BudgetStage::Offline);
        traffic.set_admission(admission(limits, stage, memory));
        let permits = permits(&config, specs, stage, memory);
        self.0.handle.order(move |core| core.apply_limits(permits));
    }

    /// Measures month and memory, and logs each change of their state.
    fn report(&self, limits: &Limits) -> (BudgetStage, Restraint) {
        let mut reported = self.reported();
        let (stage_before, memory_before) = *reported;
        let stage = self.stage(limits);
        let resident = sys::resident_bytes().unwrap_or(0);
        let memory = memory::restraint(resident, limits.memory_bytes, memory_before);
        *reported = (stage, memory);
        let log = |key: &str, finding: Option<(String, String)>| {
            let (level, msg) = match finding {
                Some((cause, fix)) => (Level::Warn, format!("{cause}; {fix}")),
                None => (Level::Info, format!("{key} no longer restricts the node")),
            };
            self.0.handle.event_log().record(level, "limit", msg);
        };
        if stage != stage_before {
            log(keys::LIMITS_MONTH.name, self.month_finding(stage, limits));
        }
        if memory != memory_before {
            log(
                keys::LIMITS_MEMORY.name,
                memory::finding(memory, limits.memory_bytes),
            );
        }
        (stage, memory)
    }

    fn stage(&self, limits: &Limits) -> BudgetStage {
        let limit = limits.month_bytes;
        limit.map_or(BudgetStage::Open, |limit| {
            BudgetStage::of(self.month_bytes(), limit)
        })
    }

    /// Cause and remedy of a month that restricts the node.
    fn month_finding(&self, stage: BudgetStage, limits: &Limits) -> Option<(String, String)> {
        let (used, effect) = match stage {
            BudgetStage::Open => return None,
            BudgetStage::NoNewWork => ("90 % used", "accepts no new work for others"),
            BudgetStage::Shed => ("95 % used", "ends its work for others"),
            BudgetStage::Membership => ("nearly used up", "stops the traffic of programs"),
            BudgetStage::Offline => ("used up", "is disconnected"),
        };
        let limit = units::show_size(limits.month_bytes?);
        let until = self.0.record.read(|months| months.current().ends_on());
        Some((
            format!("limits.month of {limit} is {used}: the node {effect} until {until} (UTC)"),
            "to allow more: opus-node limit --month SIZE".to_owned(),
        ))
    }

    fn reported(&self) -> MutexGuard<'_, (BudgetStage, Restraint)> {
        let reported = self.0.reported.lock();
        reported.unwrap_or_else(PoisonError::into_inner)
    }
}

/// Bytes that a peer may send ahead on one substream; `None` without a limit. A sender can exceed a
/// limit by this much, so it is a quarter of a second of `limits.down`, and 1 % of `limits.month`.
pub fn receive_window(limits: &Limits) -> Option<u64> {
    let down = limits.down_bits_per_s.filter(|_| !limits.from_profile.down);
    let down = down.map(|bits| bits / 8 / 4);
    down.into_iter()
        .chain(limits.month_bytes.map(|bytes| bytes / 100))
        .min()
}

/// Puts `limits.up` and `limits.down` in force.
pub fn set_rates(meter: &Meter, limits: &Limits) {
    let rate = |bits_per_s: Option<u64>, is_default| {
        bits_per_s.map(|bits_per_s| RateLimit {
            bytes_per_s: bits_per_s / 8,
            is_default,
        })
    };
    let up = rate(limits.up_bits_per_s, limits.from_profile.up);
    let down = rate(limits.down_bits_per_s, limits.from_profile.down);
    meter.set_rate(Direction::Up, up);
    meter.set_rate(Direction::Down, down);
}

fn admission(limits: &Limits, stage: BudgetStage, memory: Restraint) -> Admission {
    let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    // Many clients may send at once, so each gets a small part of the window.
    let buffer = || receive_window(limits).map_or(u64::MAX, |bytes| bytes / 16);
    Admission {
        is_open: stage < BudgetStage::Membership,
        clients_max: if memory == Restraint::None {
            size(limits.memory_bytes / 3 / CLIENT_BYTES).max(1)
        } else {
            0
        },
        window_growth: share_for_buffers(limits.memory_bytes),
        receive_buffer: (limits.owner_limits_traffic())
            .then(|| size(buffer().clamp(8 << 10, 1 << 20))),
    }
}

fn permits(config: &Config, specs: &Specs, stage: BudgetStage, memory: Restraint) -> Permits {
    let owners = config.carry.owners.clone();
    let ring_bytes = share_for_buffers(config.limits.memory_bytes);
    Permits {
        lending: Lending {
            carry: config.carry.policy,
            owners: owners.unwrap_or_else(|| specs.local_owners()),
            restraint: stage.restraint().max(memory),
            ..Lending::default()
        },
        accepts_connections: memory == Restraint::None,
        programs_may_send: stage < BudgetStage::Membership,
        ring_bytes: if memory == Restraint::Shed {
            ring_bytes / 4
        } else {
            ring_bytes
        },
    }
}
