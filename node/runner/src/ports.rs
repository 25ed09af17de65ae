//! The listener of a service. The node opens it and passes it on, so that a component needs no
//! right to open ports. A native program may instead listen on one port of its own, `$PORT`.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
};

use opus_runtime::tunnel::Listeners;

/// Maximum clients that wait for a process. Overflow: their kernels retry.
const BACKLOG: i32 = 4_096;

/// Listens on the first free port of a range, on loopback or on all interfaces. A range that starts
/// at 0 means any free port.
pub(super) fn open((first, last): (u16, u16), loopback: bool) -> io::Result<TcpListener> {
    let mut ips: Vec<IpAddr> = vec![Ipv4Addr::LOCALHOST.into()];
    if !loopback {
        // IPv4 is the fallback for systems without IPv6.
        ips = vec![Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()];
    }
    let mut failed = io::Error::from(io::ErrorKind::AddrInUse);
    for port in first..=last.max(first) {
        for &ip in &ips {
            match TcpListener::bind((ip, port)) {
                Ok(listener) => {
                    socket2::SockRef::from(&listener).listen(BACKLOG)?;
                    return Ok(listener);
                }
                Err(error) => failed = error,
            }
        }
    }
    Err(failed)
}

/// Chooses `$PORT` for the service with the `passed` port. Those count up from the start of the
/// range, so this one counts down from its end. If it is taken, any free port serves.
pub(super) fn spare((first, last): (u16, u16), passed: u16) -> io::Result<u16> {
    let port = last.saturating_sub(passed.saturating_sub(first));
    let port = if first > 0 && port > passed { port } else { 0 };
    let listener = open((port, port), false).or_else(|_| open((0, 0), false))?;
    Ok(listener.local_addr()?.port())
}

/// The TCP addresses at which the process `pid` listens.
pub(super) async fn of_process(pid: i32) -> Vec<SocketAddr> {
    let all = Listeners::read(false).await;
    all.map_or_default(|all| all.of_process(pid))
}

/// Closes each incoming connection until dropped.
pub(super) async fn reject_clients(port: Option<&TcpListener>) {
    let listen = |port: &TcpListener| {
        port.set_nonblocking(true)?;
        tokio::net::TcpListener::from_std(port.try_clone()?)
    };
    if let Some(Ok(listener)) = port.map(listen) {
        while listener.accept().await.is_ok() {}
    }
    std::future::pending::<()>().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fails_when_the_range_is_exhausted() {
        let any = open((0, 0), true).unwrap();
        assert!(any.local_addr().unwrap().ip().is_loopback());
        let port = any.local_addr().unwrap().port();
        assert!(open((port, port), true).is_err());
        drop(any);
        let again = open((port, port), true).unwrap();
        assert_eq!(again.local_addr().unwrap().port(), port);
    }

    #[test]
    fn listens_on_all_interfaces_without_loopback() {
        let listener = open((0, 0), false).unwrap();
        assert!(listener.local_addr().unwrap().ip().is_unspecified());
    }
}
