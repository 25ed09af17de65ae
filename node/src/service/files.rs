//! The checks of `doctor` for the files and the components of a node.

use std::{path::Path, sync::PoisonError, time::Duration};

use opus_ipc::message::Check;

use super::{
    Inner,
    look::{bad, good},
};

/// What was found of the disk is good for so long.
const DISK_AGE_MAX: Duration = Duration::from_secs(30);
/// A disk that takes longer than this to make an empty file is not well.
const DISK_LIMIT: Duration = Duration::from_secs(1);

impl Inner {
    pub(super) async fn file_checks(&self) -> Vec<Check> {
        let checks = [
            self.disk_check().await,
            self.ledger_check(),
            self.sandbox_check(),
        ];
        checks.into_iter().flatten().collect()
    }

    /// Whether the state can be written. Looked at off the loop, and not more often than needed: a
    /// disk that hangs must not hang `status`.
    async fn disk_check(&self) -> Option<Check> {
        let dir = self.facts.data_dir.clone()?;
        let now = self.handle.clock().now();
        if let Some((at, check)) = self
            .disk
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
            && now - at <= DISK_AGE_MAX
        {
            return Some(check);
        }
        let looking = tokio::task::spawn_blocking(move || disk_check(&dir));
        let check = match tokio::time::timeout(DISK_LIMIT, looking).await {
            Ok(Ok(check)) => check,
            Ok(Err(_)) | Err(_) => bad(
                "disk",
                "the disk of the data directory does not answer".to_owned(),
                "look at the system's log".to_owned(),
            ),
        };
        *self.disk.lock().unwrap_or_else(PoisonError::into_inner) = Some((now, check.clone()));
        Some(check)
    }

    fn ledger_check(&self) -> Option<Check> {
        let trouble = self.facts.ledger.as_ref()?.trouble();
        let check = trouble.map(|why| {
            let cause = format!("{why}: what leases earned waits in memory");
            let fix = "free some space there; it is then written by itself".to_owned();
            bad("ledger", cause, fix)
        });
        Some(check.unwrap_or_else(|| good("ledger")))
    }

    /// Whether components are kept to themselves, where some may run.
    fn sandbox_check(&self) -> Option<Check> {
        let missing = self.facts.runner.as_ref()?.missing()?;
        if missing.is_empty() {
            return Some(good("sandbox"));
        }
        let fix = "run a newer kernel, or approve only programs that you trust as your own";
        Some(bad("sandbox", missing.join("; "), fix.to_owned()))
    }
}

fn disk_check(data_dir: &Path) -> Check {
    match tempfile::tempfile_in(data_dir) {
        Ok(_) => good("disk"),
        Err(error) => bad(
            "disk",
            format!("cannot write to {}: {error}", data_dir.display()),
            "free some space there, or give --data-dir another folder".to_owned(),
        ),
    }
}
