//! Programs that read and change the same counters at several hosts at once, and keep a history.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use opus_harness::{poll_for, scaled};
use opus_ipc::{
    Code,
    client::{CallError, Client},
    message::state::{StateCommit, StateGet, StateOp},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    connect,
    history::{self, CounterAction, TimedCall},
};
use crate::{Bed, bed::PATIENCE};

/// Few enough for conflicts. More than one, since each unknown outcome doubles a key's search.
const KEYS: [&str; 3] = ["x", "y", "z"];

/// Pause of a client between two calls.
const THINK: Duration = Duration::from_millis(25);

/// Three clients at each host.
#[derive(Debug)]
pub(super) struct Clients {
    shared: Arc<Shared>,
    hosts: Vec<&'static str>,
    tasks: JoinSet<anyhow::Result<()>>,
}

#[derive(Debug)]
struct Shared {
    store: &'static str,
    begun: Instant,
    /// Each write has an amount of its own, so that one cannot pass for another.
    last_amount: AtomicI64,
    is_over: AtomicBool,
    /// Whether a node may have ceased to be a host, and so may refuse its clients.
    has_moved: AtomicBool,
    calls: Mutex<Vec<(&'static str, TimedCall)>>,
}

/// Readers are separate, so that a host that is cut off gets reads while its writes wait.
#[derive(Clone, Copy, Debug)]
enum ClientJob {
    Get,
    Add,
    Swap,
}

impl Clients {
    pub(super) async fn start(store: &'static str, hosts: &[&'static str]) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared {
            store,
            begun: Instant::now(),
            last_amount: AtomicI64::new(0),
            is_over: AtomicBool::new(false),
            has_moved: AtomicBool::new(false),
            calls: Mutex::default(),
        });

        let mut tasks = JoinSet::new();
        for host in hosts {
            for job in [ClientJob::Get, ClientJob::Add, ClientJob::Swap] {
                tasks.spawn(Caller::connect(&shared, host).await?.work(job));
            }
        }

        let hosts = hosts.to_vec();
        Ok(Self {
            shared,
            hosts,
            tasks,
        })
    }

    pub(super) fn expect_a_move(&self) {
        self.shared.has_moved.store(true, Ordering::Relaxed);
    }

    /// Waits until each of `hosts` has acknowledged a write that began after this call.
    pub(super) async fn await_writes(&mut self, hosts: &[&str]) -> anyhow::Result<()> {
        let since = self.shared.begun.elapsed();

        for host in hosts {
            let is_new = |(at, call): &(&str, TimedCall)| {
                at == host && call.begun >= since && call.action.is_acknowledged_write()
            };
            let has_written = async || self.shared.calls().iter().any(is_new).then_some(());

            tokio::select! {
                written = poll_for(scaled(PATIENCE), has_written) => {
                    written.with_context(|| format!("{host} acknowledges no write"))?;
                }
                Some(failed) = self.tasks.join_next() => failed??,
            }
        }
        Ok(())
    }

    /// Ends the clients, and checks their history. Returns the longest pause in writes.
    pub(super) async fn finish(self, bed: &mut Bed) -> anyhow::Result<Duration> {
        let end = self.shared.begun.elapsed();
        self.shared.is_over.store(true, Ordering::Relaxed);
        for result in self.tasks.join_all().await {
            result?;
        }

        // Without these reads, the last writes could be lost unnoticed.
        for host in self.hosts {
            let caller = Caller::connect(&self.shared, host).await?;
            for key in KEYS {
                ensure!(caller.get(key).await?.is_some(), "{host} cannot read {key}");
            }
        }

        let calls: Vec<_> = self
            .shared
            .calls()
            .drain(..)
            .map(|(_, call)| call)
            .collect();
        let unknown = calls.iter().filter(|call| call.action.is_unknown()).count();
        bed.note(format!(
            "{} calls, {unknown} of unknown outcome",
            calls.len()
        ));

        history::check(&calls)?;
        Ok(history::longest_pause(&calls, end))
    }
}

impl Shared {
    fn calls(&self) -> MutexGuard<'_, Vec<(&'static str, TimedCall)>> {
        self.calls.lock().expect("no holder of this lock panics")
    }
}

/// One program.
struct Caller {
    shared: Arc<Shared>,
    host: &'static str,
    client: Client,
}

/// A counter as it was read.
struct Seen {
    value: i64,
    rev: u64,
}

impl Caller {
    async fn connect(shared: &Arc<Shared>, host: &'static str) -> anyhow::Result<Self> {
        Ok(Self {
            shared: Arc::clone(shared),
            host,
            client: connect(host).await?,
        })
    }

    async fn work(self, job: ClientJob) -> anyhow::Result<()> {
        for key in KEYS.into_iter().cycle() {
            if self.shared.is_over.load(Ordering::Relaxed) {
                break;
            }

            let result = match job {
                ClientJob::Get => self.get(key).await.map(drop),
                ClientJob::Add => self.add(key).await,
                ClientJob::Swap => self.swap(key).await,
            };
            result.with_context(|| format!("{job:?} at {}", self.host))?;
            sleep(THINK).await;
        }
        Ok(())
    }

    /// Returns `None` if the node or the majority is missing.
    async fn get(&self, key: &'static str) -> anyhow::Result<Option<Seen>> {
        let (begun, params) = (
            Instant::now(),
            StateGet::new(self.shared.store, vec![key.into()]),
        );

        let seen = match self.client.state_get(&params).await {
            Ok(read) => match &read.values[..] {
                [None] => Seen { value: 0, rev: 0 },
                [Some(found)] => Seen {
                    value: str::from_utf8(&found.value)?.parse()?,
                    rev: found.rev,
                },
                values => bail!("one key has the values {values:?}"),
            },
            Err(error) => return CallFailure::of(error, &self.shared).map(|_| None),
        };

        self.record(key, begun, CounterAction::Get { value: seen.value });
        Ok(Some(seen))
    }

    async fn add(&self, key: &'static str) -> anyhow::Result<()> {
        let amount = self.next_amount();
        let op = StateOp::Add {
            key: key.into(),
            value: amount,
        };
        let (begun, commit) = (
            Instant::now(),
            StateCommit::new(self.shared.store, vec![op]),
        );

        let sum = match self.client.state_commit(&commit).await {
            Ok(committed) => Some(*committed.sums.first().context("the result has no sum")?),
            Err(error) => match CallFailure::of(error, &self.shared)? {
                CallFailure::Unknown => None,
                CallFailure::NoEffect => return Ok(()),
            },
        };

        self.record(key, begun, CounterAction::Add { amount, sum });
        Ok(())
    }

    async fn swap(&self, key: &'static str) -> anyhow::Result<()> {
        let Some(Seen { value: from, rev }) = self.get(key).await? else {
            return Ok(());
        };
        let to = from + self.next_amount();
        let op = StateOp::Set {
            key: key.into(),
            value: to.to_string().into(),
        };
        let (begun, mut commit) = (
            Instant::now(),
            StateCommit::new(self.shared.store, vec![op]),
        );
        commit.conditions.push((key.into(), rev));

        let is_applied = match self.client.state_commit(&commit).await {
            Ok(_) => Some(true),
            Err(CallError::Fault(fault)) if fault.code == Code::Exists => Some(false),
            Err(error) => match CallFailure::of(error, &self.shared)? {
                CallFailure::Unknown => None,
                CallFailure::NoEffect => return Ok(()),
            },
        };

        self.record(
            key,
            begun,
            CounterAction::Swap {
                from,
                to,
                is_applied,
            },
        );
        Ok(())
    }

    fn next_amount(&self) -> i64 {
        self.shared.last_amount.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn record(&self, key: &'static str, begun: Instant, action: CounterAction) {
        let call = TimedCall {
            key,
            begun: begun - self.shared.begun,
            ended: self.shared.begun.elapsed(),
            action,
        };
        self.shared.calls().push((self.host, call));
    }
}

/// What an error promises about a write.
enum CallFailure {
    NoEffect,
    Unknown,
}

impl CallFailure {
    /// Fails at an error that a crash or an outage does not explain.
    fn of(error: CallError, shared: &Shared) -> anyhow::Result<Self> {
        let code = error.fault().map(|fault| fault.code);
        let is_refused = code == Some(Code::Denied) && shared.has_moved.load(Ordering::Relaxed);

        if matches!(error, CallError::Lost(_)) || code == Some(Code::Deadline) {
            Ok(Self::Unknown)
        } else if matches!(error, CallError::Connect(_))
            || code == Some(Code::Unavailable)
            || is_refused
        {
            Ok(Self::NoEffect)
        } else {
            Err(error.into())
        }
    }
}
