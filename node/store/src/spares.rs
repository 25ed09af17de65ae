//! Finds the file to export at a host whose copy has no data: that of a retired, moved, replaced
//! or damaged store.
//!
//! Opening a file verifies all of it, which may outlast a call. It then goes on for the next call.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use opus_ipc::message::{Code, Fault};
use tokio::time::timeout;

use crate::{
    app::StoreId,
    environment::{Environment, blocking, lock},
    storage::{Disk, Purpose, Summary, is_damage},
    wire::unavailable,
};

/// A call waits this long for the file, and is then refused as busy.
const PATIENCE: Duration = Duration::from_secs(1);
/// The file is released if nobody has asked for this long.
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Spares {
    /// At most one file opens at a time.
    opening: Mutex<Option<SpareOpening>>,
    /// An export locks its file, so further ones share it. Bounded by the exports.
    exported: Mutex<BTreeMap<StoreId, Weak<Disk>>>,
}

/// Which files may be exported as a store.
pub(crate) struct SpareSearch {
    pub(crate) store: StoreId,
    /// A host of the store offers no other group, which its user would take for this one.
    pub(crate) is_host: bool,
    /// The copies that run, and so lock their files.
    pub(crate) running: BTreeSet<StoreId>,
}

struct SpareOpening {
    store: StoreId,
    asked_at: Duration,
    disk: Shared<BoxFuture<'static, Result<Arc<Disk>, Fault>>>,
}

impl Spares {
    pub(crate) async fn disk(
        &self,
        env: &Arc<dyn Environment>,
        search: SpareSearch,
    ) -> Result<Arc<Disk>, Fault> {
        let store = search.store;
        if let Some(disk) = lock(&self.exported).get(&store).and_then(Weak::upgrade) {
            return Ok(disk);
        }

        let busy = || Fault::new(Code::Busy, "it is verifying a file");
        let disk = {
            let mut opening = lock(&self.opening);
            let opening = opening.get_or_insert_with(|| SpareOpening {
                store,
                asked_at: env.now(),
                disk: open(Arc::clone(env), search).boxed().shared(),
            });
            if opening.store != store {
                return Err(busy());
            }
            opening.asked_at = env.now();
            opening.disk.clone()
        };

        let disk = timeout(PATIENCE, disk).await.map_err(|_| busy())?;
        let disk = disk.inspect(|disk| {
            lock(&self.exported).insert(store, Arc::downgrade(disk));
        });
        lock(&self.opening).take_if(|opening| opening.store == store);
        disk
    }

    pub(crate) fn expire(&self, now: Duration) {
        lock(&self.opening).take_if(|opening| now.saturating_sub(opening.asked_at) > PAUSE_MAX);
        lock(&self.exported).retain(|_, disk| disk.strong_count() > 0);
    }
}

async fn open(env: Arc<dyn Environment>, search: SpareSearch) -> Result<Arc<Disk>, Fault> {
    let SpareSearch {
        store,
        is_host,
        running,
    } = search;
    let owner = Arc::clone(&env);
    let find = move || {
        let spares = || {
            let mut files = owner.open_spares(store.overlay);
            files.retain(|(id, _)| *id == store || !is_host);
            files.sort_by_key(|(id, _)| *id != store);
            files
        };

        let mut failure = io::Error::other("it has no file with data");
        for ((id, file), (_, again)) in spares().into_iter().zip(spares()) {
            let open = |file, purpose| Disk::open_as(0, Some(Arc::clone(&owner)), file, purpose);
            let disk = match open(file, Purpose::Export) {
                Err(error) if is_damage(&error) => open(again, Purpose::Salvage),
                disk => disk,
            };
            match disk {
                Ok(disk) if was_deployed(&disk.summary(), id == store) => return Ok(disk),
                Ok(_) => {}
                Err(error) if is_locked(&error) && running.contains(&id) => {}
                Err(error) if is_damage(&error) => failure = error,
                // The next file is older, and its export would pass for this one.
                Err(error) => return Err(error),
            }
        }
        Err(failure)
    };

    let disk = blocking(&*env, find).await;
    disk.map_err(|error| {
        if is_locked(&error) {
            Fault::new(Code::Busy, error.to_string())
        } else {
            unavailable(format!("it has no readable copy: {error}"))
        }
    })
}

fn is_locked(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ResourceBusy
}

/// An interrupted restore leaves a group with a part of the keys, which no spec has named.
/// `is_named`: the spec names this group, although its log may not have the version yet.
fn was_deployed(summary: &Summary, is_named: bool) -> bool {
    let settings = summary.totals.settings.as_ref();
    settings.is_some_and(|settings| is_named || settings.version > 0)
}
