//! The demo's key-value store: clients at every node, and a replica wherever the store holds slots.
//!
//! A task per node starts the replicas, in place of the node's process runner. Clients resolve the
//! service through their node, like any program, and try the next replica after a timeout.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use opus_apps::AppRef;
use opus_core::{NodeId, OverlayId};
use opus_ipc::{client::Client, message::Role, serve::Peer};
use opus_lab::Door;
use opus_runtime::{Handle, Subscription};
use opus_samples::kv::serve::{self, Options};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// Requests per second that one slot serves.
const CAPACITY: u64 = 50;
/// Poll interval for a node's leases.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The latency target from the spec.
const IN_TIME: Duration = Duration::from_millis(200);
/// Time after which a client tries the next replica.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Replicas tried per round, rounds per request, and the pause between rounds.
const TRIES: usize = 3;
const ROUNDS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(400);

/// Request counters shared by all clients.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    asked: AtomicU64,
    served: AtomicU64,
    in_time: AtomicU64,
}

/// A snapshot of the request counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counted {
    pub(crate) asked: u64,
    pub(crate) served: u64,
    pub(crate) in_time: u64,
}

impl Counts {
    /// Reads the counters. Requests in progress are excluded.
    pub(crate) fn now(&self) -> Counted {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Counted {
            asked: read(&self.asked),
            served: read(&self.served),
            in_time: read(&self.in_time),
        }
    }
}

/// The handles that programs need to use one node.
#[derive(Clone, Debug)]
pub(super) struct Site {
    pub(super) handle: Handle,
    pub(super) door: Door,
    /// Round-trip time to each node.
    pub(super) trips: Arc<Vec<(NodeId, Duration)>>,
}

/// The replicas and clients of all nodes. Dropping it stops them.
#[derive(Debug)]
pub(super) struct Store {
    pub(super) counts: Arc<Counts>,
    /// Requests per second at each node.
    rates: Vec<Arc<AtomicU32>>,
    _tasks: JoinSet<()>,
}

impl Store {
    pub(super) fn open(sites: Vec<Site>, app: &AppRef, overlay: OverlayId, rate: u32) -> Self {
        let counts = Arc::new(Counts::default());
        let mut tasks = JoinSet::new();
        let mut rates = Vec::new();
        for site in sites {
            let rate = Arc::new(AtomicU32::new(rate));
            tasks.spawn(run_replicas(site.clone(), app.clone(), overlay));
            tasks.spawn(run_clients(
                site,
                app.clone(),
                Arc::clone(&rate),
                Arc::clone(&counts),
            ));
            rates.push(rate);
        }
        Self {
            counts,
            rates,
            _tasks: tasks,
        }
    }

    /// Sets the request rate of `nodes`, in requests per second.
    pub(super) fn crowd(&self, nodes: &[usize], rate: u32) {
        for &node in nodes {
            self.rates[node].store(rate, Ordering::Relaxed);
        }
    }

    /// Waits until the first request is served.
    pub(super) async fn wait_until_serving(&self) {
        while self.counts.now().served == 0 {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Runs a replica on a node for as long as the application holds slots there.
async fn run_replicas(site: Site, app: AppRef, overlay: OverlayId) {
    loop {
        let lease = site.handle.ask(move |core| {
            let mut leases = core.leases().filter(|lease| lease.bidder.app == overlay);
            leases.next().map(|lease| lease.id)
        });
        let Ok(lease) = lease.await else {
            return;
        };
        if let Some(lease) = lease {
            // The next poll restarts a failed replica.
            drop(replica(&site, &app, lease).await);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn replica(site: &Site, app: &AppRef, lease: u64) -> anyhow::Result<()> {
    let component = Peer {
        role: Role::Component,
        scope: Some(app.to_string()),
        ..Peer::admin()
    };
    let client = Client::over(site.door.open(component)?, "kv").await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let options = Options {
        app: app.to_string(),
        capacity: CAPACITY,
        lag_max: u64::MAX,
        lease: Some(lease.to_be_bytes().to_vec()),
    };
    Ok(serve::serve(&client, listener, options).await?)
}

/// Runs the clients of one node.
async fn run_clients(site: Site, app: AppRef, rate: Arc<AtomicU32>, counts: Arc<Counts>) {
    let service = loop {
        let wanted = app.clone();
        match site.handle.ask(move |core| core.subscribe(&wanted)).await {
            Ok(Ok(service)) => break service,
            Ok(Err(_)) => sleep(POLL_INTERVAL).await,
            Err(_) => return,
        }
    };
    let mut requests = JoinSet::new();
    // The clients stop with their node.
    while site.handle.ask(|_| ()).await.is_ok() {
        let (service, trips) = (Arc::clone(&service), Arc::clone(&site.trips));
        let counts = Arc::clone(&counts);
        requests.spawn(async move {
            let began = Instant::now();
            let served = request(&service, &trips).await;
            // Failures before the first replica starts are not counted.
            if served || counts.now().served > 0 {
                counts.asked.fetch_add(1, Ordering::Relaxed);
                counts.served.fetch_add(served.into(), Ordering::Relaxed);
                let in_time = served && began.elapsed() <= IN_TIME;
                counts.in_time.fetch_add(in_time.into(), Ordering::Relaxed);
            }
        });
        while requests.try_join_next().is_some() {}
        sleep(Duration::from_secs(1) / rate.load(Ordering::Relaxed).max(1)).await;
    }
}

/// Sends one request with retries, and returns whether a replica answered.
async fn request(service: &Subscription, trips: &[(NodeId, Duration)]) -> bool {
    for _ in 0..ROUNDS {
        if try_all(service, trips).await {
            return true;
        }
        sleep(PAUSE).await;
    }
    false
}

async fn try_all(service: &Subscription, trips: &[(NodeId, Duration)]) -> bool {
    for drawn in service.ask(TRIES, None) {
        let node = drawn.replica.contact.id;
        let Some(port) = drawn.replica.ports.first() else {
            continue;
        };
        // The replica runs in this process, so emulate the round trip to its node.
        let trip = trips.iter().find(|(id, _)| *id == node);
        sleep(trip.map_or(Duration::ZERO, |(_, trip)| *trip)).await;
        let answer = timeout(REQUEST_TIMEOUT, send_line(port.port, "GET colour"));
        let answer = answer.await.ok().and_then(Result::ok);
        if answer.is_some_and(|answer| answer.starts_with("VALUE") || answer == "NONE\n") {
            return true;
        }
    }
    false
}

async fn send_line(port: u16, line: &str) -> io::Result<String> {
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?);
    stream.write_all(format!("{line}\n").as_bytes()).await?;
    let mut answer = String::new();
    stream.read_line(&mut answer).await?;
    Ok(answer)
}
