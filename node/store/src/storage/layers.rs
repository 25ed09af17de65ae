//! The rows as they are now: those of the database, under layers of changes in memory.
//!
//! A checkpoint saves a layer in the order of its rows, and so writes each page once.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Bound,
    sync::Arc,
};

use redb::{ReadOnlyTable, ReadableTable};

use super::{Summary, Table, io_error};
use crate::{
    key::{OUTCOME_ROW, RowRange},
    space::{Space, Unsaved},
};

/// What a row in memory takes besides its bytes.
const ROW_OVERHEAD_BYTES: u64 = 96;
/// The size of redb's pages.
const PAGE_BYTES: u64 = 4 << 10;

pub(super) type StoredRows = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// Changes of rows. Each hides those of the layers below.
#[derive(Debug, Default)]
pub(super) struct RowLayer {
    /// `None`: the row is absent.
    rows: BTreeMap<Box<[u8]>, Option<Box<[u8]>>>,
    /// All other rows that begin with one of these are absent. None begins with another.
    cleared: BTreeSet<Box<[u8]>>,
    unsaved: Unsaved,
}

/// All that has changed since the database's last checkpoint.
#[derive(Debug, Default)]
pub(super) struct RecentRows {
    pub(super) summary: Summary,
    pub(super) active: RowLayer,
    /// The layer that a checkpoint is saving.
    frozen: Option<Arc<RowLayer>>,
    /// The bytes that counted for the quota before the active layer.
    used_before: u64,
    /// Whether a change has failed halfway, so that nothing may be read or saved.
    pub(super) is_torn: bool,
}

impl RowLayer {
    pub(super) fn has(&self, row: &[u8]) -> bool {
        self.rows.contains_key(row)
    }

    pub(super) const fn memory_bytes(&self) -> u64 {
        self.unsaved.memory
    }

    /// `None` removes the row.
    pub(super) fn set(&mut self, row: &[u8], sealed: Option<&[u8]>) {
        self.unsaved.memory += memory_of(row, sealed);
        match self.rows.insert(row.into(), sealed.map(Box::from)) {
            Some(earlier) => self.unsaved.memory -= memory_of(row, earlier.as_deref()),
            // Outcomes lie next to each other.
            None if row.first() == Some(&OUTCOME_ROW) => {}
            None => self.unsaved.pages += PAGE_BYTES.max(2 * memory_of(row, sealed)),
        }
    }

    /// Removes all rows that begin with `prefix`, and have `bytes` together. These count as memory,
    /// so that a checkpoint soon frees their pages, and spares readers from passing them.
    pub(super) fn clear(&mut self, prefix: &[u8], bytes: u64) {
        let range = RowRange::under(prefix);
        let (first, end) = range.bounds();
        let range = (first.map(Box::<[u8]>::from), end.map(Box::from));
        self.rows.extract_if(range.clone(), |_, _| true).count();
        if !self.is_cleared(prefix) {
            self.cleared.extract_if(range, |_| true).count();
            self.cleared.insert(prefix.into());
        }
        self.unsaved.memory += memory_of(prefix, None) + bytes;
        self.unsaved.pages += 2 * PAGE_BYTES;
    }

    /// Drops the changes of `last` and of all rows before it.
    pub(super) fn forget(&mut self, last: &[u8]) {
        while let Some(first) = self.rows.first_entry().filter(|it| **it.key() <= *last) {
            let (row, sealed) = first.remove_entry();
            self.unsaved.memory -= memory_of(&row, sealed.as_deref());
        }
    }

    pub(super) fn save(&self, table: &mut Table<'_>) -> io::Result<()> {
        for prefix in &self.cleared {
            let removed = table.retain_in(RowRange::under(prefix).bounds(), |_, _| false);
            removed.map_err(io_error)?;
        }
        for (row, sealed) in &self.rows {
            let earlier = match sealed {
                Some(sealed) => table.insert(&row[..], &sealed[..]),
                None => table.remove(&row[..]),
            };
            earlier.map_err(io_error)?;
        }
        Ok(())
    }

    fn hides(&self, row: &[u8]) -> bool {
        self.has(row) || self.is_cleared(row)
    }

    fn value(&self, row: &[u8]) -> Option<&[u8]> {
        self.rows.get(row)?.as_deref()
    }

    fn is_cleared(&self, row: &[u8]) -> bool {
        let up_to = (Bound::Unbounded, Bound::Included(row));
        let prefix = self.cleared.range::<[u8], _>(up_to).next_back();
        prefix.is_some_and(|prefix| row.starts_with(prefix))
    }
}

impl RecentRows {
    pub(super) fn new(summary: Summary) -> Self {
        Self {
            used_before: summary.totals.bytes,
            summary,
            ..Self::default()
        }
    }

    pub(super) fn require_whole(&self) -> io::Result<()> {
        if self.is_torn {
            return Err(io::Error::other("its copy is stopping"));
        }
        Ok(())
    }

    pub(super) fn needs_checkpoint(&self, journal_bytes: u64, log_bytes: u64) -> bool {
        let mut space: Space = self.summary.space();
        space.used = space.used.max(self.used_before);
        let unsaved = Unsaved {
            journal: journal_bytes,
            ..self.active.unsaved
        };
        space.needs_checkpoint(unsaved, log_bytes)
    }

    /// Begins a new layer, and returns the last. The one before it must be saved.
    pub(super) fn freeze(&mut self) -> Arc<RowLayer> {
        self.used_before = self.summary.totals.bytes;
        let layer = Arc::new(std::mem::take(&mut self.active));
        Arc::clone(self.frozen.insert(layer))
    }

    pub(super) fn on_saved(&mut self) {
        self.frozen = None;
    }

    /// Passes the sealed value of `row` to `read`.
    pub(super) fn with_row<T>(
        &self,
        stored: &StoredRows,
        row: &[u8],
        read: impl FnOnce(Option<&[u8]>) -> T,
    ) -> io::Result<T> {
        if let Some(layer) = self.layers().find(|layer| layer.hides(row)) {
            return Ok(read(layer.value(row)));
        }
        let sealed = stored.get(row).map_err(io_error)?;
        Ok(read(sealed.as_ref().map(redb::AccessGuard::value)))
    }

    /// Passes each row of `range` and its sealed value to `visit`, while that returns `true`.
    /// `top`: a further layer.
    pub(super) fn visit(
        &self,
        stored: &StoredRows,
        top: Option<&RowLayer>,
        range: &RowRange,
        mut visit: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        let layers: Vec<_> = top.into_iter().chain(self.layers()).collect();
        let changed = layers.iter().map(|layer| {
            let rows = layer.rows.range::<[u8], _>(range.bounds());
            rows.map(|(row, _)| &row[..]).peekable()
        });
        let mut changed: Vec<_> = changed.collect();
        let mut stored = stored.range(range.bounds()).map_err(io_error)?;
        let mut head = stored.next().transpose().map_err(io_error)?;

        loop {
            let next_stored = head.as_ref().map(|(row, _)| row.value());
            let next_changed = changed.iter_mut().filter_map(|rows| rows.peek().copied());
            let Some(row) = next_changed.chain(next_stored).min() else {
                return Ok(());
            };

            let mut hiding = None;
            for (layer, rows) in layers.iter().zip(&mut changed).rev() {
                if rows.next_if(|next| *next == row).is_some() || layer.is_cleared(row) {
                    hiding = Some(layer);
                }
            }
            let sealed = match hiding {
                Some(layer) => layer.value(row),
                None => head.as_ref().map(|(_, sealed)| sealed.value()),
            };
            if sealed.is_some_and(|sealed| !visit(row, sealed)) {
                return Ok(());
            } else if next_stored == Some(row) {
                head = stored.next().transpose().map_err(io_error)?;
            }
        }
    }

    /// The newest first.
    fn layers(&self) -> impl Iterator<Item = &RowLayer> {
        [&self.active].into_iter().chain(self.frozen.as_deref())
    }
}

fn memory_of(row: &[u8], sealed: Option<&[u8]>) -> u64 {
    ROW_OVERHEAD_BYTES + (row.len() + sealed.map_or(0, <[u8]>::len)) as u64
}
