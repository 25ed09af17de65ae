//! Admits one keeper to a machine, and lets `reach off` find it.

use std::{
    fs::{self, File, TryLockError},
    io::Write,
    path::PathBuf,
};

use crate::{exit::Failure, sys};

/// A locked file with its holder's process id. It is removed when this is dropped.
#[derive(Debug)]
pub(super) struct KeeperLock {
    path: PathBuf,
    _file: File,
}

impl KeeperLock {
    /// `None`: another process holds it.
    pub(super) fn acquire() -> Result<Option<Self>, Failure> {
        let path = path();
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
