//! Passes a request to a replica: its headers, and its repetition.

use std::{
    io::{self, ErrorKind},
    net::IpAddr,
    time::Duration,
};

use http_body_util::BodyExt;
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode, Uri, Version,
    body::{Body as _, Incoming},
    header::{
        CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderValue, TE, TRANSFER_ENCODING, UPGRADE,
    },
    http::request::Parts,
};
use opus_transport::task::lock;
use opus_web::{Body, DrainedBody, full};

use super::{
    host::VirtualHost,
    login::{Login, strip_cookies},
    replicas::{Attempts, header_of},
    upstream::ServerView,
    visitor::{AcceptedWebsocket, Visitor, page},
};

/// Attempts for a `GET` or `HEAD`. More would let one request crash all replicas.
const ATTEMPTS_MAX: usize = 3;
/// Prefixes of the headers that servers trust a proxy to set.
#[rustfmt::skip]
const TRUSTED: [&str; 8] = [
    "forwarded", "x-forwarded", "x-real-ip", "x-client-ip", "client-ip", "true-client-ip",
    "cf-connecting-ip", "opus-",
];

/// Waits for the answer for as long as the visitor does. Errors: no replica accepts.
pub(super) async fn pass(
    visitor: &Visitor,
    host: &VirtualHost,
    server: &ServerView,
    request: Request<DrainedBody>,
    login: Option<Login>,
) -> io::Result<Response<Body>> {
    let (service, is_hosted) = (&*server.service, server.is_hosted);
    let port = host.upstream.port(server).await?;
    let (mut head, body) = request.into_parts();
    let ip = visitor.address.ip();
    let is_websocket = filter_headers(
        &mut head.headers,
        if host.trusts(ip) {
            &["opus-"]
        } else {
            &TRUSTED
        },
    );
    let near = head.extensions.remove().filter(|_| is_websocket);
    add_forwarded(&mut head.headers, ip, visitor.is_tls);
    strip_cookies(&mut head.headers);
    let cookie = login.as_ref().map(|login| login.cookie);
    if let Some(login) = login {
        head.headers.insert("opus-visitor", login.name);
    }
    choose_version(&mut head, is_hosted);

    service.count(1);
    let turn = if is_hosted {
        Some(host.upstream.take_turn(ip).await)
    } else {
        None
    };
    let links = &host.upstream.links;
    let mut attempts = Attempts::new(links, service);
    attempts.port = Some(port);
    attempts.visitor = (!is_hosted).then_some((visitor.address, &visitor.pool));
    let mut response = match forward(attempts, head, body).await {
        Err(error) if error.kind() != ErrorKind::NotConnected => {
            links
                .tunnels
                .warn_of_name(|| format!("visitors of {} get 502: {error}", host.gate.url));
            return Ok(page(StatusCode::BAD_GATEWAY, "The server has failed."));
        }
        result => result?,
    };

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let near = near.ok_or(ErrorKind::InvalidData)?;
        *lock(&visitor.websocket) = Some(AcceptedWebsocket {
            ends: [near, hyper::upgrade::on(&mut response)],
            cookie,
        });
    }
    filter_headers(response.headers_mut(), &[]);
    *response.version_mut() = Version::HTTP_11;
    Ok(
        response
            .map(|body| opus_web::streamed(body.map_err(io::Error::other).boxed_unsync(), turn)),
    )
}

/// Any such headers that are present come from a trusted proxy.
fn add_forwarded(headers: &mut HeaderMap, ip: IpAddr, is_tls: bool) {
    headers.append("x-forwarded-for", header_of(ip));
    join_values(headers, "x-forwarded-for", b", ");

    let host = headers[HOST].clone();
    let scheme = HeaderValue::from_static(if is_tls { "https" } else { "http" });
    headers.entry("x-forwarded-host").or_insert(host);
    headers.entry("x-forwarded-proto").or_insert(scheme);
}

/// Servers get HTTP/1.1, except for gRPC, which exists only on HTTP/2.
fn choose_version(head: &mut Parts, is_hosted: bool) {
    let media_type = head
        .headers
        .get(CONTENT_TYPE)
        .map_or_default(HeaderValue::as_bytes);
    let is_grpc = matches!(
        media_type.strip_prefix(b"application/grpc"),
        Some([] | [b'+' | b';', ..])
    );
    let absolute = || {
        Uri::builder()
            .scheme("http")
            .authority(head.headers[HOST].as_bytes())
            .path_and_query(head.uri.path_and_query()?.clone())
            .build()
            .ok()
    };

    if is_grpc
        && !is_hosted
        && head.version == Version::HTTP_2
        && let Some(uri) = absolute()
    {
        head.uri = uri;
        head.headers.remove(HOST);
        head.headers
            .insert(TE, HeaderValue::from_static("trailers"));
    } else {
        // RFC 9113, 8.2.3.
        join_values(&mut head.headers, "cookie", b"; ");
        head.version = Version::HTTP_11;
    }
}

fn join_values(headers: &mut HeaderMap, name: &'static str, separator: &[u8]) {
    let values: Vec<_> = headers
        .get_all(name)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if values.len() > 1
        && let Ok(joined) = HeaderValue::try_from(values.join(separator))
    {
        headers.insert(name, joined);
    }
}

/// Sends a request, and repeats it if that is safe.
async fn forward(
    mut attempts: Attempts<'_>,
    head: Parts,
    body: DrainedBody,
) -> io::Result<Response<Incoming>> {
    let is_safe = matches!(head.method, Method::GET | Method::HEAD) && body.is_end_stream();
    if is_safe {
        for _ in 1..ATTEMPTS_MAX {
            let request = Request::from_parts(head.clone(), full(""));
            match attempts.send(request, Some(Duration::MAX)).await {
                Err(error) if is_worth_repeating(error.kind()) => {}
                result => return result,
            }
        }
    }

    let body = body.map_err(io::Error::other).boxed_unsync();
    attempts.send(Request::from_parts(head, body), None).await
}

/// Not if no replica can be reached, or if a malformed response shows that the request has run.
fn is_worth_repeating(failure: ErrorKind) -> bool {
    !matches!(failure, ErrorKind::NotConnected | ErrorKind::InvalidData)
}

/// Removes the headers of one hop and those with `prefixes`. Returns whether a websocket is named.
/// No other upgrade passes, because HTTP/2 would carry requests past this filter.
fn filter_headers(headers: &mut HeaderMap, prefixes: &[&str]) -> bool {
    let mut upgrades = headers.get_all(UPGRADE).iter();
    let is_websocket = upgrades.any(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let listed = headers.get_all(CONNECTION);
    let unwanted = headers.keys().filter(|&name| {
        // CGI and its heirs read `_` as `-`.
        let text = name.as_str().replace('_', "-");
        let mut listed = listed
            .iter()
            .flat_map(|it| it.to_str().unwrap_or_default().split(','));
        matches!(&*text, "connection" | "keep-alive" | "te" | "upgrade")
            || text.starts_with("proxy")
            || prefixes.iter().any(|it| text.starts_with(it))
            || name != HOST && listed.any(|it| name == it.trim())
            || name == CONTENT_LENGTH && headers.contains_key(TRANSFER_ENCODING)
    });
    for name in unwanted.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    if is_websocket {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    }
    is_websocket
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(headers: &[(&str, &str)]) -> Parts {
        let request = Request::post("/a?b")
            .version(Version::HTTP_2)
            .header(HOST, "a.test");
        let request = headers.iter().fold(request, |request, &(name, value)| {
            request.header(name, value)
        });
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn only_grpc_stays_on_http2() {
        for (media_type, uri, cookie) in [
            ("application/grpc+proto", "http://a.test/a?b", "a=1"),
            ("application/grpc-web", "/a?b", "a=1; b=2"),
        ] {
            let mut head = head(&[
                ("content-type", media_type),
                ("cookie", "a=1"),
                ("cookie", "b=2"),
            ]);
            choose_version(&mut head, false);
            assert_eq!(head.uri, uri);
            assert_eq!(head.headers["cookie"], cookie);
            assert_eq!(
                head.headers.contains_key(TE),
                head.version == Version::HTTP_2
            );
        }
    }

    #[test]
    fn headers_of_a_front_proxy_are_extended() {
        let mut headers = head(&[
            ("x-forwarded-for", "192.0.2.1"),
            ("x-forwarded-proto", "https"),
        ])
        .headers;
        add_forwarded(&mut headers, [10, 0, 0, 1].into(), false);
        let values =
            ["for", "proto", "host"].map(|name| headers[format!("x-forwarded-{name}")].clone());
        assert_eq!(values, ["192.0.2.1, 10.0.0.1", "https", "a.test"]);
    }
}
