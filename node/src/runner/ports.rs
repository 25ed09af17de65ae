//! The listener of a service. The node opens it and passes it on, so that a component needs no
//! right to open ports.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener},
};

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
                Ok(listener) => return Ok(listener),
                Err(error) => failed = error,
            }
        }
    }
    Err(failed)
}

/// Closes each incoming connection until dropped.
pub(super) async fn reject_clients(port: Option<&TcpListener>) {
    /// The program that runs next shares the listener, and may expect it to block.
    struct Blocking<'a>(&'a TcpListener);
    impl Drop for Blocking<'_> {
        fn drop(&mut self) {
            drop(self.0.set_nonblocking(false));
        }
    }
    let listen = |port: &TcpListener| {
        port.set_nonblocking(true)?;
        tokio::net::TcpListener::from_std(port.try_clone()?)
    };
    if let Some(port) = port {
        let _blocking = Blocking(port);
        if let Ok(listener) = listen(port) {
            while listener.accept().await.is_ok() {}
        }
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
