//! A node's side of `state.*`, with the data in memory. The unit tests include this file too.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use opus_core::NodeId;
use opus_ipc::{
    body::Body,
    message::{
        Code, ContentServing, Fault,
        state::{
            LIST_KEYS_MAX, StateCommit, StateCommitted, StateGet, StateKeys, StateList, StateOp,
            StateSecrets, StateValue, StateValues,
        },
    },
    serve::{About, Budget, Config, Conn, Reply, Request, Server, Service},
};
use tokio::time::sleep;

/// It checks no limits, so that the tests see those of the host.
#[derive(Clone, Default)]
pub(crate) struct MemoryStore(Arc<Mutex<Data>>);

#[derive(Default)]
pub(crate) struct Data {
    pub(crate) secrets: Vec<(String, Bytes)>,
    /// Fails every call.
    pub(crate) failure: Option<Code>,
    /// The time before each reply.
    pub(crate) delay: Duration,
    pub(crate) calls: usize,
    buckets: BTreeMap<Option<String>, BTreeMap<String, StateValue>>,
    rev: u64,
}

impl MemoryStore {
    pub(crate) fn data(&self) -> MutexGuard<'_, Data> {
        self.0.lock().unwrap()
    }

    /// A server with the limits that a node sets for a hosted process.
    pub(crate) fn server(&self) -> Server {
        let about = About {
            node: "12D3KooW".to_owned(),
            id: NodeId([1; 32]),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            network: "main".to_owned(),
        };
        let service = Arc::new(self.clone());
        Server::with(service, about, Config::default(), Budget::new(8 << 20))
    }

    fn answer<T: Body + Send + 'static>(
        &self,
        reply: Reply<T>,
        work: impl FnOnce(&mut Data) -> Result<T, Fault>,
    ) {
        let mut data = self.data();
        data.calls += 1;
        let result = match data.failure {
            Some(code) => Err(Fault::new(code, "planned")),
            None => work(&mut data),
        };

        let delay = data.delay;
        tokio::spawn(async move {
            sleep(delay).await;
            reply.end(result);
        });
    }
}

impl Service for MemoryStore {
    #[expect(clippy::wildcard_enum_match_arm, reason = "a replica calls only these")]
    fn call(&self, _: &Arc<Conn>, request: Request) {
        match request {
            Request::StateGet(get, reply) => self.answer(reply, |data| Ok(data.get(get))),
            Request::StateList(list, reply) => self.answer(reply, |data| Ok(data.list(list))),
            Request::StateCommit(commit, reply) => self.answer(reply, |data| data.commit(commit)),
            Request::StateSecrets(_, reply) => {
                self.answer(reply, |data| Ok(StateSecrets::new(data.secrets.clone())));
            }
            Request::ContentReport(report, reply) => reply.ok(&ContentServing {
                manifest: report.manifest,
            }),
            other => other.refuse(Fault::new(Code::Denied, "not for a hosted process")),
        }
    }
}

impl Data {
    fn get(&mut self, get: StateGet) -> StateValues {
        let bucket = self.buckets.entry(get.bucket).or_default();
        let values = get.keys.iter().map(|key| bucket.get(key).cloned());
        StateValues::new(self.rev, values.collect())
    }

    fn list(&mut self, list: StateList) -> StateKeys {
        let all = self.buckets.entry(list.bucket).or_default().keys();
        let cursor = list.cursor.filter(|cursor| !cursor.is_empty());
        let after = cursor.map(|cursor| String::from_utf8(cursor.to_vec()).unwrap());
        let after = after.or(list.after);
        let mut rest = all.skip_while(|key| Some(*key) <= after.as_ref());

        let keys = rest.by_ref().take(LIST_KEYS_MAX).cloned().collect();
        let mut page = StateKeys::new(keys, rest.next().is_some());
        page.next = page
            .keys
            .last()
            .filter(|_| page.more)
            .map(|key| key.clone().into());
        page
    }

    fn commit(&mut self, commit: StateCommit) -> Result<StateCommitted, Fault> {
        let bucket = self.buckets.entry(commit.bucket).or_default();
        for (key, rev) in &commit.conditions {
            if bucket.get(key).map_or(0, |found| found.rev) != *rev {
                return Err(Fault::new(Code::Exists, "a condition failed"));
            }
        }

        self.rev += 1;
        let mut sums = Vec::new();
        for op in commit.ops {
            if let StateOp::Set { key, value } = op {
                bucket.insert(key, StateValue::new(value, self.rev));
            } else if let StateOp::Delete { key } = op {
                bucket.remove(&key);
            } else if let StateOp::Add { key, value } = op {
                let old = bucket.get(&key).map_or(&b"0"[..], |found| &found.value);
                let old = String::from_utf8_lossy(old).parse::<i64>();
                let sum = value + old.map_err(|_| Fault::new(Code::BadRequest, "no number"))?;
                bucket.insert(key, StateValue::new(sum.to_string().into(), self.rev));
                sums.push(sum);
            }
        }
        Ok(StateCommitted::new(self.rev, sums))
    }
}
