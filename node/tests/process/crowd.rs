//! A flash crowd at some of the nodes: slots follow the demand, and all requests are answered.
//!
//! The test uses six nodes, or `OPUS_CROWD_NODES`. One service is of tier 0 and should be
//! unaffected. Timings are printed but not asserted; `docs/reference/performance.md` has the
//! figures.

use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::join_all;
use opus_ipc::{
    client::Client,
    message::{MarketShow, MarketWant, RouteResolve},
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::{
    bench::{Bench, Node, PROGRAM, ask_line, eventually, require_built, until},
    market::users_node,
};

/// The services: name, utility per slot, and demand in slots at each node.
const SERVICES: [(&str, f64, f64); 4] = [
    ("web", 1.0, 0.25),
    ("rescue", 1.0, 0.0),
    ("feed", 0.6, 0.5),
    ("batch", 0.3, 4.0),
];

/// Index of the tier-0 service, whose floor is served first. Its users are at one node.
const RESCUE: usize = 1;
const FLOOR: u32 = 2;
/// Latency target of requests.
const BOUND: Duration = Duration::from_millis(250);

/// Slots of each node.
const SLOTS: u32 = 2;

/// Factor on the demand for `web` during the crowd.
const CROWD: f64 = 10.0;

/// Poll interval; requests are sent at half of it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The nodes, a client at each, and their demand.
struct Testnet {
    nodes: Vec<Node>,
    programs: Vec<Client>,
    /// The node that declares all demand, and a client at it.
    users: (Node, Client),
    apps: Vec<String>,
    /// By node and service.
    demand: Vec<[f64; SERVICES.len()]>,
}

impl Testnet {
    async fn start(bench: &Bench, count: usize) -> Self {
        let built = Path::new(PROGRAM).with_file_name("kv");
        let output = bench.json(&format!("app digest {}", built.display())).await;
        let config = format!(
            "[apps]\nrun = \"approved\"\n[[apps.approved]]\npath = {}\ndigest = {}\n\
             args = [\"serve\"]\n",
            output["file"], output["digest"]
        );
        fs::write(bench.path("apps.toml"), config).unwrap();
        let (authority, grant) = grant(bench).await;
        let common = format!("--config apps.toml --set market.authority={authority}");
        let flags = format!("{common} --set market.slots={SLOTS}");
        let mut nodes = vec![bench.local("a", &flags).await];
        for at in 1..count {
            nodes.push(bench.join(&format!("n{at}"), &nodes[0], &flags).await);
        }
        let programs = join_all(nodes.iter().map(|node| node.connect("users"))).await;
        let users = users_node(bench, &nodes[0], &common).await;
        let client = users.connect("users").await;
        let users = (users, client);
        let mut apps = Vec::new();
        for (of, (name, scale, _)) in SERVICES.into_iter().enumerate() {
            let grant = (of == RESCUE).then_some(grant.as_str());
            apps.push(deploy(bench, name, scale, grant, &output["digest"].to_string()).await);
        }
        let mut demand = vec![SERVICES.map(|(_, _, slots)| slots); count];
        demand[0][RESCUE] = f64::from(FLOOR);
        Self {
            nodes,
            programs,
            users,
            apps,
            demand,
        }
    }

    /// Registers the demand with the market.
    async fn want(&self) {
        for (of, app) in self.apps.iter().enumerate() {
            let slots = self.demand.iter().map(|demand| demand[of]).sum();
            let (app, (_, client)) = (app.clone(), &self.users);
            let want = MarketWant { app, slots };
            eventually("a service is known", async || client.call(&want).await.ok()).await;
        }
    }

    /// The achieved utility as a fraction of the optimum.
    async fn utility_fraction(&self) -> f64 {
        let mut held = [0.0; SERVICES.len()];
        for program in &self.programs {
            let leases = program.call(&MarketShow {}).await.unwrap().leases;
            for lease in leases {
                let of = self.apps.iter().position(|app| *app == lease.app).unwrap();
                held[of] += lease.slots as f64;
            }
        }
        let needed = |of: usize| self.demand.iter().map(|demand| demand[of]).sum::<f64>();
        // Marginal utility of each slot. Here a slot serves all nodes equally well.
        let (mut worth, mut steps) = (0.0, Vec::new());
        for (of, (_, scale, _)) in SERVICES.into_iter().enumerate() {
            let mut left = needed(of);
            worth += scale * held[of].min(left);
            while left > 0.0 {
                steps.push(scale * left.min(1.0));
                left -= 1.0;
            }
        }
        steps.sort_by(|one, other| other.total_cmp(one));
        let slots = SLOTS as usize * self.nodes.len();
        let best: f64 = steps.iter().take(slots).sum();
        worth / best
    }

    /// Waits until the allocation is within 1 % of the optimum, and prints the time taken.
    async fn settles(&self, what: &str) {
        let began = Instant::now();
        until(what, async || {
            let utility_fraction = self.utility_fraction().await;
            sleep(POLL_INTERVAL).await;
            utility_fraction >= 0.99
        })
        .await;
        println!(
            "{what}: 99 % of the optimum after {:.1} s",
            began.elapsed().as_secs_f64()
        );
    }
}

/// Returns the network's authority, and its grant of a tier-0 floor for the rescue service.
async fn grant(bench: &Bench) -> (String, String) {
    let (name, ..) = SERVICES[RESCUE];
    let spec = format!("name = \"{name}\"\nkind = \"service\"\nversion = 1\n");
    let signed = bench.sign("any", &spec).await;
    bench.json("id new --out authority.key").await;
    let app = signed["app"].as_str().unwrap();
    let grant = format!("app grant {app} --tier 0 --floor {FLOOR} --key authority.key");
    let granted = bench.json(&grant).await;
    let text = |key: &str| granted[key].as_str().unwrap().to_owned();
    (text("authority"), text("grant"))
}

async fn deploy(
    bench: &Bench,
    name: &str,
    scale: f64,
    grant: Option<&str>,
    digest: &str,
) -> String {
    let granted = grant.map(|grant| format!("grant = \"{grant}\"\n"));
    let first = grant.map(|_| format!("tier = 0\nfloor = {FLOOR}\n"));
    let rest = format!(
        "{}components = [{{ start = \"native\", digest = {digest} }}]\n[sla]\ncurve = \"linear\"\n\
         scale = {scale}\ndrain_ms = 1000\n{}",
        granted.unwrap_or_default(),
        first.unwrap_or_default()
    );
    bench.deploy("a", name, "service", &rest).await
}

/// Sends a request to the resolved replicas in turn, until one replies. Errors: the outcome of each
/// attempt.
async fn request(program: &Client, app: &str) -> Result<(), String> {
    let resolve = RouteResolve {
        app: app.to_owned(),
        n: Some(3),
        near: None,
        client: None,
    };
    let routes = program.call(&resolve).await;
    let routes = routes.map_err(|error| error.to_string())?;
    let mut failed = Vec::new();
    for at in routes.nodes.iter().flat_map(|node| &node.at) {
        match timeout(Duration::from_secs(1), ask_line(at, "GET colour")).await {
            Ok(Ok(answer)) if answer == "NONE\n" => return Ok(()),
            other => failed.push(format!("{at}: {other:?}")),
        }
    }
    Err(failed.join("; "))
}

/// A task that keeps sending requests to a service.
struct Clients {
    counts: Arc<Mutex<Counts>>,
    task: JoinHandle<()>,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    asked: u64,
    lost: u64,
    /// Answered after [`BOUND`].
    late: u64,
}

impl Clients {
    fn start(program: Client, app: String) -> Self {
        let counts = Arc::new(Mutex::new(Counts::default()));
        let shared = Arc::clone(&counts);
        let task = tokio::spawn(async move {
            loop {
                let began = Instant::now();
                let served = request(&program, &app).await;
                if let Err(why) = &served {
                    println!("lost: {why}");
                }
                let served = served.is_ok();
                {
                    let mut counts = shared.lock().unwrap();
                    counts.asked += 1;
                    counts.lost += u64::from(!served);
                    counts.late += u64::from(served && began.elapsed() > BOUND);
                }
                sleep(POLL_INTERVAL / 2).await;
            }
        });
        Self { counts, task }
    }

    fn end(self) -> Counts {
        self.task.abort();
        *self.counts.lock().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures time"]
async fn slots_follow_a_crowd_and_its_requests_are_answered() {
    require_built("kv");

    let count = std::env::var("OPUS_CROWD_NODES").ok();
    let count = count.and_then(|count| count.parse().ok()).unwrap_or(6);
    let bench = Bench::new();
    let mut testnet = Testnet::start(&bench, count).await;
    testnet.want().await;
    testnet.settles("initial demand").await;
    let clients = [0, RESCUE].map(|of| (testnet.programs[0].clone(), testnet.apps[of].clone()));
    for (program, app) in &clients {
        eventually("a client is served", async || {
            request(program, app).await.ok()
        })
        .await;
    }
    let clients = clients.map(|(program, app)| Clients::start(program, app));
    let crowded = count.div_ceil(5);
    for demand in testnet.demand.iter_mut().take(crowded) {
        demand[0] *= CROWD;
    }
    testnet.want().await;
    testnet.settles("during the crowd").await;
    for demand in testnet.demand.iter_mut().take(crowded) {
        demand[0] /= CROWD;
    }
    testnet.want().await;
    testnet.settles("after the crowd").await;
    for (clients, of) in clients.into_iter().zip([0, RESCUE]) {
        let (name, ..) = SERVICES[of];
        let Counts { asked, lost, late } = clients.end();
        println!(
            "{count} nodes, {name}: {lost} of {asked} requests lost, {late} later than {BOUND:?}"
        );
        assert!(asked > 0);
        assert_eq!(lost, 0, "{name}: of {asked}");
    }
}
