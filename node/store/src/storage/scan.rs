//! A range of rows at one revision, page by page, for lists, exports and snapshots.
//!
//! A read transaction would keep the file from reusing any page for as long as the reader takes. So
//! each page has its own, and a write saves the earlier value of a row that a scan has yet to read.

use std::{
    fmt, io,
    sync::{Arc, Mutex, Weak},
};

use bytes::Bytes;
use opus_ipc::message::Fault;

use super::{Disk, ReadView, RowLayer, Summary, unseal};
use crate::{environment::lock, key::RowRange, wire::unavailable};

/// Bytes and rows of a page, unless its first row is larger.
const PAGE_BYTES_MAX: usize = 256 << 10;
pub(crate) const PAGE_ROWS_MAX: usize = 2_048;
/// Memory for the earlier values of all scans of a file. Overflow: the largest one fails.
const SAVED_BYTES_MAX: u64 = 64 << 20;

/// A row and its sealed value, which is empty in a range without values.
pub(crate) type Row = (Bytes, Bytes);

/// Its methods block.
pub(crate) struct Scan {
    pub(crate) disk: Arc<Disk>,
    pub(crate) summary: Summary,
    /// `None` once it has failed.
    state: Arc<Mutex<Option<ScanState>>>,
}

#[derive(Debug, Default)]
pub(crate) struct ScanPage {
    pub(crate) rows: Vec<Row>,
    /// The row to continue after, unless these are the last.
    pub(crate) next: Option<Bytes>,
}

/// The scans of one file.
#[derive(Default)]
pub(super) struct Scans(Mutex<Vec<Weak<Mutex<Option<ScanState>>>>>);

struct ScanState {
    /// The last entry that its rows include.
    index: u64,
    /// The rows that may still be read.
    rest: RowRange,
    released: Bytes,
    /// Those that have changed, as they were.
    saved: RowLayer,
}

impl Scan {
    pub(crate) fn open(disk: &Arc<Disk>, range: RowRange) -> io::Result<Self> {
        // A change that has begun would not know of this scan.
        let rows = disk.rows();
        rows.require_whole()?;
        let state = Arc::new(Mutex::new(Some(ScanState {
            index: rows.summary.index(),
            rest: range,
            released: Bytes::new(),
            saved: RowLayer::default(),
        })));
        let mut scans = lock(&disk.scans.0);
        scans.retain(|scan| scan.strong_count() > 0);
        scans.push(Arc::downgrade(&state));

        Ok(Self {
            summary: rows.summary.clone(),
            disk: Arc::clone(disk),
            state,
        })
    }

    /// The rows that follow `after`, with unchecked values. The inner error ends the scan.
    pub(crate) fn page(
        &self,
        after: &[u8],
        rows_max: usize,
    ) -> io::Result<Result<ScanPage, Fault>> {
        let view = ReadView::open(&self.disk)?;
        let state = lock(&self.state);
        let Some(state) = state.as_ref().filter(|state| *state.released <= *after) else {
            let cause = "the store has changed too much while it was read; begin again";
            return Ok(Err(unavailable(cause)));
        };

        let range = state.rest.after(after);
        let (mut page, mut bytes) = (ScanPage::default(), 0);
        let add = |row: &[u8], sealed: &[u8]| {
            let sealed = if range.has_values { sealed } else { &[] };
            bytes += row.len() + sealed.len();
            let is_full = bytes > PAGE_BYTES_MAX || page.rows.len() >= rows_max;
            if is_full && let Some((last, _)) = page.rows.last() {
                page.next = Some(last.clone());
                return false;
            }

            let copy = Bytes::copy_from_slice;
            page.rows.push((copy(row), copy(sealed)));
            true
        };
        (view.recent).visit(&view.stored, Some(&state.saved), &range, add)?;
        Ok(Ok(page))
    }

    /// No page will begin before `after` again.
    pub(crate) fn release(&self, after: Bytes) {
        if let Some(state) = lock(&self.state).as_mut() {
            state.release(after);
        }
    }
}

impl ScanPage {
    /// Errors: a value is damaged, which must stop this copy instead of spreading.
    pub(crate) fn verify(&self) -> io::Result<()> {
        (self.rows.iter()).try_for_each(|(row, sealed)| unseal(row, sealed).map(drop))
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} of {:?}", self.summary.totals.rev, self.disk)
    }
}

impl Scans {
    /// Must be called before `row` changes.
    pub(super) fn save(&self, row: &[u8], earlier: Option<&[u8]>) {
        let scans = lock(&self.0);
        let sizes = scans.iter().filter_map(|scan| {
            let scan = scan.upgrade()?;
            let bytes = lock(&scan).as_mut()?.save(row, earlier);
            Some((bytes, scan))
        });

        let sizes: Vec<_> = sizes.collect();
        if sizes.iter().map(|(bytes, _)| bytes).sum::<u64>() > SAVED_BYTES_MAX
            && let Some((_, largest)) = sizes.iter().max_by_key(|(bytes, _)| *bytes)
        {
            *lock(largest) = None;
        }
    }

    /// The lowest index among the scans that have yet to pass `row`.
    pub(super) fn oldest_with(&self, row: &[u8]) -> Option<u64> {
        let scans = lock(&self.0);
        let indices = scans.iter().filter_map(|scan| {
            let scan = scan.upgrade()?;
            let state = lock(&scan);
            Some(state.as_ref().filter(|it| it.rest.contains(row))?.index)
        });
        indices.min()
    }

    /// Must be called before all rows are replaced.
    pub(super) fn fail_all(&self) {
        for scan in lock(&self.0).drain(..).filter_map(|scan| scan.upgrade()) {
            *lock(&scan) = None;
        }
    }
}

impl ScanState {
    /// Returns the size of all saved rows.
    fn save(&mut self, row: &[u8], earlier: Option<&[u8]>) -> u64 {
        if self.rest.contains(row) && !self.saved.has(row) {
            let earlier = earlier.map(|sealed| if self.rest.has_values { sealed } else { &[] });
            self.saved.set(row, earlier);
        }
        self.saved.memory_bytes()
    }

    fn release(&mut self, after: Bytes) {
        self.saved.forget(&after);
        self.rest = self.rest.after(&after);
        self.released = after.max(self.released.clone());
    }
}
