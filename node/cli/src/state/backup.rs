//! The stores in `backup` and `restore`.

use std::fs::File;

use opus_apps::PeerName;
use opus_daemon::backup::{BackupHeader, RestoredStore, SavedStore};
use opus_ipc::message::state::StateExport;
use opus_runtime::stores::{StoppedStores, StoreApp};

use super::export::{WrittenExport, write_export};
use crate::{
    args::Global,
    connect::connect_any_version,
    executor::blocking,
    exit::{Exit, Failure},
    naming::word,
    output::note,
};

/// Exports this node's copies into files without names, and lists them in `header`. Also returns
/// what is missing.
pub(crate) fn export_copies(
    global: &Global,
    header: &mut BackupHeader,
) -> (Vec<File>, Vec<String>) {
    let stores = StoppedStores::of(&header.places.data_dir);
    let (mut exports, mut failures) = (Vec::new(), Vec::new());

    for app in stores.apps() {
        if !app
            .table
            .members()
            .any(|node| PeerName(node).to_string() == header.peer)
        {
            continue;
        }
        let exported = blocking(export_copy(global, &stores, &app, &header.peer));
        let complete = exported.and_then(|(file, written)| {
            exports.push(file);
            header.stores.push(SavedStore {
                app: app.name(),
                table: app.table.clone(),
            });
            written.require_whole()
        });
        if let Err(failure) = complete {
            failures.push(format!("{}: {}", app.name(), failure.message));
        }
    }
    (exports, failures)
}

pub(crate) fn report_restored(store: &RestoredStore, me: &str) {
    let app = &store.saved.app;
    let Some(export) = &store.export else {
        return note(&format!("the store of {app} is as it was at the backup"));
    };

    note(&format!(
        "the node fetches the store of {app} from its other hosts. If they are lost too, run: \
         opus-node state restore {app} {} --host {me} --yes",
        word(&export.to_string_lossy())
    ));
}

async fn export_copy(
    global: &Global,
    stores: &StoppedStores,
    app: &StoreApp,
    me: &str,
) -> Result<(File, WrittenExport), Failure> {
    let mut file =
        tempfile::tempfile().map_err(Failure::cannot("write to", &std::env::temp_dir()))?;
    let written = match connect_any_version(global).await {
        Ok(client) => {
            let mut params = StateExport::default();
            (params.app, params.from) = (app.name(), Some(me.to_owned()));
            let fetch = async |cursor| {
                params.cursor = cursor;
                Ok(client.state_export(&params).await?)
            };
            write_export(&mut file, app.name(), fetch).await?
        }
        Err(failure) if failure.exit == Exit::NoNode => {
            let copy = stores.export(app.id())?;
            write_export(&mut file, app.name(), async |cursor| Ok(copy.page(cursor)?)).await?
        }
        Err(failure) => return Err(failure),
    };
    Ok((file, written))
}
