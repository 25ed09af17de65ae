//! The calls of local programs, at a host or at any other node.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use opus_apps::{PeerName, Permit};
use opus_core::NodeId;
use opus_ipc::message::{
    Code, Fault,
    state::{StateCommit, StateCommitted, StateGet, StateOp, StateSecrets, StateValues, StateView},
};
use tokio::time::Instant;

pub(crate) use self::queue::CallQueue;
use crate::{
    app::{StoreApp, StoreId},
    command::{Change, Write, WriteId, WriteOutcome, bytes_of, check_writes},
    environment::lock,
    key::EntryKey,
    stores::Stores,
    wire::{Age, Answer, Query, StoreCall, unexpected, unknown},
};

mod attempts;
mod pages;
mod queue;
mod view;

/// A call fails after this time without a majority, and two round trips between the hosts.
const PATIENCE: Duration = Duration::from_secs(5);
/// An older index of the log is renewed before a write, which would probably expire with it.
const FLOOR_AGE_MAX: Duration = Duration::from_secs(30);

/// The calls of one program to one store.
#[derive(Debug)]
pub struct Caller<'a> {
    stores: &'a Stores,
    app: Arc<StoreApp>,
    store: StoreId,
    permit: Option<Permit>,
    shared: Arc<SharedCaller>,
    deadline: Instant,
}

/// What the callers of a node share.
#[derive(Debug)]
pub(crate) struct Callers {
    id: u64,
    writes: AtomicU64,
    /// Bounded by the known specs.
    stores: Mutex<BTreeMap<StoreId, Arc<SharedCaller>>>,
}

/// What the callers of one store share.
#[derive(Debug, Default)]
struct SharedCaller {
    queue: CallQueue,
    ahead: pages::PagesAhead,
    /// The index of this node's last acknowledged write, which its reads must include.
    written: AtomicU64,
    /// The highest known index, and when it was learnt.
    floor: Mutex<Option<(u64, Instant)>>,
    /// The smoothed time that each host takes. A failure counts as [`PATIENCE`].
    delays: Mutex<BTreeMap<NodeId, Duration>>,
}

impl Callers {
    pub(crate) fn new(id: u64) -> Self {
        Self {
            id,
            writes: AtomicU64::default(),
            stores: Mutex::default(),
        }
    }

    pub(crate) fn next_id(&self, floor: u64) -> WriteId {
        WriteId {
            floor,
            caller: self.id,
            number: self.writes.fetch_add(1, Ordering::Relaxed),
        }
    }

    pub(crate) fn retain(&self, is_current: impl Fn(StoreId) -> bool) {
        lock(&self.stores).retain(|store, shared| {
            shared.ahead.expire();
            is_current(*store)
        });
    }
}

impl<'a> Caller<'a> {
    pub(crate) fn new(stores: &'a Stores, app: Arc<StoreApp>, permit: Option<Permit>) -> Self {
        let store = app.id();
        let round_trip = stores.host(store).map(|host| host.round_trip());
        Self {
            shared: Arc::clone(lock(&stores.callers.stores).entry(store).or_default()),
            deadline: Instant::now() + PATIENCE + 2 * round_trip.unwrap_or_default(),
            stores,
            app,
            store,
            permit,
        }
    }

    /// Gives up after `patience`, instead of five seconds.
    #[must_use]
    pub fn with_patience(mut self, patience: Duration) -> Self {
        self.deadline = Instant::now() + patience;
        self
    }

    pub async fn get(self, params: StateGet) -> Result<StateValues, Fault> {
        let bucket = params.bucket.as_deref();
        let keys = params
            .keys
            .into_iter()
            .map(|key| EntryKey::in_bucket(bucket, key));

        let query = Query::Values(keys.collect());
        let Answer::Values(values) = self.read(query, self.age(params.local)).await? else {
            return Err(unexpected());
        };
        Ok(values)
    }

    /// Needs no majority, so that a replica can start beside a lone copy.
    pub async fn secrets(self) -> Result<StateSecrets, Fault> {
        let Answer::Secrets(secrets) = self.read(Query::Secrets, Age::Within(None)).await? else {
            return Err(unexpected());
        };
        Ok(StateSecrets::new(secrets))
    }

    /// Errors: only after `deadline` may the write take effect, and then once.
    pub async fn commit(self, params: StateCommit) -> Result<StateCommitted, Fault> {
        self.write_one(write_of(params)?).await
    }

    /// Applies the first `commits` in their order, as many as fit into one call. Returns one result
    /// for each of these.
    pub async fn commit_in_order(
        self,
        commits: impl IntoIterator<Item = StateCommit>,
    ) -> Vec<Result<StateCommitted, Fault>> {
        let mut writes = Vec::new();
        for params in commits {
            let added = write_of(params).and_then(|write| {
                writes.push(write);
                check_writes(&writes).inspect_err(|_| drop(writes.pop()))
            });
            match added {
                Err(fault) if writes.is_empty() => return vec![Err(fault)],
                Err(_) => break,
                Ok(()) => {}
            }
        }
        self.write(writes).await
    }

    /// `None` deletes the secret.
    pub async fn set_secret(self, name: String, value: Option<Bytes>) -> Result<(), Fault> {
        let write = Write {
            changes: vec![(
                EntryKey::secret(name),
                value.map_or(Change::Delete, Change::Set),
            )],
            ..Write::default()
        };
        self.write_one(write).await.map(drop)
    }

    /// Shows every host as down if none replies.
    pub async fn show(self) -> StateView {
        let (answer, failures) = match self.attempt(&StoreCall::Survey, &self.hosts()).await {
            Ok(answered) => (Some(answered.answer), BTreeMap::new()),
            Err(failures) => (None, failures.causes),
        };

        match answer {
            Some(Answer::Survey(survey)) => view::of_survey(&self.app.table, &survey),
            _ => view::of_silence(&self.app.table, &failures),
        }
    }

    fn age(&self, is_local: bool) -> Age {
        if is_local {
            Age::Local
        } else {
            Age::Within(self.app.table.staleness_ms)
        }
    }

    fn readable_hosts(&self, age: Age) -> Result<Vec<NodeId>, Fault> {
        let me = self.stores.env.me();
        if age != Age::Local {
            Ok(self.hosts())
        } else if self.app.table.has_member(me) {
            Ok(vec![me])
        } else {
            let message = "this node is no host of the store, and so has no local copy";
            Err(Fault::new(Code::NotFound, message))
        }
    }

    async fn read(&self, query: Query, age: Age) -> Result<Answer, Fault> {
        let hosts = self.readable_hosts(age)?;
        let after = self.shared.written.load(Ordering::Relaxed);
        let call = StoreCall::Read { query, age, after };
        call.check()?;

        let _place = self.shared.queue.enter(0)?;
        self.call(&call, &hosts).await
    }

    async fn write_one(&self, write: Write) -> Result<StateCommitted, Fault> {
        write.check()?;
        let result = self.write(vec![write]).await.pop();
        result.ok_or_else(unexpected)?
    }

    async fn write(&self, mut writes: Vec<Write>) -> Vec<Result<StateCommitted, Fault>> {
        if writes.is_empty() {
            return Vec::new();
        }
        let _place = match self.shared.queue.enter(bytes_of(&writes)) {
            Ok(place) => place,
            Err(fault) => return vec![Err(fault); writes.len()],
        };

        loop {
            let (outcomes, is_only_attempt) = match self.attempt_writes(&mut writes).await {
                Ok(answered) => answered,
                Err(fault) => return vec![Err(fault); writes.len()],
            };
            if is_only_attempt && outcomes.iter().all(|it| *it == WriteOutcome::Expired) {
                continue;
            }

            let result = |outcome| match outcome {
                WriteOutcome::Done { rev, sums } => Ok(StateCommitted::new(rev, sums)),
                WriteOutcome::Refused(fault) => Err(fault),
                WriteOutcome::Expired if is_only_attempt => {
                    Err(Fault::new(Code::Busy, "the write came too late; try again"))
                }
                WriteOutcome::Expired => Err(unknown(
                    "the write's result is lost; it may have taken effect",
                )),
            };
            return outcomes.into_iter().map(result).collect();
        }
    }

    /// Gives `writes` new ids. Returns their outcomes, and whether no other attempt can have any.
    async fn attempt_writes(
        &self,
        writes: &mut [Write],
    ) -> Result<(Vec<WriteOutcome>, bool), Fault> {
        let floor = self.floor().await?;
        for write in &mut *writes {
            write.id = self.stores.callers.next_id(floor);
        }

        let (call, hosts) = (StoreCall::Write(writes.to_vec()), self.hosts());
        let answered = self.attempt(&call, &hosts).await;
        let answered = answered.map_err(|failures| failures.into_fault(&call))?;
        let Answer::Written(index, outcomes) = answered.answer else {
            return Err(unexpected());
        };
        if outcomes.len() != writes.len() {
            return Err(unexpected());
        }

        if index < floor {
            // The store was restored from a node's backup, and has a new log.
            *lock(&self.shared.floor) = None;
            self.shared.written.store(0, Ordering::Relaxed);
        }
        self.raise_floor(index);
        // Even a read after a failed condition must show what made it fail.
        self.shared.written.fetch_max(index, Ordering::Relaxed);
        Ok((outcomes, answered.is_only_attempt))
    }

    async fn floor(&self) -> Result<u64, Fault> {
        let known = *lock(&self.shared.floor);
        if let Some((index, _)) = known.filter(|(_, at)| at.elapsed() < FLOOR_AGE_MAX) {
            return Ok(index);
        }

        let Answer::Index(index) = self.call(&StoreCall::Position, &self.hosts()).await? else {
            return Err(unexpected());
        };
        Ok(self.raise_floor(index))
    }

    fn raise_floor(&self, index: u64) -> u64 {
        let mut floor = lock(&self.shared.floor);
        let index = floor.map_or(index, |(known, _)| known.max(index));
        *floor = Some((index, Instant::now()));
        index
    }

    /// For calls that change nothing.
    async fn call(&self, call: &StoreCall, hosts: &[NodeId]) -> Result<Answer, Fault> {
        let answered = self.attempt(call, hosts).await;
        let answer = answered
            .map_err(|failures| failures.into_fault(call))?
            .answer;

        if let Answer::Refused(fault) = answer {
            Err(fault)
        } else {
            Ok(answer)
        }
    }

    /// The nodes to ask, in order: this one, the nearest hosts, and then those that are leaving.
    fn hosts(&self) -> Vec<NodeId> {
        let (me, table) = (self.stores.env.me(), &self.app.table);
        let mut delays = lock(&self.shared.delays);
        delays.retain(|host, _| table.has_member(*host));

        let mut hosts: Vec<NodeId> = table.members().collect();
        hosts.sort_by_key(|&host| {
            (
                !table.has_host(host),
                host != me,
                delays.get(&host).copied(),
            )
        });
        hosts
    }
}

fn write_of(params: StateCommit) -> Result<Write, Fault> {
    let key = |name| EntryKey::in_bucket(params.bucket.as_deref(), name);
    let change = |op| match op {
        StateOp::Set { key: name, value } => Ok((key(name), Change::Set(value))),
        StateOp::Delete { key: name } => Ok((key(name), Change::Delete)),
        StateOp::DeletePrefix { key: name } => Ok((key(name), Change::DeletePrefix)),
        StateOp::Add { key: name, value } => Ok((key(name), Change::Add(value))),
        _ => Err(Fault::new(
            Code::Unsupported,
            "this node lacks that operation",
        )),
    };

    let conditions = params.conditions.into_iter();
    Ok(Write {
        id: WriteId::default(),
        conditions: conditions.map(|(name, rev)| (key(name), rev)).collect(),
        changes: params
            .ops
            .into_iter()
            .map(change)
            .collect::<Result<_, _>>()?,
    })
}

/// The start and the end of a peer id, which tell the hosts of one store apart.
fn short_name(node: NodeId) -> String {
    let name = PeerName(node).to_string();
    format!("12D3..{}", &name[name.len() - 6..])
}
