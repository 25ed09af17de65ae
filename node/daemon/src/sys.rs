//! Platform code: the machine's name, and its service manager.

#[cfg_attr(target_os = "linux", path = "sys/systemd.rs")]
#[cfg_attr(not(target_os = "linux"), path = "sys/no_systemd.rs")]
pub(crate) mod service;

use std::{fs, io};

pub(crate) use rustix::io::Errno;

/// The machine's name, without its domain. Empty if the system does not tell.
pub(crate) fn host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").or_else(|_| {
        let printed = std::process::Command::new("hostname").output()?.stdout;
        Ok::<_, io::Error>(String::from_utf8_lossy(&printed).into_owned())
    });
    let name = name.unwrap_or_default();
    name.trim().split('.').next().unwrap_or_default().to_owned()
}
