//! One revision of the replicated rows, for a short read.

use std::{io, ops::Bound, sync::Arc};

use bytes::Bytes;
use opus_ipc::message::{
    Fault,
    state::{CALL_BYTES_MAX, LIST_KEYS_MAX, StateEntry, StateKeys, StateValue, StateValues},
};
use redb::{ReadOnlyTable, ReadableTable};

use super::{Disk, ROWS, Row, Summary, damaged, get, io_error, seal, unseal};
use crate::key::{EntryKey, SUMMARY_ROW, check_size};

/// A read transaction. Its methods block. While it exists, the file cannot reuse changed pages.
pub(crate) struct ReadView {
    pub(crate) summary: Summary,
    rows: ReadOnlyTable<&'static [u8], &'static [u8]>,
}

impl ReadView {
    pub(crate) fn open(disk: &Arc<Disk>) -> io::Result<Self> {
        let rows = disk.begin_read()?.open_table(ROWS).map_err(io_error)?;
        Ok(Self {
            summary: get(&rows, &[SUMMARY_ROW])?.unwrap_or_default(),
            rows,
        })
    }

    /// The inner error is `too_large`.
    pub(crate) fn values(&self, keys: &[EntryKey]) -> io::Result<Result<StateValues, Fault>> {
        let mut values = Vec::new();
        let mut bytes = 0;

        for key in keys {
            let value = stored_value(&self.rows, key)?;
            bytes += value.as_ref().map_or(0, |value| value.value.len());
            if let Err(fault) = check_size("the bytes of a result", bytes, CALL_BYTES_MAX) {
                return Ok(Err(fault));
            }
            values.push(value);
        }
        Ok(Ok(StateValues::new(self.summary.totals.rev, values)))
    }

    /// The keys that begin with `prefix`, and follow `after`.
    pub(crate) fn keys(
        &self,
        prefix: &EntryKey,
        after: Option<&EntryKey>,
    ) -> io::Result<StateKeys> {
        let (first, after) = (prefix.row(), after.map(EntryKey::row));
        let start = match &after {
            Some(after) if *after >= first => Bound::Excluded(&after[..]),
            Some(_) | None => Bound::Included(&first[..]),
        };

        let mut keys = Vec::new();
        for stored in self
            .rows
            .range((start, Bound::Unbounded))
            .map_err(io_error)?
        {
            let (row, _) = stored.map_err(io_error)?;
            if !row.value().starts_with(&first) {
                break;
            } else if keys.len() == LIST_KEYS_MAX {
                return Ok(StateKeys::new(keys, true));
            }
            keys.push(key_of(row.value())?.name);
        }
        Ok(StateKeys::new(keys, false))
    }

    pub(crate) fn secrets(&self) -> io::Result<Vec<(String, Bytes)>> {
        let mut secrets = Vec::new();
        for name in self.keys(&EntryKey::secret(String::new()), None)?.keys {
            let stored = stored_value(&self.rows, &EntryKey::secret(name.clone()))?;
            secrets.extend(stored.map(|stored| (name, stored.value)));
        }
        Ok(secrets)
    }
}

/// A secret or a key of an export.
pub(crate) fn entry_of((row, sealed): &Row) -> io::Result<StateEntry> {
    let key = key_of(row)?;
    Ok(StateEntry::new(
        key.bucket,
        key.name,
        unpack(row, sealed)?.value,
    ))
}

pub(super) fn stored_value(
    rows: &impl ReadableTable<&'static [u8], &'static [u8]>,
    key: &EntryKey,
) -> io::Result<Option<StateValue>> {
    let row = key.row();
    let sealed = rows.get(&row[..]).map_err(io_error)?;
    sealed
        .map(|sealed| unpack(&row, sealed.value()))
        .transpose()
}

pub(super) fn pack(row: &[u8], rev: u64, value: &[u8]) -> Vec<u8> {
    seal(row, [&rev.to_be_bytes(), value].concat())
}

fn unpack(row: &[u8], sealed: &[u8]) -> io::Result<StateValue> {
    let parts = unseal(row, sealed)?.split_first_chunk();
    let (rev, value) = parts.ok_or_else(|| damaged("a value has no revision"))?;

    let value = Bytes::copy_from_slice(value);
    Ok(StateValue::new(value, u64::from_be_bytes(*rev)))
}

fn key_of(row: &[u8]) -> io::Result<EntryKey> {
    EntryKey::from_row(row).ok_or_else(|| damaged("a key is malformed"))
}
