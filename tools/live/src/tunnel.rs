//! HTTP through the nodes' tunnels, for relays and sources without a reachable port.
//!
//! A tunnel leads to any replica of a service that has the requested port. Each relay and source
//! therefore also offers its server at a port that follows from its id. A *route* names the service
//! and that port, as in `opus-web:4711`, and takes the place of a base URL. If two ids yield the
//! same port, a request may reach the other program, whose reply is verified like any other.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use hyper::{
    Request,
    client::conn::http1::{self, SendRequest},
    header::{HOST, HeaderMap, USER_AGENT},
};
use hyper_util::rt::TokioIo;
use opus_core::NodeId;
use opus_ipc::{client::Client, message::TunnelOpen};
use reqwest::{Body, Response};
use tokio::{
    task::AbortHandle,
    time::{Instant, timeout},
};

use crate::{node::Event, peers::AGENT, segment::Digest};

const RELAY_PREFIX: &str = "opus-web:";
const SOURCE_PREFIX: &str = "opus-src:";

/// A port that sources and standbys share, for a client that knows no id yet.
pub(crate) const ANY_SOURCE_PORT: u16 = 80;

/// Time for which a request waits for a new tunnel. A slower one serves a later request.
pub(crate) const OPEN_WAIT: Duration = Duration::from_secs(1);

/// A node gives up after 8 s, but a call waits while the node is down.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Kept connections. Overflow: the oldest closes after its reply. Servers close idle ones.
const CONNECTIONS_MAX: usize = 32;

/// The HTTP client for the routes of one event.
#[derive(Clone, Debug)]
pub(crate) struct Tunnels {
    client: Client,
    event: Event,
    pool: Arc<Mutex<TunnelPool>>,
}

#[derive(Debug, Default)]
struct TunnelPool {
    open: Vec<(String, SendRequest<String>)>,
    opening: Vec<(String, Instant, AbortHandle)>,
}

/// The port for a relay's peer id, or for a source's id. It is above the usual ports of servers.
pub(crate) fn port(id: &[u8]) -> u16 {
    let [high, low, ..] = Digest::of(id).0;
    u16::from_be_bytes([high | 0x80, low])
}

/// The route to the relay at the node with this peer id.
pub(crate) fn to_relay(node: &str) -> String {
    format!("{RELAY_PREFIX}{}", port(node.as_bytes()))
}

pub(crate) fn to_source(id: NodeId) -> String {
    format!("{SOURCE_PREFIX}{}", port(&id.0))
}

pub(crate) fn to_any_source() -> String {
    format!("{SOURCE_PREFIX}{ANY_SOURCE_PORT}")
}

/// Whether `server` is a valid route, and not a URL.
pub(crate) fn is_route(server: &str) -> bool {
    let port = (server.strip_prefix(RELAY_PREFIX)).or(server.strip_prefix(SOURCE_PREFIX));
    port.is_some_and(|port| port.len() == 5 && port.parse::<u16>().is_ok())
}

impl Tunnels {
    pub(crate) fn new(client: &Client, event: &Event) -> Self {
        Self {
            client: client.clone(),
            event: event.clone(),
            pool: Arc::default(),
        }
    }

    /// The route to a relay at the local node.
    pub(crate) fn own_route(&self) -> String {
        to_relay(&self.client.welcome().node)
    }

    /// Requests `path` below the event's name. Returns `None` without a working connection. The
    /// caller limits the time for the reply.
    pub(crate) async fn get(
        &self,
        route: &str,
        path: &str,
        headers: HeaderMap,
    ) -> Option<Response> {
        let request = Request::get(format!("/{}/{path}", self.event.name));
        let request = request.header(HOST, route).header(USER_AGENT, AGENT);
        let mut request = request.body(String::new()).ok()?;
        request.headers_mut().extend(headers);
        let mut connection = timeout(OPEN_WAIT, self.connection(route)).await.ok()??;
        let response = connection.send_request(request).await.ok()?;
        self.keep(route.to_owned(), connection);
        Some(response.map(Body::wrap).into())
    }

    /// Fails at once while an earlier tunnel is overdue, so that a dead server delays few requests.
    async fn connection(&self, route: &str) -> Option<SendRequest<String>> {
        loop {
            let task = {
                let TunnelPool { open, opening } = &mut *self.pool();
                if let Some(idle) = open
                    .iter()
                    .rposition(|(to, it)| to == route && it.is_ready())
                {
                    return Some(open.remove(idle).1);
                }
                opening.retain(|(_, _, task)| !task.is_finished());
                if opening
                    .iter()
                    .any(|(to, since, _)| to == route && since.elapsed() >= OPEN_WAIT)
                {
                    return None;
                }
                let task = tokio::spawn(timeout(OPEN_TIMEOUT, self.clone().open(route.to_owned())));
                opening.push((route.to_owned(), Instant::now(), task.abort_handle()));
                task
            };
            task.await.ok()?.ok()??;
        }
    }

    async fn open(self, route: String) -> Option<()> {
        let (app, port) = match route.strip_prefix(RELAY_PREFIX) {
            Some(port) => (self.event.web(), port),
            None => (
                self.event.origins().to_string(),
                route.strip_prefix(SOURCE_PREFIX)?,
            ),
        };
        let params = TunnelOpen {
            app,
            port: Some(port.parse().ok()?),
            proto: None,
        };
        let opened = self.client.tunnel(&params).await;
        let opened = opened.inspect_err(|error| tracing::debug!(route, %error, "no tunnel"));
        let (mut connection, driver) = http1::handshake(TokioIo::new(opened.ok()?.1)).await.ok()?;
        tokio::spawn(driver);
        connection.ready().await.ok()?;
        self.keep(route, connection);
        Some(())
    }

    fn keep(&self, route: String, connection: SendRequest<String>) {
        let open = &mut self.pool().open;
        open.retain(|(_, it)| !it.is_closed());
        open.push((route, connection));
        open.drain(..open.len().saturating_sub(CONNECTIONS_MAX));
    }

    fn pool(&self) -> MutexGuard<'_, TunnelPool> {
        self.pool.lock().expect("no holder of this lock panics")
    }
}
