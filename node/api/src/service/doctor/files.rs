//! The checks of `doctor` for the files, the service and the components of a node.

use std::{
    io,
    path::Path,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use opus_config::{
    identity::{self, Identity, IdentityError},
    state::{self, StateDir},
};
use opus_core::{NodeId, Time};
use opus_ipc::message::Check;
use tokio::{task::spawn_blocking, time::timeout};

use crate::service::{
    checks::{bad, good},
    ctx::ServiceCtx,
};

/// Time for which the result of a probe is reused.
const PROBE_AGE_MAX: Duration = Duration::from_millis(500);
/// Longest wait for the disk. A slow disk must not delay `status` further.
const DISK_WAIT: Duration = Duration::from_secs(1);
/// A probe that has not ended after this time means that the disk hangs.
const PROBE_TIME_MAX: Duration = Duration::from_secs(10);

/// The start time of the last probe of the data directory, and the last result.
#[derive(Debug, Default)]
pub(in crate::service) struct DiskProbe(Mutex<Option<(Time, Check)>>);

pub(super) async fn all(ctx: &ServiceCtx, disk: &DiskProbe) -> Vec<Check> {
    let checks = [
        disk_check(ctx, disk).await,
        identity_check(ctx, disk).await,
        specs_check(ctx),
        permits_check(ctx),
        ledger_check(ctx),
        sandbox_check(ctx),
        service_check(ctx),
    ];
    checks.into_iter().flatten().collect()
}

/// Whether the data directory accepts data, and is within its limit.
async fn disk_check(ctx: &ServiceCtx, disk: &DiskProbe) -> Option<Check> {
    let dir = ctx.process.state.clone()?;
    let now = ctx.handle.clock().now();
    let cache = || disk.0.lock().unwrap_or_else(PoisonError::into_inner);
    let last = {
        let mut cache = cache();
        let last = match cache.clone() {
            Some((at, _)) if dir.is_probing() && now - at > PROBE_TIME_MAX => {
                let cause = format!("the disk of {} does not respond", dir.path().display());
                return Some(bad("disk", cause, "journalctl --dmesg".to_owned()));
            }
            Some((at, last)) if dir.is_probing() || now - at <= PROBE_AGE_MAX => {
                return Some(last);
            }
            Some((_, last)) => last,
            None => good("disk"),
        };
        *cache = Some((now, last.clone()));
        last
    };
    let Ok(Ok(check)) = timeout(DISK_WAIT, spawn_blocking(move || probe_disk(&dir))).await else {
        return Some(last);
    };
    *cache() = Some((now, check.clone()));
    Some(check)
}

/// Whether the next start finds this node's key.
async fn identity_check(ctx: &ServiceCtx, disk: &DiskProbe) -> Option<Check> {
    let dir = ctx.process.state.as_ref()?;
    let hangs = {
        let cache = disk.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = ctx.handle.clock().now();
        cache
            .as_ref()
            .is_some_and(|(at, _)| now - *at > PROBE_TIME_MAX)
    };
    if hangs {
        return None;
    }
    let (path, me) = (dir.path().join(identity::FILE), ctx.handle.me());
    let checking = spawn_blocking(move || verify_key_file(&path, me));
    timeout(DISK_WAIT, checking).await.ok()?.ok()
}

fn specs_check(ctx: &ServiceCtx) -> Option<Check> {
    let trouble = ctx.process.specs.as_ref()?.problem();
    let check = trouble.map(|trouble| bad("specs", trouble.cause, trouble.fix.to_owned()));
    Some(check.unwrap_or_else(|| good("specs")))
}

fn permits_check(ctx: &ServiceCtx) -> Option<Check> {
    let fix = "repair the disk or move the file permits away, restart, and pass the permits again";
    Some(bad("state", ctx.process.permits.failure()?, fix.to_owned()))
}

fn ledger_check(ctx: &ServiceCtx) -> Option<Check> {
    let trouble = ctx.process.ledger.as_ref()?.write_failure();
    let check = trouble.map(|why| {
        let cause = format!("{why}: new records of the ledger wait in memory");
        let fix = "free some disk space; the node then writes them".to_owned();
        bad("ledger", cause, fix)
    });
    Some(check.unwrap_or_else(|| good("ledger")))
}

/// Whether the sandbox is complete, on a node that may run components.
fn sandbox_check(ctx: &ServiceCtx) -> Option<Check> {
    ctx.process.components.as_ref()?.sandbox()
}

fn service_check(ctx: &ServiceCtx) -> Option<Check> {
    let config = ctx.process.settings.as_ref()?.current();
    (ctx.process.service_check)(&config)
}

fn probe_disk(dir: &StateDir) -> Check {
    let path = absolute(dir.path());
    let (used, limit) = (dir.used_bytes(), dir.limit_bytes());
    let (cause, fix) = match dir.probe() {
        Ok(()) if used <= limit => return good("disk"),
        Ok(()) => (
            format!("{path} holds {used} bytes, more than limits.disk ({limit} bytes)"),
            "remove other programs' files from it, or: opus-node limit --disk SIZE".to_owned(),
        ),
        Err(_) if opus_keys::sys::free_inodes(dir.path()) == Some(0) => (
            format!("the disk of {path} has no free inodes"),
            "delete some files on that disk; df -i shows their number".to_owned(),
        ),
        Err(error) if state::is_full(&error) => (
            format!("the disk of {path} is full"),
            "free some space on that disk".to_owned(),
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => (
            format!("the data directory {path} was deleted"),
            "restore it from a backup, or restart the node with a new identity".to_owned(),
        ),
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => (
            format!("the disk of {path} is read-only"),
            "check the disk for errors (journalctl --dmesg), and mount it for writing".to_owned(),
        ),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => (
            format!("the node has no permission to write to {path}"),
            format!("make the node's user its owner, and: chmod 700 {path}"),
        ),
        Err(error) => (
            format!("cannot write to {path}: {error}"),
            "journalctl --dmesg".to_owned(),
        ),
    };
    bad("disk", cause, fix)
}

fn verify_key_file(file: &Path, me: NodeId) -> Check {
    let path = absolute(file);
    let restore = || format!("restore {path} from a backup, or accept a new identity");
    let (cause, fix) = match Identity::load(file) {
        Ok(found) if found.node() == me => return good("identity"),
        Ok(found) => (
            format!(
                "the key file {path} was replaced: the next start uses the identity {}",
                found.peer()
            ),
            "restore the old file, or restart the node".to_owned(),
        ),
        Err(IdentityError::Permissions { mode, .. }) => (
            format!(
                "other users can access the key file {path} (mode {mode:o}): the next start fails"
            ),
            format!("chmod 600 {path}"),
        ),
        Err(IdentityError::File { error, .. }) if error.kind() == io::ErrorKind::NotFound => (
            format!("the key file {path} is gone: the next start creates a new identity"),
            restore(),
        ),
        Err(IdentityError::File { error, .. }) => (
            format!("cannot read the key file {path}: {error}"),
            format!("make the node's user its owner, and: chmod 600 {path}"),
        ),
        Err(error) => (error.to_string(), restore()),
    };
    bad("identity", cause, fix)
}

/// A path that is also valid in the client's working directory.
fn absolute(path: &Path) -> String {
    let absolute = std::path::absolute(path);
    absolute.as_deref().unwrap_or(path).display().to_string()
}
