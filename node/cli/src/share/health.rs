//! Health checks of a shared server.

use std::{fmt, io, net::SocketAddr, str::FromStr, time::Duration};

use opus_ipc::message::{Proto, ServerHost};
use opus_runtime::tunnel::{PROXY_HEADER_LOCAL, check_unix_listener, connect_any, resolve_host};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Take},
    net::{TcpStream, UnixStream},
    sync::Mutex,
    time::timeout,
};
use tokio_util::either::Either;

use super::{
    locate::{LOOPBACK, Locator, is_local},
    port::ServerPort,
};

/// Time between the starts of two checks, and the time limit of each.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);

/// Interval of the first checks, because the server may have been started at the same moment.
const FIRST_INTERVAL: Duration = Duration::from_millis(250);

/// Consecutive failures that take a port out of service.
const FAILURES_MAX: u8 = 3;

/// Bytes that a check reads of a response.
const RESPONSE_MAX: u64 = 64 << 10;

/// Time to read a response after its status line. A server logs an error if its client leaves
/// earlier.
const BODY_TIMEOUT: Duration = Duration::from_millis(100);

type ServerStream = BufReader<Take<Either<TcpStream, UnixStream>>>;

/// How to check a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Check {
    /// The kernel lists a socket. On another host, this is `Tcp`, and for UDP only a lookup.
    Listen,
    /// The server accepts a connection.
    Tcp,
    /// The server answers a GET of this path with a status from 200 to 399.
    Http(String),
    /// The server always counts as healthy.
    None,
}

/// Runs the checks of one command.
#[derive(Debug)]
pub(super) struct Checker {
    has_proxy_header: bool,
    pub(super) locator: Mutex<Locator>,
}

impl Checker {
    pub(super) fn new(has_proxy_header: bool, locator: Locator) -> Self {
        Self {
            has_proxy_header,
            locator: Mutex::new(locator),
        }
    }

    /// Checks the server of `port`. Errors: why it failed, as a phrase.
    pub(super) async fn run(&self, check: &Check, port: &ServerPort) -> Result<(), String> {
        let server = port.server();
        let answered = async {
            let failed =
                |error| format!("cannot connect to {server}{}: {error}", port.map.suffix());
            let stream = self.open(check, port).await.map_err(failed)?;
            let (Some(mut stream), Check::Http(path)) = (stream, check) else {
                return Ok((None, Ok(())));
            };
            let line = get(&mut stream, port, path).await;
            Ok::<_, String>((Some(stream), judge(path, line)))
        };
        let late = |_| format!("no answer from {server} within {INTERVAL:?}");
        let (stream, verdict) = timeout(INTERVAL, answered).await.map_err(late)??;
        if let Some(mut stream) = stream {
            drop(timeout(BODY_TIMEOUT, stream.read_to_end(&mut Vec::new())).await);
        }
        verdict
    }

    /// Connects to the server. `None`: it has passed `check` without a connection.
    async fn open(&self, check: &Check, port: &ServerPort) -> io::Result<Option<ServerStream>> {
        let mut socket = match (check, &port.host) {
            (Check::None, _) => return Ok(None),
            (Check::Listen, ServerHost::Unix(path)) => {
                return check_unix_listener(path).map(|()| None);
            }
            (_, ServerHost::Unix(path)) => Either::Right(UnixStream::connect(path).await?),
            (_, ServerHost::Local | ServerHost::Named(_)) => {
                let is_udp = port.map.proto == Proto::Udp;
                let list = self.locator.lock().await.listeners(is_udp).await;
                let addresses = self.addresses_of(port).await?;
                if let (Check::Listen, Some(list)) = (check, list)
                    && addresses.iter().all(|&at| is_local(at))
                {
                    let is_listed = addresses.iter().any(|&at| list.accepts(at));
                    return is_listed
                        .then_some(None)
                        .ok_or_else(|| io::Error::other("nothing listens on this port"));
                }
                if is_udp {
                    return Ok(None);
                }
                Either::Left(connect_any(&addresses).await?)
            }
        };
        if self.has_proxy_header {
            socket.write_all(PROXY_HEADER_LOCAL).await?;
        }
        Ok(Some(BufReader::new(socket.take(RESPONSE_MAX))))
    }

    /// The addresses at which the server of `port` may listen.
    async fn addresses_of(&self, port: &ServerPort) -> io::Result<Vec<SocketAddr>> {
        let number = port.map.target;
        if let ServerHost::Named(host) = &port.host {
            return resolve_host(host, number).await;
        }
        let found = self.locator.lock().await.find(port.map).await;
        let ips = found.as_deref().unwrap_or(&LOOPBACK);
        Ok(ips.iter().map(|&ip| SocketAddr::new(ip, number)).collect())
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Listen => f.write_str("listen"),
            Self::Tcp => f.write_str("tcp"),
            Self::Http(path) => write!(f, "http:{path}"),
            Self::None => f.write_str("none"),
        }
    }
}

impl FromStr for Check {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_path = |path: &str| {
            let is_printable = path.bytes().all(|byte| byte.is_ascii_graphic());
            is_printable && path.starts_with('/') && !path.starts_with("//")
        };
        match (text, text.strip_prefix("http:")) {
            ("listen", _) => Ok(Self::Listen),
            ("tcp", _) => Ok(Self::Tcp),
            ("none", _) => Ok(Self::None),
            ("http", _) => Ok(Self::Http("/".to_owned())),
            (_, Some(path)) if is_path(path) => Ok(Self::Http(path.to_owned())),
            _ => Err("use listen, tcp, none, or http: and a path, such as http:/health"),
        }
    }
}

/// The state of one port, from the results of its checks. It starts out of service.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Health {
    has_passed: bool,
    /// Consecutive failures, at most [`FAILURES_MAX`].
    failures: u8,
}

impl Health {
    /// Records a result. Returns true if it is the third failure, or the first success after that.
    pub(super) fn record(&mut self, has_passed: bool) -> bool {
        let was_failing = self.failures == FAILURES_MAX;
        self.has_passed |= has_passed;
        self.failures = if has_passed {
            0
        } else {
            FAILURES_MAX.min(self.failures + 1)
        };
        was_failing != (self.failures == FAILURES_MAX)
    }

    pub(super) fn is_healthy(self) -> bool {
        self.has_passed && self.failures < FAILURES_MAX
    }

    /// Whether the port has passed a check or failed three.
    pub(super) fn is_decided(self) -> bool {
        self.has_passed || self.failures == FAILURES_MAX
    }

    /// Time from the start of the last check to the next one.
    pub(super) fn interval(self) -> Duration {
        if self.is_decided() {
            INTERVAL
        } else {
            FIRST_INTERVAL
        }
    }
}

/// Requests `path`, and returns the first line of the response.
async fn get(stream: &mut ServerStream, port: &ServerPort, path: &str) -> io::Result<Vec<u8>> {
    let host = match port.host {
        ServerHost::Named(_) => port.server(),
        ServerHost::Local | ServerHost::Unix(_) => format!("localhost:{}", port.map.target),
    };
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: opus-node\r\n\
         Connection: close\r\n\r\n"
    );
    let socket = stream.get_mut().get_mut();
    socket.write_all(request.as_bytes()).await?;
    let mut line = Vec::new();
    stream.read_until(b'\n', &mut line).await?;
    Ok(line)
}

fn judge(path: &str, line: io::Result<Vec<u8>>) -> Result<(), String> {
    let line = line.map_err(|error| format!("GET {path} failed: {error}"))?;
    let line = String::from_utf8_lossy(&line);
    let status = line.strip_prefix("HTTP/");
    let status = status.and_then(|rest| rest.split_whitespace().nth(1)?.parse::<u16>().ok());
    match status {
        Some(200..=399) => Ok(()),
        Some(status) => Err(format!("GET {path} returned status {status}")),
        None => Err(format!("GET {path} returned no HTTP response")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_failures_stop_and_one_success_restores() {
        let mut health = Health::default();
        assert!(!health.record(false) && !health.is_healthy());
        let steps = [
            (true, false, true),
            (false, false, true),
            (false, false, true),
            (true, false, true),
            (false, false, true),
            (false, false, true),
            (false, true, false),
            (false, false, false),
            (true, true, true),
        ];
        for (step, (has_passed, is_news, is_healthy)) in steps.into_iter().enumerate() {
            let seen = (health.record(has_passed), health.is_healthy());
            assert_eq!(seen, (is_news, is_healthy), "step {step}");
        }
    }

    #[test]
    fn accepts_only_successes_and_redirects() {
        let passes = |line: &str| judge("/", Ok(line.into())).is_ok();
        assert!(passes("HTTP/1.1 204\r\n") && passes("HTTP/1.0 302 Found\r\n"));
        for line in [
            "HTTP/1.1 503 Busy\r\n",
            "HTTP/1.1 404 x",
            "220 200 mail",
            "",
        ] {
            assert!(!passes(line), "{line}");
        }
    }

    #[test]
    fn rejects_checks_that_name_no_path() {
        assert_eq!("http:/a?b".parse(), Ok(Check::Http("/a?b".to_owned())));
        for text in [
            "udp",
            "http:health",
            "http://host/",
            "http:/a b",
            "http:/\r\n",
        ] {
            assert!(text.parse::<Check>().is_err(), "{text}");
        }
    }
}
