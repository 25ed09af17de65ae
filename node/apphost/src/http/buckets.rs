//! One instance's view of the store: the operations behind every key-value interface.
//!
//! Each change is one commit, so a batch is atomic. Limits are checked before a call is sent.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use opus_ipc::message::{
    Code, Fault,
    state::{
        BUCKET_BYTES_MAX, CALL_BYTES_MAX, CALL_KEYS_MAX, KEY_BYTES_MAX, StateKeys, StateOp,
        StateValue, VALUE_BYTES_MAX,
    },
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::calls::StoreCalls;

/// Maximum size of a list of all keys, bytes. Each key counts [`KEY_OVERHEAD_BYTES`] more.
const ALL_KEYS_BYTES_MAX: usize = 4 << 20;
const KEY_OVERHEAD_BYTES: usize = 32;

/// Maximum bytes of the keys and values in an instance's snapshots. Overflow: `too_large`.
const SNAPSHOT_BYTES_MAX: usize = 4 << 20;

/// Maximum remembered cursors. Overflow: the oldest is forgotten, and its keys are counted again.
const CURSORS_MAX: usize = 64;

pub(super) struct Buckets {
    calls: StoreCalls,
    /// Whether the node has said that the application has no store.
    lacks_store: bool,
    cursors: VecDeque<KeyCursor>,
    snapshot_bytes: Arc<Semaphore>,
}

/// An open bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(unreachable_pub, reason = "the bindings export it")]
pub struct Bucket(Arc<str>);

/// A key at one revision, for compare-and-swap.
#[derive(Debug)]
#[expect(unreachable_pub, reason = "the bindings export it")]
pub struct Snapshot {
    bucket: Bucket,
    key: String,
    found: Option<StateValue>,
    _bytes: OwnedSemaphorePermit,
}

/// A page of keys whose cursor is the number of keys up to its end.
pub(super) struct NumberedPage {
    pub(super) keys: Vec<String>,
    pub(super) next: Option<u64>,
}

/// The key for which a numeric cursor stands.
struct KeyCursor {
    bucket: Bucket,
    number: u64,
    key: String,
}

impl Buckets {
    pub(super) fn new(calls: StoreCalls, lacks_store: bool) -> Self {
        Self {
            calls,
            lacks_store,
            cursors: VecDeque::new(),
            snapshot_bytes: Arc::new(Semaphore::new(SNAPSHOT_BYTES_MAX)),
        }
    }

    /// Needs no call if there is a store.
    pub(super) async fn open(&mut self, name: &str) -> Result<Bucket, Fault> {
        check("a bucket's name", name.len(), BUCKET_BYTES_MAX)?;

        // An update may just have added one. Other faults are left to the first use.
        if self.lacks_store {
            match self.calls.secrets().await {
                Err(fault) if fault.code == Code::NotFound => return Err(fault),
                Ok(_) | Err(_) => self.lacks_store = false,
            }
        }

        let name = if name.is_empty() { "default" } else { name };
        Ok(Bucket(name.into()))
    }

    pub(super) async fn get(&self, bucket: &Bucket, key: String) -> Result<Option<Vec<u8>>, Fault> {
        let mut values = self.get_many(bucket, &[key]).await?;
        Ok(values.pop().flatten())
    }

    pub(super) async fn exists(&self, bucket: &Bucket, key: String) -> Result<bool, Fault> {
        Ok(self.get(bucket, key).await?.is_some())
    }

    /// Returns one item for each key.
    pub(super) async fn get_many(
        &self,
        bucket: &Bucket,
        keys: &[String],
    ) -> Result<Vec<Option<Vec<u8>>>, Fault> {
        let values = self.read(bucket, keys).await?.into_iter();
        Ok(values.map(|found| Some(found?.value.into())).collect())
    }

    pub(super) async fn set(
        &self,
        bucket: &Bucket,
        pairs: Vec<(String, Vec<u8>)>,
    ) -> Result<(), Fault> {
        self.write(bucket, Vec::new(), set_ops(pairs)?).await
    }

    pub(super) async fn delete(&self, bucket: &Bucket, keys: Vec<String>) -> Result<(), Fault> {
        check_keys(keys.iter())?;

        let ops = keys.into_iter().map(|key| StateOp::Delete { key });
        self.write(bucket, Vec::new(), ops.collect()).await
    }

    /// Returns the sum.
    pub(super) async fn add(&self, bucket: &Bucket, key: String, value: i64) -> Result<i64, Fault> {
        check("a key", key.len(), KEY_BYTES_MAX)?;

        let ops = vec![StateOp::Add { key, value }];
        let mut committed = self.calls.commit(&bucket.0, Vec::new(), ops).await?;
        let missing = || Fault::new(Code::Deadline, "the node's reply lacks the sum");
        committed.sums.pop().ok_or_else(missing)
    }

    pub(super) async fn snapshot(&self, bucket: Bucket, key: String) -> Result<Snapshot, Fault> {
        let mut values = self.read(&bucket, std::slice::from_ref(&key)).await?;
        let found = values.pop().flatten().map(|found| {
            // A slice of the reply would keep the connection's whole buffer.
            StateValue::new(found.value.to_vec().into(), found.rev)
        });

        let bytes = key.len() + found.as_ref().map_or(0, |found| found.value.len());
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let Ok(permit) = Arc::clone(&self.snapshot_bytes).try_acquire_many_owned(bytes) else {
            let msg = format!(
                "the open handles for compare-and-swap hold over {SNAPSHOT_BYTES_MAX} bytes; \
                 drop some"
            );
            return Err(Fault::new(Code::TooLarge, msg));
        };

        Ok(Snapshot {
            bucket,
            key,
            found,
            _bytes: permit,
        })
    }

    /// Stores `value` unless the key has changed since `seen`. Otherwise returns a new snapshot.
    pub(super) async fn swap(
        &self,
        seen: Snapshot,
        value: Vec<u8>,
    ) -> Result<Option<Snapshot>, Fault> {
        let rev = seen.found.as_ref().map_or(0, |found| found.rev);
        let (bucket, key) = (seen.bucket.clone(), seen.key.clone());
        drop(seen);

        let ops = set_ops(vec![(key.clone(), value)])?;
        match self.write(&bucket, vec![(key.clone(), rev)], ops).await {
            Ok(()) => Ok(None),
            Err(fault) if fault.code == Code::Exists => self.snapshot(bucket, key).await.map(Some),
            Err(fault) => Err(fault),
        }
    }

    pub(super) async fn keys_after(
        &self,
        bucket: &Bucket,
        after: Option<String>,
    ) -> Result<StateKeys, Fault> {
        let cursor_bytes = after.as_ref().map_or(0, String::len);
        check("a cursor", cursor_bytes, KEY_BYTES_MAX)?;

        self.calls.list(&bucket.0, after, None).await
    }

    /// Returns the page after the first `number` keys.
    ///
    /// A cursor of this instance continues after its key, whatever has changed before that key.
    /// For a cursor of an earlier request, the keys are counted from the start.
    pub(super) async fn keys_from(
        &mut self,
        bucket: &Bucket,
        number: u64,
    ) -> Result<NumberedPage, Fault> {
        let mut newest_first = self.cursors.iter().rev();
        let known = newest_first.find(|cursor| cursor.bucket == *bucket && cursor.number == number);
        let mut after = known.map(|cursor| cursor.key.clone());
        let mut skip = match known {
            Some(_) => 0,
            None => usize::try_from(number).unwrap_or(usize::MAX),
        };

        let mut page = self.keys_after(bucket, after).await?;
        while page.more && (1..=skip).contains(&page.keys.len()) {
            skip -= page.keys.len();
            after = page.keys.pop();
            page = self.keys_after(bucket, after).await?;
        }
        let keys = page.keys.split_off(skip.min(page.keys.len()));

        let mut next = None;
        if page.more
            && let Some(key) = keys.last()
        {
            let number = number.saturating_add(keys.len() as u64);
            if self.cursors.len() == CURSORS_MAX {
                self.cursors.pop_front();
            }
            self.cursors.push_back(KeyCursor {
                bucket: bucket.clone(),
                number,
                key: key.clone(),
            });
            next = Some(number);
        }
        Ok(NumberedPage { keys, next })
    }

    pub(super) async fn all_keys(&self, bucket: &Bucket) -> Result<Vec<String>, Fault> {
        let mut keys: Vec<String> = Vec::new();
        let (mut bytes, mut cursor) = (0, Some(Bytes::new()));
        while cursor.is_some() {
            let page = self.calls.list(&bucket.0, None, cursor).await?;

            let sizes = page.keys.iter().map(|key| key.len() + KEY_OVERHEAD_BYTES);
            bytes += sizes.sum::<usize>();
            if bytes > ALL_KEYS_BYTES_MAX {
                let msg = format!(
                    "the list of all keys has over {ALL_KEYS_BYTES_MAX} bytes; \
                     use several buckets, or the pages of wasi:keyvalue"
                );
                return Err(Fault::new(Code::TooLarge, msg));
            }

            keys.extend(page.keys);
            cursor = page.next;
        }
        Ok(keys)
    }

    async fn read(
        &self,
        bucket: &Bucket,
        keys: &[String],
    ) -> Result<Vec<Option<StateValue>>, Fault> {
        check_keys(keys.iter())?;
        if keys.is_empty() {
            return Ok(Vec::new());
        }

        Ok(self.calls.get(&bucket.0, keys.to_vec()).await?.values)
    }

    async fn write(
        &self,
        bucket: &Bucket,
        conditions: Vec<(String, u64)>,
        ops: Vec<StateOp>,
    ) -> Result<(), Fault> {
        if !ops.is_empty() {
            self.calls.commit(&bucket.0, conditions, ops).await?;
        }
        Ok(())
    }
}

impl Default for Buckets {
    fn default() -> Self {
        Self::new(StoreCalls::default(), true)
    }
}

impl Snapshot {
    pub(super) fn value(&self) -> Option<Vec<u8>> {
        self.found.as_ref().map(|found| found.value.to_vec())
    }
}

fn set_ops(pairs: Vec<(String, Vec<u8>)>) -> Result<Vec<StateOp>, Fault> {
    check_keys(pairs.iter().map(|(key, _)| key))?;
    for (_, value) in &pairs {
        check("a value", value.len(), VALUE_BYTES_MAX)?;
    }
    let bytes = pairs.iter().map(|(key, value)| key.len() + value.len());
    check("a batch", bytes.sum(), CALL_BYTES_MAX)?;

    let ops = pairs.into_iter().map(|(key, value)| StateOp::Set {
        key,
        value: value.into(),
    });
    Ok(ops.collect())
}

fn check_keys<'a>(mut keys: impl ExactSizeIterator<Item = &'a String>) -> Result<(), Fault> {
    let count = keys.len();
    if count > CALL_KEYS_MAX {
        let msg = format!("a batch has {count} keys, but at most {CALL_KEYS_MAX} are allowed");
        return Err(Fault::new(Code::TooLarge, msg));
    }

    keys.try_for_each(|key| check("a key", key.len(), KEY_BYTES_MAX))
}

fn check(what: &str, bytes: usize, bytes_max: usize) -> Result<(), Fault> {
    if bytes > bytes_max {
        let msg = format!("{what} has {bytes} bytes, but at most {bytes_max} are allowed");
        return Err(Fault::new(Code::TooLarge, msg));
    }
    Ok(())
}
