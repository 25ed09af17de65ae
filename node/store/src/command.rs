//! The commands of the log, and their effect on a store.
//!
//! Every host must decide alike, so a change of these rules needs a new kind of [`Command`]. A host
//! stops at one that it does not know.

use std::{collections::BTreeMap, io};

use bytes::Bytes;
use opus_apps::StateTable;
use opus_core::NodeId;
use opus_ipc::message::{
    Code, Fault,
    state::{CALL_BYTES_MAX, CALL_KEYS_MAX, ENTRY_OVERHEAD_BYTES, StateValue, VALUE_BYTES_MAX},
};
use serde::{Deserialize, Serialize};

use crate::key::{EntryKey, OUTCOME_ROW, check_size};

#[cfg(test)]
mod tests;

/// Entries for which an outcome is kept: the five seconds of a call at 6,000 writes a second.
pub(crate) const OUTCOME_WINDOW: u64 = 1 << 15;
/// Each generation has its own revisions, so that no condition from before a restore matches.
const GENERATION_SHIFT: u32 = 40;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    #[serde(rename = "w")]
    Write(Write),
    #[serde(rename = "s")]
    Configure(Settings),
}

/// The part of the spec that all hosts must apply at the same point of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// The version of the spec; 0 before the first.
    pub(crate) version: u64,
    pub(crate) generation: u64,
    pub(crate) hosts: Vec<NodeId>,
    pub(crate) bytes_max: u64,
}

/// Changes that apply together, if all conditions hold.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Write {
    #[serde(rename = "i")]
    pub(crate) id: WriteId,
    /// Keys with their expected revisions; 0 means absent.
    #[serde(rename = "c")]
    pub(crate) conditions: Vec<(EntryKey, u64)>,
    #[serde(rename = "o")]
    pub(crate) changes: Vec<(EntryKey, Change)>,
}

/// Equal for all attempts of one write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriteId {
    /// An index that the log had reached before the first attempt. A duplicate within
    /// [`OUTCOME_WINDOW`] of it finds the first outcome, and a later one is refused.
    #[serde(rename = "f")]
    pub(crate) floor: u64,
    /// Drawn by the calling node at its start.
    #[serde(rename = "c")]
    pub(crate) caller: u64,
    #[serde(rename = "n")]
    pub(crate) number: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    Set(Bytes),
    Delete,
    Add(i64),
    /// Of all keys that begin with this one. It is the only change of its write.
    DeletePrefix,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WriteOutcome {
    Done {
        rev: u64,
        sums: Vec<i64>,
    },
    /// Nothing has changed.
    Refused(Fault),
    /// This attempt came too late to be told from a duplicate, and has changed nothing.
    Expired,
}

/// The totals of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreTotals {
    /// `None` until the copy has the start of the log.
    pub(crate) settings: Option<Settings>,
    pub(crate) rev: u64,
    pub(crate) keys: u64,
    /// All that counts for the quota, including secrets.
    pub(crate) bytes: u64,
    pub(crate) secrets: u64,
    pub(crate) secret_bytes: u64,
}

/// The effect of a write that succeeds.
#[derive(Debug)]
pub(crate) struct Effect {
    /// The new values, all of revision `totals.rev`. `None` deletes.
    pub(crate) values: BTreeMap<EntryKey, Option<Bytes>>,
    pub(crate) sums: Vec<i64>,
    pub(crate) totals: StoreTotals,
}

impl Settings {
    pub(crate) fn new(table: &StateTable, version: u64) -> Self {
        Self {
            version,
            generation: table.generation,
            hosts: table.hosts.iter().map(|host| host.0).collect(),
            bytes_max: table.bytes_max,
        }
    }

    /// Whether these are the settings of `table`, in any version.
    pub(crate) fn agree_with(&self, table: &StateTable) -> bool {
        *self == Self::new(table, self.version)
    }
}

impl WriteId {
    /// Rows sort by `floor`, so the expired ones come first.
    pub(crate) fn row(self) -> Vec<u8> {
        let fields = [self.floor, self.caller, self.number].map(u64::to_be_bytes);
        [&[OUTCOME_ROW], fields.as_flattened()].concat()
    }

    pub(crate) const fn is_expired_at(self, index: u64) -> bool {
        index < self.floor || index - self.floor > OUTCOME_WINDOW
    }
}

impl Write {
    pub(crate) fn keys(&self) -> impl Iterator<Item = &EntryKey> {
        let conditions = self.conditions.iter().map(|(key, _)| key);
        conditions.chain(self.changes.iter().map(|(key, _)| key))
    }

    /// The bytes of its keys and values.
    pub(crate) fn bytes(&self) -> usize {
        let keys: usize = self.keys().map(|key| key.name.len()).sum();
        keys + self.value_lengths().sum::<usize>()
    }

    pub(crate) fn deleted_prefix(&self) -> Option<&EntryKey> {
        match &self.changes[..] {
            [(prefix, Change::DeletePrefix)] => Some(prefix),
            _ => None,
        }
    }

    /// Errors: `too_large`, or `bad_request`.
    pub(crate) fn check(&self) -> Result<(), Fault> {
        let count = self.conditions.len().max(self.changes.len());
        check_size("the keys of a call", count, CALL_KEYS_MAX)?;
        self.keys().try_for_each(EntryKey::check)?;

        let has_prefix = (self.changes.iter()).any(|(_, it)| matches!(it, Change::DeletePrefix));
        if has_prefix && self.deleted_prefix().is_none_or(|key| key.name.is_empty()) {
            let message = "a deletion by prefix needs a prefix, and a commit of its own";
            return Err(Fault::new(Code::BadRequest, message));
        }

        let longest = self.value_lengths().max().unwrap_or(0);
        check_size("the bytes of a value", longest, VALUE_BYTES_MAX)?;
        check_size("the bytes of a call", self.bytes(), CALL_BYTES_MAX)
    }

    fn value_lengths(&self) -> impl Iterator<Item = usize> {
        self.changes.iter().map(|(_, change)| match change {
            Change::Set(value) => value.len(),
            Change::Delete | Change::Add(_) | Change::DeletePrefix => 0,
        })
    }
}

/// Errors: `too_large` or `bad_request`, also if together they exceed the limits of one call.
pub(crate) fn check_writes(writes: &[Write]) -> Result<(), Fault> {
    let count = |write: &Write| write.conditions.len().max(write.changes.len()).max(1);
    check_size(
        "the keys of a call",
        writes.iter().map(count).sum(),
        CALL_KEYS_MAX,
    )?;
    writes.iter().try_for_each(Write::check)?;
    check_size("the bytes of a call", bytes_of(writes), CALL_BYTES_MAX)
}

pub(crate) fn bytes_of(writes: &[Write]) -> usize {
    writes.iter().map(Write::bytes).sum()
}

impl StoreTotals {
    /// Takes `settings`, unless they come from an older spec than those in force.
    pub(crate) fn configure(&mut self, settings: Settings) {
        let current = self.settings.as_ref();
        if current.is_some_and(|current| current.version > settings.version) {
            return;
        }

        let first_rev = settings.generation.saturating_sub(1) << GENERATION_SHIFT;
        self.rev = self.rev.max(first_rev);
        self.settings = Some(settings);
    }

    /// Whether no write of this generation has changed anything.
    pub(crate) const fn is_unwritten(&self) -> bool {
        self.rev.trailing_zeros() >= GENERATION_SHIFT
    }

    /// `old` and `new` are the lengths of the values.
    pub(crate) fn replace(&mut self, key: &EntryKey, old: Option<usize>, new: Option<usize>) {
        let size = |length: Option<usize>| {
            length.map_or(0, |length| {
                (key.name.len() + length) as u64 + ENTRY_OVERHEAD_BYTES
            })
        };
        let resized = |bytes: u64| (bytes + size(new)).saturating_sub(size(old));
        let recounted =
            |count: u64| (count + u64::from(new.is_some())).saturating_sub(old.is_some().into());

        self.bytes = resized(self.bytes);
        if key.is_secret() {
            self.secrets = recounted(self.secrets);
            self.secret_bytes = resized(self.secret_bytes);
        } else {
            self.keys = recounted(self.keys);
        }
    }

    /// A store beyond its quota may still shrink.
    fn check_growth(&self, before: &Self) -> Result<(), Fault> {
        let quota = self.settings.as_ref().map_or(0, |set| set.bytes_max);

        if self.bytes > quota && self.bytes > before.bytes {
            let message = format!(
                "the store would have {} bytes, but its quota is {quota}; delete keys, or raise \
                 --state-max",
                self.bytes
            );
            Err(Fault::new(Code::Quota, message))
        } else if self.secrets > CALL_KEYS_MAX as u64 || self.secret_bytes > CALL_BYTES_MAX as u64 {
            let message = format!(
                "a store has at most {CALL_KEYS_MAX} secrets, with {CALL_BYTES_MAX} bytes in all"
            );
            Err(Fault::new(Code::Quota, message))
        } else {
            Ok(())
        }
    }
}

/// Decides a write, given the stored values. The inner error refuses it.
pub(crate) fn decide(
    write: &Write,
    totals: &StoreTotals,
    stored: impl Fn(&EntryKey) -> io::Result<Option<StateValue>>,
) -> io::Result<Result<Effect, Fault>> {
    for (key, expected) in &write.conditions {
        let rev = stored(key)?.map_or(0, |value| value.rev);
        if rev != *expected {
            let name = key.name.escape_debug();
            let message = format!("the key \"{name}\" has revision {rev}, not {expected}");
            return Ok(Err(Fault::new(Code::Exists, message)));
        }
    }

    let mut effect = Effect {
        values: BTreeMap::new(),
        sums: Vec::new(),
        totals: totals.clone(),
    };
    for (key, change) in &write.changes {
        let old = match effect.values.get(key) {
            Some(changed) => changed.clone(),
            None => stored(key)?.map(|stored| stored.value),
        };
        let new = match change {
            Change::Set(value) => Some(value.clone()),
            Change::Delete => None,
            // It cannot fail, so the caller removes the keys, which may be millions.
            Change::DeletePrefix => continue,
            Change::Add(amount) => {
                let sum = match add(old.as_deref(), *amount) {
                    Ok(sum) => sum,
                    Err(fault) => return Ok(Err(fault)),
                };
                effect.sums.push(sum);
                Some(sum.to_string().into())
            }
        };

        effect
            .totals
            .replace(key, old.map(|old| old.len()), new.as_ref().map(Bytes::len));
        effect.values.insert(key.clone(), new);
    }

    effect.totals.rev += u64::from(!write.changes.is_empty());
    Ok(effect.totals.check_growth(totals).map(|()| effect))
}

fn add(counter: Option<&[u8]>, amount: i64) -> Result<i64, Fault> {
    let text = str::from_utf8(counter.unwrap_or(b"0").trim_ascii());
    let Some(number) = text.ok().and_then(|text| text.parse::<i64>().ok()) else {
        let message = "the value is no decimal number of 64 bits";
        return Err(Fault::new(Code::BadRequest, message));
    };

    let sum = number.checked_add(amount);
    sum.ok_or_else(|| Fault::new(Code::BadRequest, "the sum would exceed 64 bits"))
}
