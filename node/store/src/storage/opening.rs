//! Opens the files of a copy: verifies them, repeats the journal, and migrates format 1.

use std::{
    io,
    sync::{Arc, Mutex, RwLock},
};

use redb::{Database, ReadableDatabase};
use tokio::sync::Notify;

use super::{
    Batches, Disk, FORMAT, IDENTITY_ROW, INCOMING, Identity, Journal, JournalStart, LOCAL, LOG,
    LogTail, ROWS, RecentRows, Scans, Summary,
    apply::{apply_own_commits, digest_of, replay},
    backend, damaged, get, io_error, is_damage,
    journal::JournalContent,
    newer_release,
};
use crate::{
    environment::{Environment, StoreFile, lock},
    key::{RowRange, SUMMARY_ROW},
    raft::CopyId,
    trust::Doubt,
};

/// The system's cache holds the rest of the database.
const CACHE_BYTES: usize = 16 << 20;

/// Why a file is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Serve,
    /// The file stays as it is.
    Export,
    /// The same without verifying it, for what is left of a damaged one.
    Salvage,
}

impl Disk {
    /// Verifies all of `file`, or begins an empty one. Blocks. Errors: see [`is_damage`].
    pub(crate) fn open(env: Arc<dyn Environment>, file: StoreFile) -> io::Result<Arc<Self>> {
        Self::open_as(env.random(), Some(env), file, Purpose::Serve)
    }

    pub(crate) fn open_as(
        new_id: CopyId,
        env: Option<Arc<dyn Environment>>,
        file: StoreFile,
        purpose: Purpose,
    ) -> io::Result<Arc<Self>> {
        let backend = |file| match purpose {
            Purpose::Serve => Ok(backend::Boxed::new(file)),
            Purpose::Export | Purpose::Salvage => {
                backend::Boxed::unchanging(file).map_err(io_error)
            }
        };
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(purpose != Purpose::Salvage)
            .create_with_backend(backend(file.backend)?)
            .map_err(io_error)?;

        let identity = identity_in(&database)?.unwrap_or(Identity {
            format: 0,
            id: new_id,
            birth: file.birth,
            syncs: 0,
            is_odd: false,
            doubt: None,
        });
        let start = JournalStart {
            copy: identity.id,
            number: identity.syncs,
            is_odd: identity.is_odd,
        };
        let is_current = identity.format == FORMAT;
        let (journal, content) =
            Journal::open(Box::new(backend(file.journal)?), start, !is_current)?;

        let is_copied = !file.is_moved && file.birth.is_some() && identity.birth != file.birth;
        let doubt = is_copied.then(|| Doubt::after_copying(identity.doubt));
        let mut disk = Self {
            env,
            database: RwLock::new(Some(database)),
            id: identity.id.into(),
            birth: file.birth,
            journal,
            log: Mutex::new(LogTail::unread()),
            rows: RwLock::default(),
            unfinished: Mutex::default(),
            checkpoint_begun: Notify::new(),
            scans: Scans::default(),
            appends: Batches::default(),
            reads: Batches::default(),
            is_partial: content.is_damaged,
            doubt: Mutex::new(doubt.or(identity.doubt)),
            failure: Mutex::default(),
        };
        disk.load(content, purpose)?;

        if purpose == Purpose::Serve {
            if !is_current {
                disk.add_digest()?;
            }
            if !is_current || is_copied || file.is_moved {
                disk.settle()?;
            }
            disk.finish_checkpoint()?;
        }
        Ok(Arc::new(disk))
    }

    fn load(&mut self, content: JournalContent, purpose: Purpose) -> io::Result<()> {
        if content.is_damaged && purpose != Purpose::Salvage {
            return Err(damaged("its journal lacks writes"));
        }
        self.change(|writing| {
            for table in [ROWS, LOG, LOCAL] {
                writing.open_table(table).map_err(io_error)?;
            }
            if purpose == Purpose::Serve {
                writing.delete_table(INCOMING).map_err(io_error)?;
            }
            Ok(())
        })?;

        let reading = self.begin_read()?;
        let rows = reading.open_table(ROWS).map_err(io_error)?;
        let summary: Option<Summary> = get(&rows, &[SUMMARY_ROW])?;
        *self.rows_mut() = RecentRows::new(summary.unwrap_or_default());
        if purpose == Purpose::Serve {
            *lock(&self.log) = LogTail::open(&reading)?;
        }

        let replayed = replay(self, content.records).and_then(|()| {
            content.later.map_or(Ok(()), |(start, records)| {
                self.resume_checkpoint(start);
                replay(self, records)
            })
        });
        let replayed = replayed.and_then(|()| match purpose {
            Purpose::Serve => Ok(()),
            Purpose::Export | Purpose::Salvage => apply_own_commits(self),
        });
        if self.doubt().is_some() {
            lock(&self.log).withdraw_lead();
        }
        match replayed {
            // A write reads all its values before it changes one.
            Err(error) if purpose == Purpose::Salvage && is_damage(&error) => {
                self.rows_mut().is_torn = false;
                self.is_partial = true;
                Ok(())
            }
            replayed => replayed,
        }
    }

    fn add_digest(&self) -> io::Result<()> {
        let stored = self.begin_read()?.open_table(ROWS).map_err(io_error)?;
        let (mut rows, mut digest) = (self.rows_mut(), 0_u64);
        rows.visit(&stored, None, &RowRange::entries(), |row, sealed| {
            digest = digest.wrapping_add(digest_of(row, Some(sealed)));
            true
        })?;
        rows.summary.digest = digest;
        Ok(())
    }
}

fn identity_in(database: &Database) -> io::Result<Option<Identity>> {
    let reading = database.begin_read().map_err(io_error)?;
    let stored: Option<Identity> = match reading.open_table(LOCAL) {
        Err(redb::TableError::TableDoesNotExist(_)) => None,
        local => get(&local.map_err(io_error)?, IDENTITY_ROW)?,
    };
    if stored.as_ref().is_some_and(|stored| stored.format > FORMAT) {
        return Err(newer_release());
    }
    Ok(stored)
}
