//! The HTTP requests of one connection: routing by host, headers, and repetition.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use http_body_util::BodyExt;
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode, Uri, Version,
    body::{Body as _, Incoming},
    header::{CONNECTION, CONTENT_LENGTH, HOST, HeaderValue, LOCATION, TRANSFER_ENCODING, UPGRADE},
    http::{request::Parts, uri::Authority},
    upgrade::OnUpgrade,
};
use opus_config::{Gate, GateScheme};
use opus_core::{NodeId, OverlayId};
use opus_runtime::tunnel::ClientObserver;
use opus_transport::{
    task::lock,
    traffic::{Payload, SendReason, Traffic},
};
use opus_web::{Body, DrainedBody, NODE_HEADER, full, plain};
use tokio::time::{Instant, sleep};

use super::{
    host::{VirtualHost, VirtualHosts},
    upstream::{Attempts, Pool, ServiceView, header_of},
};

/// Time after the last byte of a request within which its response must begin.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Attempts for a `GET` or `HEAD`. More would let one request crash all replicas.
const ATTEMPTS_MAX: usize = 3;
/// Prefixes of the headers that servers trust a proxy to set.
#[rustfmt::skip]
const TRUSTED: [&str; 8] = [
    "forwarded", "x-forwarded", "x-real-ip", "x-client-ip", "client-ip", "true-client-ip",
    "cf-connecting-ip", "opus-",
];

/// A connection at a shared port.
pub(super) struct Visitor {
    pub(super) address: SocketAddr,
    pub(super) port: u16,
    pub(super) is_tls: bool,
    pub(super) hosts: VirtualHosts,
    pub(super) gateway: NodeId,
    pub(super) pool: Pool,
    /// The account of the bytes sent, unless the visitor is on this machine.
    pub(super) traffic: Option<Traffic>,
    /// The entry of the latest request.
    pub(super) entry: Mutex<Option<Arc<Gate>>>,
    /// The service whose traffic the connection carries now.
    pub(super) service: Mutex<Option<OverlayId>>,
    pub(super) active_at: Mutex<Instant>,
    /// Whether only the end of the connection ends the response, as in HTTP/1.0.
    pub(super) is_unframed: AtomicBool,
    /// The visitor's and the replica's end of an accepted websocket.
    pub(super) websocket: Mutex<Option<[OnUpgrade; 2]>>,
}

impl ClientObserver for Visitor {
    fn on_traffic(&self, sent: usize) {
        *lock(&self.active_at) = Instant::now();
        if let Some((traffic, service)) = self.traffic.as_ref().zip(*lock(&self.service))
            && sent > 0
        {
            let mut payload = Payload::own(service, SendReason::Gateway, None);
            payload.bytes = sent as u64;
            traffic.note(payload);
        }
    }

    fn is_unframed(&self) -> bool {
        self.is_unframed.load(Relaxed)
    }
}

impl Visitor {
    pub(super) async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let has_chunks = request.version() >= Version::HTTP_11;
        let mut response = tokio::select! {
            biased;
            response = self.route(request) => response,
            () = self.is_silent_for(RESPONSE_TIMEOUT) => {
                page(StatusCode::GATEWAY_TIMEOUT, "The server has not answered.")
            }
        };
        let has_length = response.headers().contains_key(CONTENT_LENGTH)
            || response.body().size_hint().exact().is_some();
        self.is_unframed.store(!has_chunks && !has_length, Relaxed);

        let node = response.headers_mut().entry(NODE_HEADER);
        node.or_insert_with(|| header_of(opus_swarm::peer_id(&self.gateway)));
        response
    }

    /// The time since the last traffic.
    pub(super) fn silence(&self) -> Duration {
        lock(&self.active_at).elapsed()
    }

    async fn is_silent_for(&self, time: Duration) {
        while self.silence() < time {
            sleep(time.saturating_sub(self.silence())).await;
        }
    }

    /// Records the entry and the service that the connection carries from now on.
    pub(super) fn enter(&self, host: &VirtualHost, view: &ServiceView) {
        *lock(&self.entry) = Some(Arc::clone(&host.gate));
        *lock(&self.service) = Some(view.service.overlay);
    }

    pub(super) fn host(&self, name: &str) -> Option<Arc<VirtualHost>> {
        self.find(|it| it.serves(name, self.port, self.is_tls))
    }

    pub(super) fn find(&self, fits: impl Fn(&VirtualHost) -> bool) -> Option<Arc<VirtualHost>> {
        // Any machine can send `Host: localhost`.
        let is_visible =
            |host: &VirtualHost| self.address.ip().is_loopback() || !host.gate.url.is_local();
        self.hosts
            .borrow()
            .iter()
            .find(|host| fits(host) && is_visible(host))
            .cloned()
    }

    async fn route(&self, request: Request<Incoming>) -> Response<Body> {
        let (mut head, body) = request.map(DrainedBody::from).into_parts();
        let Some(authority) = take_authority(&mut head) else {
            return page(StatusCode::BAD_REQUEST, "Give one host and a path.");
        };
        let Some(host) = self.host(authority.host()) else {
            return self.redirect(authority.host(), &head);
        };
        if host.gate.url.scheme == GateScheme::Tls {
            return page(StatusCode::MISDIRECTED_REQUEST, "Use a new connection.");
        }
        let served = self.serve(&host, head, body).await;
        *lock(&host.unserved) = served
            .as_ref()
            .err()
            .map(|it| (Instant::now(), it.to_string()));
        served.unwrap_or_else(|error| {
            tracing::debug!(url = %host.gate.url, %error, "failed to serve a request");
            let text = "No server for this site is available. Please try again in a moment.";
            page(StatusCode::SERVICE_UNAVAILABLE, text)
        })
    }

    /// Sends the visitor to the `https` entry for `name`, if there is one.
    fn redirect(&self, name: &str, head: &Parts) -> Response<Body> {
        let is_secure = |it: &VirtualHost| {
            it.certificate.is_some() && it.serves(name, it.gate.url.listen.port(), true)
        };
        let Some(host) = self.find(is_secure).filter(|_| !self.is_tls) else {
            return page(StatusCode::NOT_FOUND, "This gateway has no such site.");
        };
        let mut response = match head.method {
            Method::GET | Method::HEAD => page(StatusCode::MOVED_PERMANENTLY, "Use HTTPS."),
            _ => page(StatusCode::PERMANENT_REDIRECT, "Use HTTPS."),
        };
        let location = header_of(format_args!("{}{}", host.gate.url, head.uri));
        response.headers_mut().insert(LOCATION, location);
        response
    }

    async fn serve(
        &self,
        host: &VirtualHost,
        mut head: Parts,
        body: DrainedBody,
    ) -> io::Result<Response<Body>> {
        let view = host.upstream.view().await?;
        view.service.count(1);
        self.enter(host, &view);
        if let Some(response) = host.site.respond(&host.upstream, &view, &head).await? {
            return Ok(response);
        }
        let is_websocket = filter_headers(&mut head.headers, &TRUSTED);
        let near = head.extensions.remove().filter(|_| is_websocket);
        let ip = header_of(self.address.ip());
        let scheme = HeaderValue::from_static(if self.is_tls { "https" } else { "http" });
        head.headers.insert("x-forwarded-for", ip);
        head.headers.insert("x-forwarded-proto", scheme);
        head.version = Version::HTTP_11;

        let turn = match view.content {
            Some(_) => Some(host.upstream.take_turn(self.address.ip()).await),
            None => None,
        };
        let mut attempts = Attempts::new(&host.upstream, &view);
        attempts.visitor = view.content.is_none().then_some((self.address, &self.pool));
        let mut response = match forward(attempts, head, body).await {
            Err(error) if error.kind() != ErrorKind::NotConnected => {
                host.upstream
                    .tunnels
                    .warn_of_name(|| format!("visitors of {} get 502: {error}", host.gate.url));
                return Ok(page(StatusCode::BAD_GATEWAY, "The server has failed."));
            }
            result => result?,
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let near = near.ok_or(ErrorKind::InvalidData)?;
            *lock(&self.websocket) = Some([near, hyper::upgrade::on(&mut response)]);
        }
        filter_headers(response.headers_mut(), &[]);
        *response.version_mut() = Version::HTTP_11;
        Ok(response
            .map(|body| opus_web::streamed(body.map_err(io::Error::other).boxed_unsync(), turn)))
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

/// Returns the requested host, and leaves it in `Host` alone. `None`: the request is malformed.
fn take_authority(head: &mut Parts) -> Option<Authority> {
    if let Some(authority) = head.uri.authority() {
        head.headers.insert(HOST, header_of(authority));
        head.uri = Uri::from(head.uri.path_and_query()?.clone());
    }
    let mut hosts = head.headers.get_all(HOST).iter();
    let host = hosts.next()?.as_bytes();
    let is_valid = hosts.count() == 0 && !host.contains(&b'@') && head.method != Method::CONNECT;
    host.try_into().ok().filter(|_| is_valid)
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

fn page(status: StatusCode, text: &str) -> Response<Body> {
    plain(status, &format!("{status}\n\n{text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_needs_one_host_and_its_target_overrides_the_header() {
        let host_of = |target: &str, hosts: &[&str]| {
            let mut request = Request::get(target);
            for &host in hosts {
                request = request.header(HOST, host);
            }
            let (mut head, ()) = request.body(()).unwrap().into_parts();
            take_authority(&mut head)
        };

        assert_eq!(host_of("/", &["a.test"]).unwrap(), "a.test");
        assert_eq!(host_of("http://b.test/", &["a.test"]).unwrap(), "b.test");
        for hosts in [&[][..], &["a.test", "b.test"], &["user@a.test"]] {
            assert_eq!(host_of("/", hosts), None, "{hosts:?}");
        }
    }
}
