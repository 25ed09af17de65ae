//! A receiver's disk: the stage that collects the pieces, and the earlier copy that spares some.
//!
//! The stage is flat, and names each file by a digest of its path. A name from the manifest
//! reaches the file system only in `place.rs`, through a handle of the target.

mod place;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use cap_fs_ext::DirExt;
use cap_std::{ambient_authority, fs::Dir};
use opus_fetch::{
    Digest,
    manifest::Piece,
    offer::Offer,
    tree::{EntryKind, Extent, TreeManifest},
};

pub(crate) use self::place::PendingSync;
use crate::{
    error::{TransferError, cannot},
    local_tree::LocalTree,
    sys::{self, FileExt},
};

/// The start of a stage's name.
const STAGE_PREFIX: &str = ".opus-part-";
/// The file of a stage that its `receive` locks.
const LOCK: &str = "lock";
/// The file with the digest of the manifest whose entries may have their names already.
const PLACING: &str = "placing";
/// The owner's permission to execute. A file that differs in it is replaced.
const EXECUTABLE: u16 = 0o100;

/// The target of a transfer, before its manifest has arrived. Nothing is written yet.
#[derive(Debug)]
pub(crate) struct InboxTarget {
    path: PathBuf,
    stage_name: String,
    /// See [`Offer::digest`].
    digest: Digest,
    is_update: bool,
    earlier: LocalTree,
}

/// A transfer on its way into its target. All calls block.
#[derive(Debug)]
pub(crate) struct Inbox {
    target: InboxTarget,
    manifest: TreeManifest,
    dir: Dir,
    stage: Dir,
    lock: File,
    /// For each entry, that of the earlier copy with the same path.
    counterparts: Vec<Option<usize>>,
    places: Vec<EntryPlace>,
    /// The staged file of the last access.
    open: Option<(usize, File)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntryPlace {
    Nowhere,
    Staged,
    /// The earlier copy has it right.
    Kept,
}

impl InboxTarget {
    /// Checks that the `offer` may arrive in the folder `path`, and hashes its earlier copy.
    pub(crate) fn survey(
        path: PathBuf,
        subject: Digest,
        offer: &Offer,
        is_update: bool,
    ) -> Result<Self, TransferError> {
        let (stage_name, digest) = (format!("{STAGE_PREFIX}{subject:?}"), offer.digest());
        let mark = sys::open_listed(&path.join(&stage_name).join(PLACING));
        let mut marked = Digest([0; 32]);
        let is_marked = mark.and_then(|mark| mark.read_exact_at(&mut marked.0, 0));
        let is_resumed = is_marked.is_ok() && marked == digest;

        let mut inodes = BTreeSet::new();
        for name in &offer.names {
            let top = path.join(sys::path_of(name));
            // A forged stage could pass somebody else's folder off as an unfinished copy.
            if name
                .to_ascii_lowercase()
                .starts_with(STAGE_PREFIX.as_bytes())
            {
                return Err(TransferError::Reserved(top));
            }
            let Ok(found) = fs::symlink_metadata(&top) else {
                continue;
            };
            if !is_update && !is_resumed {
                return Err(TransferError::Exists(top));
            }
            // A file system may take `A` and `a` for one name.
            if sys::sole_inode(&found).is_some_and(|inode| !inodes.insert(inode)) {
                return Err(TransferError::SameName(top));
            }
        }

        Ok(Self {
            earlier: LocalTree::of_receiver(&path, &offer.names)?,
            path,
            stage_name,
            digest,
            is_update,
        })
    }

    /// The target for a file that stays in its stage, in the folder `path`.
    pub(crate) fn temporary(path: PathBuf, subject: Digest) -> Result<Self, TransferError> {
        Self::survey(path, subject, &Offer::default(), false)
    }

    /// Returns each of the `pages` that the manifest of the earlier copy has too.
    pub(crate) fn known_pages(&self, pages: &[Piece]) -> Vec<Option<Bytes>> {
        let known: BTreeMap<_, _> = self.earlier.manifest().pages().iter().cloned().collect();
        pages.iter().map(|page| known.get(page).cloned()).collect()
    }
}

impl Inbox {
    /// Opens the stage, and returns each piece with whether this machine has it already.
    pub(crate) fn open(
        target: InboxTarget,
        manifest: TreeManifest,
    ) -> Result<(Self, Vec<(Piece, bool)>), TransferError> {
        let counterparts = manifest.counterparts(target.earlier.manifest());
        let place_of = |(entry, &theirs)| first_place(&target, &manifest, entry, theirs);
        let places = counterparts.iter().enumerate().map(place_of);
        let places = places.collect::<Result<_, _>>()?;

        let (dir, stage, lock) = open_stage(&target)?;
        let mut inbox = Self {
            target,
            manifest,
            dir,
            stage,
            lock,
            counterparts,
            places,
            open: None,
        };
        match inbox.take_stock() {
            Ok(inventory) => Ok((inbox, inventory)),
            Err(error) => {
                inbox.abandon();
                Err(error)
            }
        }
    }

    pub(crate) fn read_piece(&mut self, number: usize) -> Result<Bytes, TransferError> {
        let size = self.manifest.piece(number).map_or(0, |piece| piece.bytes);
        let mut bytes = vec![0; size];
        for Extent {
            entry,
            offset,
            range,
        } in self.extents(number)
        {
            let to = &mut bytes[range];
            if let Some(theirs) = self.kept_as(entry) {
                self.target.earlier.read(theirs, offset, to)?;
            } else {
                let read = self
                    .staged(entry)
                    .and_then(|file| file.read_exact_at(to, offset));
                read.map_err(|error| self.error_at("read", entry, error))?;
            }
        }
        Ok(bytes.into())
    }

    /// Stores a verified piece.
    pub(crate) fn write_piece(&mut self, number: usize, bytes: &[u8]) -> Result<(), TransferError> {
        for Extent {
            entry,
            offset,
            range,
        } in self.extents(number)
        {
            let part = &bytes[range];
            if self.places[entry] != EntryPlace::Kept && self.equals_earlier(entry, part) {
                self.places[entry] = EntryPlace::Kept;
            }
            if self.places[entry] != EntryPlace::Kept {
                let written = self
                    .staged(entry)
                    .and_then(|file| file.write_all_at(part, offset));
                written.map_err(|error| self.error_at("write", entry, error))?;
            }
        }
        Ok(())
    }

    /// Opens the only file of a whole transfer, which need not get its name.
    pub(crate) fn only_file(&self) -> Result<File, TransferError> {
        let opened = self.stage.open(self.staged_name(0));
        Ok(opened
            .map_err(|error| self.error_at("read", 0, error))?
            .into_std())
    }

    /// Ends a transfer that has failed. The stage stays if it holds anything.
    pub(crate) fn abandon(self) {
        if self.stage.entries().is_ok_and(|names| names.count() <= 1) {
            self.remove_stage();
        }
    }

    /// A stage that stays behind does no harm, and the next transfer of these names removes it.
    pub(crate) fn remove_stage(self) {
        // NFS keeps a file that is open.
        drop((self.open, self.lock));
        drop(self.dir.remove_dir_all(&self.target.stage_name));
    }

    /// Verifies the stage, checks the room for the rest, and copies from the earlier files.
    fn take_stock(&mut self) -> Result<Vec<(Piece, bool)>, TransferError> {
        let found = self.find_staged();
        found.map_err(cannot(
            "read",
            &self.target.path.join(&self.target.stage_name),
        ))?;

        let mut inventory: Vec<_> = self.manifest.pieces().map(|piece| (piece, false)).collect();
        for (number, (piece, is_here)) in inventory.iter_mut().enumerate() {
            let extents = self.manifest.extents(number);
            let places: Vec<_> = extents.map(|extent| self.places[extent.entry]).collect();
            *is_here = places.iter().all(|&place| place == EntryPlace::Kept)
                || (!places.contains(&EntryPlace::Nowhere)
                    && self
                        .read_piece(number)
                        .is_ok_and(|bytes| Piece::of(&bytes) == *piece));
        }
        self.check_room(&inventory)?;

        // This also finds the pieces of a file that has moved.
        let earlier: BTreeMap<_, _> = self.target.earlier.manifest().pieces().zip(0..).collect();
        for (number, (piece, is_here)) in inventory.iter_mut().enumerate() {
            if !*is_here
                && let Some(&theirs) = earlier.get(piece)
                && let Ok(bytes) = self.target.earlier.read_piece(theirs)
                && Piece::of(&bytes) == *piece
            {
                self.write_piece(number, &bytes)?;
                *is_here = true;
            }
        }
        Ok(inventory)
    }

    fn find_staged(&mut self) -> io::Result<()> {
        let names = self.stage.entries()?.map(|found| Ok(found?.file_name()));
        let names: BTreeSet<_> = names.collect::<io::Result<_>>()?;

        for entry in 0..self.places.len() {
            if let EntryKind::File(size) = self.manifest.entries()[entry].kind
                && self.places[entry] == EntryPlace::Nowhere
                && names.len() > 1
                && names.contains(Path::new(&self.staged_name(entry)).as_os_str())
            {
                // An interrupted transfer may have had a longer file of this name.
                let file = self.staged(entry)?;
                if file.metadata()?.len() > size {
                    file.set_len(size)?;
                }
            }
        }
        Ok(())
    }

    fn check_room(&self, inventory: &[(Piece, bool)]) -> Result<(), TransferError> {
        let path = &self.target.path;
        let Some(room) = sys::room_in(&self.stage).map_err(cannot("read", path))? else {
            return Ok(());
        };

        let missing = (0..inventory.len()).filter(|&number| !inventory[number].1);
        let needed: u64 = missing
            .flat_map(|number| self.manifest.extents(number))
            .filter(|extent| self.places[extent.entry] != EntryPlace::Kept)
            // ZFS and NFS state large blocks, but store small files in less.
            .map(|extent| {
                (extent.range.len() as u64).next_multiple_of(room.block_bytes.min(4 << 10))
            })
            .sum();
        if needed > room.free_bytes {
            return Err(TransferError::NoRoom {
                path: path.clone(),
                needed,
                free: room.free_bytes,
            });
        }
        Ok(())
    }

    /// Whether `content` is all of `entry`, and its earlier copy is the same. A small file travels
    /// with its changed neighbours, but need not be replaced.
    fn equals_earlier(&mut self, entry: usize, content: &[u8]) -> bool {
        let ours = &self.manifest.entries()[entry];
        let Some(theirs) = self.counterparts[entry] else {
            return false;
        };
        let earlier = &self.target.earlier.manifest().entries()[theirs];
        if ours.bytes() != content.len() as u64
            || earlier.kind != ours.kind
            || (earlier.stamp.mode ^ ours.stamp.mode) & EXECUTABLE != 0
        {
            return false;
        }

        let mut bytes = vec![0; content.len()];
        self.target.earlier.read(theirs, 0, &mut bytes).is_ok() && bytes == content
    }

    /// Opens the staged file of `entry`. It is created only once, since a second one would lack the
    /// pieces of the first.
    fn staged(&mut self, entry: usize) -> io::Result<&File> {
        let file = match self.open.take() {
            Some((open, file)) if open == entry => file,
            Some(_) | None => {
                let mode = self.manifest.entries()[entry].stamp.mode;
                let is_new = self.places[entry] == EntryPlace::Nowhere;
                sys::open_writable(&self.stage, &self.staged_name(entry), mode, is_new)?
            }
        };
        self.places[entry] = EntryPlace::Staged;
        Ok(&self.open.insert((entry, file)).1)
    }

    /// The entry of the earlier copy that stays in place of `entry`.
    fn kept_as(&self, entry: usize) -> Option<usize> {
        match self.places[entry] {
            EntryPlace::Kept => self.counterparts[entry],
            EntryPlace::Nowhere | EntryPlace::Staged => None,
        }
    }

    fn staged_name(&self, entry: usize) -> String {
        let mut text = self.manifest.path(entry);
        text.extend(self.manifest.entries()[entry].stamp.mode.to_be_bytes());
        Digest::of(&text).to_string()
    }

    fn extents(&self, number: usize) -> Vec<Extent> {
        self.manifest.extents(number).collect()
    }

    fn final_path(&self, entry: usize) -> PathBuf {
        final_path(&self.target, &self.manifest, entry)
    }

    fn error_at(&self, action: &'static str, entry: usize, error: io::Error) -> TransferError {
        cannot(action, &self.final_path(entry))(error)
    }
}

/// Errors: the earlier copy is in the way.
fn first_place(
    target: &InboxTarget,
    manifest: &TreeManifest,
    entry: usize,
    theirs: Option<usize>,
) -> Result<EntryPlace, TransferError> {
    let Some(theirs) = theirs else {
        return Ok(EntryPlace::Nowhere);
    };
    let earlier = target.earlier.manifest();
    let (new, old) = (&manifest.entries()[entry], &earlier.entries()[theirs]);
    if (new.kind == EntryKind::Folder) != (old.kind == EntryKind::Folder) {
        return Err(TransferError::OtherKind(final_path(
            target, manifest, entry,
        )));
    }

    let is_file = matches!(new.kind, EntryKind::File(_));
    let has_other_mode = is_file && (new.stamp.mode ^ old.stamp.mode) & EXECUTABLE != 0;
    if manifest.is_same(entry, earlier, theirs) && !has_other_mode {
        return Ok(EntryPlace::Kept);
    }
    Ok(EntryPlace::Nowhere)
}

fn final_path(target: &InboxTarget, manifest: &TreeManifest, entry: usize) -> PathBuf {
    target.path.join(sys::path_of(&manifest.path(entry)))
}

/// Returns the target, the stage and its lock.
fn open_stage(target: &InboxTarget) -> Result<(Dir, Dir, File), TransferError> {
    let (path, name) = (&target.path, Path::new(&target.stage_name));
    let open = || {
        fs::create_dir_all(path)?;
        let dir = Dir::open_ambient_dir(path, ambient_authority())?;
        match sys::create_folder(&dir, name, 0) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let stage = dir.open_dir_nofollow(name)?;
        // In a shared folder, its owner could exchange the files after their check.
        if !sys::is_own(&stage)? {
            let message = format!("{} belongs to another user", name.display());
            return Err(io::Error::other(message));
        }
        let lock = sys::open_writable(&stage, LOCK, 0, true)?;
        Ok((dir, stage, lock))
    };

    let (dir, stage, lock) = open().map_err(cannot("write into", path))?;
    match lock.try_lock() {
        Ok(()) => Ok((dir, stage, lock)),
        Err(TryLockError::WouldBlock) => Err(TransferError::Locked(path.clone())),
        Err(TryLockError::Error(error)) => Err(cannot("lock", &path.join(name))(error)),
    }
}
