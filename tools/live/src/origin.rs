//! The source's HTTP server, where relays fetch what neither nodes nor other relays deliver.
//!
//! It has no playlists, so it never serves viewers. Relays reach it directly or through a tunnel.

use std::{
    convert::Infallible,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::{Arc, Mutex, MutexGuard, Once},
    time::Duration,
};

use data_encoding::BASE64;
use hyper::{
    Method, StatusCode,
    header::{HeaderValue, USER_AGENT},
};
use opus_ipc::{
    client::Client,
    message::{NodeConfig, NodePeers, NodeStatus},
};
use reqwest::Url;
use tokio::{net::TcpListener, sync::watch, time::Instant};

use self::ration::{Demand, Ration, RationCause, Referral};
use crate::{
    failure::Failure,
    fetch::{RELAY_HEADER, ROUTE_HEADER},
    peers::{AGENT, Peers, Reach, base_of, ip_of},
    segment::Digest,
    serve::{
        listener::{self, Caller, Handler, Request, Response},
        reply,
    },
    tunnel,
    window::Snapshot,
};

mod ration;
#[cfg(test)]
mod tests;

/// The newest segments of a track, which the nodes still carry.
const LIVE_SEGMENTS: usize = 4;

/// Age up to which playlists wait for a segment: 8 s for the node, and then 8 s for requests.
const AWAITED_AGE_MAX: Duration = Duration::from_secs(16);

/// Header with a command of the team: a list in Base64, whose announcement has the new programme.
pub(crate) const CUE_HEADER: &str = "opus-cue";
const CUE_BYTES_MAX: usize = 4_096;

/// Delay of all tracks from which the encoder counts as silent.
const SILENCE_MIN: Duration = Duration::from_secs(3);

const STILL_NEEDED: &str = "relays still fetch segments; keep this running until \
    `opus-live status` reports no missing ones in a recording";

const RATIONED: &str = "the source's upload is rationed; ask a relay\n";

/// Options of `start` for the server.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// Address where relays fetch lost segments [default: a free port; only on loopback in a
    /// closed or keyed network]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// URL of that address for relays, if a router or a proxy is in between
    #[arg(long)]
    url: Option<String>,
}

/// Answers relays from the window.
#[derive(Debug)]
pub(crate) struct OriginServer {
    name: String,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    peers: watch::Receiver<Arc<Peers>>,
    ration: Mutex<Ration>,
    end_warning: Once,
    /// The latest cue, unverified. A command repeats its cue until it takes effect.
    pub(crate) cue: watch::Sender<Option<Vec<u8>>>,
    /// The latest cue that waits for the event. Its command gets it back as a confirmation.
    pub(crate) kept_cue: watch::Sender<bytes::Bytes>,
}

/// Opens the listener, and returns it with its port and base URL. Errors: unusable URL or address.
pub(crate) async fn bind(
    args: &Args,
    client: &Client,
    name: &str,
) -> Result<(TcpListener, u16, String), Failure> {
    let url = args
        .url
        .as_deref()
        .map(|url| base_of(url, name))
        .transpose();
    let url = url.map_err(|cause| Failure::usage(format!("--url is invalid: {cause}")))?;
    let ip = match args.listen {
        Some(listen) if !listen.ip().is_unspecified() => listen.ip(),
        // The server cannot tell a relay from a stranger. Members reach it through tunnels.
        None if is_network_restricted(client).await? => Ipv4Addr::LOCALHOST.into(),
        listen => own_address(client, listen.is_some_and(|it| it.is_ipv4())).await?,
    };
    let any = match ip {
        _ if ip.is_loopback() => ip,
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let address = args.listen.unwrap_or(SocketAddr::new(any, 0));
    let bound = listener::bind(address).and_then(|it| Ok((it.local_addr()?.port(), it)));
    let (port, listener) = bound.map_err(|error| {
        Failure::failed(format!("cannot listen on {address}: {error}")).help("another --listen")
    })?;
    let url = url.unwrap_or_else(|| format!("http://{}", SocketAddr::new(ip, port)));
    Ok((listener, port, url))
}

impl OriginServer {
    pub(crate) fn new(
        name: &str,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        peers: watch::Receiver<Arc<Peers>>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            snapshots,
            peers,
            end_warning: Once::new(),
            ration: Mutex::new(Ration::new(Instant::now())),
            cue: watch::Sender::default(),
            kept_cue: watch::Sender::default(),
        }
    }

    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) -> Infallible {
        listener::serve(listener, self, listener::Options::default()).await
    }

    /// Accounts for new bytes of the stream, and for bytes that the node distributes.
    pub(crate) fn record(&self, stream_bytes: usize, frame_bytes: usize) {
        self.ration()
            .record(Instant::now(), stream_bytes, frame_bytes);
    }

    fn answer(&self, request: &Request, ip: IpAddr) -> Response {
        let agent = request.headers().get(USER_AGENT).map(HeaderValue::as_bytes);
        if request.method() != Method::GET
            || !agent.is_some_and(|it| it.starts_with(AGENT.as_bytes()))
        {
            return reply::error(StatusCode::FORBIDDEN, "the source serves only relays\n");
        }
        if let Some(cue) = request.headers().get(CUE_HEADER)
            && cue.len() <= CUE_BYTES_MAX
        {
            let kept = self.kept_cue.borrow().clone();
            if *cue == BASE64.encode(&kept) {
                return reply::fresh("application/cbor", kept);
            }
            self.cue.send_replace(BASE64.decode(cue.as_bytes()).ok());
        }
        let (now, snapshot) = (Instant::now(), Arc::clone(&self.snapshots.borrow()));
        let mut due = snapshot.tracks.iter().filter_map(|it| it.overdue_at);
        if due.all(|at| at + SILENCE_MIN < now) {
            self.ration().record_silence(now, snapshot.bits_per_s());
        }
        let parts: Vec<&str> = request.uri().path().splitn(4, '/').collect();
        match parts[..] {
            ["", name, "window"] if name == self.name => {
                let list = snapshot.list(request.uri().query());
                if !self.ration().list_for(now, ip, list.len()) {
                    return reply::unavailable(RATIONED);
                }
                reply::fresh("application/cbor", list)
            }
            ["", name, track, file] if name == self.name => {
                let Some(object) = snapshot.object(track, file) else {
                    return reply::not_found();
                };
                if snapshot.ended {
                    self.end_warning
                        .call_once(|| tracing::warn!("{STILL_NEEDED}"));
                }
                let relay = self.relay_of(request, ip);
                let relay = relay.or_else(|| route_of(request).map(|it| self.best_way(it)));
                let demand = self.demand(&snapshot, track, file, relay, now);
                let granted = match demand.clone() {
                    Some(demand) => self.ration().segment(now, demand),
                    None => self
                        .ration()
                        .list_for(now, ip, object.data.len())
                        .then_some(())
                        .ok_or(Referral {
                            cause: RationCause::NoCredit,
                            relay: None,
                        }),
                };
                tracing::debug!(name, file, ?demand, ?granted, "a relay requested a segment");
                granted.map_or_else(refer, |()| {
                    reply::immutable(object.content_type, object.data)
                })
            }
            _ => reply::not_found(),
        }
    }

    /// The URL that a relay states, if it is its own address or that of a known relay. Nobody can
    /// thus have the other relays sent to a third party.
    fn relay_of(&self, request: &Request, ip: IpAddr) -> Option<String> {
        let url = base_of(
            request.headers().get(RELAY_HEADER)?.to_str().ok()?,
            &self.name,
        )
        .ok()?;
        let host = Url::parse(&url)
            .ok()?
            .host_str()?
            .trim_matches(['[', ']'])
            .parse();
        let is_known = self
            .peers
            .borrow()
            .relays
            .iter()
            .any(|it| it.is_up && (it.url == url || it.base == url));
        // A firewall may block an untested address, so a route is better.
        let is_own = host == Ok(ip.to_canonical()) && route_of(request).is_none();
        (is_known || is_own).then_some(url)
    }

    /// The tested URL of the relay with this route, such as one behind a proxy, or else the route.
    fn best_way(&self, route: String) -> String {
        let peers = self.peers.borrow();
        let mut tested = peers
            .relays
            .iter()
            .filter(|it| it.is_up && it.is_url_tested);
        let peer = tested.find(|it| tunnel::to_relay(&it.status.node) == route);
        peer.map_or(route, |it| it.base.clone())
    }

    /// Returns `None` for an initialization segment.
    fn demand(
        &self,
        snapshot: &Snapshot,
        track: &str,
        file: &str,
        relay: Option<String>,
        now: Instant,
    ) -> Option<Demand> {
        let number: u64 = file.split_once('-')?.0.parse().ok()?;
        let mut newest_first = snapshot.track(track)?.segments.iter().rev().enumerate();
        let (age, held) = newest_first.find(|(_, held)| held.info.number == number)?;
        let peers = self.peers.borrow();
        let mut others = peers
            .relays
            .iter()
            .filter(|it| Some(&it.url) != relay.as_ref());
        let is_only_copy = !others.any(|it| it.is_up && it.status.has_listed(number));
        Some(Demand {
            // Segments with the same content, such as silence, are still fetched one by one.
            digest: Digest::of(format!("{track}/{file}").as_bytes()),
            bytes: held.data.len(),
            is_live: age < LIVE_SEGMENTS,
            is_awaited: age < LIVE_SEGMENTS || now < held.arrived + AWAITED_AGE_MAX,
            is_only_copy,
            relay,
        })
    }

    fn ration(&self) -> MutexGuard<'_, Ration> {
        self.ration.lock().expect("no holder of this lock panics")
    }
}

impl Handler for OriginServer {
    async fn handle(&self, request: Request, caller: &Caller) -> Response {
        self.answer(&request, caller.ip)
    }
}

fn route_of(request: &Request) -> Option<String> {
    let route = request.headers().get(ROUTE_HEADER)?.to_str().ok()?;
    tunnel::is_route(route).then(|| route.to_owned())
}

fn refer(Referral { relay, .. }: Referral) -> Response {
    let mut response = reply::unavailable(RATIONED);
    if let Some(relay) = relay.and_then(|relay| HeaderValue::try_from(relay).ok()) {
        response.headers_mut().insert(RELAY_HEADER, relay);
    }
    response
}

/// Whether the node's network is closed, or has a shared key.
async fn is_network_restricted(client: &Client) -> Result<bool, Failure> {
    let config = client.call(&NodeConfig {}).await?;
    Ok(config.get("network_key").is_some() || config.get("psk_file").is_some())
}

/// The address of the node that most relays can reach.
async fn own_address(client: &Client, needs_ipv4: bool) -> Result<IpAddr, Failure> {
    let listen = client.call(&NodeStatus {}).await?.listen;
    let peers = client.call(&NodePeers {}).await?;
    let routed = peers.iter().filter_map(|peer| route_to(ip_of(&peer.addr)?));
    let own = listen.iter().filter_map(|address| ip_of(address));
    let own = own.filter(|ip| ip.is_ipv4() || !needs_ipv4);
    Ok(best_address(own, &routed.collect::<Vec<_>>()))
}

/// Prefers a wide reach, then IPv4, then an interface that leads to peers.
fn best_address(own: impl DoubleEndedIterator<Item = IpAddr>, routed: &[IpAddr]) -> IpAddr {
    let usable = own.rev().filter(|&ip| Reach::of(ip).is_some());
    let best = usable.max_by_key(|ip| (Reach::of(*ip), ip.is_ipv4(), routed.contains(ip)));
    best.unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// The local address that the system would use for `peer`. Sends nothing.
fn route_to(peer: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match peer {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((peer, 1)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
