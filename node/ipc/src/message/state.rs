//! Feature `state`: the replicated store of an application.

mod forms;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::forms::bytes_or_text;
use crate::body::{bodies, flag, list};

/// Maximum bytes of a bucket's name.
pub const BUCKET_BYTES_MAX: usize = 64;
/// Maximum bytes of a key.
pub const KEY_BYTES_MAX: usize = 512;
/// Maximum bytes of a value.
pub const VALUE_BYTES_MAX: usize = 256 << 10;
/// Maximum keys of a read, and maximum conditions and maximum operations of a commit.
pub const CALL_KEYS_MAX: usize = 128;
/// Maximum bytes of the keys and values of a call, and of the values of its result.
pub const CALL_BYTES_MAX: usize = 512 << 10;
/// Maximum keys in a page of `state.list` without a cursor.
pub const LIST_KEYS_MAX: usize = 1_000;
/// Bytes that the quota counts for each entry, beside its key and value.
pub const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// Parameters of `state.get`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateGet {
    /// The application.
    pub app: String,
    /// A permit for the store, as bytes or text. By default the node uses a stored one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "bytes_or_text")]
    pub permit: Option<Bytes>,
    /// The bucket. Without one, or if empty, `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// The keys, which are read at one revision.
    pub keys: Vec<String>,
    /// Reads this host's copy, however old.
    #[serde(default, deserialize_with = "flag")]
    pub local: bool,
}

/// Result of `state.get`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateValues {
    /// The store's revision.
    pub rev: u64,
    /// One for each key; `None` if it is absent.
    pub values: Vec<Option<StateValue>>,
}

/// A stored value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateValue {
    /// The bytes.
    pub value: Bytes,
    /// The revision of its last change.
    pub rev: u64,
}

/// Parameters of `state.list`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateList {
    /// The application.
    pub app: String,
    /// A permit for the store, as bytes or text. By default the node uses a stored one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "bytes_or_text")]
    pub permit: Option<Bytes>,
    /// The bucket. Without one, or if empty, `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// Lists only the keys that begin with this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Lists only the keys after this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// Returns the values too.
    #[serde(default, deserialize_with = "flag")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub values: bool,
    /// Reads all pages at one revision: empty for the first, and then `next` of the previous one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<Bytes>,
    /// Reads this host's copy, however old.
    #[serde(default, deserialize_with = "flag")]
    pub local: bool,
}

/// Result of `state.list`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateKeys {
    /// The keys, in the order of their bytes.
    pub keys: Vec<String>,
    /// Whether further keys follow.
    #[serde(default, deserialize_with = "flag")]
    pub more: bool,
    /// One for each key, if they were asked for.
    #[serde(default, deserialize_with = "list")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<StateValue>,
    /// The cursor of the next page, if the call had one and more keys follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Bytes>,
}

/// Parameters of `state.commit`, which applies all operations or none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateCommit {
    /// The application.
    pub app: String,
    /// A permit for the store, as bytes or text. By default the node uses a stored one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "bytes_or_text")]
    pub permit: Option<Bytes>,
    /// The bucket. Without one, or if empty, `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// Keys with the revisions that they must have; 0 means absent.
    #[serde(rename = "if", default, deserialize_with = "list")]
    pub conditions: Vec<(String, u64)>,
    /// The changes, in order.
    #[serde(default, deserialize_with = "list")]
    pub ops: Vec<StateOp>,
}

/// One change of a key. On the wire: `{op: "set", key, value}` and so on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "op", rename_all = "lowercase")]
#[non_exhaustive]
pub enum StateOp {
    /// Stores a value.
    Set {
        /// The key.
        key: String,
        /// The bytes.
        value: Bytes,
    },
    /// Removes a key, if it exists.
    Delete {
        /// The key.
        key: String,
    },
    /// Removes all keys that begin with `key`. It must be the only operation of its commit.
    #[serde(rename = "delete_prefix")]
    DeletePrefix {
        /// The prefix, which is not empty.
        key: String,
    },
    /// Adds to a counter of decimal text. An absent key counts as 0.
    Add {
        /// The key.
        key: String,
        /// The amount, which may be negative.
        value: i64,
    },
}

/// Result of `state.commit`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateCommitted {
    /// The revision of the changed keys.
    pub rev: u64,
    /// The result of each `add`.
    pub sums: Vec<i64>,
}

/// Parameters of `state.show` and `state.secrets`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateShow {
    /// The application.
    pub app: String,
    /// A permit for the store, as bytes or text. By default the node uses a stored one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "bytes_or_text")]
    pub permit: Option<Bytes>,
}

/// Result of `state.show`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateView {
    /// Starts at 1, and rises with each restore.
    pub generation: u64,
    /// The Raft group of this generation.
    pub group: u64,
    /// The store's revision.
    pub rev: u64,
    /// Number of keys, without secrets.
    pub keys: u64,
    /// Bytes that count for the quota.
    pub bytes: u64,
    /// The quota.
    pub bytes_max: u64,
    /// Maximum age of a read. `None`: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<u64>,
    /// Whether exactly the spec's hosts vote, and its quota is in force.
    #[serde(default, deserialize_with = "flag")]
    pub settled: bool,
    /// The spec's hosts, and then the nodes that still have to leave.
    pub hosts: Vec<StateHost>,
}

/// A host of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateHost {
    /// Its peer id.
    pub node: String,
    /// `leader`, `follower`, `joining` or `down`.
    pub role: String,
    /// Log entries that it has yet to apply; 0 if it is down.
    pub behind: u64,
    /// Whether the spec has dropped it.
    #[serde(default, deserialize_with = "flag")]
    pub leaving: bool,
    /// Why it is down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Result of `state.secrets`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateSecrets {
    /// All secrets, in the order of their names.
    pub secrets: Vec<(String, Bytes)>,
}

/// Parameters of `state.set_secret`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateSetSecret {
    /// The application.
    pub app: String,
    /// The owner's permit for this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "bytes_or_text")]
    pub permit: Option<Bytes>,
    /// The name.
    pub name: String,
    /// The value. `None` deletes the secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "bytes_or_text")]
    pub value: Option<Bytes>,
}

/// Parameters of `state.export`, which returns the pages of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateExport {
    /// The application.
    pub app: String,
    /// The owner's permit for this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "bytes_or_text")]
    pub permit: Option<Bytes>,
    /// The peer id of a host, which then needs no majority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The `next` of the previous page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<Bytes>,
}

/// Result of `state.export`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatePage {
    /// The generation.
    pub generation: u64,
    /// The revision of all pages.
    pub rev: u64,
    /// The quota.
    pub bytes_max: u64,
    /// The entries.
    pub entries: Vec<StateEntry>,
    /// The entries whose values are damaged at this host, and are left empty.
    #[serde(default, deserialize_with = "list")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<StateEntry>,
    /// Whether damage at this host has cost writes after `rev`.
    #[serde(default, deserialize_with = "flag")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    /// The cursor of the next page, unless this is the last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Bytes>,
}

/// A key or a secret in an export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateEntry {
    /// The bucket. `None`: a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// The key, or the secret's name.
    pub key: String,
    /// The bytes.
    pub value: Bytes,
}

/// Parameters of `state.prepare`, which fails unless each host of a spec is willing and able.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatePrepare {
    /// `name.owner`.
    pub app: String,
    /// The owner's permit for this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "bytes_or_text")]
    pub permit: Option<Bytes>,
    /// The CBOR of the unsigned spec that the owner will deploy.
    pub spec: Bytes,
    /// Then founds the spec's group, with this node as its only voter.
    #[serde(default, deserialize_with = "flag")]
    pub found: bool,
}

/// Parameters of `state.load`, which fills a founded group before its spec is deployed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateLoad {
    /// `name.owner`.
    pub app: String,
    /// The owner's permit for this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "bytes_or_text")]
    pub permit: Option<Bytes>,
    /// The group.
    pub group: u64,
    /// At most the keys and bytes of one call.
    pub entries: Vec<StateEntry>,
    /// Then passes the group to its hosts. The call is `busy` until they alone vote.
    #[serde(default, deserialize_with = "flag")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hand_over: bool,
}

bodies!(
    StateGet,
    StateValues,
    StateList,
    StateKeys,
    StateCommit,
    StateCommitted,
    StateShow,
    StateView,
    StateSecrets,
    StateSetSecret,
    StateExport,
    StatePage,
    StatePrepare,
    StateLoad,
);

impl StateGet {
    /// Reads `keys` in the default bucket.
    pub fn new(app: &str, keys: Vec<String>) -> Self {
        Self {
            app: app.to_owned(),
            keys,
            ..Self::default()
        }
    }
}

impl StateList {
    /// Lists the default bucket.
    pub fn new(app: &str) -> Self {
        Self {
            app: app.to_owned(),
            ..Self::default()
        }
    }
}

impl StateCommit {
    /// Changes the default bucket, without conditions.
    pub fn new(app: &str, ops: Vec<StateOp>) -> Self {
        Self {
            app: app.to_owned(),
            ops,
            ..Self::default()
        }
    }
}

impl StateShow {
    /// Asks without a permit.
    pub fn new(app: &str) -> Self {
        Self {
            app: app.to_owned(),
            ..Self::default()
        }
    }
}

impl StateSetSecret {
    /// Sets or deletes a secret.
    pub fn new(app: &str, permit: Bytes, name: String, value: Option<Bytes>) -> Self {
        Self {
            app: app.to_owned(),
            permit: Some(permit),
            name,
            value,
        }
    }
}

impl StateExport {
    /// Requests the first page.
    pub fn new(app: &str, permit: Bytes) -> Self {
        Self {
            app: app.to_owned(),
            permit: Some(permit),
            ..Self::default()
        }
    }
}

impl StatePrepare {
    /// Checks the hosts of `spec`.
    pub fn new(app: &str, permit: Bytes, spec: Bytes) -> Self {
        Self {
            app: app.to_owned(),
            permit: Some(permit),
            spec,
            found: false,
        }
    }
}

impl StateLoad {
    /// Adds `entries` to `group`.
    pub fn new(app: &str, permit: Bytes, group: u64, entries: Vec<StateEntry>) -> Self {
        Self {
            app: app.to_owned(),
            permit: Some(permit),
            group,
            entries,
            hand_over: false,
        }
    }
}

impl StateValue {
    /// A value of revision `rev`.
    pub fn new(value: Bytes, rev: u64) -> Self {
        Self { value, rev }
    }
}

impl StateValues {
    /// Values at revision `rev`.
    pub fn new(rev: u64, values: Vec<Option<StateValue>>) -> Self {
        Self { rev, values }
    }
}

impl StateKeys {
    /// A page of keys.
    pub fn new(keys: Vec<String>, more: bool) -> Self {
        Self {
            keys,
            more,
            ..Self::default()
        }
    }
}

impl StateCommitted {
    /// A commit of revision `rev`.
    pub fn new(rev: u64, sums: Vec<i64>) -> Self {
        Self { rev, sums }
    }
}

impl StateSecrets {
    /// These names and values.
    pub fn new(secrets: Vec<(String, Bytes)>) -> Self {
        Self { secrets }
    }
}

impl StateEntry {
    /// An entry of `bucket`, or a secret.
    pub fn new(bucket: Option<String>, key: String, value: Bytes) -> Self {
        Self { bucket, key, value }
    }
}
