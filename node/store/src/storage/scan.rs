//! A range of rows at one revision, page by page, for lists, exports and snapshots.
//!
//! A read transaction would keep the file from reusing any page for as long as the reader takes. So
//! each page has its own, and a write saves the earlier value of a row that a scan has yet to read.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex, Weak},
};

use bytes::Bytes;
use opus_ipc::message::Fault;
use redb::ReadableTable;

use super::{Disk, ROWS, ReadView, Summary, io_error, unseal};
use crate::{environment::lock, key::RowRange, wire::unavailable};

/// Bytes and rows of a page, unless its first row is larger.
const PAGE_BYTES_MAX: usize = 256 << 10;
pub(crate) const PAGE_ROWS_MAX: usize = 2_048;
/// Memory for the earlier values of all scans of a file. Overflow: the largest one fails.
const SAVED_BYTES_MAX: usize = 64 << 20;
/// What a saved row takes besides its bytes.
const SAVED_ROW_BYTES: usize = 128;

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
    /// The rows that may still be read.
    rest: RowRange,
    released: Bytes,
    /// Those that have changed, as they were. `None`: it did not exist.
    saved: BTreeMap<Bytes, Option<Bytes>>,
    saved_bytes: usize,
}

impl Scan {
    pub(crate) fn open(disk: &Arc<Disk>, range: RowRange) -> io::Result<Self> {
        // A change that has begun would not know of this scan.
        let _end = disk.journal.lock();
        let state = Arc::new(Mutex::new(Some(ScanState {
            rest: range,
            released: Bytes::new(),
            saved: BTreeMap::new(),
            saved_bytes: 0,
        })));
        let mut scans = lock(&disk.scans.0);
        scans.retain(|scan| scan.strong_count() > 0);
        scans.push(Arc::downgrade(&state));

        Ok(Self {
            summary: ReadView::open(disk)?.summary,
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
        // First, because each change that this shows has been saved.
        let rows = self.disk.begin_read()?.open_table(ROWS).map_err(io_error)?;
        let state = lock(&self.state);
        let Some(state) = state.as_ref().filter(|state| *state.released <= *after) else {
            let cause = "the store has changed too much while it was read; begin again";
            return Ok(Err(unavailable(cause)));
        };

        let range = state.rest.after(after);
        let present = rows.range(range.bounds()).map_err(io_error)?;
        let mut saved = state.saved.range::<[u8], _>(range.bounds()).peekable();
        let (mut page, mut bytes) = (ScanPage::default(), 0);
        let mut add = |row: &[u8], sealed: Option<&[u8]>| {
            let Some(sealed) = sealed else {
                return true;
            };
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

        for stored in present {
            let (row, sealed) = stored.map_err(io_error)?;
            let mut is_unchanged = true;
            while let Some((old, earlier)) = saved.next_if(|(old, _)| &old[..] <= row.value()) {
                is_unchanged &= &old[..] != row.value();
                if !add(old, earlier.as_deref()) {
                    return Ok(Ok(page));
                }
            }
            if is_unchanged && !add(row.value(), Some(sealed.value())) {
                return Ok(Ok(page));
            }
        }
        for (old, earlier) in saved {
            if !add(old, earlier.as_deref()) {
                break;
            }
        }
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
    /// Must be called before a change of `row` is committed.
    pub(super) fn save(&self, row: &[u8], earlier: Option<&[u8]>) {
        let scans = lock(&self.0);
        let sizes = scans.iter().filter_map(|scan| {
            let scan = scan.upgrade()?;
            let bytes = lock(&scan).as_mut()?.save(row, earlier);
            Some((bytes, scan))
        });

        let sizes: Vec<_> = sizes.collect();
        if sizes.iter().map(|(bytes, _)| bytes).sum::<usize>() > SAVED_BYTES_MAX
            && let Some((_, largest)) = sizes.iter().max_by_key(|(bytes, _)| *bytes)
        {
            *lock(largest) = None;
        }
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
    fn save(&mut self, row: &[u8], earlier: Option<&[u8]>) -> usize {
        if self.rest.contains(row) && !self.saved.contains_key(row) {
            let earlier = earlier.map(|sealed| if self.rest.has_values { sealed } else { &[] });
            self.saved_bytes += saved_size(row, earlier);
            let copy = Bytes::copy_from_slice;
            self.saved.insert(copy(row), earlier.map(copy));
        }
        self.saved_bytes
    }

    fn release(&mut self, after: Bytes) {
        while let Some(first) = self.saved.first_entry().filter(|it| *it.key() <= after) {
            let (row, earlier) = first.remove_entry();
            self.saved_bytes -= saved_size(&row, earlier.as_deref());
        }
        self.rest = self.rest.after(&after);
        self.released = after.max(self.released.clone());
    }
}

fn saved_size(row: &[u8], earlier: Option<&[u8]>) -> usize {
    SAVED_ROW_BYTES + row.len() + earlier.map_or(0, <[u8]>::len)
}
