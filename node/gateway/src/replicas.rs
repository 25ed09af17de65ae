//! HTTP requests to the replicas of one service.
//!
//! Each request for a hosted application draws its replica, and then uses any free connection to
//! it. Other servers may hold sessions or read a PROXY header, so each visitor has its own.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::FutureExt as _;
use hyper::{
    Request, Response, Version,
    body::Incoming,
    client::conn::{http1, http2},
    header::HeaderValue,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use opus_apps::AppRef;
use opus_core::NodeId;
use opus_runtime::{
    Subscription,
    tunnel::{EndStream, Target, Tunnels, Via},
};
use opus_site::Refusal;
use opus_transport::task::lock;
use opus_web::{Body, NODE_HEADER};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// Maximum size of a message's headers, and of a connection's buffer, bytes.
pub(super) const BUFFER_MAX: usize = 64 << 10;
/// Bytes of a gRPC response that may wait for its visitor.
const WINDOW_BYTES: u32 = 256 << 10;
/// Maximum headers of a response. hyper's default of 100 is too few for some servers' cookies.
const HEADERS_MAX: usize = 1_024;
/// Time for which a visitor's own connection is reused. Gunicorn closes idle ones after 2 s.
const OWN_LIFETIME: Duration = Duration::from_millis(1_500);
/// The same for a hosted application.
const SHARED_LIFETIME: Duration = Duration::from_secs(10);
/// Time for which a hosted replica is avoided after a failure.
const AVOID_TIME: Duration = Duration::from_secs(3);

/// The ways to the replicas of one service.
pub(super) struct ReplicaLinks {
    pub(super) app: AppRef,
    pub(super) tunnels: Tunnels,
    pool: Pool,
    /// Nodes that get requests only if no other is listed, each with the end of that time.
    avoided: Mutex<BTreeMap<NodeId, Instant>>,
}

/// Connections to replicas, free or still carrying a body. The concurrent requests bound it.
#[derive(Default)]
pub(super) struct Pool(Mutex<Vec<ReplicaLink>>);

struct ReplicaLink {
    sender: RequestSender,
    target: Target,
    node: NodeId,
    peer_id: HeaderValue,
    path: watch::Receiver<Via>,
    expires: Instant,
}

enum RequestSender {
    Http1(http1::SendRequest<Body>),
    /// For gRPC.
    Http2(http2::SendRequest<Body>),
}

/// The attempts for one request.
pub(super) struct Attempts<'a> {
    links: &'a ReplicaLinks,
    service: &'a Subscription,
    /// The port of the service. A mirror verifies each piece, and takes any replica's first port.
    pub(super) port: Option<u16>,
    /// The visitor's address and pool, unless the application is hosted.
    pub(super) visitor: Option<(SocketAddr, &'a Pool)>,
    /// The node for the next attempt, in place of a drawn one.
    pub(super) preferred: Option<NodeId>,
    /// The nodes that have received the request, in order.
    pub(super) tried: Vec<NodeId>,
}

impl ReplicaLinks {
    pub(super) fn new(app: AppRef, tunnels: Tunnels) -> Self {
        Self {
            app,
            tunnels,
            pool: Pool::default(),
            avoided: Mutex::default(),
        }
    }

    /// Errors: the service is unknown or retired, or the node lacks its permit.
    pub(super) async fn subscribe(&self) -> Result<Arc<Subscription>, Refusal> {
        let app = self.app.clone();
        let service = self.tunnels.handle().ask(move |core| core.subscribe(&app));
        let service = service.await.map_err(|_| Refusal::Draining)??;
        self.tunnels.authorize_gateway(&service).await?;
        Ok(service)
    }

    /// Closes old connections. Call it every second.
    pub(super) fn expire(&self) {
        self.pool.expire();
        lock(&self.avoided).retain(|_, until| Instant::now() < *until);
    }

    /// Closes all connections, each after its current response.
    pub(super) fn disconnect(&self) {
        lock(&self.pool.0).clear();
    }

    pub(super) fn is_avoided(&self, node: NodeId) -> bool {
        lock(&self.avoided).contains_key(&node)
    }

    pub(super) fn avoid(&self, node: NodeId, time: Duration) {
        let mut avoided = lock(&self.avoided);
        let until = avoided.entry(node).or_insert_with(Instant::now);
        *until = (Instant::now() + time).max(*until);
    }
}

impl Pool {
    /// Closes old connections, each after its current response.
    pub(super) fn expire(&self) {
        let now = Instant::now();
        lock(&self.0).retain(|it| now < it.expires && !it.sender.is_closed());
    }

    fn take(
        &self,
        target: Target,
        version: Version,
        fits: impl Fn(NodeId) -> bool,
    ) -> Option<ReplicaLink> {
        let mut links = lock(&self.0);
        let index = links.iter().rposition(|it| {
            let is_free = it.target == target && fits(it.node) && it.sender.is_ready_for(version);
            is_free && Instant::now() < it.expires && *it.path.borrow() != Via::Waiting
        })?;
        Some(links.remove(index))
    }
}

impl<'a> Attempts<'a> {
    pub(super) const fn new(links: &'a ReplicaLinks, service: &'a Subscription) -> Self {
        Self {
            links,
            service,
            port: None,
            visitor: None,
            preferred: None,
            tried: Vec::new(),
        }
    }

    /// Sends `request` to the next replica. With `patience`, it gives up after that time or when
    /// the path is lost, provided that another replica is left.
    ///
    /// Errors: `NotConnected` if no replica accepts, and `InvalidData` for a malformed response.
    /// Otherwise this replica has failed.
    pub(super) async fn send(
        &mut self,
        request: Request<Body>,
        patience: Option<Duration>,
    ) -> io::Result<Response<Incoming>> {
        let (pool, drawn) = match self.visitor {
            Some((_, own)) => (own, None),
            None => (
                &self.links.pool,
                self.preferred.take().or_else(|| self.draw()),
            ),
        };
        let target = Target {
            port: self.port,
            ..Target::first_of(self.service.overlay)
        };
        let fits = |node| drawn.is_none_or(|it| it == node) && !self.tried.contains(&node);
        let mut link = match pool.take(target, request.version(), fits) {
            Some(link) => link,
            None => Box::pin(self.connect(target, drawn, request.version())).await?,
        };
        self.tried.push(link.node);
        let started = Instant::now();
        let is_late = || {
            patience.is_some_and(|it| started.elapsed() > it || *link.path.borrow() == Via::Waiting)
        };
        let sent = match &mut link.sender {
            RequestSender::Http1(sender) => sender.send_request(request).left_future(),
            RequestSender::Http2(sender) => sender.send_request(request).right_future(),
        };
        let sent = self.unless_late(sent, is_late);
        let mut response = sent.await?.map_err(|error| {
            let kind = if error.is_parse() {
                io::ErrorKind::InvalidData
            } else {
                io::ErrorKind::Other
            };
            io::Error::new(kind, error)
        })?;
        let peer_id = link.peer_id.clone();
        response.headers_mut().insert(NODE_HEADER, peer_id);
        lock(&pool.0).push(link);
        Ok(response)
    }

    /// Awaits a `step` of the current attempt. Errors: it is late, and another replica is left.
    pub(super) async fn unless_late<T>(
        &self,
        step: impl Future<Output = T>,
        is_late: impl Fn() -> bool,
    ) -> io::Result<T> {
        let late = async {
            while !is_late() || self.draw().is_none() {
                sleep(Duration::from_millis(200)).await;
            }
        };
        tokio::select! {
            biased;
            result = step => return Ok(result),
            () = late => {}
        }
        self.prefer_others();
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Avoids the last hosted replica for a moment, if another one is left.
    pub(super) fn prefer_others(&self) {
        if let (Some(&node), None) = (self.tried.last(), self.visitor)
            && self.draw().is_some()
        {
            self.links.avoid(node, AVOID_TIME);
        }
    }

    fn is_unwanted(&self, node: NodeId) -> bool {
        self.tried.contains(&node) || self.links.is_avoided(node)
    }

    fn draw(&self) -> Option<NodeId> {
        self.service.draw_node(|it| !self.is_unwanted(it))
    }

    async fn connect(
        &self,
        target: Target,
        drawn: Option<NodeId>,
        version: Version,
    ) -> io::Result<ReplicaLink> {
        let (tunnels, service) = (&self.links.tunnels, self.service);
        let client = self.visitor.map(|(address, _)| address);
        // The drawn node has a head start. Unwanted ones come last, in case all others are dead.
        let started = Instant::now();
        let skips = |node| match started.elapsed().as_millis() {
            ..400 if drawn.is_some() => drawn != Some(node),
            ..2_000 => self.is_unwanted(node) && self.draw().is_some(),
            _ => false,
        };
        let reached = tunnels.connect_to(service, target, client, skips);
        let unreached = |why| io::Error::new(io::ErrorKind::NotConnected, why);
        let reached = reached.await.map_err(unreached)?;
        let (node, path) = (reached.node, reached.path.clone());
        if let Some(failed) = drawn.filter(|it| *it != node) {
            self.links.avoid(failed, AVOID_TIME);
        }
        let sender = RequestSender::over(reached.into_stream(), version)
            .await
            .map_err(io::Error::other)?;
        Ok(ReplicaLink {
            sender,
            target,
            node,
            peer_id: header_of(opus_swarm::peer_id(&node)),
            path,
            expires: Instant::now() + client.map_or(SHARED_LIFETIME, |_| OWN_LIFETIME),
        })
    }
}

impl RequestSender {
    async fn over(stream: EndStream, version: Version) -> hyper::Result<Self> {
        let stream = TokioIo::new(stream);
        if version == Version::HTTP_2 {
            let (sender, connection) = http2::Builder::new(TokioExecutor::new())
                .initial_stream_window_size(WINDOW_BYTES)
                .max_send_buf_size(BUFFER_MAX)
                .handshake(stream)
                .await?;
            opus_transport::task::spawn(connection);
            return Ok(Self::Http2(sender));
        }

        let (sender, connection) = http1::Builder::new()
            .max_buf_size(BUFFER_MAX)
            .max_headers(HEADERS_MAX)
            .title_case_headers(true)
            .handshake(stream)
            .await?;
        opus_transport::task::spawn(connection.with_upgrades());
        Ok(Self::Http1(sender))
    }

    fn is_ready_for(&self, version: Version) -> bool {
        match self {
            Self::Http1(sender) => version != Version::HTTP_2 && sender.is_ready(),
            Self::Http2(sender) => version == Version::HTTP_2 && sender.is_ready(),
        }
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_closed(),
            Self::Http2(sender) => sender.is_closed(),
        }
    }
}

/// The header value for a peer id, an address or a URL.
pub(super) fn header_of(value: impl std::fmt::Display) -> HeaderValue {
    HeaderValue::try_from(format!("{value}").into_bytes()).unwrap_or(HeaderValue::from_static(""))
}
