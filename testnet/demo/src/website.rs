//! The demo's website: a deployed folder, with visitors at every node.
//!
//! A task per node serves it, in place of the node's process runner. Visitors resolve it through
//! their node, and repeat a failed request as a gateway does.
//!
//! A replica listens only on a real socket, so requests cross the loopback interface. The paused
//! clock does not wait for sockets, but advances to the next timer at each step of a request. That
//! adds a few virtual milliseconds, on a slow machine as on a fast one.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_apps::{App, AppRef, PeerName, Spec};
use opus_config::{Apps, HostingScope};
use opus_content::{Package, set_release, upload};
use opus_core::{NodeId, OverlayId};
use opus_lab::Lab;
use opus_runtime::{Handle, Subscription, components::NodeReplica};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, sleep_until, timeout},
};

const SPEC: &str = "name = 'website'\nkind = 'service'\nversion = 1\n\
                    sla = { curve = 'log', a = 4, drain_ms = 2000 }";
const PAGE: &str = "<h1>Hello</h1>";
const SECOND: Duration = Duration::from_secs(1);
/// The default latency bound of a spec.
pub(super) const IN_TIME: Duration = Duration::from_millis(250);
/// Attempts per request, of a second each.
const ATTEMPTS: u32 = 5;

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

/// The replicas and clients of all nodes. Dropping it stops them.
#[derive(Debug)]
pub(super) struct Website {
    pub(super) counts: Arc<Counts>,
    /// Requests per second at each node.
    rates: Vec<Arc<AtomicU32>>,
    /// The task that serves the website at each node.
    pub(super) hosts: Vec<AbortHandle>,
    _tasks: JoinSet<()>,
}

impl Website {
    /// Deploys a new folder at node 0, with the steps of `opus-node deploy`.
    pub(super) async fn deploy(lab: &Lab, folder: &Path) -> anyhow::Result<App> {
        fs::create_dir(folder)?;
        fs::write(folder.join("index.html"), PAGE)?;
        let package = Package::read(folder, opus_content::PackageOptions::default())?;
        let mut spec = Spec::from_toml(SPEC)?;
        set_release(
            &mut spec,
            package.release,
            PeerName(lab.id(0)),
            opus_apps::Rollout::Complete,
        );
        let name = lab.sign(&spec)?.app.to_string();
        upload(&lab.client(0).await?, &name, &package).await?;
        lab.deploy(&spec).await
    }

    /// Turns hosting on at every node, and starts its visitors.
    pub(super) fn open(lab: &Lab, app: &App, rate: u32) -> anyhow::Result<Self> {
        let counts = Arc::new(Counts::default());
        let mut tasks = JoinSet::new();
        let mut rates = Vec::new();
        let mut hosts = Vec::new();
        let ports = watch::Sender::default();
        for node in 0..lab.len() {
            let trip = |to| (lab.id(to), lab.config().topology.rtt_us(node, to));
            let site = WebNode {
                handle: lab.handle(node).context("a node has stopped")?.clone(),
                app: app.app.clone(),
                overlay: app.overlay,
                ports: ports.clone(),
                trips_us: Arc::new((0..lab.len()).map(trip).collect()),
            };
            let policy = Apps {
                hosting: HostingScope::All,
                ..Apps::default()
            };
            site.handle.order(|core| core.set_program_policy(policy));
            rates.push(Arc::new(AtomicU32::new(rate)));
            hosts.push(tasks.spawn(site.clone().host()));
            tasks.spawn(site.visit(Arc::clone(&rates[node]), Arc::clone(&counts)));
        }
        Ok(Self {
            counts,
            rates,
            hosts,
            _tasks: tasks,
        })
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
            sleep(SECOND / 5).await;
        }
    }
}

/// The website at one node.
#[derive(Clone)]
struct WebNode {
    handle: Handle,
    app: AppRef,
    overlay: OverlayId,
    /// Round-trip time to each node.
    trips_us: Arc<BTreeMap<NodeId, u64>>,
    /// The local port of each node's replica, to which a tunnel would lead.
    ports: watch::Sender<BTreeMap<NodeId, u16>>,
}

impl WebNode {
    async fn is_running(&self) -> bool {
        self.handle.ask(|_| ()).await.is_ok()
    }

    async fn host(self) {
        while self.is_running().await {
            // The next turn restarts a failed replica.
            drop(self.serve().await);
            sleep(SECOND / 5).await;
        }
    }

    /// Serves for as long as the node holds the content.
    async fn serve(&self) -> anyhow::Result<()> {
        let hosting = self.handle.hosting();
        let watch = hosting.watch();
        let held = watch
            .borrow()
            .get(&self.overlay)
            .context("not held")?
            .clone();
        hosting.prepared(self.overlay, held.manifest, Ok(()));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let at = listener.local_addr()?;
        let register = |ports: &mut BTreeMap<_, _>| ports.extend([(self.handle.me(), at.port())]);
        self.ports.send_modify(register);
        let replica = NodeReplica::attach(self.handle.clone(), &held.app, at.port(), None).await;
        let replica = replica.map_err(anyhow::Error::from_boxed)?;
        let mut host =
            opus_runtime::hosting::SiteHost::new(self.handle.clone(), self.overlay, held.clone())?;
        let listening = host.listen(listener);
        let released = async {
            while watch.borrow().contains_key(&self.overlay) && replica.update(at, true, None).await
            {
                host.update(&held);
                sleep(SECOND / 5).await;
            }
        };
        tokio::select! {
            never = listening => match never {},
            () = released => {}
        }

        host.stop().await;
        Ok(())
    }

    async fn visit(self, rate: Arc<AtomicU32>, counts: Arc<Counts>) {
        let mut requests = JoinSet::new();
        let mut due = Instant::now();
        loop {
            let app = self.app.clone();
            let Ok(service) = self.handle.ask(move |core| core.subscribe(&app)).await else {
                return;
            };
            if let Ok(service) = service {
                requests.spawn(self.clone().request(service, Arc::clone(&counts)));
            }
            while requests.try_join_next().is_some() {}
            due += SECOND / rate.load(Ordering::Relaxed).max(1);
            sleep_until(due).await;
        }
    }

    async fn request(self, service: Arc<Subscription>, counts: Arc<Counts>) {
        let began = Instant::now();
        let was_deployed = counts.now().served > 0;
        let mut served = false;
        for _ in 0..ATTEMPTS {
            served = matches!(timeout(SECOND, self.get(&service)).await, Ok(Ok(())));
            if served {
                break;
            }
            sleep(IN_TIME).await;
        }
        // Failures do not count before the first reply, or at a node that has failed itself.
        if served || (was_deployed && self.is_running().await) {
            counts.asked.fetch_add(1, Ordering::Relaxed);
            counts.served.fetch_add(served.into(), Ordering::Relaxed);
            let in_time = served && began.elapsed() <= IN_TIME;
            counts.in_time.fetch_add(in_time.into(), Ordering::Relaxed);
        }
    }

    async fn get(&self, service: &Subscription) -> anyhow::Result<()> {
        service.wait(SECOND).await;
        let replica = service.ask(1, None).pop().context("no replica")?.replica;
        let port = self.ports.borrow()[&replica.contact.id];
        // The replica runs in this process, so emulate the round trip to its node.
        sleep(Duration::from_micros(self.trips_us[&replica.contact.id])).await;
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply).await?;
        ensure!(reply.ends_with(PAGE), "no page");
        Ok(())
    }
}
