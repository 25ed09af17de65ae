//! The server at a replica's port: its connections, its figures and a graceful end.

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use hyper::{
    Request, Response,
    body::Incoming,
    header::{CONNECTION, HeaderName, HeaderValue},
};
use opus_fetch::Digest;
use opus_http::{Dialect, Port, Pressure, Reception, Responder, Terms};
use opus_ipc::message::ContentReport;
use opus_places::{Admission, Claimant, Door};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{Instant, timeout},
};

use crate::{reply::Body, streamed::streamed, upload::DrainedBody};

/// The peer id of the node that produced a response.
pub const NODE_HEADER: HeaderName = HeaderName::from_static("opus-node");

const TERMS: Terms = Terms {
    dialect: Dialect::Http1,
    head_bytes: 32 << 10,
    head: Duration::from_secs(60),
    idle: Duration::from_secs(60),
    stall: Duration::from_secs(60),
    quiet: None,
    tick: Duration::from_millis(500),
};

/// Age at which a connection ends with its next response, so that clients find nearer replicas.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(5);

/// Maximum time to finish requests after a stop.
const DRAIN_MAX: Duration = Duration::from_secs(10);

/// Answers the requests for one release.
pub trait Handler: Send + Sync + 'static {
    /// Returns the response. Its body may outlive the handler. The request has its
    /// [`Claimant`] as an extension.
    fn handle(&self, request: Request<DrainedBody>) -> impl Future<Output = Response<Body>> + Send;

    /// How often `request` counts in the replica's figures.
    fn visits(_request: &Request<DrainedBody>) -> u16 {
        1
    }
}

/// Serves one application.
#[derive(Debug)]
pub struct ReplicaServer<H> {
    handler: watch::Sender<Arc<H>>,
    node: HeaderValue,
    admission: Admission,
    connections_max: usize,
    /// Rises when the server stops. Each connection has a receiver.
    ending: watch::Sender<Pressure>,
    totals: Mutex<ContentReport>,
    /// Each request holds a clone until its body is sent.
    in_progress: Arc<()>,
}

struct ReplicaConnection<H> {
    server: Arc<ReplicaServer<H>>,
    ending: watch::Receiver<Pressure>,
    /// The client's address, unless it has come through this machine's node.
    visitor: Option<IpAddr>,
    expiry: Instant,
}

impl<H: Handler> ReplicaServer<H> {
    /// `node` is the node's peer id. Several servers may share an `admission`, and its limit.
    pub fn new(
        handler: H,
        node: &str,
        admission: Admission,
        connections_max: usize,
    ) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            handler: watch::Sender::new(Arc::new(handler)),
            node: HeaderValue::from_str(node).map_err(io::Error::other)?,
            admission,
            connections_max,
            ending: watch::Sender::new(Pressure::Calm),
            totals: Mutex::default(),
            in_progress: Arc::default(),
        }))
    }

    /// Accepts clients until dropped.
    pub async fn listen(self: &Arc<Self>, listener: &TcpListener) -> Infallible {
        opus_http::listen(listener, Arc::clone(self)).await
    }

    /// Replaces the handler of all further requests.
    pub fn set_handler(&self, handler: H) {
        self.handler.send_replace(Arc::new(handler));
    }

    /// Ends all connections. Returns whether their requests have finished.
    pub async fn stop(&self) -> bool {
        self.ending.send_replace(Pressure::Crowded);
        let has_finished = timeout(DRAIN_MAX, self.ending.closed()).await.is_ok();
        self.ending.send_replace(Pressure::Cut);
        has_finished
    }

    /// The figures since the start.
    pub fn report(&self, app: &str, serving: Digest) -> ContentReport {
        ContentReport {
            app: app.to_owned(),
            manifest: serving.to_string(),
            clients: Arc::strong_count(&self.in_progress) as u64 - 1,
            ..*self.totals()
        }
    }

    fn totals(&self) -> MutexGuard<'_, ContentReport> {
        self.totals.lock().expect("no holder of this lock panics")
    }
}

impl<H: Handler> Port for ReplicaServer<H> {
    fn admission(&self) -> &Admission {
        &self.admission
    }

    fn limit(&self) -> usize {
        self.connections_max
    }

    /// The node has shared out its tunnels already, so its clients may hold up the backlog.
    fn arrival(&self, stream: &TcpStream, from: SocketAddr) -> Reception {
        let claimant = Claimant::visitor(from.ip());
        if is_local(stream, from) {
            Reception::Blocking(claimant)
        } else {
            Reception::Queued(claimant)
        }
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
        let connection = ReplicaConnection {
            ending: self.ending.subscribe(),
            server: self,
            visitor: (!is_local(&stream, from)).then_some(from.ip()),
            expiry: Instant::now() + CONNECTION_AGE_MAX,
        };
        opus_http::serve(stream, TERMS, Arc::new(connection)).await
    }
}

impl<H: Handler> Responder for ReplicaConnection<H> {
    type Body = Body;

    async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let (server, start) = (&self.server, Instant::now());
        let in_progress = Arc::clone(&server.in_progress);
        let mut request = request.map(DrainedBody::from);
        let forwarded = || {
            request
                .headers()
                .get("x-forwarded-for")?
                .to_str()
                .ok()?
                // A list ends with a trusted proxy, after the client that it has seen.
                .rsplit(',')
                .take(2)
                .last()?
                .trim()
                .parse()
                .ok()
        };
        let claimant = self.visitor.map_or_else(
            || Claimant::new(Door::Program, forwarded()),
            Claimant::visitor,
        );
        request.extensions_mut().insert(claimant);

        let visits = u64::from(H::visits(&request));
        let handler = Arc::clone(&server.handler.borrow());
        let mut response = handler.handle(request).await;
        if visits > 0 {
            let mut totals = server.totals();
            totals.requests += visits;
            totals.errors += u64::from(response.status().is_server_error());
            totals.latency_us +=
                visits * u64::try_from(start.elapsed().as_micros()).unwrap_or_default();
        }

        let headers = response.headers_mut();
        headers.insert(NODE_HEADER, server.node.clone());
        if start >= self.expiry || self.on_tick() != Pressure::Calm {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response.map(|body| streamed(body, in_progress))
    }

    fn on_tick(&self) -> Pressure {
        let ending = *self.ending.borrow();
        let is_full = self.server.admission.places().count() >= self.server.connections_max;
        if is_full && ending == Pressure::Calm {
            Pressure::Crowded
        } else {
            ending
        }
    }
}

fn is_local(stream: &TcpStream, from: SocketAddr) -> bool {
    stream
        .local_addr()
        .is_ok_and(|own| own.ip().to_canonical() == from.ip())
}
