//! Admits one keeper to a machine, and lets `reach off` find it.

use std::{
    fs::{self, File, TryLockError},
    io::Write,
    path::PathBuf,
};

use super::wait::eventually;
use crate::{
    exit::{Exit, Failure},
    sys,
};

/// A locked file with its holder's process id. It is removed when this is dropped.
#[derive(Debug)]
pub(super) struct KeeperLock {
    path: PathBuf,
    _file: File,
}

impl KeeperLock {
    /// `None`: another keeper runs.
    pub(super) fn acquire() -> Result<Option<Self>, Failure> {
        Self::at(path())
    }

    /// Network namespaces may share `/etc/hosts`. Any user could hold a lock on that file itself.
    pub(super) fn for_hosts() -> Result<Option<Self>, Failure> {
        Self::at("/run/opus-hosts.lock".into())
    }

    /// Repeats `acquire` until it succeeds. Errors: that takes too long.
    pub(super) async fn wait(
        acquire: fn() -> Result<Option<Self>, Failure>,
    ) -> Result<Self, Failure> {
        let mut lock = None;
        let is_free = async || {
            lock = acquire().transpose();
            lock.is_some()
        };
        eventually(is_free).await;
        lock.unwrap_or_else(|| {
            Err(Failure::new(
                Exit::TimedOut,
                "another `reach on` still runs",
            ))
        })
    }

    fn at(path: PathBuf) -> Result<Option<Self>, Failure> {
        let acquire = || loop {
            let mut file = sys::open_private(&path)?;
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => return Ok(None),
                locked => locked?,
            }
            // Its last holder may have removed it meanwhile.
            if sys::is_named(&file) {
                file.set_len(0)?;
                write!(file, "{}", std::process::id())?;
                return Ok(Some(file));
            }
        };

        let file = acquire().map_err(Failure::cannot("lock", &path))?;
        Ok(file.map(|file| Self { path, _file: file }))
    }

    /// Asks the holder to end, if there is one.
    pub(super) fn stop_holder() {
        let is_held = |file: File| matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        if File::open(path()).is_ok_and(is_held)
            && let Some(pid) = fs::read_to_string(path())
                .ok()
                .and_then(|it| it.parse().ok())
        {
            sys::terminate(pid);
        }
    }
}

impl Drop for KeeperLock {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.path));
    }
}

/// Each network namespace has its own device, even if it shares `/run`.
fn path() -> PathBuf {
    format!("/run/opus-reach-{}.lock", sys::network_namespace()).into()
}
