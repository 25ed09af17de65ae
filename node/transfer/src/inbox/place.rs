//! The end of a transfer: syncs the stage, and gives each entry its name.

use std::{fs::File, io, path::Path};

use cap_fs_ext::DirExt;
use cap_std::fs::Dir;
use opus_fetch::tree::EntryKind;

use super::{EntryPlace, Inbox, PLACING};
use crate::{
    error::{TransferError, cannot},
    sys,
};

/// Entries that are synced one by one, at some milliseconds each. More take one sync of the whole
/// file system, which also waits for the writes of other programs.
const SINGLE_SYNCS_MAX: usize = 32;
/// The name of a new link in the stage.
const NEW_LINK: &str = "link";

/// Writes that must reach the disk.
#[derive(Debug)]
pub(crate) enum PendingSync {
    Files(Vec<File>),
    FileSystem(File),
}

impl PendingSync {
    /// Blocks until they have.
    pub(crate) fn wait(self) -> io::Result<()> {
        match self {
            Self::Files(files) => files.iter().try_for_each(File::sync_all),
            Self::FileSystem(file) => sys::sync_file_system(&file),
        }
    }
}

impl Inbox {
    /// Completes the staged files, once all pieces are stored. It can still serve them.
    pub(crate) fn seal(&mut self) -> Result<PendingSync, TransferError> {
        let mut staged = Vec::new();
        for entry in 0..self.places.len() {
            let listed = &self.manifest.entries()[entry];
            let (stamp, name) = (listed.stamp, self.staged_name(entry));
            if !matches!(listed.kind, EntryKind::File(_)) || self.places[entry] == EntryPlace::Kept
            {
                continue;
            }

            let mut complete = || {
                if self.places[entry] == EntryPlace::Nowhere {
                    self.staged(entry)?;
                }
                sys::set_time(&self.stage, Path::new(&name), stamp)
            };
            complete().map_err(|error| self.error_at("write", entry, error))?;
            staged.push(entry);
        }

        self.pending_sync(staged.len(), |at| {
            self.stage.open(self.staged_name(staged[at]))
        })
    }

    /// Moves all entries to their names, and syncs these.
    pub(crate) fn place(&mut self) -> Result<(), TransferError> {
        self.open = None;
        let entries = self.manifest.entries();
        for top in (0..entries.len()).filter(|&entry| entries[entry].parent.is_none()) {
            self.require_free(&self.dir, top)?;
        }
        // All at once, since a change of one hard link would look like one of the others.
        for theirs in (0..entries.len()).filter_map(|entry| self.kept_as(entry)) {
            self.target.earlier.check(theirs)?;
        }
        let marked = self.stage.write(PLACING, self.target.digest.0);
        marked.map_err(cannot("write into", &self.target.path))?;

        let mut open: Option<(Option<usize>, Dir)> = None;
        for (entry, listed) in entries.iter().enumerate() {
            let folder = match open.take() {
                Some((parent, folder)) if parent == listed.parent => Ok(folder),
                Some(_) | None => self.open_folder(listed.parent),
            };
            let folder = folder.map_err(|error| self.error_at("write", entry, error))?;
            self.place_entry(&folder, entry)?;
            open = Some((listed.parent, folder));
        }

        // A new entry changes the time of its folder.
        let is_folder = |&entry: &usize| entries[entry].kind == EntryKind::Folder;
        let folders: Vec<usize> = (0..entries.len()).filter(is_folder).collect();
        for &entry in &folders {
            let parent = self.open_folder(entries[entry].parent);
            let timed = parent.and_then(|parent| self.set_time(&parent, entry));
            timed.map_err(|error| self.error_at("set the time of", entry, error))?;
        }

        let open_at = |at: usize| self.open_folder(folders.get(at).copied())?.open(".");
        let synced = self.pending_sync(folders.len() + 1, open_at)?.wait();
        synced.map_err(cannot("sync", &self.target.path))
    }

    fn place_entry(&self, folder: &Dir, entry: usize) -> Result<(), TransferError> {
        let listed = &self.manifest.entries()[entry];
        let name = sys::path_of(&listed.name);
        self.require_free(folder, entry)?;

        let rename = |staged: &str| {
            if self.may_replace(entry) {
                self.stage.rename(staged, folder, name)
            } else {
                sys::rename_new(&self.stage, staged, folder, name)
            }
        };
        let placed = match (&listed.kind, self.kept_as(entry)) {
            (_, Some(theirs)) => {
                let old = self.target.earlier.manifest().entries()[theirs].stamp;
                if (old.seconds, old.nanos) == (listed.stamp.seconds, listed.stamp.nanos) {
                    return Ok(());
                }
                self.set_time(folder, entry)
            }
            (EntryKind::Folder, None) => sys::create_folder(folder, name, listed.stamp.mode),
            (EntryKind::File(_), None) => rename(&self.staged_name(entry)),
            (EntryKind::Link(text), None) => {
                drop(self.stage.remove_file(NEW_LINK));
                (self.stage.symlink_contents(sys::path_of(text), NEW_LINK))
                    .and_then(|()| sys::set_time(&self.stage, Path::new(NEW_LINK), listed.stamp))
                    .and_then(|()| rename(NEW_LINK))
            }
        };
        placed.map_err(|error| self.error_at("write", entry, error))
    }

    /// Errors: the entry would replace something that this transfer may not. That includes its own
    /// entries, where a file system takes two names for one.
    fn require_free(&self, folder: &Dir, entry: usize) -> Result<(), TransferError> {
        let name = sys::path_of(&self.manifest.entries()[entry].name);
        let is_ours = self.places[entry] == EntryPlace::Kept || self.may_replace(entry);
        if !is_ours && folder.symlink_metadata(name).is_ok() {
            return Err(TransferError::Exists(self.final_path(entry)));
        }
        Ok(())
    }

    fn may_replace(&self, entry: usize) -> bool {
        self.target.is_update && self.counterparts[entry].is_some()
    }

    /// An entry that stays may be a colleague's, whose time only its owner can set.
    fn set_time(&self, folder: &Dir, entry: usize) -> io::Result<()> {
        let listed = &self.manifest.entries()[entry];
        match sys::set_time(folder, sys::path_of(&listed.name), listed.stamp) {
            Err(error)
                if error.kind() == io::ErrorKind::PermissionDenied
                    && self.kept_as(entry).is_some() =>
            {
                Ok(())
            }
            timed => timed,
        }
    }

    /// Opens a folder of the transfer, or else the target.
    fn open_folder(&self, entry: Option<usize>) -> io::Result<Dir> {
        match entry {
            Some(entry) => (self.dir).open_dir_nofollow(sys::path_of(&self.manifest.path(entry))),
            None => self.dir.try_clone(),
        }
    }

    fn pending_sync(
        &self,
        count: usize,
        open_at: impl Fn(usize) -> io::Result<cap_std::fs::File>,
    ) -> Result<PendingSync, TransferError> {
        let pending = if count > SINGLE_SYNCS_MAX {
            // A handle reports the failed writes since it was opened.
            self.lock.try_clone().map(PendingSync::FileSystem)
        } else {
            let files = (0..count).map(|at| Ok(open_at(at)?.into_std()));
            files.collect::<io::Result<_>>().map(PendingSync::Files)
        };
        pending.map_err(cannot("sync", &self.target.path))
    }
}
