//! `backup` and `restore`.

use std::path::{Path, PathBuf};

use opus_api::page::words::{Unit, count, span};
use opus_config::{BaseDirectories, identity, keys, layers::Values, wall_clock::since_1970};
use opus_content::SecretKind;
use opus_daemon::backup::{BackupError, RestoreMode, VerifiedBackup, pack};
use opus_ipc::message::{ConfigView, NodeConfig, network::NetworkUpdate};
use serde_json::json;

use super::{
    args::{Global, NodeArgs},
    connect::{connect_any_version, names_node},
    executor::blocking,
    exit::{Exit, Failure},
    output::{Output, note, warn},
    places::{has_identity, header_of, places_for, view_of},
    secret_output::SecretOutput,
    service::{self, ServiceChoice},
    sources::sources,
    state::{export_copies, report_restored},
    sys::stdio::RawInput,
};

/// Options of `backup`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct BackupArgs {
    /// The file to write, or - for standard output. It contains secret keys, and this node's stores
    file: PathBuf,
}

/// Options of `restore`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct RestoreArgs {
    /// A file from `opus-node backup`; - reads standard input
    file: PathBuf,
    /// Set another node's identity and keys aside, instead of refusing
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    service: ServiceChoice,
}

/// Writes the running node, or else the one that would start, into one file.
pub(super) fn backup(
    global: &Global,
    args: &BackupArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let settings = settings_of_node(global)?;
    let mut header = header_of(&settings, &BaseDirectories::of_process())?;
    let mut to = SecretOutput::open(&args.file, SecretKind::Backup)?;
    let is_stdout = to.is_stdout();
    let (exports, failures) = export_copies(global, &mut header);
    if !failures.is_empty() {
        let lack = format!("cannot save a store: {}", failures.join("; "));
        to.keep_earlier(&args.file, &lack)?;
    }
    let summary = pack(&header, &exports, &mut to, &args.file).map_err(Failure::of_backup)?;
    to.finish().map_err(Failure::cannot("write", &args.file))?;

    let has_network_key = summary.keys.iter().any(|name| name == "network.key");
    if settings.text(keys::NETWORK_KEY.name).is_some() && !has_network_key {
        note("the network's key is not at this machine's default place, so the backup lacks it");
    }
    if summary.keys.iter().any(|name| name == "owner.key") {
        note("the backup has only the stores that this node hosts; `state export` saves others");
    }
    if !failures.is_empty() {
        let failures = failures.join("; ");
        let message =
            format!("the backup is written, but lacks all or part of a store: {failures}");
        return Err(Failure::failed(message).help("opus-node state export NAME --out FILE"));
    }
    note("the backup is secret, and not encrypted; keep it away from this machine");

    let document = json!({
        "file": args.file, "peer_id": header.peer, "network": header.network,
        "files": summary.files, "bytes": summary.bytes, "keys": summary.keys,
        "stores": header.stores.iter().map(|store| &store.app).collect::<Vec<_>>(),
    });
    let keys = [&[identity::FILE.to_owned()][..], &summary.keys].concat();
    let text = format!(
        "saved {}, {}, of the node {}\nkeys: {}",
        count(summary.files, "file"),
        Unit::Bytes.about(summary.bytes),
        header.peer,
        keys.join(", ")
    );
    if is_stdout {
        note(&text);
        return Ok(Exit::Done);
    }
    output.done(&document, |to| writeln!(to, "{text}"))
}

/// Puts a backup where this user's node, or the service, finds it.
pub(super) fn restore(
    global: &Global,
    args: &RestoreArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let refused = |error: BackupError| {
        let mut failure = Failure::of_backup(error);
        failure.message = format!(
            "cannot restore {}: {}",
            args.file.display(),
            failure.message
        );
        failure
    };
    let backup = open(&args.file).map_err(refused)?;
    let header = &backup.header;

    let installer = args.service.installer(global, "restore FILE")?;
    let places = match &installer {
        Some(installer) => installer.places(&header.network)?,
        None => places_for(
            sources(global, &NodeArgs::default(), Values::new())?,
            &header.network,
        )?,
    };
    let mode = if args.force {
        RestoreMode::Forced
    } else {
        RestoreMode::Careful
    };
    let replaced = backup.restore(&places, mode).map_err(refused)?;
    let stores = backup.restore_stores(&places).map_err(refused)?;

    for path in &replaced {
        note(&format!("what was there before is now {}", path.display()));
    }
    for (old, new) in backup.external(&places) {
        note(&format!(
            "what {} held is now in {}",
            old.display(),
            new.display()
        ));
    }
    for store in &stores {
        report_restored(store, &header.peer);
    }
    let age = span(since_1970().as_secs().saturating_sub(header.created_s));
    note(&format!(
        "the backup is {age} old; the original must not run again"
    ));

    if let Some(installer) = installer {
        installer.take_over(&places)?;
        installer.report(&installer.start(None)?)?;
    } else {
        note("start the node with `opus-node run`");
    }

    let document = json!({
        "peer_id": header.peer, "network": header.network, "created": header.created_s,
        "data_dir": places.data_dir, "replaced": replaced,
    });
    output.done(&document, |to| {
        writeln!(
            to,
            "restored the node {} to {}",
            header.peer,
            places.data_dir.display()
        )
    })
}

fn open(file: &Path) -> Result<VerifiedBackup, BackupError> {
    if file == Path::new("-") {
        return VerifiedBackup::spool(RawInput, file);
    }
    VerifiedBackup::open(file)
}

/// The settings of the running node, or else of the next start.
pub(super) fn settings_of_node(global: &Global) -> Result<ConfigView, Failure> {
    let running = blocking(async {
        // An operator wants a backup before restarting the node of an upgrade.
        let client = connect_any_version(global).await?;
        let settings = client.call(&NodeConfig {}).await?;
        if settings.text(keys::NETWORK_KEY.name).is_some() {
            // An empty update stores all that the node has learnt.
            if let Err(error) = client.update_network(&NetworkUpdate::default()).await {
                warn(&format!(
                    "the latest changes of the membership are not stored: {error}"
                ));
            }
        }
        Ok(settings)
    });
    match running {
        Err(failure) if failure.exit == Exit::NoNode => {}
        running => return running,
    }

    let own = view_of(&sources(global, &NodeArgs::default(), Values::new())?)?;
    if names_node(global) || has_identity(&own) {
        return Ok(own);
    }
    let service = view_of(&service::system_sources())?;
    Ok(if has_identity(&service) { service } else { own })
}

impl Failure {
    pub(super) fn of_backup(error: BackupError) -> Self {
        let failure = Self::failed(error.to_string());
        match error {
            BackupError::OtherKey(_) => failure
                .help("restore it under another user, or add --force, which sets that key aside"),
            BackupError::OtherNetwork(_) => failure
                .help("restore it under another user, or add --force, which sets that file aside"),
            BackupError::Running(_) => {
                failure.help("stop it with opus-node drain, then repeat this command")
            }
            BackupError::Disk { error, .. }
                if error.kind() == std::io::ErrorKind::PermissionDenied =>
            {
                Self::new(Exit::Denied, failure.message)
            }
            BackupError::Foreign
            | BackupError::Damaged
            | BackupError::Newer
            | BackupError::Disk { .. } => failure,
        }
    }
}
