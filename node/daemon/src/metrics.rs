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

use hyper::{Request, body::Incoming};
use opus_api::{
    page::{self, metrics::Series},
    service::NodeService,
};
use opus_config::{Config, Metrics, wall_clock::since_1970};
use opus_http::{Dialect, Port, Pressure, Reception, Responder, Terms};
use opus_ipc::message::Fault;
use opus_places::{Admission, Claimant, Door};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Mutex,
    task::AbortHandle,
    time::timeout,
};

#[cfg(any(test, feature = "testing"))]
pub(crate) use self::http::fuzz_request;
use self::http::{Access, HEAD_BYTES_MAX, Refusal, Resource, Response};
use super::ListenError;

mod http;

/// Ports of the default listener, in the order in which it tries them.
const PORTS: RangeInclusive<u16> = 4880..=4889;

/// Time limit for each step: reading the request, rendering, and writing the response.
const STEP_LIMIT: Duration = Duration::from_secs(5);

/// Overflow: idle connections close. A real client sends its request within one tick.
const CONNECTIONS_MAX: usize = 64;

const TERMS: Terms = Terms {
    dialect: Dialect::OneRequest,
    head_bytes: HEAD_BYTES_MAX,
    head: STEP_LIMIT,
    idle: STEP_LIMIT,
    stall: STEP_LIMIT,
    quiet: None,
    tick: Duration::from_millis(100),
};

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
        admission: Admission::default(),
    });
    Ok((
        opus_transport::task::spawn(async move {
            opus_http::listen(&listener, server).await;
        })
        .abort_handle(),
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
    admission: Admission,
}

struct PageClient {
    server: Arc<Server>,
    access: Access,
}

impl Port for Server {
    fn admission(&self) -> &Admission {
        &self.admission
    }

    fn limit(&self) -> usize {
        CONNECTIONS_MAX
    }

    fn arrival(&self, stream: &TcpStream, from: SocketAddr) -> Reception {
        match self.access(stream, from) {
            Access::Local | Access::Scraper => {
                Reception::Blocking(Claimant::new(Door::Program, Some(from.ip())))
            }
            // A client that only gets a refusal never displaces another.
            Access::Denied(_) if self.admission.places().count() >= CONNECTIONS_MAX / 2 => {
                Reception::Refused
            }
            Access::Denied(ip) => Reception::Queued(Claimant::visitor(ip)),
        }
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
        let access = self.access(&stream, from);
        opus_http::serve(
            stream,
            TERMS,
            Arc::new(PageClient {
                server: self,
                access,
            }),
        )
        .await
    }
}

impl Responder for PageClient {
    type Body = String;

    async fn respond(&self, request: Request<Incoming>) -> Response {
        let refusal = match http::route(&request.into_parts().0, self.access) {
            Ok(route) => match timeout(STEP_LIMIT, Box::pin(self.server.render(route))).await {
                Ok(Ok(response)) => return response,
                Ok(Err(fault)) => Refusal::Unavailable(fault.to_string()),
                Err(_) => Refusal::Unavailable("the node is too busy".to_owned()),
            },
            Err(refusal) => refusal,
        };
        refusal.into()
    }

    fn on_tick(&self) -> Pressure {
        if self.server.admission.was_full_within(TERMS.tick) {
            Pressure::Crowded
        } else {
            Pressure::Calm
        }
    }
}

impl Server {
    fn access(&self, stream: &TcpStream, from: SocketAddr) -> Access {
        let may_scrape =
            |own: SocketAddr| self.service.may_scrape(from.ip(), own.ip().to_canonical());
        if self.is_local {
            Access::Local
        } else if stream.local_addr().is_ok_and(may_scrape) {
            Access::Scraper
        } else {
            Access::Denied(from.ip())
        }
    }

    async fn render(&self, route: Resource) -> Result<Response, Fault> {
        Ok(match route {
            Resource::Page => {
                // It may wait for other nodes, which must not delay the metrics.
                let overview = self.service.overview().await?;
                let _turn = self.series.lock().await;
                let status = self.service.status().await?;
                let html = page::render(&status, &overview, since_1970().as_secs());
                http::response("text/html; charset=utf-8", html)
            }
            Resource::Metrics(format) => {
                let mut series = self.series.lock().await;
                let text = self.service.metrics(&mut series).await?;
                http::response(format.content_type(), format.convert(text))
            }
        })
    }
}
