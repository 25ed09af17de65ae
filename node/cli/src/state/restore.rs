//! `state restore`: starts the next generation of a store from an export.
//!
//! The new group is filled at this node, and passed to its hosts, before its spec is deployed. So
//! the old hosts need not live, and an interrupted command leaves the old store in force.

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Read, Seek},
    path::Path,
    time::Duration,
};

use opus_api::page::words::{count, span};
use opus_apps::{PeerName, Spec};
use opus_config::{units, wall_clock::since_1970};
use opus_daemon::backup::export::{
    ExportError, ExportHeader, ExportReader, ExportTotals, ExportWriter,
};
use opus_ipc::message::state::StateLoad;
use tokio::time::Instant;

use super::{
    args::ImportArgs,
    change::{StoreChange, draw_group, glance, table_of, view_without_table},
    create::{conclude, describe_next, known_service, put_in_force},
    handle::load_owner,
    plan::{PlanKind, StorePlan, StoreWishes},
    show::has_size,
};
use crate::{
    args::Global,
    audience::find_grantees,
    connect::connect,
    exit::{Exit, Failure},
    output::{Output, note},
    owner::OwnedApp,
    sys::stdio::RawInput,
    versions::catch_up,
};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// An export whose checksum is valid.
#[derive(Debug)]
struct VerifiedExport {
    file: File,
    header: ExportHeader,
    totals: ExportTotals,
}

pub(super) async fn restore(
    global: &Global,
    args: &ImportArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let owner = load_owner(args.key.as_deref())?;
    let name = owner.app(&args.app)?;
    let export = VerifiedExport::open(&args.file).map_err(|error| refused(args, &error))?;

    let client = connect(global).await?;
    let hosts = find_grantees(&client, &args.host).await?;
    let wishes = StoreWishes::new(&hosts, args.options)?;
    let mut known = known_service(&client, &name).await?;
    let node = PeerName(client.welcome().id);
    // Only the generation and the options matter, so the old hosts may be dead.
    if let Some(known) = &mut known
        && let Some(view) = view_without_table(&client, &owner, known).await?
    {
        known.state = Some(Box::new(table_of(&view, node)));
    }

    let change = StoreChange {
        client: &client,
        owner: &owner,
        plan: plan(&export.header, known.as_ref(), wishes, node, draw_group()?),
    };
    export.check_quota(change.plan.next(None).bytes_max)?;
    let spec = describe_next(&change, &name, known.as_ref())?;
    if export.header.app != name.to_string() {
        note(&format!("the file is an export of {}", export.header.app));
    }
    if !args.yes {
        let app = name.to_string();
        let present = known.map(|spec| OwnedApp { app, spec });
        return Err(unconfirmed(&change, &export, present).await);
    }

    change.prepare(&spec).await?;
    load(&change, &spec, &export, args).await?;
    change.hand_over(&spec).await?;
    catch_up(&client, &name.to_string()).await?;
    let app = put_in_force(&change, spec).await?;

    note(&format!("restored {}", export.totals));
    conclude(&app, output)
}

/// The next generation keeps the options of the present one. Without one, it has the file's quota.
fn plan(
    header: &ExportHeader,
    known: Option<&Spec>,
    wishes: StoreWishes,
    node: PeerName,
    group: u64,
) -> StorePlan {
    let present = known.and_then(|spec| spec.state.as_deref());
    let last = present.map_or(0, |table| table.generation);

    let mut plan = StorePlan::founding(last.max(header.generation) + 1, group, wishes, node);
    plan.kind = PlanKind::Restore;
    plan.base.bytes_max = header.bytes_max;
    if let Some(present) = present {
        plan.base.bytes_max = present.bytes_max;
        plan.base.staleness_ms = present.staleness_ms;
    }
    plan
}

/// Says what the command would do.
async fn unconfirmed(
    change: &StoreChange<'_>,
    export: &VerifiedExport,
    present: Option<OwnedApp>,
) -> Failure {
    let ExportHeader { rev, created_s, .. } = export.header;
    let age = span(since_1970().as_secs().saturating_sub(created_s));

    let loss = match present.filter(|app| app.spec.state.is_some() && !app.spec.retired) {
        None => "there is no store yet, so nothing would be lost".to_owned(),
        Some(app) => match glance(change.client, change.owner, &app)
            .await
            .filter(has_size)
        {
            Some(view) => format!(
                "the present store, with {} at revision {}, and its secrets would be lost",
                count(view.keys, "key"),
                view.rev
            ),
            None => "the present store does not answer; its later writes would be lost".to_owned(),
        },
    };
    let message = format!(
        "the file is intact, and {age} old: {} at revision {rev}; {loss}",
        export.totals
    );
    Failure::usage(message).unchanged().help("add --yes")
}

/// Reads the file again, and fills the founded group.
async fn load(
    change: &StoreChange<'_>,
    spec: &Spec,
    export: &VerifiedExport,
    args: &ImportArgs,
) -> Result<(), Failure> {
    let StoreChange { client, owner, .. } = *change;
    let app = owner.app(&spec.name)?.to_string();
    let mut reader = export.reader().map_err(|error| refused(args, &error))?;

    let mut shown = Instant::now();
    while let Some(entries) = reader.batch().map_err(|error| refused(args, &error))? {
        let permit = owner.store_permit(client, spec);
        let params = StateLoad::new(&app, permit, change.plan.base.group, entries);
        let loaded = client.state_load(&params).await;
        loaded.map_err(|error| Failure::of_store(error).unchanged())?;

        if shown.elapsed() > PROGRESS_INTERVAL {
            shown = Instant::now();
            let (done, all) = (reader.totals().keys, export.totals.keys);
            note(&format!("loaded {done} of {}", count(all, "key")));
        }
    }

    if reader.header() != &export.header || reader.totals() != export.totals {
        return Err(Failure::failed("the file was replaced meanwhile").unchanged());
    }
    Ok(())
}

fn refused(args: &ImportArgs, error: &ExportError) -> Failure {
    Failure::failed(format!("cannot restore {}: {error}", args.file.display())).unchanged()
}

impl VerifiedExport {
    /// Reads the whole file.
    fn open(path: &Path) -> Result<Self, ExportError> {
        if path == Path::new("-") {
            return Self::spool(RawInput);
        }
        let file = opus_text::file::open(path)?;
        if !file.metadata()?.is_file() {
            return Self::spool(file);
        }

        let mut reader = ExportReader::new(BufReader::new(&file))?;
        while reader.batch()?.is_some() {}
        let (header, totals) = (reader.header().clone(), reader.totals());
        Ok(Self {
            file,
            header,
            totals,
        })
    }

    /// Copies a pipe, which cannot be read twice, into a file without a name.
    fn spool(pipe: impl Read) -> Result<Self, ExportError> {
        let unwritten = |error| io::Error::other(format!("its temporary copy failed: {error}"));
        let mut reader = ExportReader::new(BufReader::new(pipe))?;
        let header = reader.header().clone();

        let file = tempfile::tempfile().map_err(unwritten)?;
        let mut copy = ExportWriter::new(BufWriter::new(&file), &header).map_err(unwritten)?;
        while let Some(entries) = reader.batch()? {
            for entry in &entries {
                copy.add(entry).map_err(unwritten)?;
            }
        }
        let totals = copy.finish().map_err(unwritten)?;
        Ok(Self {
            file,
            header,
            totals,
        })
    }

    fn reader(&self) -> Result<ExportReader<impl Read>, ExportError> {
        (&self.file).rewind()?;
        ExportReader::new(BufReader::new(&self.file))
    }

    fn check_quota(&self, bytes_max: u64) -> Result<(), Failure> {
        if self.totals.bytes <= bytes_max {
            return Ok(());
        }

        let message = format!(
            "the export takes {}, but the quota is {} (quota)",
            units::about(self.totals.bytes),
            units::show_size(bytes_max)
        );
        let needed_mib = self.totals.bytes.div_ceil(1 << 20);
        let failure = Failure::failed(message).unchanged();
        Err(failure.help(format!("add --state-max {needed_mib}MiB, or more")))
    }
}
