//! The node as a service of systemd: its unit, its notifications, and its memory ceiling.

mod installed;
mod notify;
mod unit;

use opus_api::service::checks::{bad, good};
use opus_config::{Config, HostingScope, RunPolicy};
use opus_ipc::message::Check;
use opus_runner::service::memory_ceiling;
pub use opus_runner::service::{Scope, UNIT};
use opus_runner::{COMPILER_SLOTS, MEMORY_PER_SLOT};

pub use self::{
    installed::{DROP_IN, MARK, SYSTEM_UNITS, is_installed},
    notify::Notifier,
    unit::{REACH_UNIT, SYSUSERS, Unit, UnitError, reach_unit},
};
pub use crate::sys::service::is_booted;

/// Memory that the node and all its components may use, bytes. They share the unit's ceiling.
pub fn memory_bytes(config: &Config) -> u64 {
    let slots = match config.apps.run {
        // As many processes may run without a lease as with one.
        _ if config.apps.hosting != HostingScope::None => {
            2 * u64::from(config.market.slots) + u64::from(COMPILER_SLOTS)
        }
        RunPolicy::Approved => u64::from(config.market.slots),
        RunPolicy::Relay | RunPolicy::Off => 0,
    };
    let components = slots * MEMORY_PER_SLOT;
    config.limits.memory_bytes.saturating_add(components)
}

/// The check of `doctor` that systemd allows the service as much memory as its settings do.
pub(crate) fn memory_check(config: &Config) -> Option<Check> {
    let ceiling = memory_ceiling()?;
    let needed = memory_bytes(config);
    if ceiling.bytes >= needed {
        return Some(good("service"));
    }
    let cause = format!(
        "systemd kills the node at {} MiB (MemoryMax), which is less than limits.memory and \
         components (apps.run, hosting) allow",
        ceiling.bytes >> 20
    );
    let fix = match ceiling.scope {
        Scope::System => "sudo opus-node service install",
        Scope::User => "opus-node service install --user",
    };
    Some(bad("service", cause, fix.to_owned()))
}
