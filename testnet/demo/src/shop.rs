//! The service of the demo: a replica wherever the market gives it slots, and clients at each node.
//!
//! What a node's runner does with a process, a *keeper* does here with a task. Clients ask their
//! node where to go, as any program does, and go on to the next replica when one does not answer.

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
use opus_node::runtime::{Handle, Subscription};
use opus_samples::kv::serve::{self, Options};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// Requests a second that a slot serves here.
const CAPACITY: u64 = 50;
/// Between two looks of a keeper at the leases of its node.
const LOOK: Duration = Duration::from_millis(200);
/// Slower is not in time; as the spec says.
const IN_TIME: Duration = Duration::from_millis(200);
/// A replica that does not answer within this time is passed over.
const PATIENCE: Duration = Duration::from_secs(1);
/// Replicas that a client tries, and how often it begins anew, after a pause.
const TRIES: usize = 3;
const ROUNDS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(400);

/// What became of the requests of all clients.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    asked: AtomicU64,
    served: AtomicU64,
    in_time: AtomicU64,
}

/// The same at a moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counted {
    pub(crate) asked: u64,
    pub(crate) served: u64,
    pub(crate) in_time: u64,
}

impl Counts {
    /// Requests under way are not in it.
    pub(crate) fn now(&self) -> Counted {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Counted {
            asked: read(&self.asked),
            served: read(&self.served),
            in_time: read(&self.in_time),
        }
    }
}

/// One node of the demo, as its programs have it.
#[derive(Clone, Debug)]
pub(super) struct Site {
    pub(super) handle: Handle,
    pub(super) door: Door,
    /// Round trips from here, by node.
    pub(super) trips: Arc<Vec<(NodeId, Duration)>>,
}

/// Keepers and clients of all nodes. They end when it is dropped.
#[derive(Debug)]
pub(super) struct Shop {
    pub(super) counts: Arc<Counts>,
    /// Requests a second of the clients at each node.
    rates: Vec<Arc<AtomicU32>>,
    _tasks: JoinSet<()>,
}

impl Shop {
    pub(super) fn open(sites: Vec<Site>, app: &AppRef, overlay: OverlayId, rate: u32) -> Self {
        let counts = Arc::new(Counts::default());
        let mut tasks = JoinSet::new();
        let mut rates = Vec::new();
        for site in sites {
            let rate = Arc::new(AtomicU32::new(rate));
            tasks.spawn(keep(site.clone(), app.clone(), overlay));
            tasks.spawn(visit(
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

    /// Clients of these nodes send so many requests a second from here on.
    pub(super) fn crowd(&self, nodes: &[usize], rate: u32) {
        for &node in nodes {
            self.rates[node].store(rate, Ordering::Relaxed);
        }
    }

    /// Waits until somebody was served.
    pub(super) async fn is_open(&self) {
        while self.counts.now().served == 0 {
            sleep(LOOK).await;
        }
    }
}

/// Starts a replica when the application gets slots at a node; it ends when it has none.
async fn keep(site: Site, app: AppRef, overlay: OverlayId) {
    loop {
        let lease = site.handle.ask(move |core| {
            let mut leases = core.leases().filter(|lease| lease.bidder.app == overlay);
            leases.next().map(|lease| lease.id)
        });
        let Ok(lease) = lease.await else {
            return;
        };
        if let Some(lease) = lease {
            // Whatever it died of: there is another look.
            drop(replica(&site, &app, lease).await);
        }
        sleep(LOOK).await;
    }
}

async fn replica(site: &Site, app: &AppRef, lease: u64) -> anyhow::Result<()> {
    let component = Peer {
        role: Role::Component,
        scope: Some(app.to_string()),
        ..Peer::admin()
    };
    let client = Client::over(site.door.dial(component), "kv").await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let options = Options {
        app: app.to_string(),
        capacity: CAPACITY,
        lag_max: u64::MAX,
        lease: Some(lease.to_be_bytes().to_vec()),
    };
    Ok(serve::serve(&client, listener, options).await?)
}

/// The clients of one node.
async fn visit(site: Site, app: AppRef, rate: Arc<AtomicU32>, counts: Arc<Counts>) {
    let service = loop {
        let wanted = app.clone();
        match site.handle.ask(move |core| core.subscribe(&wanted)).await {
            Ok(Ok(service)) => break service,
            Ok(Err(_)) => sleep(LOOK).await,
            Err(_) => return,
        }
    };
    let mut requests = JoinSet::new();
    // The clients of a dead node are gone with it.
    while site.handle.ask(|_| ()).await.is_ok() {
        let (service, trips) = (Arc::clone(&service), Arc::clone(&site.trips));
        let counts = Arc::clone(&counts);
        requests.spawn(async move {
            let began = Instant::now();
            let served = request(&service, &trips).await;
            // What nobody can serve yet is no loss.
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

/// Whether one of the replicas answered, if not at once then soon.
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
        // The replica is in this process; its node is not near for that.
        let trip = trips.iter().find(|(id, _)| *id == node);
        sleep(trip.map_or(Duration::ZERO, |(_, trip)| *trip)).await;
        let answer = timeout(PATIENCE, say(port.port, "GET colour"));
        let answer = answer.await.ok().and_then(Result::ok);
        if answer.is_some_and(|answer| answer.starts_with("VALUE") || answer == "NONE\n") {
            return true;
        }
    }
    false
}

async fn say(port: u16, line: &str) -> io::Result<String> {
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?);
    stream.write_all(format!("{line}\n").as_bytes()).await?;
    let mut answer = String::new();
    stream.read_line(&mut answer).await?;
    Ok(answer)
}
