//! One revision of the replicated rows, for a short read.

use std::{io, sync::Arc};

use bytes::Bytes;
use opus_ipc::message::{
    Fault,
    state::{CALL_BYTES_MAX, StateEntry, StatePage, StateValue, StateValues},
};
use redb::{ReadOnlyTable, ReadableTable};

use super::{CHECKSUM_BYTES, Disk, ROWS, Row, Summary, damaged, get, io_error, seal, unseal};
use crate::key::{EntryKey, RowRange, SUMMARY_ROW, check_size};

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

    pub(crate) fn secrets(&self) -> io::Result<Vec<(String, Bytes)>> {
        let range = RowRange::of(&EntryKey::secret(String::new()), None);
        let secrets = self.rows.range(range.bounds()).map_err(io_error)?;
        let secrets = secrets.map(|stored| {
            let (row, sealed) = stored.map_err(io_error)?;
            let secret = unpack(row.value(), sealed.value())?;
            Ok((key_of(row.value())?.name, secret.value))
        });
        secrets.collect()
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
