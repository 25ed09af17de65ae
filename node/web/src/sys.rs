//! Socket options that only Linux has.

use std::time::Duration;

use tokio::net::TcpStream;

/// Ends a connection whose client takes no bytes for `limit`.
#[cfg_attr(
    not(target_os = "linux"),
    expect(unused_variables, reason = "no such option")
)]
pub(crate) fn limit_stall(stream: &TcpStream, limit: Duration) {
    #[cfg(target_os = "linux")]
    if let Ok(limit_ms) = limit.as_millis().try_into() {
        rustix::net::sockopt::set_tcp_user_timeout(stream, limit_ms).ok();
    }
}
