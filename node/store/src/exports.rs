//! The exports in progress at a host. Each holds one revision, until its last page.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_core::{NodeId, OverlayId};
use opus_ipc::message::{Code, Fault, state::StatePage};

use crate::{
    environment::{Environment, lock},
    key::SECRET_ROW,
    storage::{Scan, entry_of},
    wire::{self, Answer, ExportCursor, Reply, unavailable},
};

/// Exports of all stores. Overflow: a new one is refused as busy.
const EXPORTS_MAX: usize = 16;
/// An export ends after this pause, because it keeps the rows that change meanwhile in memory.
const PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Exports(Mutex<BTreeMap<ExportId, Export>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ExportId {
    overlay: OverlayId,
    reader: NodeId,
    number: u64,
}

#[derive(Debug)]
struct Export {
    scan: Arc<Scan>,
    used_at: Duration,
}

impl Exports {
    /// Returns the first page of `scan`.
    pub(crate) async fn begin(
        &self,
        env: &dyn Environment,
        overlay: OverlayId,
        reader: NodeId,
        scan: Arc<Scan>,
    ) -> Reply {
        if lock(&self.0).len() >= EXPORTS_MAX {
            return Err(Fault::new(Code::Busy, "it runs too many exports"));
        }

        let number = env.random();
        let id = ExportId {
            overlay,
            reader,
            number,
        };
        // The longest row of an outcome has 25 bytes.
        let before_entries = [&[SECRET_ROW - 1][..], &[u8::MAX; 25]].concat().into();
        self.page(env, id, scan, before_entries).await
    }

    pub(crate) async fn resume(
        &self,
        env: &dyn Environment,
        overlay: OverlayId,
        reader: NodeId,
        cursor: ExportCursor,
    ) -> Reply {
        let number = cursor.export;
        let id = ExportId {
            overlay,
            reader,
            number,
        };

        let scan = lock(&self.0)
            .get(&id)
            .map(|export| Arc::clone(&export.scan));
        let Some(scan) = scan else {
            let cause = "the host has ended this export, after a pause or because its copy has \
                         stopped; begin it again";
            return Ok(Answer::Refused(unavailable(cause)));
        };
        self.page(env, id, scan, cursor.after).await
    }

    pub(crate) fn expire(&self, now: Duration) {
        lock(&self.0).retain(|_, export| {
            now.saturating_sub(export.used_at) < PAUSE_MAX && !export.scan.disk.is_closed()
        });
    }

    async fn page(
        &self,
        env: &dyn Environment,
        id: ExportId,
        scan: Arc<Scan>,
        after: bytes::Bytes,
    ) -> Reply {
        let source = Arc::clone(&scan);
        let found = scan.disk.run(move |_| source.page(&after)).await;
        let found = match found.map_err(unavailable)? {
            Ok(found) => found,
            Err(fault) => return Ok(Answer::Refused(fault)),
        };
        let entries = found.rows.iter().map(entry_of).collect::<Result<_, _>>();

        let totals = &scan.summary.totals;
        let settings = totals.settings.as_ref();
        let settings = settings.ok_or_else(|| unavailable("its copy is empty"))?;
        let cursor = found.next.map(|after| ExportCursor {
            host: env.me(),
            export: id.number,
            after,
        });

        let mut page = StatePage::default();
        page.generation = settings.generation;
        page.rev = totals.rev;
        page.bytes_max = settings.bytes_max;
        page.entries = entries.map_err(unavailable)?;
        page.next = cursor.as_ref().map(wire::encode);

        if page.next.is_some() {
            let used_at = env.now();
            lock(&self.0).insert(id, Export { scan, used_at });
        } else {
            lock(&self.0).remove(&id);
        }
        Ok(Answer::Page(page))
    }
}
