//! Resolves the hosts of shared servers, and connects to them.

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::select_ok, stream::FuturesUnordered};
use tokio::{net::TcpStream, sync::Semaphore, task::spawn_blocking, time::sleep};

use super::mdns;

/// Delay before the next address is tried in parallel (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Lookups in progress; further ones wait. Each blocks a thread, even after its client has left.
static LOOKUPS: Semaphore = Semaphore::const_new(32);

/// Resolves `host` with the system's resolver. That of a static build lacks mDNS.
pub async fn resolve_host(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }

    let system = ask_system(host, port);
    if !mdns::is_local_name(host) {
        return system.await;
    }

    // A name server may take seconds to deny such a name.
    let multicast = async {
        sleep(ATTEMPT_DELAY).await;
        mdns::resolve(host, port).await
    };
    let (addresses, _) = select_ok([system.boxed(), multicast.boxed()]).await?;
    Ok(addresses)
}

async fn ask_system(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let permit = LOOKUPS.acquire().await;
    let host = host.to_owned();
    let lookup = spawn_blocking(move || {
        let _permit = permit;
        (host, port).to_socket_addrs()
    });
    Ok(lookup.await??.collect())
}

/// Connects to the first of `addresses` that accepts. Has no timeout.
pub async fn connect_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut untried = addresses.iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = None;
    loop {
        attempts.extend(untried.next().copied().map(TcpStream::connect));
        tokio::select! {
            ended = attempts.next() => match ended {
                Some(Ok(socket)) => return Ok(socket),
                Some(Err(error)) => failure = failure.or(Some(error)),
                None => return Err(failure.unwrap_or(io::ErrorKind::AddrNotAvailable.into())),
            },
            () = sleep(ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
}
