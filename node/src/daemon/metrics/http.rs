//! HTTP for the listener, without I/O: routes requests and encodes responses.
//!
//! A web page could read the listener under a name of its own that resolves to this machine (DNS
//! rebinding). So `Host` must name this machine, and responses have no CORS header.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use httparse::{EMPTY_HEADER, Header, Request, Status};
use opus_runtime::page::{self, metrics::Format};

/// Longest head of a request. Browsers add the cookies of all other programs on localhost.
pub(super) const HEAD_BYTES_MAX: usize = 32 << 10;

/// Maximum headers of a request.
const HEADERS_MAX: usize = 64;

/// The paths that a client may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// The page and the metrics: the listener is on loopback.
    Local,
    /// The metrics: the listener is on a network address, and `metrics_allow` admits the client.
    Scraper,
    /// Nothing: `metrics_allow` does not admit this address.
    Denied(IpAddr),
}

/// The target of a valid request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resource {
    Page,
    Metrics(Format),
}

/// Why a request is refused. The message is the body of the response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error(
        "this is not a complete HTTP/1 request with one Host header; use http://, not https://"
    )]
    Malformed,
    #[error(
        "{0} may not read the metrics of this node; add the address to `metrics_allow` in the \
         node's configuration, then run: opus-node reload"
    )]
    Denied(IpAddr),
    #[error("no such path; this node serves / and /metrics")]
    NotFound,
    #[error("a listener on a network address serves only /metrics; the page needs loopback")]
    OnlyMetrics,
    /// `head`: the method is HEAD, whose response must have no body.
    #[error("only GET is supported; change settings with: opus-node limit")]
    Method { head: bool },
    #[error("the Host header does not name this machine; use the IP address of the listener")]
    Host,
    #[error("the request has too many or too long headers; delete the cookies for this address")]
    TooLarge,
    #[error("{0}; try again")]
    Unavailable(String),
}

/// Decides on the bytes that a client has sent so far. `None`: the head is incomplete.
pub(super) fn route(head: &[u8], access: Access) -> Option<Result<Resource, Refusal>> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut request = Request::new(&mut headers);
    Some(match request.parse(head) {
        Ok(Status::Complete(_)) => decide(&request, access),
        Ok(Status::Partial) if head.len() < HEAD_BYTES_MAX => return None,
        Ok(Status::Partial) | Err(httparse::Error::TooManyHeaders) => Err(Refusal::TooLarge),
        Err(_) => Err(Refusal::Malformed),
    })
}

fn decide(request: &Request<'_, '_>, access: Access) -> Result<Resource, Refusal> {
    if let Access::Denied(client) = access {
        return Err(Refusal::Denied(client));
    }
    let [host] = values(request.headers, "host")[..] else {
        return Err(Refusal::Malformed);
    };
    if !is_valid_host(host, access, request.headers) {
        return Err(Refusal::Host);
    }
    if request.method != Some("GET") {
        let head = request.method == Some("HEAD");
        return Err(Refusal::Method { head });
    }
    match request.path.and_then(|path| path.split('?').next()) {
        Some("/metrics") => {
            let accept = values(request.headers, "accept").join(",");
            Ok(Resource::Metrics(Format::accepted(&accept)))
        }
        _ if access != Access::Local => Err(Refusal::OnlyMetrics),
        Some("/") => Ok(Resource::Page),
        _ => Err(Refusal::NotFound),
    }
}

/// The values of all headers with this name. A value that is not UTF-8 counts as empty.
fn values<'a>(headers: &[Header<'a>], name: &str) -> Vec<&'a str> {
    let named = headers
        .iter()
        .filter(|it| it.name.eq_ignore_ascii_case(name));
    let text = |header: &Header<'a>| str::from_utf8(header.value).unwrap_or_default().trim();
    named.map(text).collect()
}

/// Whether `host` is acceptable. Any port is, so that `ssh -L` works.
fn is_valid_host(host: &str, access: Access, headers: &[Header<'_>]) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => host,
    };
    let ip = match name.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
        Some(inner) => inner.parse::<Ipv6Addr>().ok().map(IpAddr::from),
        None => name.parse::<Ipv4Addr>().ok().map(IpAddr::from),
    };
    if name.eq_ignore_ascii_case("localhost") {
        return true;
    }
    if access == Access::Local {
        return ip.is_some_and(|ip| ip.to_canonical().is_loopback());
    }
    // Scrapers use DNS names that the node cannot know. Only a browser can be misled by a name.
    let agents = values(headers, "user-agent");
    let is_browser = agents.iter().any(|agent| agent.starts_with("Mozilla/"))
        || !values(headers, "accept-language").is_empty();
    ip.is_some() || !is_browser
}

/// A complete response.
#[derive(Debug)]
pub(super) struct Response {
    status: &'static str,
    content_type: &'static str,
    body: String,
}

impl Response {
    pub(super) const fn ok(content_type: &'static str, body: String) -> Self {
        Self {
            status: "200 OK",
            content_type,
            body,
        }
    }

    /// Status line, headers and body.
    pub(super) fn encode(&self) -> String {
        let Self {
            status,
            content_type,
            body,
        } = self;
        let (length, policy) = (body.len(), page::policy());
        format!(
            "HTTP/1.1 {status}\r\n\
             content-type: {content_type}\r\n\
             content-length: {length}\r\n\
             allow: GET\r\n\
             cache-control: no-store\r\n\
             connection: close\r\n\
             content-security-policy: {policy}\r\n\
             cross-origin-opener-policy: same-origin\r\n\
             cross-origin-resource-policy: same-origin\r\n\
             referrer-policy: no-referrer\r\n\
             x-content-type-options: nosniff\r\n\
             x-frame-options: DENY\r\n\r\n{body}"
        )
    }
}

impl From<Refusal> for Response {
    fn from(refusal: Refusal) -> Self {
        let status = match refusal {
            Refusal::Malformed => "400 Bad Request",
            Refusal::Denied(_) => "403 Forbidden",
            Refusal::NotFound | Refusal::OnlyMetrics => "404 Not Found",
            Refusal::Method { .. } => "405 Method Not Allowed",
            Refusal::Host => "421 Misdirected Request",
            Refusal::TooLarge => "431 Request Header Fields Too Large",
            Refusal::Unavailable(_) => "503 Service Unavailable",
        };
        let has_body = refusal != Refusal::Method { head: true };
        let body = has_body.then(|| format!("{status}: {refusal}\n"));
        Self {
            status,
            content_type: "text/plain; charset=utf-8",
            body: body.unwrap_or_default(),
        }
    }
}

/// The fuzz target: a network listener never serves the page, and a denied client gets nothing.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn fuzz_request(head: &[u8]) -> bool {
    assert_ne!(route(head, Access::Scraper), Some(Ok(Resource::Page)));
    let denied = route(head, Access::Denied(Ipv4Addr::LOCALHOST.into()));
    assert!(denied.is_none_or(|it| it.is_err()));
    route(head, Access::Local).is_some_and(|it| it.is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const METRICS: Result<Resource, Refusal> = Ok(Resource::Metrics(Format::Classic));

    /// `rest`: the value of `Host`, and any further headers.
    fn routed(line: &str, rest: &str, access: Access) -> Result<Resource, Refusal> {
        let head = format!("{line} HTTP/1.1\r\nHost: {rest}\r\n\r\n");
        route(head.as_bytes(), access).unwrap()
    }

    #[test]
    fn loopback_listener_requires_a_name_of_this_machine() {
        let by = |host| routed("GET /", host, Access::Local);
        for host in [
            "127.0.0.1:4880",
            "127.0.0.2",
            "LOCALHOST:1",
            "[::1]:1",
            "[::1]",
        ] {
            assert_eq!(by(host), Ok(Resource::Page), "{host}");
        }
        for host in ["evil.example", "127.0.0.1.example:1", "10.0.0.1", "", "::1"] {
            assert_eq!(by(host), Err(Refusal::Host), "{host}");
        }
    }

    #[test]
    fn serves_two_paths_by_get_only() {
        let of = |line| routed(line, "localhost", Access::Local);
        assert_eq!(of("GET /metrics?x=1"), METRICS);
        assert_eq!(of("GET /../identity"), Err(Refusal::NotFound));
        assert_eq!(of("POST /"), Err(Refusal::Method { head: false }));
        let to_head = Response::from(of("HEAD /").unwrap_err()).encode();
        assert!(to_head.starts_with("HTTP/1.1 405 ") && to_head.ends_with("\r\n\r\n"));
    }

    #[test]
    fn network_listener_accepts_names_except_from_browsers() {
        let by = |rest| routed("GET /metrics", rest, Access::Scraper);
        assert_eq!(
            by("node7.example:4880\r\nUser-Agent: Prometheus/3"),
            METRICS
        );
        assert_eq!(by("192.0.2.1:4880\r\nUser-Agent: Mozilla/5.0"), METRICS);
        let refused = Err(Refusal::Host);
        assert_eq!(by("evil.example\r\nUser-Agent: Mozilla/5.0"), refused);
        assert_eq!(by("evil.example\r\nAccept-Language: en"), refused);
        let page = routed("GET /", "localhost", Access::Scraper);
        assert_eq!(page, Err(Refusal::OnlyMetrics));
    }

    #[test]
    fn refuses_malformed_and_oversized_requests() {
        let of = |head: &str| route(head.as_bytes(), Access::Local);
        assert_eq!(of("GET / HTTP/1.1\r\nHost: localhost\r\n"), None);
        for head in [
            "\x16\x03\x01",
            "GET /metrics HTTP/1.1\r\n\r\n",
            "GET /metrics\r\nHost: localhost\r\n\r\n",
            "GET /metrics HTTP/2\r\nHost: localhost\r\n\r\n",
            "GET /metrics HTTP/1.1\r\nHost: localhost\r\nHost: evil\r\n\r\n",
        ] {
            assert_eq!(of(head), Some(Err(Refusal::Malformed)), "{head:?}");
        }
        for headers in [
            "a: b\r\n".repeat(HEADERS_MAX + 1),
            "a".repeat(HEAD_BYTES_MAX),
        ] {
            let head = format!("GET / HTTP/1.1\r\n{headers}");
            assert_eq!(of(&head), Some(Err(Refusal::TooLarge)));
        }
    }
}
