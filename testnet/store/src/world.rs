//! Nodes with one application, the links between them, and the owner's commands.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use opus_apps::{
    AppKind, PeerName, Permit, PermitClaim, Spec, StateRight, StateTable, owner_of, store_name,
};
use opus_core::NodeId;
use opus_ipc::message::{
    Code, Fault,
    state::{StateCommit, StateGet, StateOp, StateValue, StateView},
};
use opus_store::{Caller, LinkError, ReadTurns, StoreApp, StoreId, StoreLane, Stores};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    disk::{MemoryFile, Supply},
    node::NodeRun,
};

const OWNER_SECRET: [u8; 32] = [7; 32];
const APP_NAME: &str = "api";
/// Time after which a node gives up a silent link.
const LINK_TIMEOUT: Duration = Duration::from_millis(2_500);
/// A node learns of a new spec within this many milliseconds.
const SPEC_DELAY_MS: Range<u64> = 200..600;

/// Nodes are numbered from 0, which is the owner's.
pub struct StoreWorld {
    rng: Mutex<Xoshiro256PlusPlus>,
    nodes: Vec<Mutex<LabNode>>,
    links: Mutex<LinkState>,
    app: Mutex<Option<Arc<StoreApp>>>,
    notes: Mutex<Vec<String>>,
    begun_at: Instant,
}

#[derive(Default)]
struct LabNode {
    files: Arc<Mutex<Files>>,
    supply: Arc<Supply>,
    stores: Option<Arc<Stores>>,
}

#[derive(Default)]
pub(crate) struct Files {
    pub(crate) copies: BTreeMap<StoreId, Arc<Mutex<MemoryFile>>>,
    pub(crate) spares: Vec<(StoreId, Arc<Mutex<MemoryFile>>)>,
}

#[derive(Default)]
struct LinkState {
    delay: Duration,
    loss_per_mille: u64,
    /// Sender and recipient.
    cut: BTreeSet<(u32, u32)>,
    isolated: BTreeSet<u32>,
    last_arrivals: BTreeMap<(u32, u32, StoreLane), Instant>,
}

/// Runs `test` on a paused clock, in a world of `nodes` running nodes.
pub fn run<T>(seed: u64, nodes: u32, test: impl AsyncFnOnce(Arc<StoreWorld>) -> T) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build();

    runtime
        .expect("it needs no system resources")
        .block_on(async {
            let world = Arc::new(StoreWorld {
                rng: Mutex::new(Xoshiro256PlusPlus::seed_from_u64(seed)),
                nodes: (0..nodes).map(|_| Mutex::default()).collect(),
                links: Mutex::default(),
                app: Mutex::default(),
                notes: Mutex::default(),
                begun_at: Instant::now(),
            });
            (0..nodes).for_each(|node| world.start(node));
            test(world).await
        })
}

impl StoreWorld {
    /// Sets the delay in each direction, and the messages that break their link.
    pub fn set_links(&self, delay: Duration, loss_per_mille: u64) {
        let mut links = lock(&self.links);
        (links.delay, links.loss_per_mille) = (delay, loss_per_mille);
    }

    /// Drops all messages from one node to another.
    pub fn cut(&self, from: u32, to: u32) {
        lock(&self.links).cut.insert((from, to));
    }

    pub fn isolate(&self, node: u32) {
        lock(&self.links).isolated.insert(node);
    }

    pub fn reconnect(&self, node: u32) {
        lock(&self.links).isolated.remove(&node);
    }

    pub fn heal(&self) {
        let mut links = lock(&self.links);
        links.cut.clear();
        links.isolated.clear();
    }

    /// Starts a node, unless it runs.
    pub fn start(self: &Arc<Self>, index: u32) {
        if self.stores(index).is_some() {
            return;
        }
        self.crash(index);

        let mut node = self.node(index);
        node.supply = Arc::default();
        let stores = Arc::new(Stores::new(Arc::new(NodeRun {
            index,
            world: Arc::downgrade(self),
            files: Arc::clone(&node.files),
            supply: Arc::clone(&node.supply),
            started_at: Instant::now(),
        })));
        node.stores = Some(Arc::clone(&stores));

        let world = Arc::clone(self);
        let follow_spec = async move {
            while world.stores(index).is_some() {
                let app = lock(&world.app).clone();
                stores.set_apps(app.map(|app| (app.id().overlay, app)).into_iter().collect());
                sleep(Duration::from_millis(world.draw(SPEC_DELAY_MS))).await;
            }
        };
        tokio::spawn(
            node.supply
                .is_off
                .clone()
                .run_until_cancelled_owned(follow_spec),
        );
    }

    /// Cuts the power of a node.
    pub fn crash(&self, index: u32) {
        let mut node = self.node(index);
        node.supply.is_off.cancel();
        node.stores = None;

        for file in lock(&node.files).copies.values() {
            lock(file).lose_power(&mut *lock(&self.rng));
        }
    }

    /// Founds the store at node 0, and deploys it. Returns once all `hosts` vote.
    pub async fn create(&self, hosts: &[u32], staleness_ms: Option<u64>, bytes_max: u64) {
        let table = StateTable {
            generation: 1,
            group: 1,
            hosts: hosts.iter().copied().map(peer).collect(),
            former: vec![peer(0)],
            node: peer(0),
            staleness_ms,
            bytes_max,
        };
        let app = app_with(table.clone(), 1);

        let founder = self.stores(0).expect("the owner's node runs");
        let result = founder.found(app.id().overlay, &table).await;
        result.expect("the disk works");
        *lock(&self.app) = Some(app);
        assert!(self.settle(Duration::from_secs(60)).await, "{self:?}");
    }

    /// Deploys a spec with other hosts.
    pub fn move_to(&self, hosts: &[u32]) {
        self.amend(|table| {
            table.former = table.members().map(PeerName).collect();
            table.hosts = hosts.iter().copied().map(peer).collect();
        });
    }

    /// Waits until exactly the hosts vote and all reply, and then dismisses the former ones.
    pub async fn settle(&self, patience: Duration) -> bool {
        let deadline = Instant::now() + patience;
        let table = self.app().table.clone();
        loop {
            let show = async |caller: Caller<'_>| Ok(caller.show().await);
            let is_current = self.app_at(0).is_some_and(|app| app.table == table);
            let view: Result<StateView, _> = self.call(0, show).await;

            let has_settled = |view: StateView| {
                view.settled
                    && view
                        .hosts
                        .iter()
                        .all(|host| host.role != "down" && host.role != "joining")
            };
            if is_current && view.is_ok_and(has_settled) {
                self.amend(|table| table.former.clear());
                return true;
            } else if Instant::now() >= deadline {
                return false;
            }
            sleep(Duration::from_millis(300)).await;
        }
    }

    /// Makes a call at a node, with the owner's permit. A crash of that node is a `deadline`.
    pub async fn call<T>(
        &self,
        node: u32,
        call: impl AsyncFnOnce(Caller<'_>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let (Some(stores), Some(app)) = (self.stores(node), self.app_at(node)) else {
            return Err(Fault::new(Code::Unavailable, "the node is not ready"));
        };
        let claim = PermitClaim {
            node: peer(node).0,
            role: StateRight::Own.role(),
            serial: 1,
            until_s: None,
        };
        let permit = Permit::sign(claim, &store_name(APP_NAME), "main", &OWNER_SECRET);

        let is_off = self.node(node).supply.is_off.clone();
        let result = is_off
            .run_until_cancelled(call(stores.caller(app, Some(permit))))
            .await;
        result.unwrap_or_else(|| Err(Fault::new(Code::Deadline, "the node has crashed")))
    }

    pub async fn get(&self, node: u32, key: &str) -> Result<Option<StateValue>, Fault> {
        let params = StateGet::new(APP_NAME, vec![key.to_owned()]);
        let values = self
            .call(node, async |caller| caller.get(params).await)
            .await?;
        Ok(values.values.into_iter().next().flatten())
    }

    /// Adds to a counter, and returns the sum.
    pub async fn add(&self, node: u32, key: &str, value: i64) -> Result<i64, Fault> {
        let params = StateCommit::new(
            APP_NAME,
            vec![StateOp::Add {
                key: key.to_owned(),
                value,
            }],
        );
        let done = self
            .call(node, async |caller| caller.commit(params).await)
            .await?;
        Ok(done.sums[0])
    }

    /// The node that leads, as the owner's node sees it.
    pub async fn leader(&self) -> Option<u32> {
        let view = self
            .call(0, async |caller| Ok(caller.show().await))
            .await
            .ok()?;
        let leader = view.hosts.iter().find(|host| host.role == "leader")?;
        (0..self.node_count()).find(|&node| peer(node).to_string() == leader.node)
    }

    /// A seeded random number.
    pub fn draw(&self, range: Range<u64>) -> u64 {
        lock(&self.rng).random_range(range)
    }

    pub fn elapsed(&self) -> Duration {
        self.begun_at.elapsed()
    }

    /// Records an event, which a failed test prints.
    pub(crate) fn note(&self, text: impl fmt::Display) {
        lock(&self.notes).push(format!("{:.3?} {text}", self.elapsed()));
    }

    pub(crate) fn hosts(&self) -> Vec<u32> {
        let app = self.app();
        (0..self.node_count())
            .filter(|&node| app.table.has_host(peer(node).0))
            .collect()
    }

    pub(crate) fn node_count(&self) -> u32 {
        u32::try_from(self.nodes.len()).expect("`run` takes a u32")
    }

    pub(crate) fn supply(&self, node: u32) -> Arc<Supply> {
        Arc::clone(&self.node(node).supply)
    }

    /// A copy of the node's file, if it has one.
    pub(crate) fn file(&self, node: u32) -> Option<MemoryFile> {
        let files = Arc::clone(&self.node(node).files);
        let file = lock(&files).copies.get(&self.app().id()).cloned()?;
        Some(lock(&file).clone())
    }

    /// Crashes a node, and replaces or deletes its file.
    pub(crate) fn replace_file(&self, node: u32, file: Option<MemoryFile>) {
        self.crash(node);
        let file = file.map(|file| (self.app().id(), Arc::new(Mutex::new(file))));
        lock(&self.node(node).files).copies = file.into_iter().collect();
    }

    pub(crate) fn deliver(
        self: Arc<Self>,
        from: u32,
        to: NodeId,
        lane: StoreLane,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, LinkError>> {
        let to = (0..self.node_count()).find(|&node| peer(node).0 == to);
        let Some((to, stores)) = to.and_then(|to| Some((to, self.stores(to)?))) else {
            return futures::future::err(LinkError::NotSent).boxed();
        };
        let is_off = self.supply(to).is_off.clone();
        let arrival = self.arrival(from, to, lane);

        // The request goes on if its sender gives up.
        let exchange = tokio::spawn(is_off.run_until_cancelled_owned(async move {
            sleep_until(arrival?).await;
            let reply = stores
                .serve(peer(from).0, request, &ReadTurns::default())
                .await;
            sleep_until(self.arrival(to, from, lane)?).await;
            Some(reply)
        }));
        Box::pin(async move {
            if let Ok(Some(Some(reply))) = exchange.await {
                return Ok(reply);
            }
            sleep(LINK_TIMEOUT).await;
            Err(LinkError::Lost)
        })
    }

    /// `None`: the message is lost.
    fn arrival(&self, from: u32, to: u32, lane: StoreLane) -> Option<Instant> {
        let mut links = lock(&self.links);
        let mut delay = links.delay;
        let is_isolated = links.isolated.contains(&from) || links.isolated.contains(&to);
        if is_isolated
            || links.cut.contains(&(from, to))
            || self.draw(0..1_000) < links.loss_per_mille
        {
            return None;
        } else if self.draw(0..1_000) < links.loss_per_mille {
            // A retransmission delays the whole lane.
            delay += Duration::from_millis(self.draw(200..1_500));
        }

        let at = Instant::now() + delay;
        let last = links.last_arrivals.entry((from, to, lane)).or_insert(at);
        *last = at.max(*last + Duration::from_millis(1));
        Some(*last)
    }

    fn amend(&self, change: impl FnOnce(&mut StateTable)) {
        let app = self.app();
        let mut table = app.table.clone();
        change(&mut table);
        *lock(&self.app) = Some(app_with(table, app.version + 1));
    }

    fn app(&self) -> Arc<StoreApp> {
        lock(&self.app).clone().expect("the store is created first")
    }

    fn app_at(&self, node: u32) -> Option<Arc<StoreApp>> {
        self.stores(node)?.app(self.app().id().overlay)
    }

    fn stores(&self, index: u32) -> Option<Arc<Stores>> {
        let node = self.node(index);
        node.stores
            .clone()
            .filter(|_| !node.supply.is_off.is_cancelled())
    }

    fn node(&self, index: u32) -> MutexGuard<'_, LabNode> {
        lock(&self.nodes[index as usize])
    }
}

impl fmt::Debug for StoreWorld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&lock(&self.notes).join("\n"))
    }
}

fn app_with(table: StateTable, version: u64) -> Arc<StoreApp> {
    let mut spec = Spec::new(APP_NAME, AppKind::Service, version).expect("the name is valid");
    spec.state = Some(Box::new(table));
    Arc::new(StoreApp::after(None, owner_of(&OWNER_SECRET), spec).expect("it has a table"))
}

pub(crate) fn peer(node: u32) -> PeerName {
    PeerName(NodeId::from_index(node))
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
