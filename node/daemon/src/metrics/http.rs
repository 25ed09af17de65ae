//! HTTP for the listener, without I/O: routes requests and builds responses.
//!
//! A web page could read the listener under a name of its own that resolves to this machine (DNS
//! rebinding). So `Host` must name this machine, and responses have no CORS header.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hyper::{HeaderMap, Method, StatusCode, http::request::Parts};
use opus_api::page;
use opus_http::metrics::Format;

/// Longest head of a request. Browsers add the cookies of all other programs on localhost.
pub(super) const HEAD_BYTES_MAX: u32 = 32 << 10;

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
    #[error("the request needs one Host header")]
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
    #[error("only GET is supported; change settings with: opus-node limit")]
    Method,
    #[error("the Host header does not name this machine; use the IP address of the listener")]
    Host,
    #[error("the request has too many or too long headers; delete the cookies for this address")]
    TooLarge,
    #[error("{0}; try again")]
    Unavailable(String),
}

pub(super) fn route(request: &Parts, access: Access) -> Result<Resource, Refusal> {
    let sizes = request
        .headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    if request.headers.len() > HEADERS_MAX || sizes.sum::<usize>() > HEAD_BYTES_MAX as usize {
        return Err(Refusal::TooLarge);
    }
    if let Access::Denied(client) = access {
        return Err(Refusal::Denied(client));
    }
    let [host] = values(&request.headers, "host")[..] else {
        return Err(Refusal::Malformed);
    };
    if !is_valid_host(host, access, &request.headers) {
        return Err(Refusal::Host);
    }
    if request.method != Method::GET {
        return Err(Refusal::Method);
    }
    match request.uri.path() {
        "/metrics" => {
            let accept = values(&request.headers, "accept").join(",");
            Ok(Resource::Metrics(Format::accepted(&accept)))
        }
        _ if access != Access::Local => Err(Refusal::OnlyMetrics),
        "/" => Ok(Resource::Page),
        _ => Err(Refusal::NotFound),
    }
}

/// The values of all headers with this name. A value that is not ASCII counts as empty.
fn values<'a>(headers: &'a HeaderMap, name: &str) -> Vec<&'a str> {
    headers
        .get_all(name)
        .iter()
        .map(|value| value.to_str().unwrap_or_default().trim())
        .collect()
}

/// Whether `host` is acceptable. Any port is, so that `ssh -L` works.
fn is_valid_host(host: &str, access: Access, headers: &HeaderMap) -> bool {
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

pub(super) type Response = hyper::Response<String>;

pub(super) fn response(content_type: &'static str, body: String) -> Response {
    hyper::Response::builder()
        .header("content-type", content_type)
        .header("allow", "GET")
        .header("cache-control", "no-store")
        .header("content-security-policy", page::policy())
        .header("cross-origin-opener-policy", "same-origin")
        .header("cross-origin-resource-policy", "same-origin")
        .header("referrer-policy", "no-referrer")
        .header("x-content-type-options", "nosniff")
        .header("x-frame-options", "DENY")
        .body(body)
        .expect("the headers are constant")
}

impl From<Refusal> for Response {
    fn from(refusal: Refusal) -> Self {
        let status = match refusal {
            Refusal::Malformed => StatusCode::BAD_REQUEST,
            Refusal::Denied(_) => StatusCode::FORBIDDEN,
            Refusal::NotFound | Refusal::OnlyMetrics => StatusCode::NOT_FOUND,
            Refusal::Method => StatusCode::METHOD_NOT_ALLOWED,
            Refusal::Host => StatusCode::MISDIRECTED_REQUEST,
            Refusal::TooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Refusal::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };

        let mut response = response(
            "text/plain; charset=utf-8",
            format!("{status}: {refusal}\n"),
        );
        *response.status_mut() = status;
        response
    }
}

/// Routes a head as hyper would parse it. `None`: hyper refuses it, or waits for more.
#[cfg(any(test, feature = "testing"))]
fn route_bytes(head: &[u8], access: Access) -> Option<Result<Resource, Refusal>> {
    let mut headers = [httparse::EMPTY_HEADER; 100];
    let mut parsed = httparse::Request::new(&mut headers);
    parsed
        .parse(head)
        .ok()
        .filter(httparse::Status::is_complete)?;

    let mut request = hyper::Request::builder()
        .method(parsed.method?)
        .uri(parsed.path?);
    for header in parsed.headers {
        request = request.header(header.name, header.value);
    }
    Some(route(&request.body(()).ok()?.into_parts().0, access))
}

/// The fuzz target: a network listener never serves the page, and a denied client gets nothing.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn fuzz_request(head: &[u8]) -> bool {
    assert_ne!(route_bytes(head, Access::Scraper), Some(Ok(Resource::Page)));
    let denied = route_bytes(head, Access::Denied(Ipv4Addr::LOCALHOST.into()));
    assert!(denied.is_none_or(|it| it.is_err()));
    route_bytes(head, Access::Local).is_some_and(|it| it.is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const METRICS: Result<Resource, Refusal> = Ok(Resource::Metrics(Format::Classic));

    /// `rest`: the value of `Host`, and any further headers.
    fn routed(line: &str, rest: &str, access: Access) -> Result<Resource, Refusal> {
        let head = format!("{line} HTTP/1.1\r\nHost: {rest}\r\n\r\n");
        route_bytes(head.as_bytes(), access).unwrap()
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
        assert_eq!(of("POST /"), Err(Refusal::Method));
        assert_eq!(Response::from(of("HEAD /").unwrap_err()).status(), 405);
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
        let of = |head: &str| route_bytes(head.as_bytes(), Access::Local);
        assert_eq!(of("GET / HTTP/1.1\r\nHost: localhost\r\n"), None);
        for head in [
            "\x16\x03\x01",
            "GET /metrics HTTP/1.1\r\n\r\n",
            "GET /metrics\r\nHost: localhost\r\n\r\n",
            "GET /metrics HTTP/2\r\nHost: localhost\r\n\r\n",
            "GET /metrics HTTP/1.1\r\nHost: localhost\r\nHost: evil\r\n\r\n",
        ] {
            assert!(
                of(head).is_none_or(|route| route == Err(Refusal::Malformed)),
                "{head:?}"
            );
        }
        for headers in [
            "a: b\r\n".repeat(HEADERS_MAX + 1),
            format!("a: {}\r\n", "a".repeat(HEAD_BYTES_MAX as usize)),
        ] {
            let head = format!("GET / HTTP/1.1\r\n{headers}\r\n");
            assert_eq!(of(&head), Some(Err(Refusal::TooLarge)));
        }
    }
}
