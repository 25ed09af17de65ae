//! The part of a local replica that its clients' tasks share.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use opus_ipc::message::ServerHost;
use opus_site::routes::{ClientKey, Port};
use opus_transport::task::lock;
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The error for a server's address that leads back to the replica.
pub const LOOP_CAUSE: &str =
    "a forward of the same service listens there, which is a loop; give it another port";

/// Time for which `doctor` reports a failed connection to a server.
const FAILURE_TIME: Duration = Duration::from_secs(60);
/// Minimum time between two searches for a server's process.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a choice is repeated. Health and load change far more slowly.
const CHOICE_TIME: Duration = Duration::from_millis(50);
/// Maximum recent choices. Overflow: all are dropped.
const CHOICES_MAX: usize = 256;

/// The state of a replica that its clients' tasks see.
#[derive(Debug)]
pub struct SharedReplica {
    /// Its attachment.
    pub att: u32,
    /// Its program's connection to the node.
    pub(super) conn: u64,
    /// Cancelled when its program is gone, or the node has ended its attachment.
    pub died: CancellationToken,
    pub(super) ports: Vec<Arc<SharedPort>>,
    is_ready: AtomicBool,
    clients: AtomicUsize,
}

/// A port of a replica, and the server behind it.
#[derive(Debug)]
pub struct SharedPort {
    pub host: ServerHost,
    pub port: Port,
    /// The number that clients request.
    pub requested: u16,
    pub has_proxy_header: bool,
    pub seen: Mutex<ServerState>,
}

/// The findings of recent connections to a server.
#[derive(Debug, Default)]
pub struct ServerState {
    /// The time and the error of the latest connection, if it failed.
    failure: Option<(Instant, String)>,
    pid: Option<i32>,
    searched_at: Option<Instant>,
    /// The source addresses of the node's UDP flows to the server; one for each client.
    flows: Vec<Weak<SocketAddr>>,
}

/// The replica that a client should try next.
#[derive(Debug)]
pub struct ReplicaChoice {
    pub(crate) replica: Arc<SharedReplica>,
    pub(crate) port: Arc<SharedPort>,
    /// Cancelled when the client's node may no longer connect.
    pub(super) denied: Arc<CancellationToken>,
    /// The addresses at which a local server may listen, in the order to try.
    pub(crate) addresses: Vec<SocketAddr>,
    /// The addresses at which forwards of the same service listen on the server's TCP port.
    pub(crate) forwards: Vec<IpAddr>,
    /// Whether no other replica is left to try.
    pub(crate) is_last: bool,
}

/// The latest choice for each client. A client keeps its replica, so a burst of its connections
/// needs the event loop only once.
#[derive(Debug, Default)]
pub struct RecentChoices(Mutex<BTreeMap<ClientKey, (Instant, Arc<ReplicaChoice>)>>);

/// Counts one client of a replica until dropped.
#[derive(Debug)]
pub struct ReplicaClient(Arc<ReplicaChoice>);

impl SharedReplica {
    pub(super) fn new(att: u32, conn: u64, ports: Vec<SharedPort>) -> Self {
        Self {
            att,
            conn,
            died: CancellationToken::new(),
            ports: ports.into_iter().map(Arc::new).collect(),
            is_ready: true.into(),
            clients: 0.into(),
        }
    }

    /// Whether it takes new clients.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(SeqCst)
    }

    pub(super) fn set_ready(&self, is_ready: bool) {
        self.is_ready.store(is_ready, SeqCst);
    }

    pub(super) fn clients(&self) -> usize {
        self.clients.load(SeqCst)
    }
}

impl SharedPort {
    pub(crate) fn set_failure(&self, error: Option<&io::Error>) {
        lock(&self.seen).failure = error.map(|error| (Instant::now(), error.to_string()));
    }

    pub(super) fn failure(&self) -> Option<String> {
        let (at, error) = lock(&self.seen).failure.clone()?;
        (at.elapsed() < FAILURE_TIME).then_some(error)
    }

    /// Records the source of a UDP flow to the server, until the result is dropped.
    pub(crate) fn add_flow(&self, source: SocketAddr) -> Arc<SocketAddr> {
        let source = Arc::new(source);
        let flows = &mut lock(&self.seen).flows;
        flows.retain(|it| it.strong_count() > 0);
        flows.push(Arc::downgrade(&source));
        source
    }

    pub(crate) fn has_flow(&self, mut source: SocketAddr) -> bool {
        source.set_ip(source.ip().to_canonical());
        lock(&self.seen)
            .flows
            .iter()
            .filter_map(Weak::upgrade)
            .any(|it| *it == source)
    }

    /// Returns whether the caller should search for the server's process now.
    pub(crate) fn start_search(&self) -> bool {
        let mut seen = lock(&self.seen);
        let is_due = seen
            .searched_at
            .is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
        if is_due {
            seen.searched_at = Some(Instant::now());
        }
        is_due
    }

    pub(crate) fn set_pid(&self, pid: Option<i32>) {
        lock(&self.seen).pid = pid;
    }

    pub(crate) fn pid(&self) -> Option<i32> {
        lock(&self.seen).pid
    }
}

impl RecentChoices {
    pub(crate) fn insert(&self, key: ClientKey, choice: &Arc<ReplicaChoice>) {
        let mut all = lock(&self.0);
        if all.len() >= CHOICES_MAX {
            all.clear();
        }
        all.insert(key, (Instant::now(), Arc::clone(choice)));
    }

    /// Returns the client's recent choice and counts it there, if the replica still takes clients.
    pub(crate) fn repeat(&self, key: ClientKey) -> Option<(Arc<ReplicaChoice>, ReplicaClient)> {
        let (at, choice) = lock(&self.0).get(&key)?.clone();
        // Counted first, so that a replica that starts to drain now waits for this client.
        let client = (at.elapsed() < CHOICE_TIME).then(|| ReplicaClient::of(&choice))?;
        let is_open = choice.replica.is_ready() && !choice.replica.died.is_cancelled();
        (is_open && !choice.denied.is_cancelled()).then_some((choice, client))
    }
}

impl ReplicaClient {
    pub(super) fn of(choice: &Arc<ReplicaChoice>) -> Self {
        choice.replica.clients.fetch_add(1, SeqCst);
        Self(Arc::clone(choice))
    }

    /// Cancelled when the client's node may no longer connect.
    pub(crate) fn denied(&self) -> &CancellationToken {
        &self.0.denied
    }

    /// The client's replica.
    pub fn replica(&self) -> &SharedReplica {
        &self.0.replica
    }
}

impl Drop for ReplicaClient {
    fn drop(&mut self) {
        self.0.replica.clients.fetch_sub(1, SeqCst);
    }
}
