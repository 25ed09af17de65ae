//! The steps before a table is deployed: the hosts' consent, a new group and its first entries.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use opus_apps::StateTable;
use opus_core::{NodeId, OverlayId};
use opus_ipc::message::{Code, Fault, state::StateEntry};
use tokio::time::{Instant, sleep};

use super::Stores;
use crate::{
    app::StoreId,
    command::{Change, Settings, Write, WriteOutcome},
    environment::{LinkError, StoreLane, lock},
    keeper::Keeper,
    key::EntryKey,
    transport::request,
    wire::{self, Answer, Ask, unavailable},
};

/// Time to reach a new host, which may need a lookup and a circuit.
const CONSENT_PATIENCE: Duration = Duration::from_secs(15);
const CONSENT_RETRY_DELAY: Duration = Duration::from_millis(250);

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

        lock(&self.founded).insert(store, self.env.now());
        let keeper = Keeper::start(Arc::clone(&self.env), store, None);
        let mut state = keeper.state();
        lock(&self.copies).insert(store, keeper);

        state.wait_for(|state| !state.is_starting()).await.ok();
        let settings = Settings {
            hosts: vec![self.env.me()],
            ..Settings::new(table, 0)
        };
        self.host(store)?.found(settings).await
    }

    /// Adds entries to a group that this node has founded, before its spec is deployed.
    pub async fn load(&self, store: StoreId, entries: Vec<StateEntry>) -> Result<(), Fault> {
        match lock(&self.founded).get_mut(&store) {
            Some(used_at) => *used_at = self.env.now(),
            None => {
                return Err(Fault::new(
                    Code::NotFound,
                    "this node is founding no such group",
                ));
            }
        }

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

        let Answer::Written(_, outcome) = host.propose(write).await? else {
            return Err(wire::unexpected());
        };
        match outcome {
            WriteOutcome::Done { .. } => Ok(()),
            WriteOutcome::Refused(fault) => Err(fault),
            WriteOutcome::Expired => Err(wire::unexpected()),
        }
    }

    pub(super) async fn consent(
        &self,
        store: StoreId,
        owner: [u8; 32],
        generation: u64,
        bytes_max: u64,
    ) -> Result<(), Fault> {
        // The owner's node has missed this store, and would replace it with an empty one.
        if let Some(app) = self.app(store.overlay)
            && app.id() != store
            && app.table.generation >= generation
            && !app.spec.retired
        {
            let cause = "it knows a store of this name already; repeat the command at the node \
                         that has created it";
            return Err(Fault::new(Code::Exists, cause));
        }

        let consent = self.env.consent(store.overlay, owner, bytes_max).await;
        consent.map_err(|cause| Fault::new(Code::Quota, cause))
    }
}
