//! The account of disk space, which keeps the data directory within `limits.disk`.
//!
//! A writer requests [`Reservation`] before it writes. If the request does not fit, the account
//! deletes expendable files. The file `reserve` holds space for essential writes, and shrinks when
//! one of them hits the limit or a full disk.
//!
//! A file counts with its length or its allocated blocks, whichever is larger. A store's file
//! counts with its blocks alone: it doubles its length long before it writes to the new half.
//!
//! The reserve and each of the ledger's two files may take an eighth of the limit, specs a sixth,
//! and components half. Fetched programs, hosted content and spools get the rest. The account
//! never deletes files of other programs; if they exceed the limit, essential writes still succeed
//! and `doctor` reports it.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use opus_keys::sys::{self, free_bytes};

use super::layout::{COMPONENTS_DIR, CONTENT_DIR, CORRUPT_DIR, PROGRAMS_DIR, STORES_DIR};

/// Allocation unit of common file systems.
pub(super) const BLOCK_BYTES: u64 = 4 << 10;

/// Name of the reserve in the data directory.
const RESERVE_FILE: &str = "reserve";

/// Empty files next to the reserve, which hold inodes for essential writes.
const RESERVE_INODES: usize = 4;
/// Largest reserve. 1 MiB holds about 2,000 specs of typical size.
const RESERVE_BYTES_MAX: u64 = 1 << 20;

/// Part of the reserve that specs leave for the boot count, the traffic count and the settings.
const RESERVE_BYTES_VITAL: u64 = 8 * BLOCK_BYTES;

/// The ledger's old epochs. The current file carries their sums.
const OLD_EPOCHS_FILE: &str = "ledger.previous";

/// Hosted content leaves this much of the disk free, and of the limit too, or an eighth if less.
const CONTENT_MARGIN_BYTES: u64 = 16 << 20;

/// Spools leave this much of the disk free, for the node's state and for other programs.
const SPOOL_MARGIN_BYTES: u64 = 64 << 20;

/// Entries that one scan counts. Overflow: further entries are not counted.
const ENTRIES_MAX: usize = 200_000;

/// The space that a write may use when the disk or the limit is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Uses free space only.
    Ordinary,
    /// Also uses the reserve, except for its last part.
    Reserved,
    /// Uses the whole reserve. Proceeds even if other programs' files exceed the limit.
    Vital,
}

/// The account of one data directory.
#[derive(Debug)]
pub(super) struct Space {
    root: PathBuf,
    limit_bytes: AtomicU64,
    /// Result of the last scan.
    used_bytes: AtomicU64,
    /// As in the account, which a scan may hold for long.
    store_bytes: AtomicU64,
    /// Held during scans, so that no finished write is missed.
    account: Mutex<Account>,
}

/// Permission to write. Drop it after the write.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    space: &'a Space,
    bytes: u64,
}

#[derive(Debug, Default)]
struct Account {
    /// Upper bound of all files except those of components, bytes.
    node_bytes: u64,
    /// Files of components at the last scan, bytes.
    component_bytes: u64,
    /// The part of `node_bytes` that is hosted content.
    content_bytes: u64,
    /// The part of `node_bytes` that is spools. They have no names, so no scan finds them.
    spool_bytes: u64,
    /// Space promised to components, bytes.
    claimed_bytes: u64,
    /// Space promised to stores, beyond their files, bytes.
    store_bytes: u64,
    /// Writes in progress, bytes.
    pending_bytes: u64,
    /// File names of the stored programs that are running.
    running: BTreeSet<String>,
}

impl Space {
    /// An account without a limit and without a reserve.
    pub(super) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            limit_bytes: AtomicU64::new(u64::MAX),
            used_bytes: AtomicU64::new(0),
            store_bytes: AtomicU64::new(0),
            account: Mutex::default(),
        }
    }

    pub(super) fn limit_bytes(&self) -> u64 {
        self.limit_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Sets the limit, deletes expendable files above it, and restores the reserve.
    pub(super) fn enforce(&self, limit_bytes: u64) {
        let mut account = self.account();
        self.limit_bytes.store(limit_bytes, Ordering::Relaxed);
        let target = (limit_bytes / 8).min(RESERVE_BYTES_MAX) / BLOCK_BYTES * BLOCK_BYTES;
        self.shrink_reserve(u64::MAX, target);
        self.scan(&mut account);
        // An outdated claim is no reason to delete files: the runner renews it within a second.
        let claimed = account.claimed_bytes.min(limit_bytes / 2);
        account.claimed_bytes = claimed;
        if account.committed() > limit_bytes {
            // A running program has a separate copy, so delete the stored one as a last resort.
            let mut files = self.expendable(&account.running);
            let programs = self.root.join(PROGRAMS_DIR);
            let running = account.running.iter().map(|name| programs.join(name));
            files.extend(running.filter_map(|path| Some((size(&path.metadata().ok()?), path))));
            self.delete(&mut account, files, 0);
        }
        self.reserve_inodes();
        let room = limit_bytes.saturating_sub(account.committed());
        if self.grow_reserve(target, room) {
            self.scan(&mut account);
        }
    }

    /// Grants room for a write of `bytes`.
    ///
    /// Errors: [`io::ErrorKind::QuotaExceeded`]. Nothing was deleted.
    pub(super) fn request(&self, bytes: u64, priority: Priority) -> io::Result<Reservation<'_>> {
        let bytes = bytes.next_multiple_of(BLOCK_BYTES);
        let mut account = self.account();
        if self.excess(&account, bytes) > 0 {
            self.scan(&mut account);
            self.make_room(&mut account, bytes, priority)?;
        }
        account.pending_bytes += bytes;
        Ok(Reservation { space: self, bytes })
    }

    /// Promises components up to `wanted` bytes in total, and returns the promised bytes. They get
    /// at most half of the limit. `running`: file names of stored programs that are running.
    pub(super) fn claim(&self, requested: u64, running: BTreeSet<String>) -> u64 {
        let mut account = self.account();
        account.running = running;
        let limit = self.limit_bytes();
        let requested = requested.min(limit / 2);
        account.claimed_bytes = requested;
        if self.excess(&account, 0) > 0 {
            self.scan(&mut account);
            let files = self.expendable(&account.running);
            self.delete(&mut account, files, 0);
            let taken = account.node_bytes + account.pending_bytes;
            account.claimed_bytes = requested.min(limit.saturating_sub(taken));
        }
        account.claimed_bytes
    }

    pub(super) fn set_content_bytes(&self, bytes: u64) {
        let mut account = self.account();
        if account.content_bytes != bytes {
            account.node_bytes = account.node_bytes.saturating_sub(account.content_bytes) + bytes;
            account.content_bytes = bytes;
            self.publish(&account);
        }
    }

    pub(super) fn room_for_content(&self) -> u64 {
        let limit = self.limit_bytes();
        let room = self.room();
        let free = free_bytes(&self.root).unwrap_or(u64::MAX);
        room.min(free)
            .saturating_sub(CONTENT_MARGIN_BYTES.min(limit / 8))
    }

    pub(super) fn reserve_for_stores(&self, bytes: u64) {
        self.account().store_bytes = bytes;
        self.store_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn store_bytes(&self) -> u64 {
        self.store_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn room(&self) -> u64 {
        self.limit_bytes().saturating_sub(self.account().promised())
    }

    pub(super) fn set_spool_bytes(&self, bytes: u64) {
        let mut account = self.account();
        account.node_bytes = account.node_bytes.saturating_sub(account.spool_bytes) + bytes;
        account.spool_bytes = bytes;
        self.publish(&account);
    }

    pub(super) fn room_for_spools(&self, limit_bytes: u64) -> u64 {
        let free_bytes = free_bytes(&self.root).unwrap_or(u64::MAX);
        self.account().room_for_spools(limit_bytes, free_bytes)
    }

    /// Returns up to `bytes` of the reserve to a full disk. `false`: `priority` has none left.
    pub(super) fn release(&self, bytes: u64, priority: Priority) -> bool {
        let _account = self.account();
        if sys::free_inodes(&self.root) == Some(0) {
            return priority == Priority::Vital
                && self
                    .inode_holders()
                    .any(|path| fs::remove_file(path).is_ok());
        }

        let bytes = bytes.next_multiple_of(BLOCK_BYTES);
        self.shrink_reserve(bytes, priority.reserve_floor()) > 0
    }

    fn make_room(&self, account: &mut Account, bytes: u64, priority: Priority) -> io::Result<()> {
        let files = self.expendable(&account.running);
        let floor = priority.reserve_floor();
        let freeable = files.iter().map(|(bytes, _)| bytes).sum::<u64>()
            + self.reserve_bytes().saturating_sub(floor);
        if self.excess(account, bytes) > freeable && priority != Priority::Vital {
            let limit = self.limit_bytes();
            let why = format!("the data directory would exceed limits.disk ({limit} bytes)");
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, why));
        }
        self.delete(account, files, bytes);
        let excess = self.excess(account, bytes);
        // Beyond that, the reserve cannot restore the limit, and is still needed for a full disk.
        if excess <= self.reserve_bytes() {
            let released = self.shrink_reserve(excess.next_multiple_of(BLOCK_BYTES), floor);
            account.node_bytes = account.node_bytes.saturating_sub(released);
        }
        Ok(())
    }

    /// Expendable files with their sizes, least valuable first.
    fn expendable(&self, running: &BTreeSet<String>) -> Vec<(u64, PathBuf)> {
        let oldest_first = |dir: &str| {
            let entries = fs::read_dir(self.root.join(dir)).into_iter().flatten();
            let mut files: Vec<_> = entries
                .flatten()
                .filter(|entry| !running.contains(&*entry.file_name().to_string_lossy()))
                .filter_map(|entry| Some((entry.metadata().ok()?, entry.path())))
                .filter(|(metadata, _)| metadata.is_file())
                .collect();
            files.sort_by_key(|(metadata, _)| metadata.modified().ok());
            files
        };
        let epochs = self.root.join(OLD_EPOCHS_FILE);
        let mut files = oldest_first(CORRUPT_DIR);
        files.extend(epochs.metadata().ok().map(|metadata| (metadata, epochs)));
        files.extend(oldest_first(PROGRAMS_DIR));
        let sized = files.into_iter();
        sized.map(|(found, path)| (size(&found), path)).collect()
    }

    /// Deletes `files` in order until `bytes` more fit.
    fn delete(&self, account: &mut Account, files: Vec<(u64, PathBuf)>, bytes: u64) {
        for (file_bytes, path) in files {
            if self.excess(account, bytes) == 0 {
                break;
            }
            if fs::remove_file(&path).is_ok() {
                tracing::info!(file = %path.display(), "deleted a file to stay within limits.disk");
                account.node_bytes = account.node_bytes.saturating_sub(file_bytes);
                self.publish(account);
            }
        }
    }

    /// Bytes above the limit after a write of `bytes`.
    fn excess(&self, account: &Account, bytes: u64) -> u64 {
        let total = account.committed().saturating_add(bytes);
        total.saturating_sub(self.limit_bytes())
    }

    fn scan(&self, account: &mut Account) {
        (account.node_bytes, account.component_bytes) = measure(&self.root);
        account.node_bytes += account.content_bytes + account.spool_bytes;
        self.publish(account);
    }

    fn publish(&self, account: &Account) {
        let used = account.node_bytes.saturating_add(account.component_bytes);
        self.used_bytes.store(used, Ordering::Relaxed);
    }

    fn inode_holders(&self) -> impl Iterator<Item = PathBuf> {
        (1..=RESERVE_INODES).map(|number| self.root.join(format!("{RESERVE_FILE}.{number}")))
    }

    fn reserve_inodes(&self) {
        for path in self.inode_holders().filter(|path| !path.exists()) {
            // The next call tries again.
            drop(sys::private_file().open(path));
        }
    }

    fn reserve_bytes(&self) -> u64 {
        let reserve = self.root.join(RESERVE_FILE).metadata();
        reserve.map_or(0, |metadata| metadata.len())
    }

    /// Shortens the reserve by up to `bytes`, but not below `floor`. Returns the released bytes.
    fn shrink_reserve(&self, bytes: u64, floor: u64) -> u64 {
        let before = self.reserve_bytes();
        let after = before.saturating_sub(bytes).max(floor);
        if after >= before {
            return 0;
        }
        let path = self.root.join(RESERVE_FILE);
        let file = OpenOptions::new().write(true).open(path);
        // Some file systems reuse blocks only after the change is on disk.
        let shrunk = file.and_then(|file| file.set_len(after).and_then(|()| file.sync_all()));
        shrunk.map_or(0, |()| before - after)
    }

    /// Extends the reserve towards `target`, by at most `room`. It takes at most a quarter of the
    /// disk's free space. Returns whether it tried.
    fn grow_reserve(&self, target: u64, room: u64) -> bool {
        let before = self.reserve_bytes();
        if before >= target {
            return false;
        }
        let free = free_bytes(&self.root).unwrap_or(u64::MAX);
        let goal = target.min(free.saturating_add(before) / 4);
        let growth = goal.saturating_sub(before).min(room) / BLOCK_BYTES * BLOCK_BYTES;
        if growth == 0 {
            return false;
        }
        let grown = sys::private_file()
            .append(true)
            .open(self.root.join(RESERVE_FILE))
            .and_then(|mut file| file.write_all(&incompressible(before, growth)));
        if let Err(error) = grown {
            tracing::debug!(%error, "failed to extend the reserve");
        }
        true
    }

    fn account(&self) -> MutexGuard<'_, Account> {
        self.account.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut account = self.space.account();
        account.pending_bytes -= self.bytes;
        account.node_bytes = account.node_bytes.saturating_add(self.bytes);
    }
}

impl Priority {
    /// Bytes of the reserve that a write of this priority must leave.
    const fn reserve_floor(self) -> u64 {
        match self {
            Self::Ordinary => u64::MAX,
            Self::Reserved => RESERVE_BYTES_VITAL,
            Self::Vital => 0,
        }
    }
}

impl Account {
    fn committed(&self) -> u64 {
        let components = self.component_bytes.max(self.claimed_bytes);
        let node = self.node_bytes.saturating_add(self.pending_bytes);
        node.saturating_add(components)
    }

    /// Includes the room of stores, which keeps content and spools out. It blocks no small write,
    /// because an owner can raise a quota beyond the limit.
    fn promised(&self) -> u64 {
        self.committed().saturating_add(self.store_bytes)
    }

    /// The total that spools may reach. They take half of the free space, because a receiver's own
    /// copy needs as much. So the total does not fall while a spool and its copy grow together.
    fn room_for_spools(&self, limit_bytes: u64, free_bytes: u64) -> u64 {
        let others = self.promised().saturating_sub(self.spool_bytes);
        let margin = CONTENT_MARGIN_BYTES.min(limit_bytes / 8);
        let within_limit = limit_bytes.saturating_sub(others).saturating_sub(margin);

        let growth = free_bytes.saturating_sub(SPOOL_MARGIN_BYTES) / 2;
        within_limit.min(self.spool_bytes.saturating_add(growth))
    }
}

/// Bytes that a file or directory counts for.
pub fn size(metadata: &fs::Metadata) -> u64 {
    metadata.len().max(sys::allocated_bytes(metadata))
}

/// Bytes below `root`: of the node, and in the components' own directories. Follows no links.
fn measure(root: &Path) -> (u64, u64) {
    let components = root.join(COMPONENTS_DIR);
    let mut bytes = [root.metadata().map_or(0, |metadata| size(&metadata)), 0];
    let mut unseen = vec![(root.to_owned(), false)];
    let mut entries_left = ENTRIES_MAX;
    while let Some((dir, of_component)) = unseen.pop() {
        let is_component_dir = dir.parent() == Some(&components);
        let size = if dir == root.join(STORES_DIR) {
            sys::allocated_bytes
        } else {
            size
        };

        let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        for entry in entries.take(entries_left) {
            entries_left -= 1;
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            let sum = &mut bytes[usize::from(of_component)];
            *sum = sum.saturating_add(size(&metadata));
            if metadata.is_dir() && entry.path() != root.join(CONTENT_DIR) {
                unseen.push((entry.path(), of_component || is_component_dir));
            }
        }
    }
    bytes.into()
}

/// Content for the reserve. Zeros would occupy no space on a file system that compresses.
fn incompressible(offset: u64, bytes: u64) -> Vec<u8> {
    let mut content = vec![0; usize::try_from(bytes).expect("at most the size of the reserve")];
    let mut stream = blake3::Hasher::new().finalize_xof();
    stream.set_position(offset);
    stream.fill(&mut content);
    content
}

#[cfg(test)]
mod tests;
