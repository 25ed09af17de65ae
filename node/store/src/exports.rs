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
    storage::ReadView,
    wire::{self, Answer, ExportCursor, Reply, unavailable},
};

/// Exports of all stores. Overflow: a new one is refused as busy.
const EXPORTS_MAX: usize = 16;
/// An export ends after this pause, because the file grows while an old revision is held.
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
    view: Arc<ReadView>,
    used_at: Duration,
}

impl Exports {
    /// Returns the first page of `view`.
    pub(crate) async fn begin(
        &self,
        env: &dyn Environment,
        overlay: OverlayId,
        reader: NodeId,
        view: Arc<ReadView>,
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
        self.page(env, id, view, None).await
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

        let view = lock(&self.0)
            .get(&id)
            .map(|export| Arc::clone(&export.view));
        let Some(view) = view else {
            let cause = "the host has ended this export, after a pause or because its copy has \
                         stopped; begin it again";
            return Ok(Answer::Refused(unavailable(cause)));
        };
        self.page(env, id, view, Some(cursor.after)).await
    }

    pub(crate) fn expire(&self, now: Duration) {
        lock(&self.0).retain(|_, export| {
            now.saturating_sub(export.used_at) < PAUSE_MAX && !export.view.disk.is_closed()
        });
    }

    async fn page(
        &self,
        env: &dyn Environment,
        id: ExportId,
        view: Arc<ReadView>,
        after: Option<bytes::Bytes>,
    ) -> Reply {
        let source = Arc::clone(&view);
        let found = view.disk.run(move |_| source.entries(after.as_deref()));
        let found = found.await.map_err(unavailable)?;

        let totals = &view.summary.totals;
        let settings = totals.settings.as_ref();
        let settings = settings.ok_or_else(|| unavailable("its copy is empty"))?;
        let cursor = found.last_row.map(|after| ExportCursor {
            host: env.me(),
            export: id.number,
            after,
        });

        let mut page = StatePage::default();
        page.generation = settings.generation;
        page.rev = totals.rev;
        page.bytes_max = settings.bytes_max;
        page.entries = found.entries;
        page.next = cursor.as_ref().map(wire::encode);

        if page.next.is_some() {
            let used_at = env.now();
            lock(&self.0).insert(id, Export { view, used_at });
        } else {
            lock(&self.0).remove(&id);
        }
        Ok(Answer::Page(page))
    }
}
