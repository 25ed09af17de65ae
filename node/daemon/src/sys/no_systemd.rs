//! Systems without a supported service manager.

pub(crate) fn watchdog_period() -> Option<std::time::Duration> {
    None
}

pub fn is_booted() -> bool {
    false
}

pub(crate) fn notify(_: &str) -> std::io::Result<()> {
    Err(std::io::ErrorKind::Unsupported.into())
}
