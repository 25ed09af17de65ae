//! Socket options that depend on the operating system.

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
