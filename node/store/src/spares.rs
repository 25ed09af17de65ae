//! Finds the file to export at a host whose copy has no data: that of a retired, moved, replaced
//! or outdated store.
//!
//! Opening a file verifies all of it, which may outlast a call. It then goes on for the next call.

use std::{
    io,
    sync::{Arc, Mutex},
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
    storage::{Disk, ReadView, is_damage},
    wire::unavailable,
};

/// A call waits this long for the file, and is then refused as busy.
const PATIENCE: Duration = Duration::from_secs(1);
/// The file is released if nobody has asked for this long.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// At most one file opens at a time.
#[derive(Default)]
pub(crate) struct Spares(Mutex<Option<SpareOpening>>);

struct SpareOpening {
    store: StoreId,
    asked_at: Duration,
    view: Shared<BoxFuture<'static, Result<Arc<ReadView>, Fault>>>,
}

impl Spares {
    /// A host of `store` offers no other group, which its user would take for this one.
    pub(crate) async fn view(
        &self,
        env: &Arc<dyn Environment>,
        store: StoreId,
        is_host: bool,
    ) -> Result<Arc<ReadView>, Fault> {
        let busy = || Fault::new(Code::Busy, "it is verifying a file");
        let view = {
            let mut opening = lock(&self.0);
            let opening = opening.get_or_insert_with(|| SpareOpening {
                store,
                asked_at: env.now(),
                view: open(Arc::clone(env), store, is_host).boxed().shared(),
            });
            if opening.store != store {
                return Err(busy());
            }
            opening.asked_at = env.now();
            opening.view.clone()
        };

        let view = timeout(PATIENCE, view).await.map_err(|_| busy())?;
        lock(&self.0).take_if(|opening| opening.store == store);
        view
    }

    pub(crate) fn expire(&self, now: Duration) {
        lock(&self.0).take_if(|opening| now.saturating_sub(opening.asked_at) > PAUSE_MAX);
    }
}

async fn open(
    env: Arc<dyn Environment>,
    store: StoreId,
    is_host: bool,
) -> Result<Arc<ReadView>, Fault> {
    let owner = Arc::clone(&env);
    let find = move || {
        let mut files = owner.open_spares(store.overlay);
        files.retain(|(id, _)| *id == store || !is_host);
        files.sort_by_key(|(id, _)| *id != store);

        let mut failure = io::Error::other("it has no file with data");
        for (_, file) in files {
            // The file of a running copy is locked.
            match Disk::open(Arc::clone(&owner), file).and_then(|disk| ReadView::open(&disk)) {
                Ok(view) if was_deployed(&view) => return Ok(Arc::new(view)),
                Err(error) if is_damage(&error) => failure = error,
                Ok(_) | Err(_) => {}
            }
        }
        Err(failure)
    };

    let view = blocking(&*env, find).await;
    view.map_err(|error| unavailable(format!("it has no readable copy: {error}")))
}

/// An interrupted restore leaves a group with a part of the keys, which no spec has named.
fn was_deployed(view: &ReadView) -> bool {
    let settings = view.summary.totals.settings.as_ref();
    settings.is_some_and(|settings| settings.version > 0)
}
