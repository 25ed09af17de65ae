//! Shares an [`Admission`] between handshakes, connections and the service, and stores it.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_config::{
    state::{FileKind, Loaded, StateDir, StateError},
    wall_clock::since_1970,
};
use opus_core::Malformed;
use opus_member::{Admission, SharedAdmission};
use opus_transport::task::lock;
use tokio::{sync::watch, task::spawn_blocking, time::Instant};

/// Each network has its own files, so that joining another one loses no certificate or guests.
pub const FILE_PREFIX: &str = "member-";
/// The file with the statements.
pub const ROSTER_PREFIX: &str = "roster-";
/// The statements of others are stored at most this often. Members resend what a crash loses.
const ROSTER_INTERVAL: Duration = Duration::from_secs(10);

/// A node's state in a closed network. Clones share it.
#[derive(Clone, Debug)]
pub struct Gatekeeper(Arc<KeptAdmission>);

#[derive(Debug)]
struct KeptAdmission {
    admission: watch::Sender<Admission>,
    dir: StateDir,
    kind: FileKind,
    roster_kind: FileKind,
    /// Its lock orders the writes.
    saved: Arc<tokio::sync::Mutex<SavedRevisions>>,
    /// The error of the last write.
    failure: Mutex<Option<String>>,
}

/// The revisions on disk.
#[derive(Clone, Copy, Debug)]
struct SavedRevisions {
    admission: u64,
    roster: u64,
    roster_at: Instant,
}

impl Gatekeeper {
    /// Restores `admission` from its files. Also returns a warning if one was corrupt.
    ///
    /// Errors: a file is unreadable, or from a newer version.
    pub fn open(
        dir: &StateDir,
        mut admission: Admission,
    ) -> Result<(Self, Option<String>), StateError> {
        let id = admission.network().id();
        let kind = FileKind {
            name: format!("{FILE_PREFIX}{id:016x}").leak(),
            tag: *b"MEMB",
            version: 1,
            bytes_max: Admission::LIMITS.bytes,
        };
        let roster_kind = FileKind {
            name: format!("{ROSTER_PREFIX}{id:016x}").leak(),
            tag: *b"ROST",
            version: 1,
            bytes_max: Admission::ROSTER_LIMITS.bytes,
        };

        let warning = load(dir, &kind, |payload| admission.restore(payload))?;
        let restored = admission.revision();
        let roster_warning = load(dir, &roster_kind, |payload| {
            admission.restore_roster(payload)
        })?;
        let saved = SavedRevisions {
            admission: if warning.is_some() { 0 } else { restored },
            roster: if roster_warning.is_some() {
                0
            } else {
                admission.roster_revision()
            },
            roster_at: Instant::now(),
        };

        let kept = KeptAdmission {
            admission: watch::Sender::new(admission),
            dir: dir.clone(),
            kind,
            roster_kind,
            saved: Arc::new(saved.into()),
            failure: Mutex::default(),
        };
        Ok((Self(Arc::new(kept)), warning.or(roster_warning)))
    }

    /// Locks the state for reading.
    pub fn read(&self) -> watch::Ref<'_, Admission> {
        self.0.admission.borrow()
    }

    /// Changes the state in memory. The event loop stores it within a second.
    pub fn change<T>(&self, change: impl FnOnce(&mut Admission) -> T) -> T {
        let watched = |admission: &Admission| {
            (
                admission.membership(),
                admission.is_renewing(),
                admission.expelled().len(),
            )
        };

        let mut result = None;
        self.0.admission.send_if_modified(|admission| {
            let before = watched(admission);
            result = Some(change(admission));
            before != watched(admission)
        });
        result.expect("the closure has run")
    }

    /// Waits for a `condition` on this node's membership or renewal, or on the expelled nodes.
    pub async fn until(&self, condition: impl FnMut(&Admission) -> bool) {
        drop(self.0.admission.subscribe().wait_for(condition).await);
    }

    /// Returns once all changes so far are on disk.
    pub async fn flush(&self) -> io::Result<()> {
        self.store(true).await
    }

    /// Like [`Self::flush`], but may leave out the statements, which the guests determine.
    pub(crate) async fn flush_guests(&self) -> io::Result<()> {
        self.store(false).await
    }

    /// Starts to store any changes, unless a write is in progress.
    pub(crate) fn flush_later(&self) {
        let Ok(saved) = self.0.saved.try_lock().map(|saved| *saved) else {
            return;
        };

        let is_roster_due = saved.roster != self.read().roster_revision()
            && saved.roster_at.elapsed() >= ROSTER_INTERVAL;
        if is_roster_due || saved.admission != self.read().revision() {
            let this = self.clone();
            opus_transport::task::spawn(async move { drop(this.store(is_roster_due).await) });
        }
    }

    /// Returns the error of the last write.
    pub fn failure(&self) -> Option<String> {
        lock(&self.0.failure).clone()
    }

    async fn store(&self, with_roster: bool) -> io::Result<()> {
        // The thread owns the lock, because the caller may be dropped during the write.
        let mut saved = Arc::clone(&self.0.saved).lock_owned().await;
        let (payload, roster) = {
            let admission = self.read();
            let (revision, roster_revision) = (admission.revision(), admission.roster_revision());
            let is_roster_due = with_roster && roster_revision != saved.roster;
            (
                (revision != saved.admission).then(|| (revision, admission.encode())),
                is_roster_due.then(|| (roster_revision, admission.encode_roster())),
            )
        };
        if payload.is_none() && roster.is_none() {
            return Ok(());
        }
        if roster.is_some() {
            saved.roster_at = Instant::now();
        }

        let kept = Arc::clone(&self.0);
        let write = spawn_blocking(move || {
            let mut write = || {
                if let Some((revision, payload)) = &payload {
                    kept.dir.save(&kept.kind, payload)?;
                    // An older copy would revive a used or cancelled code if the file is lost.
                    kept.dir.save(&kept.kind, payload)?;
                    saved.admission = *revision;
                }
                if let Some((revision, payload)) = &roster {
                    kept.dir.save(&kept.roster_kind, payload)?;
                    saved.roster = *revision;
                }
                Ok::<_, StateError>(())
            };

            let written = write();
            *lock(&kept.failure) = written.as_ref().err().map(ToString::to_string);
            written
        });
        write.await?.map_err(io::Error::other)
    }
}

impl SharedAdmission for Gatekeeper {
    fn with(&self, change: &mut dyn FnMut(&mut Admission, u64)) {
        self.change(|admission| change(admission, since_1970().as_secs()));
    }
}

/// Passes the file's content to `restore`. Returns a warning if it was corrupt.
pub(crate) fn load(
    dir: &StateDir,
    kind: &FileKind,
    restore: impl FnOnce(&[u8]) -> Result<(), Malformed>,
) -> Result<Option<String>, StateError> {
    let unreadable = |why: String| StateError {
        action: "read",
        path: dir.path().join(kind.name),
        error: io::Error::other(why),
    };
    let (payload, aside) = match dir.load(kind)? {
        Loaded::Absent => (None, None),
        Loaded::Good(payload) => (Some(payload), None),
        Loaded::Recovered { payload, aside, .. } => (payload, Some(aside)),
        Loaded::Newer(_) => return Err(unreadable("it needs a newer opus-node".to_owned())),
    };

    if let Some(payload) = payload {
        restore(&payload).map_err(|error| unreadable(error.to_string()))?;
    }
    Ok(aside.map(|path| format!("{} was corrupt; using its copy", path.display())))
}
