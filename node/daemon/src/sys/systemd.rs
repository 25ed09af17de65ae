//! The service manager of Linux.

pub(crate) use sd_notify::watchdog_enabled as watchdog_period;

/// Whether systemd manages this machine.
pub fn is_booted() -> bool {
    sd_notify::booted().unwrap_or(false)
}

/// Sends lines as in `sd_notify(3)`. Blocks while the manager's queue is full.
pub(crate) fn notify(lines: &str) -> std::io::Result<()> {
    sd_notify::notify(&[sd_notify::NotifyState::Custom(lines)])
}
