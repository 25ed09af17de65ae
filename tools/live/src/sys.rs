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

/// Sends with BBR if the kernel permits it. At 1 % loss, CUBIC carries less than an HD stream.
#[cfg_attr(
    not(target_os = "linux"),
    expect(unused_variables, reason = "no such option")
)]
pub(crate) fn prefer_bbr(stream: &tokio::net::TcpStream) {
    #[cfg(target_os = "linux")]
    if let Err(error) = socket2::SockRef::from(stream).set_tcp_congestion(b"bbr") {
        static REPORTED: std::sync::Once = std::sync::Once::new();
        REPORTED.call_once(|| {
            tracing::info!(
                %error,
                "viewers on lossy lines may stall; \
                 run `modprobe tcp_bbr`, and add bbr to net.ipv4.tcp_allowed_congestion_control"
            );
        });
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use socket2::SockRef;
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn socket_has_bbr_exactly_if_the_kernel_permits_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let options = SockRef::from(&stream);
        let is_permitted = SockRef::from(&listener).set_tcp_congestion(b"bbr").is_ok();
        options.set_tcp_congestion(b"reno").unwrap();

        super::prefer_bbr(&stream);

        assert_eq!(
            options.tcp_congestion().unwrap().starts_with(b"bbr"),
            is_permitted
        );
    }
}
