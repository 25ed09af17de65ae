//! The lists and exports in progress at a host. Each holds one revision, until its last page.
//!
//! Pages have numbers, so that a reader can ask for several at once, and for each one again.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use opus_core::{NodeId, OverlayId};
use opus_ipc::message::state::LIST_KEYS_MAX;

use crate::{
    environment::{Environment, lock},
    key::RowRange,
    storage::{Disk, PAGE_ROWS_MAX, Scan},
    wire::{Answer, Range, RangeCursor, RangePage, Reply, unavailable},
};

/// Pages that a reader may ask for beyond those that it has.
pub(crate) const PAGES_AHEAD_MAX: u64 = 8;
/// A range ends after this pause, because it keeps the rows that change meanwhile in memory.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Ranges of all stores. Overflow: the longest unused one ends, and lists before exports.
const RANGES_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Ranges(Mutex<BTreeMap<RangeId, (Arc<OpenRange>, Duration)>>);

/// A program's node, and the store that it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reader {
    pub(crate) overlay: OverlayId,
    pub(crate) node: NodeId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RangeId {
    reader: Reader,
    number: u64,
    is_export: bool,
}

#[derive(Debug)]
struct OpenRange {
    scan: Arc<Scan>,
    /// The row after which each page begins. Requests take this lock in order.
    starts: tokio::sync::Mutex<BTreeMap<u64, Bytes>>,
}

impl Ranges {
    /// Returns the first page.
    pub(crate) async fn begin(
        &self,
        env: &dyn Environment,
        reader: Reader,
        disk: &Arc<Disk>,
        range: Range,
    ) -> Reply {
        let cursor = RangeCursor {
            host: env.me(),
            range: env.random(),
            is_export: matches!(range, Range::Export),
            number: 0,
        };
        let (rows, is_whole) = match range {
            Range::Export => (RowRange::entries(), true),
            Range::Keys {
                prefix,
                after,
                has_values,
                is_whole,
            } => {
                let mut rows = RowRange::of(&prefix, after.as_ref());
                rows.has_values = has_values;
                (rows, is_whole)
            }
        };

        let scan = disk.run(|disk| Scan::open(disk, rows)).await;
        let range = Arc::new(OpenRange {
            scan: Arc::new(scan.map_err(unavailable)?),
            starts: BTreeMap::from([(0, Bytes::new())]).into(),
        });
        let rows_max = if is_whole {
            PAGE_ROWS_MAX
        } else {
            LIST_KEYS_MAX
        };
        let answer = range.page(cursor, 0, rows_max).await?;

        if is_whole && matches!(&answer, Answer::Page(page) if page.next.is_some()) {
            let mut open = lock(&self.0);
            let oldest = open.iter().min_by_key(|(id, (_, at))| (id.is_export, *at));
            if let Some(&oldest) = oldest
                .map(|(id, _)| id)
                .filter(|_| open.len() >= RANGES_MAX)
            {
                open.remove(&oldest);
            }
            open.insert(RangeId::of(reader, cursor), (range, env.now()));
        }
        Ok(answer)
    }

    /// Returns the page `number`. The reader has had all before `cursor`.
    pub(crate) async fn resume(
        &self,
        env: &dyn Environment,
        reader: Reader,
        cursor: RangeCursor,
        number: u64,
    ) -> Reply {
        let id = RangeId::of(reader, cursor);
        let range = lock(&self.0).get_mut(&id).map(|(range, used_at)| {
            *used_at = env.now();
            Arc::clone(range)
        });
        let Some(range) = range else {
            let cause = "the host has ended this read, after a pause or because its copy has \
                         stopped; begin it again";
            return Ok(Answer::Refused(unavailable(cause)));
        };

        let answer = range.page(cursor, number, PAGE_ROWS_MAX).await;
        let is_last = matches!(&answer, Ok(Answer::Page(page)) if page.next.is_none());
        if cursor.number == RangeCursor::END || is_last && number == cursor.number {
            lock(&self.0).remove(&id);
        }
        answer
    }

    pub(crate) fn expire(&self, now: Duration) {
        lock(&self.0).retain(|_, (range, used_at)| {
            now.saturating_sub(*used_at) < PAUSE_MAX && !range.scan.disk.is_closed()
        });
    }
}

impl RangeCursor {
    /// The number of a reader that has had all pages.
    pub(crate) const END: u64 = u64::MAX;
}

impl RangeId {
    const fn of(reader: Reader, cursor: RangeCursor) -> Self {
        Self {
            reader,
            number: cursor.range,
            is_export: cursor.is_export,
        }
    }
}

impl OpenRange {
    async fn page(&self, cursor: RangeCursor, number: u64, rows_max: usize) -> Reply {
        let mut starts = self.starts.lock().await;
        *starts = starts.split_off(&cursor.number);
        let is_near = number.saturating_sub(cursor.number) <= PAGES_AHEAD_MAX;
        let bounds = starts.get(&cursor.number).zip(starts.get(&number));
        let Some((had, after)) = bounds.filter(|_| is_near) else {
            return Ok(Answer::Refused(unavailable("the read has no such page")));
        };

        let (scan, had, after) = (Arc::clone(&self.scan), had.clone(), after.clone());
        let found = self.scan.disk.run(move |_| {
            scan.release(had);
            scan.page(&after, rows_max)
        });
        let found = match found.await.map_err(unavailable)? {
            Ok(found) => found,
            Err(fault) => return Ok(Answer::Refused(fault)),
        };

        let totals = &self.scan.summary.totals;
        let settings = totals.settings.as_ref();
        let settings = settings.ok_or_else(|| unavailable("its copy is empty"))?;
        let next = found.next.map(|after| {
            starts.insert(number + 1, after);
            RangeCursor {
                number: number + 1,
                ..cursor
            }
        });
        Ok(Answer::Page(RangePage {
            generation: settings.generation,
            rev: totals.rev,
            bytes_max: settings.bytes_max,
            is_partial: self.scan.disk.is_partial,
            rows: found.rows,
            next,
        }))
    }
}
