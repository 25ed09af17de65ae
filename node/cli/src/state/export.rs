//! `state export`: writes one revision of a store, page by page.

use std::io::BufWriter;

use opus_apps::PeerName;
use opus_config::wall_clock::since_1970;
use opus_content::SecretKind;
use opus_daemon::backup::export::{ExportHeader, ExportWriter};
use opus_ipc::message::state::{StateExport, StatePage};

use super::{args::ExportArgs, handle::StoreHandle};
use crate::{
    args::Global,
    exit::{Exit, Failure},
    identify::find_node,
    output::note,
    secret_output::SecretOutput,
};

/// The checksum comes last, so the output of a failed export never verifies.
pub(super) async fn export(global: &Global, args: &ExportArgs) -> Result<Exit, Failure> {
    let mut to = SecretOutput::open(&args.out, SecretKind::Export).map_err(|mut failure| {
        if failure.exit == Exit::Usage {
            failure.help = Some(format!(
                "opus-node state export {} --out FILE",
                args.store.app
            ));
        }
        failure
    })?;

    let store = StoreHandle::own(global, &args.store).await?;
    let mut params = StateExport::default();
    params.app.clone_from(&store.app);
    if let Some(host) = &args.from {
        let host = find_node(&store.client, host, false).await?;
        params.from = Some(PeerName(host).to_string());
    }

    let mut page = fetch(&store, &mut params).await?;
    let header = ExportHeader {
        app: store.app.clone(),
        generation: page.generation,
        rev: page.rev,
        bytes_max: page.bytes_max,
        created_s: since_1970().as_secs(),
    };
    let mut writer = ExportWriter::new(BufWriter::new(&mut to), &header)?;
    loop {
        for entry in &page.entries {
            writer.add(entry)?;
        }
        params.cursor = page.next;
        if params.cursor.is_none() {
            break;
        }

        page = fetch(&store, &mut params).await?;
        if (page.generation, page.rev) != (header.generation, header.rev) {
            let failure = Failure::failed("the pages of the export are of different revisions");
            return Err(failure.help("repeat this command"));
        }
    }
    let totals = writer.finish()?;
    to.finish()?;

    note(&format!(
        "exported revision {} of generation {}: {totals}; the export is not encrypted",
        header.rev, header.generation
    ));
    Ok(Exit::Done)
}

async fn fetch(store: &StoreHandle, params: &mut StateExport) -> Result<StatePage, Failure> {
    params.permit = store.permit();
    let page = store.client.state_export(params).await;

    page.map_err(Failure::of_store).map_err(|failure| {
        if failure.exit == Exit::TimedOut && params.from.is_none() {
            return failure.help("if the majority is gone for good, add --from PEER");
        }
        failure
    })
}
