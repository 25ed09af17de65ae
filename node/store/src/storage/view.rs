//! One revision of the replicated rows, for a short read.

use std::{io, sync::RwLockReadGuard};

use bytes::Bytes;
use opus_ipc::message::{
    Fault,
    state::{CALL_BYTES_MAX, StateEntry, StatePage, StateValue, StateValues},
};

use super::{
    CHECKSUM_BYTES, Disk, ROWS, RecentRows, Row, StoredRows, damaged, io_error, seal, unseal,
};
use crate::key::{EntryKey, RowRange, check_size};

/// Its methods block. While it exists, no entry is applied.
pub(crate) struct ReadView<'a> {
    /// Ends first, so that a checkpoint which has the lock knows of no earlier reader.
    pub(super) stored: StoredRows,
    pub(super) recent: RwLockReadGuard<'a, RecentRows>,
}

impl<'a> ReadView<'a> {
    pub(crate) fn open(disk: &'a Disk) -> io::Result<Self> {
        let recent = disk.rows();
        recent.require_whole()?;
        let stored = disk.begin_read()?.open_table(ROWS).map_err(io_error)?;
        Ok(Self { stored, recent })
    }

    /// The inner error is `too_large`.
    pub(crate) fn values(&self, keys: &[EntryKey]) -> io::Result<Result<StateValues, Fault>> {
        let mut values = Vec::new();
        let mut bytes = 0;

        for key in keys {
            let value = stored_value(&self.recent, &self.stored, key)?;
            bytes += value.as_ref().map_or(0, |value| value.value.len());
            if let Err(fault) = check_size("the bytes of a result", bytes, CALL_BYTES_MAX) {
                return Ok(Err(fault));
            }
            values.push(value);
        }
        Ok(Ok(StateValues::new(self.recent.summary.totals.rev, values)))
    }

    pub(crate) fn secrets(&self) -> io::Result<Vec<(String, Bytes)>> {
        let range = RowRange::of(&EntryKey::secret(String::new()), None);
        let secret =
            |row: &[u8], sealed: &[u8]| Ok((key_of(row)?.name, unpack(row, sealed)?.value));
        let mut secrets = Vec::new();
        self.recent
            .visit(&self.stored, None, &range, |row, sealed| {
                secrets.push(secret(row, sealed));
                true
            })?;
        secrets.into_iter().collect()
    }
}

/// A page of an export, without its origin. It names the entries whose values are damaged.
pub(crate) fn export_page(rows: &[Row]) -> StatePage {
    let mut page = StatePage::default();
    for (row, sealed) in rows {
        let unreadable = || EntryKey::in_bucket(None, String::from_utf8_lossy(row).into_owned());
        let key = EntryKey::from_row(row).unwrap_or_else(unreadable);
        let entry = |value| StateEntry::new(key.bucket, key.name, value);
        match unpack(row, sealed) {
            Ok(stored) => page.entries.push(entry(stored.value)),
            Err(_) => page.lost.push(entry(Bytes::new())),
        }
    }
    page
}

pub(super) fn stored_value(
    recent: &RecentRows,
    stored: &StoredRows,
    key: &EntryKey,
) -> io::Result<Option<StateValue>> {
    let row = key.row();
    let value = |sealed: Option<&[u8]>| sealed.map(|sealed| unpack(&row, sealed)).transpose();
    recent.with_row(stored, &row, value)?
}

pub(super) fn pack(row: &[u8], rev: u64, value: &[u8]) -> Vec<u8> {
    seal(row, [&rev.to_be_bytes(), value].concat())
}

pub(super) const fn value_length(sealed: &[u8]) -> usize {
    sealed
        .len()
        .saturating_sub(size_of::<u64>() + CHECKSUM_BYTES)
}

pub(crate) fn unpack(row: &[u8], sealed: &[u8]) -> io::Result<StateValue> {
    let parts = unseal(row, sealed)?.split_first_chunk();
    let (rev, value) = parts.ok_or_else(|| damaged("a value has no revision"))?;

    let value = Bytes::copy_from_slice(value);
    Ok(StateValue::new(value, u64::from_be_bytes(*rev)))
}

pub(crate) fn key_of(row: &[u8]) -> io::Result<EntryKey> {
    EntryKey::from_row(row).ok_or_else(|| damaged("a key is malformed"))
}
