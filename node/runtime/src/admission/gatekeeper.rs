//! Shares an [`Admission`] between handshakes, connections and the service, and stores it.

use std::{
    io,
    sync::{Arc, Mutex},
};

use opus_config::state::{FileKind, Loaded, StateDir, StateError};
use opus_member::Admission;
use opus_transport::task::lock;
use tokio::{sync::watch, task::spawn_blocking};

/// Each network has its own file, so that joining another one loses no certificate or guests.
pub const FILE_PREFIX: &str = "member-";

/// A node's state in a closed network. Clones share it.
#[derive(Clone, Debug)]
pub struct Gatekeeper(Arc<KeptAdmission>);

#[derive(Debug)]
struct KeptAdmission {
    admission: watch::Sender<Admission>,
    dir: StateDir,
    kind: FileKind,
    /// The revision on disk. Its lock orders the writes.
    saved: Arc<tokio::sync::Mutex<u64>>,
    /// The error of the last write.
    failure: Mutex<Option<String>>,
}

impl Gatekeeper {
    /// Restores `admission` from its file. Also returns a warning if that was corrupt.
    ///
    /// Errors: the file is unreadable, or from a newer version.
    pub fn open(
        dir: &StateDir,
        mut admission: Admission,
    ) -> Result<(Self, Option<String>), StateError> {
        let kind = FileKind {
            name: format!("{FILE_PREFIX}{:016x}", admission.network().id()).leak(),
            tag: *b"MEMB",
            version: 1,
            bytes_max: Admission::LIMITS.bytes,
        };
        let unreadable = |why: String| StateError {
            action: "read",
            path: dir.path().join(kind.name),
            error: io::Error::other(why),
        };
        let (payload, aside) = match dir.load(&kind)? {
            Loaded::Absent => (None, None),
            Loaded::Good(payload) => (Some(payload), None),
            Loaded::Recovered { payload, aside, .. } => (payload, Some(aside)),
            Loaded::Newer(_) => return Err(unreadable("it needs a newer opus-node".to_owned())),
        };
        if let Some(payload) = payload {
            admission
                .restore(&payload)
                .map_err(|it| unreadable(it.to_string()))?;
        }
        let saved = if aside.is_some() {
            0
        } else {
            admission.revision()
        };
        let warning = aside.map(|it| format!("{} was corrupt; using its copy", it.display()));
        let kept = KeptAdmission {
            admission: watch::Sender::new(admission),
            dir: dir.clone(),
            kind,
            saved: Arc::new(saved.into()),
            failure: Mutex::default(),
        };
        Ok((Self(Arc::new(kept)), warning))
    }

    /// Locks the state for reading.
    pub fn read(&self) -> watch::Ref<'_, Admission> {
        self.0.admission.borrow()
    }

    /// Changes the state in memory. The event loop stores it within a second.
    pub fn change<T>(&self, change: impl FnOnce(&mut Admission) -> T) -> T {
        let mut result = None;
        self.0.admission.send_if_modified(|it| {
            let before = (it.membership(), it.expelled().len());
            result = Some(change(it));
            before != (it.membership(), it.expelled().len())
        });
        result.expect("the closure has run")
    }

    /// Waits for a `condition` on this node's membership, or on the expelled nodes.
    pub async fn until(&self, condition: impl FnMut(&Admission) -> bool) {
        drop(self.0.admission.subscribe().wait_for(condition).await);
    }

    /// Returns once all changes so far are on disk.
    pub async fn flush(&self) -> io::Result<()> {
        // The thread owns the lock, because the caller may be dropped during the write.
        let mut saved = Arc::clone(&self.0.saved).lock_owned().await;
        let revision = self.read().revision();
        if revision == *saved {
            return Ok(());
        }
        let payload = self.read().encode();
        let kept = Arc::clone(&self.0);
        let write = spawn_blocking(move || {
            let written = kept.dir.save(&kept.kind, &payload);
            // An older copy would revive a used or cancelled code if the file is lost.
            let written = written.and_then(|()| kept.dir.save(&kept.kind, &payload));
            *lock(&kept.failure) = written.as_ref().err().map(ToString::to_string);
            written.map(|()| *saved = revision)
        });
        write.await?.map_err(io::Error::other)
    }

    /// Starts to store any changes, unless a write is in progress.
    pub(crate) fn flush_later(&self) {
        let saved = self.0.saved.try_lock();
        if saved.is_ok_and(|saved| *saved != self.read().revision()) {
            let this = self.clone();
            opus_transport::task::spawn(async move { drop(this.flush().await) });
        }
    }

    /// Returns the error of the last write.
    pub(crate) fn failure(&self) -> Option<String> {
        lock(&self.0.failure).clone()
    }
}
