//! All stores of a node: which copies run, and who may ask them what.

mod founding;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use opus_apps::{PeerName, Permit};
use opus_core::{NodeId, OverlayId};
use opus_ipc::message::{Code, Fault};
use tokio::sync::{Semaphore, watch};

use crate::{
    app::{StoreApp, StoreId},
    caller::{CallQueue, Caller, Callers},
    command::{bytes_of, check_writes},
    environment::{Environment, lock},
    host::RunningCopy,
    keeper::{CopyState, Keeper},
    ranges::{Ranges, Reader},
    spares::{SpareSearch, Spares},
    storage::Disk,
    wire::{self, Age, Answer, Ask, Range, Reply, Request, StoreCall, unavailable},
};

/// A founded group waits this long for its next entries, or for its spec.
const FOUNDING_PAUSE_MAX: Duration = Duration::from_secs(120);
/// Results of up to 512 KiB each. Further reads wait.
const LINK_READS_MAX: usize = 8;

/// The stores of one node. Dropping it ends their tasks.
pub struct Stores {
    pub(crate) env: Arc<dyn Environment>,
    pub(crate) callers: Callers,
    apps: Mutex<BTreeMap<OverlayId, Arc<StoreApp>>>,
    copies: Mutex<BTreeMap<StoreId, Keeper>>,
    /// The groups that no spec names yet.
    founded: Mutex<BTreeMap<StoreId, founding::FoundedGroup>>,
    ranges: Ranges,
    spares: Spares,
    /// The calls of other nodes.
    queue: CallQueue,
    pub(crate) local_reads: ReadTurns,
}

/// Bounds the results of one link's reads. Each link has its own, so a slow one delays no other.
#[derive(Debug)]
pub struct ReadTurns(Semaphore);

impl Default for ReadTurns {
    fn default() -> Self {
        Self(Semaphore::new(LINK_READS_MAX))
    }
}

impl Stores {
    pub fn new(env: Arc<dyn Environment>) -> Self {
        Self {
            callers: Callers::new(env.random()),
            env,
            apps: Mutex::default(),
            copies: Mutex::default(),
            founded: Mutex::default(),
            ranges: Ranges::default(),
            spares: Spares::default(),
            local_reads: ReadTurns::default(),
            queue: CallQueue::default(),
        }
    }

    /// Replaces the known applications, and starts and stops copies. Must be called regularly
    /// while [`Self::running`] is not empty.
    pub fn set_apps(&self, apps: BTreeMap<OverlayId, Arc<StoreApp>>) {
        let (me, now) = (self.env.me(), self.env.now());
        let wanted: BTreeMap<StoreId, &Arc<StoreApp>> = apps
            .values()
            .filter(|app| !app.spec.retired && app.table.has_member(me))
            .map(|app| (app.id(), app))
            .collect();

        let mut founded = lock(&self.founded);
        founded.retain(|store, group| {
            !wanted.contains_key(store) && now.saturating_sub(group.used_at) < FOUNDING_PAUSE_MAX
        });

        let mut copies = lock(&self.copies);
        copies.retain(|_, keeper| !keeper.has_ended());
        for (&store, &app) in &wanted {
            let start = || Keeper::start(Arc::clone(&self.env), store, Some(Arc::clone(app)));
            copies.entry(store).or_insert_with(start).set_app(app);
        }
        for (store, keeper) in copies.iter() {
            if !wanted.contains_key(store) && !founded.contains_key(store) {
                // No spec can follow before all hosts vote.
                if keeper
                    .state()
                    .borrow()
                    .host()
                    .is_ok_and(|host| !host.is_whole())
                {
                    keeper.mark_loaded();
                }
                keeper.stop();
            }
        }
        drop((founded, copies));

        self.ranges.expire(now);
        self.spares.expire(now);
        self.callers.retain(|store| {
            apps.get(&store.overlay)
                .is_some_and(|app| app.id() == store)
        });
        *lock(&self.apps) = apps;
    }

    pub fn app(&self, overlay: OverlayId) -> Option<Arc<StoreApp>> {
        lock(&self.apps).get(&overlay).cloned()
    }

    pub fn apps(&self) -> Vec<Arc<StoreApp>> {
        lock(&self.apps).values().cloned().collect()
    }

    /// The stores whose files may be open.
    pub fn running(&self) -> BTreeSet<StoreId> {
        lock(&self.copies).keys().copied().collect()
    }

    /// Whether the spec of a copy that runs here names `peer`.
    pub fn names(&self, peer: NodeId) -> bool {
        let running = self
            .running()
            .into_iter()
            .filter(|&store| self.is_starting(store) || self.host(store).is_ok());
        let mut apps = running.filter_map(|store| self.app(store.overlay));
        apps.any(|app| app.trusts(peer) || app.table.has_member(peer))
    }

    /// Why this node's copy has no data, if it should have some.
    pub fn problem(&self, store: StoreId) -> Option<String> {
        self.state_of(store).ok()?.borrow().problem()
    }

    /// Whether this node's copy has the data and votes.
    pub fn is_whole(&self, store: StoreId) -> bool {
        self.state_of(store)
            .is_ok_and(|state| state.borrow().is_whole())
    }

    /// Should be called before the node ends.
    pub async fn settle(&self) {
        for host in self
            .running()
            .into_iter()
            .flat_map(|store| self.host(store))
        {
            // The journal has everything.
            host.disk()
                .run(|disk| disk.settle_while_serving())
                .await
                .ok();
        }
    }

    /// Tells that `peer` has no connection any more, so that no copy waits for it as a leader.
    pub fn on_closed(&self, peer: NodeId) {
        for host in self
            .running()
            .into_iter()
            .flat_map(|store| self.host(store))
        {
            host.on_closed(peer);
        }
    }

    /// Makes calls for a local program, whose right the node has checked.
    pub fn caller(&self, app: Arc<StoreApp>, permit: Option<Permit>) -> Caller<'_> {
        Caller::new(self, app, permit)
    }

    /// Answers a request of `peer`. Requests keep their order if they are first polled in it.
    pub async fn serve(&self, peer: NodeId, request: Bytes, turns: &ReadTurns) -> Bytes {
        let decoded = wire::decode::<Request>(&request);
        drop(request);

        let reply = match decoded {
            Ok((store, ask)) => self.answer(peer, store, ask, turns).await,
            Err(fault) => Err(fault),
        };
        wire::encode(&reply)
    }

    /// Makes one attempt at this node's copy, for a program at `origin`.
    pub(crate) async fn attempt(
        &self,
        origin: NodeId,
        store: StoreId,
        call: StoreCall,
        turns: &ReadTurns,
    ) -> Reply {
        let reader = Reader {
            overlay: store.overlay,
            node: origin,
        };
        match call {
            StoreCall::Position => {
                let host = self.host(store)?;
                host.await_fresh(Age::Within(None), 0).await?;
                Ok(Answer::Index(host.index()))
            }
            StoreCall::Write(writes) => self.host(store)?.write(writes).await,
            StoreCall::Read { query, age, after } => {
                self.host(store)?.read(query, age, after, &turns.0).await
            }
            StoreCall::Survey => Ok(Answer::Survey(Box::new(
                self.host(store)?.best_survey().await?,
            ))),
            StoreCall::Range { range, age, after } => {
                let disk = match range {
                    Range::Export if age == Age::Local => self.disk_for_export(store).await?,
                    Range::Export | Range::Keys { .. } => {
                        let host = self.host(store)?;
                        host.await_fresh(age, after).await?;
                        Arc::clone(host.disk())
                    }
                };
                let _turn = turns.0.acquire().await.map_err(unavailable)?;
                self.ranges.begin(&*self.env, reader, &disk, range).await
            }
            StoreCall::Page { cursor, number } => {
                let _turn = turns.0.acquire().await.map_err(unavailable)?;
                self.ranges.resume(&*self.env, reader, cursor, number).await
            }
        }
    }

    async fn answer(&self, peer: NodeId, store: StoreId, ask: Ask, turns: &ReadTurns) -> Reply {
        let member = || {
            let host = self.host(store)?;
            let stranger = || unavailable("its spec does not name the asking node yet");
            host.knows(peer).then_some(host).ok_or_else(stranger)
        };

        match ask {
            Ask::Raft(header, ask) => member()?.on_raft(peer, header, ask).await,
            Ask::Hello => member()?.hello(),
            Ask::Standing => Ok(Answer::Standing(member()?.standing().await)),
            Ask::ReadIndex => member()?.read_index_for_member().await,
            Ask::Survey => Ok(Answer::Survey(Box::new(member()?.survey().await))),
            Ask::Propose(writes) => {
                let host = member()?;
                check_writes(&writes)?;
                let _place = self.queue.enter(bytes_of(&writes))?;
                host.propose_for_member(writes).await
            }
            Ask::Join(permit, staged) => self.join(peer, store, &permit, *staged).await,
            Ask::Call(permit, call) => {
                self.authorize(peer, store, permit.as_ref(), &call)?;
                call.check()?;
                let _place = self.queue.enter(call.bytes())?;
                self.attempt(peer, store, call, turns).await
            }
            Ask::Consent {
                owner,
                generation,
                bytes_max,
            } => {
                let consent = self.consent(store, owner.0, generation, bytes_max).await;
                Ok(consent.map_or_else(Answer::Refused, |()| Answer::Consent))
            }
        }
    }

    fn authorize(
        &self,
        peer: NodeId,
        store: StoreId,
        permit: Option<&Permit>,
        call: &StoreCall,
    ) -> Result<(), Fault> {
        let app = self.app(store.overlay).ok_or_else(no_copy)?;
        if app.trusts(peer) {
            return Ok(());
        }

        let right = permit.map(|permit| app.right_by(&*self.env, peer, permit));
        if right.transpose()? < Some(call.right()) {
            let (node, right) = (PeerName(peer), call.right().name());
            let message = format!("its spec does not let {node} {right} the store");
            return Err(Fault::new(Code::Denied, message));
        }
        Ok(())
    }

    async fn disk_for_export(&self, store: StoreId) -> Result<Arc<Disk>, Fault> {
        let host = self.host(store);
        let has_data = host.as_ref().is_ok_and(|host| host.has_data());
        if !has_data && !self.is_starting(store) {
            let app = self.app(store.overlay);
            let mut running = self.running();
            running.retain(|&copy| self.host(copy).is_ok());

            let search = SpareSearch {
                store,
                is_host: app.is_some_and(|app| app.table.has_host(self.env.me())),
                running,
            };
            return self.spares.disk(&self.env, search).await;
        }

        let host = host?;
        host.await_fresh(Age::Local, 0).await?;
        Ok(Arc::clone(host.disk()))
    }

    fn is_starting(&self, store: StoreId) -> bool {
        self.state_of(store)
            .is_ok_and(|state| state.borrow().is_starting())
    }

    pub(crate) fn host(&self, store: StoreId) -> Result<Arc<RunningCopy>, Fault> {
        self.state_of(store)?.borrow().host()
    }

    fn state_of(&self, store: StoreId) -> Result<watch::Receiver<CopyState>, Fault> {
        lock(&self.copies)
            .get(&store)
            .map(Keeper::state)
            .ok_or_else(no_copy)
    }
}

impl fmt::Debug for Stores {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Stores").field(&self.running()).finish()
    }
}

fn no_copy() -> Fault {
    unavailable("it has no copy of this generation")
}
