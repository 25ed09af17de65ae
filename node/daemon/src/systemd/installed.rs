//! The files that an installation of the system service leaves.

use std::path::Path;

use opus_runner::service::UNIT;

use crate::sys::service::is_booted;

/// Directory of the administrator's units.
pub const SYSTEM_UNITS: &str = "/etc/systemd/system";

/// The drop-in that adjusts the package's unit.
pub const DROP_IN: &str = "opus-node.service.d/memory.conf";

/// Part of the first line of every unit that this program writes.
pub const MARK: &str = "`opus-node service install`";

/// Whether the system service is this machine's node, whether it runs or not.
///
/// The package's unit counts once it is enabled. An administrator's own unit does not count, since
/// it may start the same node as a bare `run`.
pub fn is_installed() -> bool {
    let units = Path::new(SYSTEM_UNITS);
    let has_unit = match opus_text::file::read_document(&units.join(UNIT)) {
        Ok(unit) => unit.contains(MARK),
        Err(_) => {
            units.join(DROP_IN).exists()
                || units.join("multi-user.target.wants").join(UNIT).exists()
        }
    };
    has_unit && is_booted()
}
