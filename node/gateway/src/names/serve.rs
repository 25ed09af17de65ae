//! The responder's sockets and rate limits.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use hickory_proto::{
    op::{Message, MessageType},
    rr::Name,
};
use opus_core::{Bucket, Time};
use opus_places::{Claimant, Places};
use opus_runtime::{
    Subscription,
    tunnel::{Asker, LimitWarning, ReplySocket},
};
use opus_swarm::meter::{Priority, Transport};
use opus_transport::{
    net::addr::block_of,
    traffic::{Traffic, metered_socket},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::{interval, sleep, timeout},
};
use tokio_util::compat::FuturesAsyncReadCompatExt;

use super::{
    Lookup, Names,
    answer::{self, QueryTarget},
    records::{self, Question},
};

/// Maximum length of a query, bytes.
const QUERY_BYTES_MAX: usize = 1_500;
/// Maximum concurrent lookups of uncached names. Overflow: the query is dropped, and the client
/// retries.
const LOOKUPS_MAX: usize = 256;
/// Maximum TCP connections. Overflow: one of the greediest address is closed.
const CONNECTIONS_MAX: usize = 256;
/// Idle timeout of a TCP connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum address blocks with a rate limit. Overflow: all buckets are reset.
const BLOCKS_MAX: usize = 16_384;
/// Interval at which idle services are evicted.
const EVICT_INTERVAL: Duration = Duration::from_secs(60);
/// Delay after a socket error.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Consecutive socket errors after which a task gives up; they take a minute.
const ERRORS_MAX: u32 = 3_000;

/// A running DNS responder. It stops when dropped.
#[derive(Debug)]
pub struct Server {
    /// The bound address.
    pub address: SocketAddr,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Server {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// The rate limiter's decision on a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RateDecision {
    Answer,
    /// A truncated response, which is cheap and makes a real client retry over TCP.
    Truncate,
    Nothing,
}

/// Rate limits by address block.
#[derive(Debug)]
struct Limits {
    rate: u32,
    blocks: Mutex<BTreeMap<IpAddr, (Bucket, Bucket)>>,
}

impl Limits {
    fn decide(&self, ip: IpAddr, now: Time) -> RateDecision {
        if self.rate == 0 || ip.is_loopback() {
            return RateDecision::Answer;
        }
        let mut blocks = self.blocks.lock().unwrap_or_else(PoisonError::into_inner);
        if blocks.len() >= BLOCKS_MAX {
            blocks.clear();
        }
        let rate = self.rate;
        let new = || (Bucket::new(rate, rate), Bucket::new(rate, rate));
        let (answers, short) = blocks.entry(block_of(ip)).or_insert_with(new);
        if answers.take(now) {
            RateDecision::Answer
        } else if short.take(now) {
            RateDecision::Truncate
        } else {
            RateDecision::Nothing
        }
    }
}

/// Binds UDP and TCP to the same port. With port 0, the system picks one that is free for UDP, so
/// this tries others if TCP finds it in use.
async fn bind_both(at: SocketAddr) -> io::Result<(ReplySocket, TcpListener)> {
    const RETRIES: u8 = 16;
    let mut retries = if at.port() == 0 { RETRIES } else { 0 };
    loop {
        let udp = ReplySocket::bind(at)?;
        match TcpListener::bind(udp.local_addr()?).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && retries > 0 => retries -= 1,
            tcp => return Ok((udp, tcp?)),
        }
    }
}

impl Server {
    pub(super) async fn bind(at: SocketAddr, rate: u32, names: Arc<Names>) -> io::Result<Self> {
        let (udp, tcp) = bind_both(at).await?;
        let address = udp.local_addr()?;
        let limits = Limits {
            rate,
            blocks: Mutex::default(),
        };
        let (cleaned, limits) = (Arc::clone(&names), Arc::new(limits));
        let tasks = vec![
            opus_transport::task::spawn(answer_datagrams(
                udp,
                Arc::clone(&names),
                Arc::clone(&limits),
            )),
            opus_transport::task::spawn(accept(tcp, names, limits)),
            opus_transport::task::spawn(evict(cleaned)),
        ];
        Ok(Self { address, tasks })
    }
}

async fn evict(names: Arc<Names>) {
    let mut ticks = interval(EVICT_INTERVAL);
    // The server's other tasks hold the remaining references.
    while Arc::strong_count(&names) > 1 {
        ticks.tick().await;
        names.evict(Subscription::is_idle);
    }
}

async fn answer_datagrams(socket: ReplySocket, names: Arc<Names>, limits: Arc<Limits>) {
    let socket = Arc::new(socket);
    let lookups = Places::default();
    let (mut buffer, warning) = (vec![0; QUERY_BYTES_MAX], LimitWarning::default());
    let mut errors = 0;
    while errors < ERRORS_MAX {
        let Ok((length, asker)) = socket.recv(&mut buffer).await else {
            errors += 1;
            sleep(RETRY_DELAY).await;
            continue;
        };
        errors = 0;
        let (traffic, from) = (names.handle.traffic(), asker.address.ip().to_canonical());
        let route = traffic.route_to(from, Transport::Udp);
        traffic.meter().count_received(route, length);
        // The rate limit comes first, so that a flood is not parsed.
        let decision = limits.decide(from, names.handle.clock().now());
        if decision != RateDecision::Answer {
            warning.log(&names.handle, || {
                format!("DNS clients near {from} have reached the limit names.rate; raise it")
            });
        }
        let request = (decision != RateDecision::Nothing).then(|| read(&buffer[..length]));
        let Some(request) = request.flatten() else {
            continue;
        };
        let short = (decision == RateDecision::Truncate).then(|| answer::truncated(&request));
        let short = short.flatten();
        let response = short.or_else(|| {
            let answer = cached_response(&names, &request, from)?;
            answer::datagram(&request, &answer)
        });
        if let Some(bytes) = response {
            reply(&socket, &bytes, asker, traffic).await;
            continue;
        }
        let Some(place) = lookups.take(Claimant::visitor(from), LOOKUPS_MAX) else {
            warning.log(&names.handle, || {
                format!("DNS clients have reached the limit of {LOOKUPS_MAX} pending lookups")
            });
            continue;
        };
        let (socket, names) = (Arc::clone(&socket), Arc::clone(&names));
        opus_transport::task::spawn(async move {
            let lookup = async { Ok(resolve(&names, &request, from).await) };
            if let Ok(answer) = place.during(lookup).await
                && let Some(bytes) = answer::datagram(&request, &answer)
            {
                reply(&socket, &bytes, asker, names.handle.traffic()).await;
            }
        });
    }
}

/// Sends a reply if the node's limits allow it. A client that gets none asks again.
async fn reply(socket: &ReplySocket, bytes: &[u8], to: Asker, traffic: &Traffic) {
    let route = traffic.route_to(to.address.ip(), Transport::Udp);
    if traffic
        .meter()
        .try_send(route, Priority::Committed, bytes.len())
    {
        drop(socket.send(bytes, to).await);
    }
}

async fn accept(listener: TcpListener, names: Arc<Names>, limits: Arc<Limits>) {
    let connections = Places::default();
    let (mut errors, warning) = (0, LimitWarning::default());
    while errors < ERRORS_MAX {
        let Ok((stream, from)) = listener.accept().await else {
            errors += 1;
            sleep(RETRY_DELAY).await;
            continue;
        };
        errors = 0;
        let Some(place) = connections.take(Claimant::visitor(from.ip()), CONNECTIONS_MAX) else {
            warning.log(&names.handle, || {
                format!("DNS clients have reached the limit of {CONNECTIONS_MAX} TCP connections")
            });
            continue;
        };
        let (names, limits) = (Arc::clone(&names), Arc::clone(&limits));
        opus_transport::task::spawn(async move {
            // An error only means that the client disconnected.
            let served = serve_tcp(stream, from.ip().to_canonical(), &names, &limits);
            drop(place.during(served).await);
        });
    }
}

/// Serves a TCP connection, on which each message has a length prefix.
async fn serve_tcp(
    stream: TcpStream,
    from: IpAddr,
    names: &Names,
    limits: &Limits,
) -> io::Result<()> {
    let mut stream = metered_socket(stream, names.handle.traffic())?.0.compat();
    loop {
        let length = timeout(IDLE_TIMEOUT, stream.read_u16()).await??;
        let mut bytes = vec![0; usize::from(length).min(QUERY_BYTES_MAX)];
        timeout(IDLE_TIMEOUT, stream.read_exact(&mut bytes)).await??;
        let now = names.handle.clock().now();
        let request = (limits.decide(from, now) != RateDecision::Nothing).then(|| read(&bytes));
        let Some(request) = request.flatten() else {
            return Ok(());
        };
        let answer = match cached_response(names, &request, from) {
            Some(answer) => answer,
            None => resolve(names, &request, from).await,
        };
        let bytes = answer.to_vec().map_err(io::Error::other)?;
        let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
        let whole = [&length.to_be_bytes()[..], &bytes].concat();
        timeout(IDLE_TIMEOUT, stream.write_all(&whole)).await??;
    }
}

pub(super) fn read(bytes: &[u8]) -> Option<Message> {
    let request = answer::decode(bytes)?;
    // Replying to a response could start an endless loop.
    (request.metadata.message_type == MessageType::Query).then_some(request)
}

/// Builds the response if it needs no lookup in the node.
fn cached_response(names: &Names, request: &Message, from: IpAddr) -> Option<Message> {
    if let Some(groups) = &names.delegated {
        return Some(super::delegated::respond(
            |name| groups.zone(name, request.metadata.id),
            request,
        ));
    }

    let target = answer::read(request, &names.zone);
    let lookup = match target.app() {
        Some(app) => Some(names.cached(app)?),
        None => None,
    };
    Some(respond(&names.zone, request, from, &target, lookup))
}

async fn resolve(names: &Names, request: &Message, from: IpAddr) -> Message {
    let target = answer::read(request, &names.zone);
    let lookup = match target.app() {
        Some(app) => Some(names.look_up(app).await),
        None => None,
    };
    respond(&names.zone, request, from, &target, lookup)
}

pub(super) fn respond(
    zone: &Name,
    request: &Message,
    from: IpAddr,
    target: &QueryTarget,
    lookup: Option<Lookup>,
) -> Message {
    let service = lookup
        .and_then(|it| it.service)
        .zip(request.queries.first());
    let question = |name, kind| Question {
        name,
        kind,
        zone,
        is_local: from.is_loopback(),
        client: answer::client_of(request),
    };
    let records = match target {
        QueryTarget::Refused(code) => return answer::refuse(request, *code),
        QueryTarget::Zone(kind) => return answer::of_zone(request, zone, *kind),
        QueryTarget::Owner => return answer::nothing(request, zone, true),
        QueryTarget::Nothing => None,
        QueryTarget::App(_, kind) => service
            .map(|(service, query)| records::of_service(question(query.name(), *kind), &service)),
        QueryTarget::Replica(label, _, kind) => service.and_then(|(service, query)| {
            let answers = records::of_replica(question(query.name(), *kind), &service, label)?;
            Some((answers, Vec::new()))
        }),
    };
    match records {
        Some(records) => answer::with_records(request, zone, records),
        None => answer::nothing(request, zone, false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_then_drops_above_the_rate_limit() {
        let limits = Limits {
            rate: 10,
            blocks: Mutex::default(),
        };
        let ask = |ip: [u8; 4]| limits.decide(ip.into(), Time::from_secs(1));
        let got: Vec<RateDecision> = (0..30).map(|host| ask([192, 0, 2, host])).collect();
        for (decision, count) in [
            (RateDecision::Answer, 10),
            (RateDecision::Truncate, 10),
            (RateDecision::Nothing, 10),
        ] {
            assert_eq!(got.iter().filter(|&&it| it == decision).count(), count);
        }
        assert_eq!(ask([192, 0, 3, 1]), RateDecision::Answer, "another block");
        assert_eq!(ask([127, 0, 0, 1]), RateDecision::Answer);
    }
}
