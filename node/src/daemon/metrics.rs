//! The HTTP listener for the page and the metrics.
//!
//! On loopback it serves `/` and `/metrics`. On a network address it serves only `/metrics`, and
//! only to `metrics_allow`. It accepts only GET and changes nothing. Each connection carries one
//! request.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use opus_config::{Config, Metrics, wall_clock::since_1970};
use opus_ipc::message::Fault;
use opus_runtime::{
    page::{self, metrics::Series},
    service::NodeService,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Mutex,
    task::AbortHandle,
    time::{sleep, timeout},
};

#[cfg(any(test, feature = "testing"))]
pub(crate) use self::http::fuzz_request;
use self::{
    connections::{Busy, Connections},
    http::{Access, HEAD_BYTES_MAX, Refusal, Resource, Response},
};
use super::ListenError;

mod connections;
mod http;

/// Ports of the default listener, in the order in which it tries them.
const PORTS: RangeInclusive<u16> = 4880..=4889;

/// Time limit for each step: reading the request, rendering, and writing the response.
const STEP_LIMIT: Duration = Duration::from_secs(5);

/// Pause after a failed `accept`, such as with too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// Maximum bytes that are read and discarded after a response.
const DISCARD_BYTES_MAX: u64 = 64 << 10;

/// Starts the listener that the configuration asks for. Returns its task and the URL of the page.
///
/// Errors: a configured address cannot be bound.
pub(super) async fn start(
    config: &Config,
    service: &NodeService,
) -> Result<(AbortHandle, Option<String>), ListenError> {
    let bound = match config.frontends.metrics {
        Metrics::Off => None,
        Metrics::Default => bind_default(config).await,
        Metrics::At(address) => {
            let bound = bind(address).await;
            Some(bound.map_err(ListenError::of("metrics", address))?)
        }
    };
    let Some((listener, address)) = bound else {
        return Ok((
            opus_transport::task::spawn(std::future::ready(())).abort_handle(),
            None,
        ));
    };
    tracing::info!("metrics at http://{address}/metrics");
    let is_local = address.ip().to_canonical().is_loopback();
    let page = is_local.then(|| format!("http://{address}/"));
    if let Some(url) = &page {
        service.set_page(url.clone());
    }
    let server = Arc::new(Server {
        service: service.clone(),
        is_local,
        series: Mutex::default(),
    });
    Ok((
        opus_transport::task::spawn(server.accept(listener)).abort_handle(),
        page,
    ))
}

async fn bind(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

/// Binds the first free port of [`PORTS`]. Many nodes on one machine can exhaust them, so a
/// failure is no warning.
async fn bind_default(config: &Config) -> Option<(TcpListener, SocketAddr)> {
    // The node opens these ports later.
    let gateways = config
        .frontends
        .gateway
        .iter()
        .map(|gate| gate.url.listen.port());
    let names = config
        .frontends
        .names
        .iter()
        .map(|names| names.listen.port());
    let reserved: Vec<u16> = gateways.chain(names).collect();
    let mut error = io::Error::from(io::ErrorKind::AddrInUse);
    for port in PORTS.filter(|port| !reserved.contains(port)) {
        match bind((Ipv4Addr::LOCALHOST, port).into()).await {
            Ok(bound) => return Some(bound),
            Err(failure) => error = failure,
        }
    }
    let (first, last) = PORTS.into_inner();
    tracing::info!(
        "running without page and metrics: cannot listen on any port from {first} to {last} \
         ({error}); set `metrics` to a free address to get them"
    );
    None
}

struct Server {
    service: NodeService,
    /// Whether the listener is on loopback.
    is_local: bool,
    /// Locked for each rendering. That keeps statuses in order, and gives the node's loop at most
    /// one request at a time.
    series: Mutex<Series>,
}

impl Server {
    /// Answers requests until it is dropped.
    #[expect(clippy::infinite_loop, reason = "the task is aborted with the node")]
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let mut connections = Connections::default();
        loop {
            let Ok((stream, client)) = listener.accept().await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let Ok(own) = stream.local_addr() else {
                continue;
            };
            let access = if self.is_local {
                Access::Local
            } else if self.service.may_scrape(client.ip(), own.ip()) {
                Access::Scraper
            } else {
                Access::Denied(client.ip().to_canonical())
            };
            let server = Arc::clone(&self);
            let exchange = move |busy| async move {
                if let Err(error) = server.exchange(stream, access, busy).await {
                    tracing::debug!(%error, "failed to answer an HTTP request");
                }
            };
            let is_denied = matches!(access, Access::Denied(_));
            connections.spawn(is_denied, exchange).await;
        }
    }

    async fn exchange(&self, mut stream: TcpStream, access: Access, busy: Busy) -> io::Result<()> {
        let route = timeout(STEP_LIMIT, read(&mut stream, access)).await??;
        let response = match route {
            Ok(route) => match busy.during(timeout(STEP_LIMIT, self.render(route))).await {
                Ok(Ok(response)) => response,
                Ok(Err(fault)) => Refusal::Unavailable(fault.to_string()).into(),
                Err(_) => Refusal::Unavailable("the node is too busy".to_owned()).into(),
            },
            Err(refusal) => Response::from(refusal),
        };
        let write = async {
            stream.write_all(response.encode().as_bytes()).await?;
            stream.shutdown().await?;
            // Closing with unread input resets the connection, which can destroy the response.
            let mut rest = stream.take(DISCARD_BYTES_MAX);
            tokio::io::copy(&mut rest, &mut tokio::io::sink()).await
        };
        timeout(STEP_LIMIT, write).await?.map(drop)
    }

    async fn render(&self, route: Resource) -> Result<Response, Fault> {
        Ok(match route {
            Resource::Page => {
                // It may wait for other nodes, which must not delay the metrics.
                let overview = self.service.overview().await?;
                let _turn = self.series.lock().await;
                let status = self.service.status().await?;
                let html = page::render(&status, &overview, since_1970().as_secs());
                Response::ok("text/html; charset=utf-8", html)
            }
            Resource::Metrics(format) => {
                let mut series = self.series.lock().await;
                let text = self.service.metrics(&mut series).await?;
                Response::ok(format.content_type(), format.convert(text))
            }
        })
    }
}

/// Reads the head of a request.
async fn read(stream: &mut TcpStream, access: Access) -> io::Result<Result<Resource, Refusal>> {
    let mut head = Vec::with_capacity(1 << 10);
    let mut stream = stream.take(HEAD_BYTES_MAX as u64);
    while stream.read_buf(&mut head).await? > 0 {
        if let Some(route) = http::route(&head, access) {
            return Ok(route);
        }
    }
    Ok(Err(Refusal::Malformed))
}
