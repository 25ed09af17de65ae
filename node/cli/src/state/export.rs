//! `state export`: writes one revision of a store, page by page.

use std::io::{BufWriter, Write};

use bytes::Bytes;
use opus_api::page::words::count;
use opus_apps::PeerName;
use opus_config::wall_clock::since_1970;
use opus_content::SecretKind;
use opus_daemon::backup::export::{ExportHeader, ExportTotals, ExportWriter};
use opus_ipc::message::state::{StateExport, StatePage};

use super::{args::ExportArgs, handle::StoreHandle};
use crate::{
    args::Global,
    exit::{Exit, Failure},
    identify::find_node,
    output::{note, warn},
    secret_output::SecretOutput,
};

pub(super) struct WrittenExport {
    header: ExportHeader,
    totals: ExportTotals,
    lost: u64,
    is_partial: bool,
}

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

    let store = StoreHandle::own_or_host(global, &args.store).await?;
    let mut params = StateExport::default();
    params.app.clone_from(&store.app);
    if let Some(host) = &args.from {
        let host = find_node(&store.client, host, false).await?;
        params.from = Some(PeerName(host).to_string());
    }

    let next = async |cursor| {
        params.cursor = cursor;
        fetch(&store, &mut params).await
    };
    let written = write_export(&mut to, store.app.clone(), next).await?;
    if let Err(failure) = written.require_whole() {
        to.keep_earlier(&args.out, &failure.message)?;
    }
    to.finish()?;

    let WrittenExport { header, totals, .. } = &written;
    note(&format!(
        "exported revision {} of generation {}: {totals}; the export is not encrypted",
        header.rev, header.generation
    ));
    written.require_whole().map(|()| Exit::Done)
}

/// Writes the pages that `fetch` returns for each cursor, and names the damaged keys.
pub(super) async fn write_export(
    to: impl Write,
    app: String,
    mut fetch: impl AsyncFnMut(Option<Bytes>) -> Result<StatePage, Failure>,
) -> Result<WrittenExport, Failure> {
    let mut page = fetch(None).await?;
    let header = ExportHeader {
        app,
        generation: page.generation,
        rev: page.rev,
        bytes_max: page.bytes_max,
        created_s: since_1970().as_secs(),
    };

    let mut writer = ExportWriter::new(BufWriter::with_capacity(64 << 10, to), &header)?;
    let mut lost = 0;
    loop {
        for entry in &page.entries {
            writer.add(entry)?;
        }
        for entry in &page.lost {
            lost += 1;
            warn(&match &entry.bucket {
                Some(bucket) => format!("lost the key {:?} of the bucket {bucket:?}", entry.key),
                None => format!("lost the secret {:?}", entry.key),
            });
        }
        if page.next.is_none() {
            let totals = writer.finish()?;
            return Ok(WrittenExport {
                header,
                totals,
                lost,
                is_partial: page.partial,
            });
        }

        page = fetch(page.next).await?;
        if (page.generation, page.rev) != (header.generation, header.rev) {
            let failure = Failure::failed("the pages of the export are of different revisions");
            return Err(failure.help("repeat this command"));
        }
    }
}

impl WrittenExport {
    pub(super) fn require_whole(&self) -> Result<(), Failure> {
        let lost = match (self.lost, self.is_partial) {
            (0, false) => return Ok(()),
            (lost, false) => count(lost, "damaged value"),
            (_, true) => format!(
                "any damaged values, and the writes after revision {}",
                self.header.rev
            ),
        };
        let failure = Failure::failed(format!("the export has everything but {lost}"));
        Err(failure.help("another host may have them: add --from PEER"))
    }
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
