//! Signals and socket options that depend on the operating system.

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// Makes a write beyond `ulimit -f` fail. By default, it kills the process.
pub(crate) fn survive_file_size_limit() {
    // The handler stays installed.
    drop(signal(SignalKind::from_raw(Signal::XFSZ.as_raw())));
}

/// Limits the bytes that the kernel holds unsent. Only Linux can.
#[cfg_attr(
    not(target_os = "linux"),
    expect(unused_variables, reason = "no such option")
)]
pub(crate) fn limit_unsent(socket: &socket2::Socket, bytes: u32) -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    socket.set_tcp_notsent_lowat(bytes)?;
    Ok(())
}
