//! Keeps two commands from storing their invitations at once. One would start its node with the
//! other's files.

use std::{fs::File, io, path::Path, sync::mpsc, thread, time::Duration};

/// The wait for the other command. It needs the lock only until its node has read the files.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The lock on a configuration directory. The default holds nothing.
#[derive(Debug, Default)]
pub struct InviteLock {
    _dir: Option<File>,
}

impl InviteLock {
    /// Creates and locks `dir`, if the file system allows it. Storing names any other problem.
    ///
    /// Errors: another command keeps the lock.
    pub fn acquire(dir: &Path) -> io::Result<Self> {
        let opened = opus_keys::sys::create_dir(dir, 0o755).and_then(|()| File::open(dir));
        let Ok(file) = opened else {
            return Ok(Self::default());
        };

        // The system's call has no timeout.
        let (sender, locked) = mpsc::sync_channel(1);
        thread::Builder::new().spawn(move || sender.send(file.lock().map(|()| file)))?;
        match locked.recv_timeout(TIMEOUT) {
            Ok(file) => Ok(Self { _dir: file.ok() }),
            Err(_) => Err(io::Error::other(
                "another command is using it; nothing has changed",
            )),
        }
    }
}
