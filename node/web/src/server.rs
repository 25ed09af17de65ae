//! The server loop of a replica: connections, reports to the node, updates and a graceful end.

use std::{
    convert::Infallible,
    env,
    fmt::Display,
    io::{self, Write as _},
    net::IpAddr,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::FutureExt as _;
use hyper::{
    Request, Response,
    body::Incoming,
    header::{CONNECTION, HeaderName, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use opus_content::PieceDir;
use opus_fetch::{Digest, manifest::Manifest};
use opus_ipc::{client::Client, message::ContentReport};
use opus_places::{Claimant, Door, HeldPlace, Places};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    disk::LocalPieces, reply::Body, streamed::streamed, transfer::FRAME_BYTES, upload::DrainedBody,
};

/// The peer id of the node that produced a response.
pub const NODE_HEADER: HeaderName = HeaderName::from_static("opus-node");

/// Each connection buffers about 100 KiB at most. Overflow: see [`HttpServer::accept`].
const CONNECTIONS_MAX: usize = 512;
/// Clients that wait for one of these. Overflow: those of the greediest address are closed.
const WAITING_MAX: usize = 128;
/// Interval of the checks for a free place.
const PLACE_INTERVAL: Duration = Duration::from_millis(10);

/// Age at which a connection ends with its next response, so that clients find nearer replicas.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(5);

/// Maximum time for which a client may neither complete a request's head nor read its response.
const STALL_MAX: Duration = Duration::from_secs(60);

/// A full or stopping replica closes connections that have had no request for this long.
const IDLE_MIN: Duration = Duration::from_millis(500);

/// Maximum time to finish requests after a stop.
const DRAIN_MAX: Duration = Duration::from_secs(10);

const REPORT_INTERVAL: Duration = Duration::from_millis(250);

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

/// What a node provides to a replica.
#[derive(Debug)]
pub struct WebReplica {
    /// The service's port.
    pub listener: TcpListener,
    /// The application's content.
    pub dir: PieceDir,
    /// The first release to serve.
    pub manifest: Digest,
    /// `name.owner`.
    pub app: String,
    /// The node's peer id.
    pub node: String,
    /// The connection to the node, for reports, updates and pieces that have not arrived yet.
    pub client: Option<Client>,
}

impl WebReplica {
    /// Takes the listener from standard input, and the node from the environment.
    pub async fn of_process(dir: PieceDir, manifest: Digest) -> io::Result<Self> {
        let listener = opus_ipc::inherited_listener()?;
        listener.set_nonblocking(true)?;
        let client = match env::var_os("OPUS_SOCKET") {
            Some(path) => Some(Client::connect(&[path.into()], "replica").await),
            None => None,
        };
        Ok(Self {
            listener: TcpListener::from_std(listener)?,
            dir,
            manifest,
            app: env::var("OPUS_APP").unwrap_or_default(),
            node: env::var("OPUS_NODE").unwrap_or_default(),
            client: client.transpose().map_err(io::Error::other)?,
        })
    }

    /// Serves until `stop` resolves, with a handler from `load` for each release.
    ///
    /// Errors: the first release cannot be loaded. If a later one fails, its predecessor stays.
    pub async fn serve<H: Handler>(
        self,
        load: impl Fn(Digest, Manifest) -> io::Result<H>,
        stop: impl Future,
    ) -> io::Result<()> {
        let first = load(self.manifest, self.pieces().manifest(self.manifest).await?)?;
        let server = Arc::new(HttpServer {
            handler: watch::Sender::new(Arc::new(first)),
            node: HeaderValue::from_str(&self.node).map_err(io::Error::other)?,
            connections: Places::default(),
            waiting: Places::default(),
            is_stopping: false.into(),
            totals: Mutex::default(),
            in_progress: Arc::default(),
        });
        let mut serving = self.manifest;
        tokio::select! {
            () = server.accept(&self.listener) => {}
            Some(never) = self.report(&server, &mut serving, load) => match never {},
            _ = stop => {}
        }
        server.is_stopping.store(true, Relaxed);
        let drained = async {
            while server.connections.count() + server.waiting.count() > 0 {
                sleep(PLACE_INTERVAL).await;
            }
        };
        if timeout(DRAIN_MAX, drained).await.is_err() {
            log("opus: stopped with unfinished requests");
        }
        if let Some(client) = &self.client {
            // The last requests must count too. A node that has stopped needs no figures.
            let report = server.report(&self.app, serving);
            timeout(REPORT_INTERVAL, client.report_content(&report))
                .await
                .ok();
        }
        Ok(())
    }

    pub(crate) fn pieces(&self) -> LocalPieces {
        LocalPieces {
            dir: self.dir.clone(),
            app: self.app.clone(),
            client: self.client.clone(),
        }
    }

    /// Reports to the node, if there is one, and switches to the release that it names.
    async fn report<H: Handler>(
        &self,
        server: &HttpServer<H>,
        serving: &mut Digest,
        load: impl Fn(Digest, Manifest) -> io::Result<H>,
    ) -> Option<Infallible> {
        let mut has_failed = false;
        loop {
            let client = self.client.as_ref()?;
            let report = server.report(&self.app, *serving);
            let update = async {
                let reply = client
                    .report_content(&report)
                    .await
                    .map_err(io::Error::other)?;
                let wanted = reply.manifest.parse().map_err(io::Error::other)?;
                if wanted != *serving {
                    let manifest = self.pieces().manifest(wanted).await?;
                    server
                        .handler
                        .send_replace(Arc::new(load(wanted, manifest)?));
                    *serving = wanted;
                }
                io::Result::Ok(())
            };
            let result = update.await;
            if !has_failed && let Err(error) = &result {
                log(format!("opus: cannot follow updates: {error}"));
            }
            has_failed = result.is_err();
            sleep(REPORT_INTERVAL).await;
        }
    }
}

/// Writes a line to the process's output, which the node keeps as the application's log.
pub fn log(line: impl Display) {
    // A closed log must not fail a request.
    io::stderr().write_all(format!("{line}\n").as_bytes()).ok();
}

struct HttpServer<H> {
    handler: watch::Sender<Arc<H>>,
    node: HeaderValue,
    connections: Places,
    waiting: Places,
    is_stopping: AtomicBool,
    totals: Mutex<ContentReport>,
    /// Each request holds a clone until its body is sent.
    in_progress: Arc<()>,
}

impl<H: Handler> HttpServer<H> {
    /// Clients of the node wait in the listener's backlog, because it has shared out its
    /// tunnels already. Others wait in a queue, so that they hold up no other address.
    async fn accept(self: &Arc<Self>, listener: &TcpListener) {
        while !self.is_stopping.load(Relaxed) {
            let (stream, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    log(format!("opus: cannot accept a client: {error}"));
                    sleep(IDLE_MIN).await;
                    continue;
                }
            };

            let is_local = stream.local_addr().is_ok_and(|own| own.ip() == from.ip());
            let claimant = Claimant::visitor(from.ip());
            let place = if is_local {
                Some(self.wait_for_place(claimant).await)
            } else {
                self.connections.take(claimant, CONNECTIONS_MAX)
            };
            let server = Arc::clone(self);
            tokio::spawn(async move {
                let place = if let Some(place) = place {
                    place
                } else {
                    let queued = server.waiting.take(claimant, WAITING_MAX)?;
                    queued
                        .during(server.wait_for_place(claimant).map(Ok))
                        .await
                        .ok()?
                };
                let visitor = (!is_local).then_some(from.ip());
                place
                    .during(Box::pin(server.serve_connection(stream, visitor)).map(Ok))
                    .await
                    .ok()
            });
        }
    }

    async fn wait_for_place(&self, claimant: Claimant) -> HeldPlace {
        loop {
            if let Some(place) = self.connections.take(claimant, CONNECTIONS_MAX) {
                return place;
            }
            sleep(PLACE_INTERVAL).await;
        }
    }

    /// `visitor`: the client's address, unless it has come through this machine's node.
    async fn serve_connection(&self, stream: TcpStream, visitor: Option<IpAddr>) {
        // These fail only on a broken connection, which the first read ends.
        stream.set_nodelay(true).ok();
        crate::sys::limit_stall(&stream, STALL_MAX);
        let expiry = Instant::now() + CONNECTION_AGE_MAX;
        let was_active = AtomicBool::new(false);
        let service = service_fn(|mut request: Request<Incoming>| {
            let forwarded = || {
                request
                    .headers()
                    .get("x-forwarded-for")?
                    .to_str()
                    .ok()?
                    .parse()
                    .ok()
            };
            let claimant = visitor.map_or_else(
                || Claimant::new(Door::Program, forwarded()),
                Claimant::visitor,
            );
            request.extensions_mut().insert(claimant);

            was_active.store(true, Relaxed);
            self.answer(request, expiry)
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(STALL_MAX)
            .max_buf_size(FRAME_BYTES)
            .half_close(true)
            .title_case_headers(true)
            .serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(connection);
        while timeout(IDLE_MIN, &mut connection).await.is_err() {
            if !was_active.swap(false, Relaxed) && self.is_full() {
                connection.as_mut().graceful_shutdown();
            }
        }
    }

    async fn answer(
        &self,
        request: Request<Incoming>,
        expiry: Instant,
    ) -> Result<Response<Body>, Infallible> {
        let start = Instant::now();
        let in_progress = Arc::clone(&self.in_progress);
        let request = request.map(DrainedBody::from);
        let visits = u64::from(H::visits(&request));
        let handler = Arc::clone(&self.handler.borrow());
        let mut response = handler.handle(request).await;
        if visits > 0 {
            let mut totals = self.totals();
            totals.requests += visits;
            totals.errors += u64::from(response.status().is_server_error());
            totals.latency_us +=
                visits * u64::try_from(start.elapsed().as_micros()).unwrap_or_default();
        }
        let headers = response.headers_mut();
        headers.insert(NODE_HEADER, self.node.clone());
        if start >= expiry || self.is_full() {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response.map(|body| streamed(body, in_progress)))
    }

    fn report(&self, app: &str, serving: Digest) -> ContentReport {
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

    fn is_full(&self) -> bool {
        self.is_stopping.load(Relaxed) || self.connections.count() >= CONNECTIONS_MAX
    }
}
