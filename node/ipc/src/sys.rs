//! Platform code: the local socket, and the identity of its clients.

pub mod bind;
pub mod descriptor;

pub(crate) use std::os::fd::{AsFd, BorrowedFd};
use std::{fs, io, net::TcpListener};

/// Size of `sun_path`.
pub(crate) const SOCKET_PATH_BYTES: usize = if cfg!(target_os = "macos") { 104 } else { 108 };

/// Whether the system maintains `XDG_RUNTIME_DIR`.
pub(crate) const HAS_RUNTIME_DIR: bool = !cfg!(target_os = "macos");

/// The listening socket that a node passes to a service's component as its standard input.
pub fn inherited_listener() -> io::Result<TcpListener> {
    let listener = TcpListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    if listener.local_addr().is_err() {
        return Err(io::Error::other(
            "a service needs a listening socket as standard input",
        ));
    }
    Ok(listener)
}

pub(crate) fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// The kernel's description of a process, with its groups. Only Linux has it.
pub(crate) fn process_status(pid: i32) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/status")).ok()
}
