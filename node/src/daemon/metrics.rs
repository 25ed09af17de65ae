//! `GET /metrics` on loopback, for a scraper on this machine. Off unless the configuration names an
//! address.
//!
//! Nothing can be changed by it. GET alone is understood; the `Host` must name this machine, so
//! that no page of a browser reads it over a name of its own (DNS rebinding); there is no CORS
//! header. A request has five seconds and 4 KiB, sixteen at a time.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};

use super::ListenError;
use crate::{
    config::{Config, Metrics},
    service::NodeService,
};

/// Longest head of a request.
const HEAD_MAX: usize = 4 << 10;
/// A request is read and answered within this.
const LIMIT: Duration = Duration::from_secs(5);
/// Requests at a time. Overflow: the connection is closed.
const REQUESTS_MAX: usize = 16;
/// After an error of accepting, such as too many open files.
const PAUSE: Duration = Duration::from_millis(200);
/// Given up after so many of these in a row: a minute.
const ERRORS_MAX: u32 = 300;

const TEXT: &str = "text/plain; charset=utf-8";
const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Starts the listener that the configuration asks for. Returns its task and the URL of the page.
///
/// Errors: a configured address cannot be bound.
pub(super) async fn start(
    config: &Config,
    service: &NodeService,
) -> Result<(tokio::task::AbortHandle, Option<String>), ListenError> {
    let Metrics::At(address) = config.metrics else {
        return Ok((tokio::spawn(std::future::ready(())).abort_handle(), None));
    };
    let listener = bind(address).await;
    let listener = listener.map_err(ListenError::of("metrics", address))?;
    Ok((
        tokio::spawn(serve(listener, service.clone())).abort_handle(),
        None,
    ))
}

/// Listens at `address`, which is a loopback one. Errors: it cannot be bound.
pub(super) async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address).await?;
    tracing::info!("metrics at http://{}/metrics", listener.local_addr()?);
    Ok(listener)
}

/// Answers until it is dropped, or nobody can be accepted for a minute.
pub(super) async fn serve(listener: TcpListener, service: NodeService) {
    let places = Arc::new(Semaphore::new(REQUESTS_MAX));
    let mut errors = 0;
    while errors < ERRORS_MAX {
        let Ok((stream, _)) = listener.accept().await else {
            errors += 1;
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        errors = 0;
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
            continue;
        };
        let service = service.clone();
        tokio::spawn(async move {
            // Who is too slow or gone needs no answer.
            drop(tokio::time::timeout(LIMIT, answer(stream, &service)).await);
            drop(place);
        });
    }
    tracing::warn!("no metrics any more: connections cannot be accepted");
}

async fn answer(mut stream: TcpStream, service: &NodeService) -> io::Result<()> {
    let mut head = Vec::new();
    while !head.windows(4).any(|end| end == b"\r\n\r\n") {
        let left = HEAD_MAX.saturating_sub(head.len()) as u64;
        if (&mut stream).take(left).read_buf(&mut head).await? == 0 {
            break;
        }
    }
    let (status, kind, body) = match refusal(&String::from_utf8_lossy(&head)) {
        Some(status) => (status, TEXT, format!("{status}\n")),
        None => match service.metrics().await {
            Ok(text) => ("200 OK", OPENMETRICS, text),
            Err(fault) => ("503 Service Unavailable", TEXT, format!("{fault}\n")),
        },
    };
    let length = body.len();
    let response = format!(
        "HTTP/1.1 {status}\r\ncontent-type: {kind}\r\ncontent-length: {length}\r\n\
         cache-control: no-store\r\nconnection: close\r\n\r\n{body}"
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// Why a request is not answered with the figures; `None`: it is.
fn refusal(head: &str) -> Option<&'static str> {
    const BAD: Option<&str> = Some("400 Bad Request");
    let Some((head, _)) = head.split_once("\r\n\r\n") else {
        return BAD;
    };
    let mut lines = head.split("\r\n");
    let words: Vec<&str> = lines.next().unwrap_or_default().split(' ').collect();
    let [method, target, version] = words[..] else {
        return BAD;
    };
    if !version.starts_with("HTTP/1.") {
        return BAD;
    }
    let mut hosts = lines.filter_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("host").then(|| value.trim())
    });
    match (hosts.next(), hosts.next()) {
        (Some(host), None) if is_here(host) => {}
        (Some(_), None) => return Some("421 Misdirected Request"),
        (None, _) | (Some(_), Some(_)) => return BAD,
    }
    if method != "GET" {
        return Some("405 Method Not Allowed");
    }
    let path = target.split('?').next().unwrap_or_default();
    (path != "/metrics").then_some("404 Not Found")
}

/// Whether a `Host` names this machine.
fn is_here(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => host,
    };
    ["127.0.0.1", "localhost", "[::1]"]
        .iter()
        .any(|here| name.eq_ignore_ascii_case(here))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(line: &str, host: &str) -> Option<&'static str> {
        refusal(&format!("{line}\r\nHost: {host}\r\nAccept: */*\r\n\r\n"))
    }

    #[test]
    fn only_a_get_of_the_metrics_by_a_name_of_this_machine_is_answered() {
        const GET: &str = "GET /metrics HTTP/1.1";
        for host in [
            "127.0.0.1:4880",
            "localhost",
            "LOCALHOST:1",
            "[::1]:4880",
            "[::1]",
        ] {
            assert_eq!(asked(GET, host), None, "{host}");
        }
        for host in [
            "evil.example",
            "127.0.0.1.evil.example:4880",
            "10.0.0.1",
            "",
            "::1",
        ] {
            assert_eq!(asked(GET, host), Some("421 Misdirected Request"), "{host}");
        }
        let of = |line| asked(line, "localhost");
        assert_eq!(of("POST /metrics HTTP/1.1"), Some("405 Method Not Allowed"));
        assert_eq!(of("GET / HTTP/1.1"), Some("404 Not Found"));
        assert_eq!(of("GET /metrics?x=1 HTTP/1.0"), None);
    }

    #[test]
    fn what_is_no_request_is_refused() {
        let bad = Some("400 Bad Request");
        for head in [
            "",
            "GET /metrics HTTP/1.1\r\nHost: localhost\r\n",
            "GET /metrics HTTP/1.1\r\n\r\n",
            "GET /metrics\r\nHost: localhost\r\n\r\n",
            "GET /metrics HTTP/2\r\nHost: localhost\r\n\r\n",
            "GET /metrics HTTP/1.1\r\nHost: localhost\r\nHost: evil\r\n\r\n",
        ] {
            assert_eq!(refusal(head), bad, "{head:?}");
        }
    }
}
