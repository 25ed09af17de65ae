//! The steps before a table is deployed: the hosts' consent, a new group and its first entries.
//!
//! A restore also passes its group to the hosts. Until then the old generation serves, so no store
//! ever depends on the owner's node.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use opus_apps::{AppKind, PeerName, Permit, Spec, StateRight, StateTable};
use opus_core::{NodeId, OverlayId};
use opus_ipc::message::{Code, Fault, state::StateEntry};
use tokio::time::{Instant, sleep};

use super::Stores;
use crate::{
    app::{StoreApp, StoreId},
    command::{Change, Settings, Write, WriteOutcome},
    environment::{LinkError, StoreLane, lock},
    keeper::Keeper,
    key::EntryKey,
    transport::request,
    wire::{self, Answer, Ask, Reply, StagedStore, unavailable},
};

/// Time to reach a new host, which may need a lookup and a circuit.
const CONSENT_PATIENCE: Duration = Duration::from_secs(15);
const CONSENT_RETRY_DELAY: Duration = Duration::from_millis(250);

/// A group that this node has founded, or has joined before its spec.
pub(super) struct FoundedGroup {
    pub(super) used_at: Duration,
    table: StateTable,
}

impl Stores {
    /// Asks other nodes whether they would host a store. Returns each refusal, with its host.
    pub async fn check_hosts(
        &self,
        overlay: OverlayId,
        owner: [u8; 32],
        table: &StateTable,
        hosts: &[NodeId],
    ) -> Vec<(NodeId, Fault)> {
        let store = StoreId {
            overlay,
            group: table.group,
        };
        let ask = &Ask::Consent {
            owner: NodeId(owner),
            generation: table.generation,
            bytes_max: table.bytes_max,
        };
        let deadline = Instant::now() + CONSENT_PATIENCE;
        let is_silence = |fault: &Fault| {
            [LinkError::NotSent, LinkError::Lost]
                .iter()
                .any(|error| fault.msg == error.to_string())
        };

        let check = async |host: NodeId| loop {
            match request(&*self.env, store, host, StoreLane::Urgent, ask).await {
                Ok(Answer::Refused(fault)) => return Some((host, fault)),
                Ok(_) => return None,
                Err(fault) if is_silence(&fault) && Instant::now() < deadline => {
                    sleep(CONSENT_RETRY_DELAY).await;
                }
                Err(fault) if is_silence(&fault) => return Some((host, unavailable(fault.msg))),
                Err(fault) => return Some((host, Fault::new(Code::Unsupported, fault.msg))),
            }
        };
        let refusals = join_all(hosts.iter().copied().map(check)).await;
        refusals.into_iter().flatten().collect()
    }

    /// Founds the group of `table`, with this node as its only voter until a spec names the group.
    pub async fn found(&self, overlay: OverlayId, table: &StateTable) -> Result<(), Fault> {
        let store = StoreId {
            overlay,
            group: table.group,
        };
        let exists = || Fault::new(Code::Exists, "this group is founded already");
        if self.app(overlay).is_some_and(|app| app.id() == store) || self.state_of(store).is_ok() {
            return Err(exists());
        }

        self.keep_founded(store, table);
        let keeper = Keeper::start(Arc::clone(&self.env), store, None);
        let mut state = keeper.state();
        lock(&self.copies).insert(store, keeper);

        state.wait_for(|state| !state.is_starting()).await.ok();
        let settings = Settings {
            hosts: vec![self.env.me()],
            ..Settings::new(table, 0)
        };
        self.env.admit_founded(store, table.bytes_max);
        self.host(store)?.found(settings).await
    }

    /// Adds entries to a group that this node has founded, before its spec is deployed.
    pub async fn load(&self, store: StoreId, entries: Vec<StateEntry>) -> Result<(), Fault> {
        self.founded_table(store)?;
        let host = self.host(store)?;
        if let Some(keeper) = lock(&self.copies).get(&store) {
            keeper.mark_loaded();
        }

        let changes = entries.into_iter().map(|entry| {
            let key = match &entry.bucket {
                Some(bucket) => EntryKey::in_bucket(Some(bucket), entry.key),
                None => EntryKey::secret(entry.key),
            };
            (key, Change::Set(entry.value))
        });
        let write = Write {
            id: self.callers.next_id(host.index()),
            conditions: Vec::new(),
            changes: changes.collect(),
        };
        write.check()?;

        let Answer::Written(_, mut outcomes) = host.propose(vec![write]).await? else {
            return Err(wire::unexpected());
        };
        match outcomes.pop() {
            Some(WriteOutcome::Done { .. }) => Ok(()),
            Some(WriteOutcome::Refused(fault)) => Err(fault),
            Some(WriteOutcome::Expired) | None => Err(wire::unexpected()),
        }
    }

    /// Passes a founded group to the hosts of its table. `permit` is the owner's, for this node.
    ///
    /// Errors: `busy` until they alone vote, or `unavailable` if one of them is missing. The call
    /// must be repeated, or the hosts give the group up.
    pub async fn hand_over(
        &self,
        store: StoreId,
        name: String,
        owner: [u8; 32],
        permit: Permit,
    ) -> Result<(), Fault> {
        let table = self.founded_table(store)?;
        let staged = StagedStore {
            name,
            owner: NodeId(owner),
            table: table.clone(),
        };
        let is_overtaken = |app: Arc<StoreApp>| app.replaces(store, table.generation);
        if self.app(store.overlay).is_some_and(is_overtaken) {
            return Err(overtaken());
        }
        let app = Arc::new(staged.app()?);
        if let Some(keeper) = lock(&self.copies).get(&store) {
            keeper.mark_loaded();
            keeper.set_app(&app);
        }

        let ask = &Ask::Join(permit, Box::new(staged));
        let join = async |host: NodeId| {
            let reply = if host == self.env.me() {
                Ok(Answer::Standing(self.host(store)?.standing().await))
            } else {
                request(&*self.env, store, host, StoreLane::Calls, ask).await
            };
            match reply {
                Ok(Answer::Standing(standing)) => Ok(standing.has_taken_over(&table)),
                Ok(_) => Err(wire::unexpected()),
                Err(fault) if fault.code == Code::Exists => Err(overtaken()),
                Err(fault) => Err(unavailable(format!("{}: {}", PeerName(host), fault.msg))),
            }
        };

        let replies = join_all(table.hosts.iter().map(|host| host.0).map(join)).await;
        let replies: Vec<bool> = replies.into_iter().collect::<Result<_, _>>()?;
        let busy = || Fault::new(Code::Busy, "the hosts are receiving the store");
        replies.contains(&true).then_some(()).ok_or_else(busy)
    }

    /// Starts or keeps a copy of the group that `founder` hands over.
    pub(super) async fn join(
        &self,
        founder: NodeId,
        store: StoreId,
        permit: &Permit,
        staged: StagedStore,
    ) -> Reply {
        let app = Arc::new(staged.app()?);
        let known = self.app(store.overlay);
        let right = known
            .as_ref()
            .unwrap_or(&app)
            .right_by(&*self.env, founder, permit)?;
        if right != StateRight::Own || app.id() != store || !app.table.has_host(self.env.me()) {
            return Err(Fault::new(
                Code::Denied,
                "only the owner may restore a store",
            ));
        }

        if self.state_of(store).is_err() {
            let table = &app.table;
            self.consent(store, app.owner, table.generation, table.bytes_max)
                .await?;
        }
        self.keep_founded(store, &app.table);
        let start = || Keeper::start(Arc::clone(&self.env), store, Some(Arc::clone(&app)));
        let mut state = lock(&self.copies)
            .entry(store)
            .or_insert_with(start)
            .state();

        state.wait_for(|state| !state.is_starting()).await.ok();
        self.env.admit_founded(store, app.table.bytes_max);
        Ok(Answer::Standing(self.host(store)?.standing().await))
    }

    fn keep_founded(&self, store: StoreId, table: &StateTable) {
        let group = FoundedGroup {
            used_at: self.env.now(),
            table: table.clone(),
        };
        lock(&self.founded).insert(store, group);
    }

    /// Also keeps the group for longer.
    fn founded_table(&self, store: StoreId) -> Result<StateTable, Fault> {
        let mut founded = lock(&self.founded);
        let unknown = || Fault::new(Code::NotFound, "this node is founding no such group");
        let group = founded.get_mut(&store).ok_or_else(unknown)?;
        group.used_at = self.env.now();
        Ok(group.table.clone())
    }

    pub(super) async fn consent(
        &self,
        store: StoreId,
        owner: [u8; 32],
        generation: u64,
        bytes_max: u64,
    ) -> Result<(), Fault> {
        // The owner's node has missed this store, and would replace it with an empty one.
        if self
            .app(store.overlay)
            .is_some_and(|app| app.replaces(store, generation))
        {
            let cause = "it knows a store of this name already; repeat the command at the node \
                         that has created it";
            return Err(Fault::new(Code::Exists, cause));
        }

        let consent = self.env.consent(store.overlay, owner, bytes_max).await;
        consent.map_err(|cause| Fault::new(Code::Quota, cause))
    }
}

fn overtaken() -> Fault {
    let message = "another command has restored the store meanwhile";
    Fault::new(Code::Exists, message)
}

impl StoreApp {
    /// Whether this has another group than `store`, which is of `generation` or a later one.
    fn replaces(&self, store: StoreId, generation: u64) -> bool {
        self.id() != store && self.table.generation >= generation && !self.spec.retired
    }
}

impl StagedStore {
    /// An application of version 0, which any spec replaces.
    fn app(&self) -> Result<StoreApp, Fault> {
        let spec = (self.table.check()).and_then(|()| Spec::new(&self.name, AppKind::Service, 1));
        Ok(StoreApp {
            owner: self.owner.0,
            spec: spec.map_err(|error| Fault::new(Code::BadRequest, error.to_string()))?,
            table: self.table.clone(),
            version: 0,
        })
    }
}
