//! HTTP requests to the replicas of one service.
//!
//! Each request for a hosted application draws its replica, and then uses any free connection to
//! it. Other servers may hold sessions or read a PROXY header, so each visitor has its own.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use hyper::{Request, Response, body::Incoming, client::conn::http1, header::HeaderValue};
use hyper_util::rt::TokioIo;
use opus_apps::{AppRef, Content};
use opus_core::NodeId;
use opus_places::{Claimant, HeldPlace, Places};
use opus_runtime::{
    Subscription,
    tunnel::{Target, Tunnels, Via},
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
/// Maximum headers of a response. hyper's default of 100 is too few for some servers' cookies.
const HEADERS_MAX: usize = 1_024;
/// Requests of one address at a component, which has 512 connections. Further ones wait.
const TURNS_MAX: usize = 256;
const TURN_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which a visitor's own connection is reused. Gunicorn closes idle ones after 2 s.
const OWN_LIFETIME: Duration = Duration::from_millis(1_500);
/// The same for a hosted application.
const SHARED_LIFETIME: Duration = Duration::from_secs(10);
/// Time for which a hosted replica is avoided after a failure.
const AVOID_TIME: Duration = Duration::from_secs(3);

/// A service as one gateway entry knows it.
pub(crate) struct Upstream {
    pub(super) app: AppRef,
    pub(super) tunnels: Tunnels,
    view: Mutex<Option<Arc<ServiceView>>>,
    pool: Pool,
    /// The requests in progress at a component.
    turns: Places,
    /// Nodes that get requests only if no other is listed, each with the end of that time.
    avoided: Mutex<BTreeMap<NodeId, Instant>>,
}

/// The subscription and the spec's content, at most a second old.
pub(crate) struct ServiceView {
    pub(super) service: Arc<Subscription>,
    pub(super) content: Option<Content>,
    /// When this content was first seen.
    pub(super) since: Instant,
}

/// Connections to replicas, free or still carrying a body. The concurrent requests bound it.
#[derive(Default)]
pub(super) struct Pool(Mutex<Vec<ReplicaLink>>);

struct ReplicaLink {
    sender: http1::SendRequest<Body>,
    target: Target,
    node: NodeId,
    peer_id: HeaderValue,
    path: watch::Receiver<Via>,
    expires: Instant,
}

/// The attempts for one request.
pub(super) struct Attempts<'a> {
    upstream: &'a Upstream,
    view: &'a ServiceView,
    /// The visitor's address and pool, unless the application is hosted.
    pub(super) visitor: Option<(SocketAddr, &'a Pool)>,
    /// The nodes that have received the request, in order.
    pub(super) tried: Vec<NodeId>,
}

impl Upstream {
    pub(super) fn new(app: AppRef, tunnels: Tunnels) -> Self {
        Self {
            app,
            tunnels,
            view: Mutex::default(),
            pool: Pool::default(),
            turns: Places::default(),
            avoided: Mutex::default(),
        }
    }

    /// The last view, or a new one after a failure.
    pub(super) async fn view(&self) -> io::Result<Arc<ServiceView>> {
        if let Some(view) = lock(&self.view).clone() {
            return Ok(view);
        }
        self.refresh().await.map_err(io::Error::other)
    }

    /// Reads the spec, checks the permit, and closes old connections. Call it every second.
    pub(crate) async fn refresh(&self) -> Result<Arc<ServiceView>, Refusal> {
        self.pool.expire();
        lock(&self.avoided).retain(|_, until| Instant::now() < *until);
        let view = self.read_view().await.map(Arc::new);
        *lock(&self.view) = view.as_ref().ok().cloned();
        view
    }

    async fn read_view(&self) -> Result<ServiceView, Refusal> {
        let app = self.app.clone();
        let found = self.tunnels.handle().ask(move |core| {
            // Without its spec, a site would pass unverified.
            let spec = core.site().spec(core.site().overlay_of(&app)?);
            let content = spec.and_then(|it| it.content.as_deref().cloned());
            core.subscribe(&app).map(|service| (service, content))
        });
        let (service, content) = found.await.map_err(|_| Refusal::Draining)??;
        self.tunnels.authorize_gateway(&service).await?;
        let same = lock(&self.view).clone().filter(|it| it.content == content);
        Ok(ServiceView {
            service,
            content,
            since: same.map_or_else(Instant::now, |it| it.since),
        })
    }

    /// Waits until `visitor` has few enough requests in progress.
    pub(super) async fn take_turn(&self, visitor: IpAddr) -> HeldPlace {
        let claimant = Claimant::visitor(visitor);
        while self.turns.count_of(claimant) >= TURNS_MAX {
            sleep(TURN_INTERVAL).await;
        }
        self.turns.add(claimant)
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

    fn take(&self, target: Target, fits: impl Fn(NodeId) -> bool) -> Option<ReplicaLink> {
        let mut links = lock(&self.0);
        let index = links.iter().rposition(|it| {
            let is_free = it.target == target && fits(it.node) && it.sender.is_ready();
            is_free && Instant::now() < it.expires && *it.path.borrow() != Via::Waiting
        })?;
        Some(links.remove(index))
    }
}

impl<'a> Attempts<'a> {
    pub(super) const fn new(upstream: &'a Upstream, view: &'a ServiceView) -> Self {
        Self {
            upstream,
            view,
            visitor: None,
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
            None => (&self.upstream.pool, self.draw()),
        };
        let target = Target::first_of(self.view.service.overlay);
        let fits = |node| drawn.is_none_or(|it| it == node) && !self.tried.contains(&node);
        let mut link = match pool.take(target, fits) {
            Some(link) => link,
            None => Box::pin(self.connect(target, drawn)).await?,
        };
        self.tried.push(link.node);
        let started = Instant::now();
        let is_late = || {
            patience.is_some_and(|it| started.elapsed() > it || *link.path.borrow() == Via::Waiting)
        };
        let sent = self.unless_late(link.sender.send_request(request), is_late);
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
            self.upstream.avoid(node, AVOID_TIME);
        }
    }

    fn is_unwanted(&self, node: NodeId) -> bool {
        self.tried.contains(&node) || lock(&self.upstream.avoided).contains_key(&node)
    }

    fn draw(&self) -> Option<NodeId> {
        self.view.service.draw_node(|it| !self.is_unwanted(it))
    }

    async fn connect(&self, target: Target, drawn: Option<NodeId>) -> io::Result<ReplicaLink> {
        let (tunnels, service) = (&self.upstream.tunnels, &self.view.service);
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
            self.upstream.avoid(failed, AVOID_TIME);
        }
        let (sender, connection) = http1::Builder::new()
            .max_buf_size(BUFFER_MAX)
            .max_headers(HEADERS_MAX)
            .title_case_headers(true)
            .handshake(TokioIo::new(reached.into_stream()))
            .await
            .map_err(io::Error::other)?;
        opus_transport::task::spawn(connection.with_upgrades());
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

/// The header value for a peer id, an address or a URL.
pub(super) fn header_of(value: impl std::fmt::Display) -> HeaderValue {
    HeaderValue::try_from(format!("{value}")).unwrap_or(HeaderValue::from_static(""))
}
