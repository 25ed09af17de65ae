//! Nodes with one application, and the owner's commands.

mod links;

use std::{
    collections::BTreeMap,
    fmt,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use opus_apps::{
    AppKind, PeerName, Permit, PermitClaim, Spec, StateRight, StateTable, owner_of, store_name,
};
use opus_core::NodeId;
use opus_ipc::message::{
    Code, Fault,
    state::{StateCommit, StateEntry, StateGet, StateOp, StateValue, StateView},
};
use opus_store::{Caller, StoreApp, StoreId, Stores};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use tokio::time::{Instant, sleep};

use self::links::LinkState;
use crate::{
    disk::{CopyFiles, Supply},
    node::NodeRun,
};

const OWNER_SECRET: [u8; 32] = [7; 32];
const APP_NAME: &str = "api";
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
    pub(crate) copies: BTreeMap<StoreId, CopyFiles>,
    pub(crate) spares: Vec<(StoreId, CopyFiles)>,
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

        for file in lock(&node.files)
            .copies
            .values()
            .flat_map(|copy| &copy.parts)
        {
            lock(file).lose_power(&mut *lock(&self.rng));
        }
    }

    /// Ends the process of a node, whose system then closes its connections.
    pub fn kill(&self, index: u32) {
        self.crash(index);
        for stores in (0..self.node_count()).filter_map(|node| self.stores(node)) {
            stores.on_closed(peer(index).0);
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
        let is_off = self.node(node).supply.is_off.clone();
        let result = is_off
            .run_until_cancelled(call(stores.caller(app, Some(owners_permit(node)))))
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

    /// The group that the next call at `node` goes to.
    pub(crate) fn group_at(&self, node: u32) -> u64 {
        self.app_at(node).map_or(0, |app| app.table.group)
    }

    pub(crate) fn node_count(&self) -> u32 {
        u32::try_from(self.nodes.len()).expect("`run` takes a u32")
    }

    pub(crate) fn supply(&self, node: u32) -> Arc<Supply> {
        Arc::clone(&self.node(node).supply)
    }

    /// A copy of the node's file, if it has one.
    pub(crate) fn file(&self, node: u32) -> Option<CopyFiles> {
        let files = Arc::clone(&self.node(node).files);
        lock(&files)
            .copies
            .get(&self.app().id())
            .map(CopyFiles::snapshot)
    }

    /// Crashes a node, and replaces or deletes its file.
    pub(crate) fn replace_file(&self, node: u32, file: Option<CopyFiles>) {
        self.crash(node);
        let file = file.map(|file| (self.app().id(), file));
        lock(&self.node(node).files).copies = file.into_iter().collect();
    }

    /// Crashes a node, and gives it `backup` as a file with another time of creation.
    pub(crate) fn restore_file(&self, node: u32, mut backup: Option<CopyFiles>) {
        if let Some(files) = &mut backup {
            files.birth = self.draw(0..u64::MAX);
        }
        self.replace_file(node, backup);
    }

    /// Crashes a node, and copies its file to another disk.
    pub(crate) fn copy_file(&self, node: u32) {
        self.crash(node);
        self.restore_file(node, self.file(node));
    }

    /// Counts the copies on a node's disk.
    pub fn file_count(&self, node: u32) -> usize {
        lock(&self.node(node).files).copies.len()
    }

    /// Founds the next generation at the owner's node, and loads `entries`. Returns its table.
    pub async fn begin_restore(&self, entries: Vec<StateEntry>) -> Result<StateTable, Fault> {
        let (app, stores) = (self.app(), self.owners_stores()?);
        let (overlay, mut table) = (app.id().overlay, app.table.clone());
        table.generation += 1;
        table.group = self.draw(2..u64::MAX);
        table.former = Vec::from_iter(Some(peer(0)).filter(|owner| !table.has_host(owner.0)));

        stores.found(overlay, &table).await?;
        let group = table.group;
        stores.load(StoreId { overlay, group }, entries).await?;
        Ok(table)
    }

    /// Waits until the hosts of a founded group have taken it over.
    pub async fn hand_over(&self, table: &StateTable, patience: Duration) -> Result<(), Fault> {
        let (app, deadline) = (self.app(), Instant::now() + patience);
        let store = StoreId {
            group: table.group,
            ..app.id()
        };
        loop {
            let stores = self.owners_stores()?;
            let result = stores.hand_over(store, APP_NAME.to_owned(), app.owner, owners_permit(0));
            let result = result.await;
            if result.is_ok() || Instant::now() >= deadline {
                return result;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Deploys a spec with this table.
    pub fn deploy(&self, table: StateTable) {
        self.amend(|present| *present = table);
    }

    /// Returns all keys and secrets, as `node` exports them.
    pub async fn export(&self, node: u32) -> Result<Vec<StateEntry>, Fault> {
        self.export_from(node, None).await
    }

    /// The same from the copy of `host`, if one is given.
    pub(crate) async fn export_from(
        &self,
        node: u32,
        host: Option<u32>,
    ) -> Result<Vec<StateEntry>, Fault> {
        let from = host.map(|host| peer(host).0);
        let (mut entries, mut cursor) = (Vec::new(), None);
        loop {
            let page = self.call(node, async |caller| caller.export(from, cursor).await);
            let page = page.await?;
            entries.extend(page.entries);
            cursor = page.next;
            if cursor.is_none() {
                return Ok(entries);
            }
        }
    }

    fn owners_stores(&self) -> Result<Arc<Stores>, Fault> {
        let is_down = || Fault::new(Code::Unavailable, "the owner's node is down");
        self.stores(0).ok_or_else(is_down)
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

fn owners_permit(node: u32) -> Permit {
    let claim = PermitClaim {
        node: peer(node).0,
        role: StateRight::Own.role(),
        serial: 1,
        until_s: None,
    };
    Permit::sign(claim, &store_name(APP_NAME), "main", &OWNER_SECRET)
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
