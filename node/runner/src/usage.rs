//! Measures the memory and the files of a running component.
//!
//! The kernel's limits are coarser than a slot's. The data limit includes the untouched stacks of
//! all permitted threads, and the file size limit applies to each file alone. So the node measures
//! too: rarely while usage is steady, and often after a start and while it grows.

use std::{path::PathBuf, time::Duration};

use opus_swarm::Clock;
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    MEMORY_PER_SLOT, STACK_BYTES, confine,
    directory::{self, ENTRIES_MAX},
};

/// Time between two measurements after a start, and while usage grows.
const ALERT_INTERVAL: Duration = Duration::from_millis(5);

/// Time between two measurements while usage is steady.
const STEADY_INTERVAL: Duration = Duration::from_millis(100);

/// Time after a start or a growth until usage counts as steady.
const ALERT_TIME: Duration = Duration::from_secs(1);

/// Usage counts as growing when it increases by its limit divided by this.
const GROWTH_PARTS: u64 = 64;

/// The pause is at least this many times as long as the measurement, which bounds its cost.
const PAUSE_FACTOR: u32 = 10;

/// The limit that a component exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Excess {
    Memory,
    Files,
}

/// Returns when the process `pid` or its directory `files` exceeds `limits`: slots and disk bytes.
pub(super) async fn exceeded(
    pid: Option<i32>,
    files: PathBuf,
    limits: impl Fn() -> Option<(u32, u64)>,
    clock: Clock,
) -> Excess {
    let (mut grown, mut before) = (clock.now(), [0; 2]);
    loop {
        let Some((slots, disk_max)) = limits() else {
            return std::future::pending().await;
        };
        let slots = u64::from(slots.max(1));
        // The main thread's stack is in addition to the memory of the slots.
        let memory_max = MEMORY_PER_SLOT * slots + STACK_BYTES;
        let files = files.clone();
        let measure = move || {
            let began = clock.now();
            let memory = pid.and_then(confine::memory_bytes).unwrap_or(0);
            let disk = directory::bytes_within(&files, disk_max, ENTRIES_MAX * slots);
            (memory, disk, clock.now() - began)
        };
        let Ok((memory, disk, took)) = spawn_blocking(measure).await else {
            return std::future::pending().await;
        };
        let Some(disk) = disk else {
            return Excess::Files;
        };
        if memory > memory_max {
            return Excess::Memory;
        }
        if memory > before[0] + memory_max / GROWTH_PARTS
            || disk > before[1] + disk_max / GROWTH_PARTS
        {
            (grown, before) = (clock.now(), [memory, disk]);
        }
        before = [before[0].min(memory), before[1].min(disk)];
        let is_steady = clock.now() - grown > ALERT_TIME;
        let pause = if is_steady {
            STEADY_INTERVAL
        } else {
            ALERT_INTERVAL
        };
        sleep(pause.max(took * PAUSE_FACTOR).min(ALERT_TIME)).await;
    }
}

impl Excess {
    /// The cause, for the component's log.
    pub(super) const fn cause(self) -> &'static str {
        match self {
            Self::Memory => "it ended, because it used more memory than its slots allow",
            Self::Files => "its files exceeded the limit of its slots, and were removed",
        }
    }
}
