//! The HTTP requests of one connection: their entries, and their places among the node's clients.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use hyper::{
    Method, Request, Response, StatusCode, Uri, Version,
    body::{Body as _, Incoming},
    header::{CONTENT_LENGTH, HOST, HeaderValue, LOCATION},
    http::{request::Parts, uri::Authority},
    upgrade::OnUpgrade,
};
use opus_config::{Gate, GateScheme, GateUrl};
use opus_core::OverlayId;
use opus_http::{Pressure, Responder};
use opus_places::{Claimant, ClientPermit};
use opus_runtime::tunnel::{ClientObserver, TokenHash, Tunnels};
use opus_transport::{
    task::lock,
    traffic::{Payload, SendReason},
};
use opus_web::{Body, DrainedBody, NODE_HEADER, plain};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::{
    host::{VirtualHost, VirtualHosts, covers_path},
    login::{self, Login},
    proxy,
    replicas::{Pool, header_of},
    upstream::ServiceView,
};

/// A connection at a shared port.
pub(super) struct Visitor {
    pub(super) address: SocketAddr,
    pub(super) port: u16,
    pub(super) is_tls: bool,
    /// Whether it is on another machine, so that its bytes count.
    pub(super) is_remote: bool,
    pub(super) hosts: VirtualHosts,
    pub(super) tunnels: Tunnels,
    /// The peer id of this node.
    pub(super) gateway: OnceLock<HeaderValue>,
    pub(super) pool: Pool,
    /// The entry of the latest request, and its service.
    pub(super) latest: Mutex<Option<(Arc<Gate>, OverlayId)>>,
    /// The connection's own place, which serves one exchange at a time.
    pub(super) place: Arc<Semaphore>,
    /// Bounded by the streams of HTTP/2.
    pub(super) exchanges: Mutex<Vec<Weak<LongExchange>>>,
    /// Whether only the end of the connection ends the response, as in HTTP/1.0.
    pub(super) is_unframed: AtomicBool,
    pub(super) websocket: Mutex<Option<AcceptedWebsocket>>,
}

pub(super) struct AcceptedWebsocket {
    /// The visitor's and the replica's end.
    pub(super) ends: [OnUpgrade; 2],
    /// The cookie of its login.
    pub(super) cookie: Option<TokenHash>,
}

/// A request that needs buffers or a replica. With HTTP/2, each further one counts as a client.
pub(super) struct LongExchange {
    gate: Arc<Gate>,
    view: ServiceView,
    /// The cookie of its login.
    cookie: Option<TokenHash>,
    _own_place: Option<OwnedSemaphorePermit>,
    permit: Option<ClientPermit>,
}

impl ClientObserver for Visitor {
    fn on_traffic(&self, sent: usize) {
        if self.is_remote
            && sent > 0
            && let Some(service) = self.service()
        {
            let mut payload = Payload::own(service, SendReason::Gateway, None);
            payload.bytes = sent as u64;
            self.tunnels.handle().traffic().note(payload);
        }
    }

    fn is_unframed(&self) -> bool {
        self.is_unframed.load(Relaxed)
    }
}

impl Responder for Visitor {
    type Body = Body;

    async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let has_chunks = request.version() >= Version::HTTP_11;
        let mut response = self.route(request).await;
        let is_framed = has_chunks
            || response.headers().contains_key(CONTENT_LENGTH)
            || response.body().size_hint().exact().is_some();
        self.is_unframed.store(!is_framed, Relaxed);

        let own_id = || header_of(opus_swarm::peer_id(&self.tunnels.handle().me()));
        response
            .headers_mut()
            .entry(NODE_HEADER)
            .or_insert_with(|| self.gateway.get_or_init(own_id).clone());
        response
    }

    fn on_tick(&self) -> Pressure {
        self.pool.expire();
        let must_end = |exchange: Arc<LongExchange>| {
            exchange
                .permit
                .as_ref()
                .is_some_and(ClientPermit::is_displaced)
                || matches!(&exchange.view, ServiceView::Site(mirror) if mirror.is_closed())
                || super::has_ended(&self.tunnels, &exchange.gate)
                || exchange
                    .cookie
                    .is_some_and(|cookie| !self.has_login(&exchange.gate, cookie))
        };

        if lock(&self.exchanges)
            .iter()
            .filter_map(Weak::upgrade)
            .any(must_end)
        {
            Pressure::Cut
        } else if self.tunnels.clients().is_crowded() {
            Pressure::Crowded
        } else {
            Pressure::Calm
        }
    }
}

impl Visitor {
    /// Records the entry and the service that the connection carries from now on.
    pub(super) fn enter(&self, host: &VirtualHost, service: OverlayId) {
        *lock(&self.latest) = Some((Arc::clone(&host.gate), service));
    }

    /// Whether a login is still valid. The entry may have got other options in the meantime.
    pub(super) fn has_login(&self, gate: &Gate, cookie: TokenHash) -> bool {
        let host = self.find(|host| host.gate.url == gate.url && !host.is_alias());
        let table = host.and_then(|host| host.upstream.logins());
        table.is_some_and(|table| table.has(cookie))
    }

    fn service(&self) -> Option<OverlayId> {
        lock(&self.latest).as_ref().map(|&(_, service)| service)
    }

    /// The best of the entries that fit.
    pub(super) fn find(&self, fits: impl Fn(&VirtualHost) -> bool) -> Option<Arc<VirtualHost>> {
        // Any machine can send `Host: localhost`.
        let is_visible =
            |host: &VirtualHost| self.address.ip().is_loopback() || !host.gate.url.is_local();
        let hosts = self.hosts.borrow();
        hosts
            .iter()
            .rev()
            .filter(|host| fits(host) && is_visible(host))
            .max_by_key(|host| host.rank())
            .cloned()
    }

    async fn route(&self, request: Request<Incoming>) -> Response<Body> {
        let (mut head, body) = request.map(DrainedBody::from).into_parts();
        let Some(authority) = take_authority(&mut head) else {
            return page(StatusCode::BAD_REQUEST, "Give one host and a path.");
        };
        let name = authority.host();
        let Some(host) = self.find(|host| {
            host.serves(name, self.port, self.is_tls)
                && covers_path(&host.gate.url.path, head.uri.path())
        }) else {
            let is_secure = |host: &VirtualHost| {
                !self.is_tls
                    && host.certificate.is_some()
                    && host.serves(name, host.gate.url.listen.port(), true)
            };
            return match self.find(is_secure) {
                Some(host) => redirect(host.gate.url.clone(), name, &head),
                None => page(StatusCode::NOT_FOUND, "This gateway has no such site."),
            };
        };
        if host.gate.url.scheme == GateScheme::Tls {
            return page(StatusCode::MISDIRECTED_REQUEST, "Use a new connection.");
        }
        if host.is_alias() {
            let mut url = host.gate.url.clone();
            if self.has_tls_proxy(&host, &head) {
                url.scheme = GateScheme::Https;
                url.listen.set_port(authority.port_u16().unwrap_or(443));
            }
            return redirect(url, name, &head);
        }

        if !host.has_login {
            return self
                .serve(&host, Request::from_parts(head, body), None)
                .await;
        }
        let is_tls = self.is_tls || self.has_tls_proxy(&host, &head);
        let login = match login::check(&host, &head, is_tls) {
            Some(login) => login,
            None => match Box::pin(login::answer(&host, &head, is_tls)).await {
                Ok(login) => login,
                Err(page) => return *page,
            },
        };
        let request = Request::from_parts(head, body);
        let mut response = self.serve(&host, request, Some(login)).await;
        login::make_private(response.headers_mut());
        response
    }

    async fn serve(
        &self,
        host: &VirtualHost,
        request: Request<DrainedBody>,
        login: Option<Login>,
    ) -> Response<Body> {
        let served = self.try_serve(host, request, login).await;
        *lock(&host.unserved) = served
            .as_ref()
            .err()
            .map(|error| (Instant::now(), error.to_string()));
        served.unwrap_or_else(|error| {
            tracing::debug!(url = %host.gate.url, %error, "failed to serve a request");
            let text = "No server for this site is available. Please try again in a moment.";
            page(StatusCode::SERVICE_UNAVAILABLE, text)
        })
    }

    async fn try_serve(
        &self,
        host: &VirtualHost,
        request: Request<DrainedBody>,
        login: Option<Login>,
    ) -> io::Result<Response<Body>> {
        let cookie = login.as_ref().map(|login| login.cookie);
        let view = host.upstream.view().await?;
        self.enter(host, view.overlay());

        let (response, exchange) = match &view {
            ServiceView::Site(mirror) => {
                // The body is drained when it is dropped.
                let (head, _body) = request.into_parts();
                let is_tls = self.is_tls || self.has_tls_proxy(host, &head);
                let response = mirror.respond(&head, is_tls).await?;
                if !opus_web::is_streamed(&response) {
                    return Ok(response);
                }
                (
                    response,
                    Box::pin(self.begin_exchange(host, &view, cookie)).await,
                )
            }
            ServiceView::Server(server) => {
                let exchange = Box::pin(self.begin_exchange(host, &view, cookie)).await;
                let passed = Box::pin(proxy::pass(self, host, server, request, login));
                (passed.await?, exchange)
            }
        };
        Ok(response.map(|body| opus_web::streamed(body, exchange)))
    }

    /// Whether a trusted proxy has received the request over TLS.
    fn has_tls_proxy(&self, host: &VirtualHost, head: &Parts) -> bool {
        host.trusts(self.address.ip())
            && head
                .headers
                .get("x-forwarded-proto")
                .is_some_and(|scheme| scheme == "https")
    }

    async fn begin_exchange(
        &self,
        host: &VirtualHost,
        view: &ServiceView,
        cookie: Option<TokenHash>,
    ) -> Arc<LongExchange> {
        let claimant = Claimant::visitor(self.address.ip());
        let (own_place, permit) = tokio::select! {
            biased;
            own = Arc::clone(&self.place).acquire_owned() => (own.ok(), None),
            permit = self.tunnels.admit(claimant) => (None, Some(permit)),
        };

        let exchange = Arc::new(LongExchange {
            gate: Arc::clone(&host.gate),
            view: view.clone(),
            cookie,
            _own_place: own_place,
            permit,
        });
        let mut exchanges = lock(&self.exchanges);
        exchanges.retain(|other| other.strong_count() > 0);
        exchanges.push(Arc::downgrade(&exchange));
        exchange
    }
}

/// Sends a visitor of `name` to the scheme, the host and the port of an entry.
fn redirect(mut origin: GateUrl, name: &str, head: &Parts) -> Response<Body> {
    let status = match head.method {
        Method::GET | Method::HEAD => StatusCode::MOVED_PERMANENTLY,
        _ => StatusCode::PERMANENT_REDIRECT,
    };
    origin.path.clear();
    if origin.host.starts_with('*') {
        name.clone_into(&mut origin.host);
    }

    let mut response = page(status, &format!("Use {origin}."));
    response
        .headers_mut()
        .insert(LOCATION, header_of(format_args!("{origin}{}", head.uri)));
    response
}

/// Returns the requested host, and leaves it in `Host` alone. `None`: the request is malformed.
fn take_authority(head: &mut Parts) -> Option<Authority> {
    if let Some(authority) = head.uri.authority() {
        head.headers
            .insert(HOST, authority.as_str().try_into().ok()?);
        head.uri = Uri::from(head.uri.path_and_query()?.clone());
    }
    let mut hosts = head.headers.get_all(HOST).iter();
    let host = hosts.next()?.as_bytes();
    let is_valid = hosts.count() == 0 && !host.contains(&b'@') && head.method != Method::CONNECT;
    host.try_into().ok().filter(|_| is_valid)
}

pub(super) fn page(status: StatusCode, text: &str) -> Response<Body> {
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
