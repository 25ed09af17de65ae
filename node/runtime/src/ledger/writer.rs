//! The ledger's books and their file.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};

use opus_config::state::{Journal, StateError};
use opus_core::pack::to_bytes;
use opus_market::ledger::{Books, Head, LeaseUsage, Record, Seal, Signer};

use super::{
    format::KIND,
    usage::{Filter, UsageRow, UsageTable},
};

/// File size that triggers rotation; the new file starts with the totals. Together with the
/// previous file, this covers one to two days of eight leases.
pub(super) const FILE_BYTES_MAX: usize = 8 << 20;
/// A file is also rotated when it exceeds `limits.disk` divided by this.
const LIMIT_PARTS: u64 = 8;
/// Maximum unwritten bytes. Overflow: they are compacted, which keeps totals exact but loses
/// individual epochs.
const PENDING_BYTES_MAX: usize = 1 << 20;

/// Why the newest records are not on disk; `None` if they are.
pub(super) type WriteFailure = Arc<Mutex<Option<String>>>;

/// How the pending bytes will be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// Append them to the file.
    Append,
    /// Start a new file with them.
    Rotate,
    /// Start a new file with them, and move the corrupt one aside.
    Repair,
}

/// Applies records to the books, and writes them to the journal.
#[derive(Debug)]
pub(super) struct Writer {
    books: Books,
    signer: Signer,
    /// `None`: the file must not be written.
    journal: Option<Journal>,
    pending: Vec<u8>,
    mode: WriteMode,
    /// Length of the file when this process created it, bytes.
    begun_bytes: usize,
    failure: WriteFailure,
    /// New path of the file that was corrupt at startup.
    aside: Option<PathBuf>,
}

impl Writer {
    /// Continues `books` at the end of the valid part of `journal`.
    pub(super) fn new(books: Books, signer: Signer, journal: Journal) -> Self {
        Self {
            books,
            signer,
            journal: Some(journal),
            pending: Vec::new(),
            mode: WriteMode::Append,
            begun_bytes: 0,
            failure: WriteFailure::default(),
            aside: None,
        }
    }

    /// Creates a writer that counts in memory only, for the reason `why`.
    pub(super) fn without_file(signer: Signer, why: String) -> Self {
        Self {
            books: Books::new(signer.node()),
            signer,
            journal: None,
            pending: Vec::new(),
            mode: WriteMode::Append,
            begun_bytes: 0,
            failure: Arc::new(Mutex::new(Some(why))),
            aside: None,
        }
    }

    /// Repairs a corrupt file. `good` is its valid prefix, and `lost` counts the unrecoverable
    /// bytes. The entries in `used`, found after the corruption, are charged again. Returns how
    /// many were accepted.
    pub(super) fn repair(&mut self, good: &[u8], lost: u64, used: &[LeaseUsage]) -> usize {
        self.mode = WriteMode::Repair;
        self.pending = good.to_vec();
        if good.is_empty() {
            let opened = self.books.carry(&self.signer);
            self.put(&opened);
        }
        let mended = self.books.record_repair(lost, &self.signer);
        self.put(&mended);
        let (records, refused) = self.books.charge(used, &self.signer);
        self.put_all(&records);
        used.len() - refused.len()
    }

    pub(super) fn charge(&mut self, used: &[LeaseUsage]) {
        let is_new = self.journal.as_ref().is_some_and(Journal::is_empty);
        if is_new && self.pending.is_empty() {
            self.compact(WriteMode::Rotate);
        }
        let epoch = used.iter().map(|used| used.epoch).max();
        if let Some(epoch) = epoch.filter(|&epoch| self.books.set_back(epoch)) {
            tracing::warn!(epoch, "the clock was set back; starting a new ledger file");
            self.compact(WriteMode::Rotate);
        }
        let (records, refused) = self.books.charge(used, &self.signer);
        if let Some((used, error)) = refused.first() {
            let (count, epoch) = (refused.len(), used.epoch);
            tracing::warn!(%error, epoch, count, "failed to charge ledger entries");
        }
        self.put_all(&records);
    }

    pub(super) fn seal(&mut self, seal: Seal) {
        match self.books.sealed(seal, &self.signer) {
            Ok(record) => self.put(&record),
            Err(error) => tracing::debug!(%error, epoch = seal.epoch, "dropped a ledger seal"),
        }
    }

    /// Head of the hash chain, including unwritten records.
    pub(super) fn head(&self) -> Head {
        self.books.head()
    }

    /// New path of the corrupt file, once it has been moved.
    pub(super) fn aside(&self) -> Option<PathBuf> {
        self.aside.clone()
    }

    /// Shared handle to the last write error.
    pub(super) fn failure(&self) -> WriteFailure {
        Arc::clone(&self.failure)
    }

    /// Tries to write the pending records. Returns whether all are on disk.
    pub(super) fn flush(&mut self) -> bool {
        let Some(mut journal) = self.journal.take() else {
            self.pending.clear();
            return false;
        };
        let written = self.write(&mut journal);
        self.journal = Some(journal);
        let why = written.err().map(|error| error.to_string());
        let done = why.is_none();
        let mut failure = self.failure.lock().unwrap_or_else(PoisonError::into_inner);
        if *failure != why {
            if let Some(why) = &why {
                tracing::warn!("{why}; keeping new ledger records in memory");
            } else {
                tracing::info!("all ledger records are on disk again");
            }
            *failure = why;
        }
        done
    }

    fn write(&mut self, journal: &mut Journal) -> Result<(), StateError> {
        if self.mode == WriteMode::Append && !self.pending.is_empty() && !journal.is_whole() {
            self.compact(WriteMode::Rotate);
        }
        if self.mode == WriteMode::Append && self.is_too_long(journal) {
            self.compact(WriteMode::Rotate);
        }
        while !self.pending.is_empty() {
            match self.mode {
                WriteMode::Append => journal.append(&self.pending)?,
                WriteMode::Rotate => {
                    journal.rotate(&self.pending)?;
                    self.begun_bytes = journal.len();
                }
                WriteMode::Repair => self.aside = Some(journal.repair(&self.pending)?),
            }
            self.pending.clear();
            self.mode = WriteMode::Append;
            if self.is_too_long(journal) {
                self.compact(WriteMode::Rotate);
            }
        }
        Ok(())
    }

    fn is_too_long(&self, journal: &Journal) -> bool {
        // Under a small limit, the sums alone may exceed the ledger's part.
        let part = (journal.limit_bytes() / LIMIT_PARTS).max(2 * self.begun_bytes as u64);
        journal.len() as u64 > part.min(FILE_BYTES_MAX as u64)
    }

    /// Replaces the pending records with an opening record of all totals, which starts a new file.
    fn compact(&mut self, mode: WriteMode) {
        self.pending.clear();
        self.mode = mode;
        let opened = self.books.carry(&self.signer);
        self.put(&opened);
    }

    fn put_all(&mut self, records: &[Record]) {
        for record in records {
            self.put(record);
        }
    }

    fn put(&mut self, record: &Record) {
        self.pending.extend(KIND.seal(&to_bytes(record)));
        let bytes_max = match self.mode {
            WriteMode::Append | WriteMode::Rotate => PENDING_BYTES_MAX,
            WriteMode::Repair => FILE_BYTES_MAX + 2 * PENDING_BYTES_MAX,
        };
        if self.pending.len() > bytes_max {
            let mode = if self.mode == WriteMode::Append {
                WriteMode::Rotate
            } else {
                self.mode
            };
            self.compact(mode);
        }
    }

    /// Answers a query. Totals come from the books; individual epochs are read from the files.
    pub(super) fn usage(&self, filter: &Filter) -> Vec<UsageRow> {
        let mut rows = UsageTable::new(*filter);
        if !filter.is_detailed() {
            for (account, sums) in self.books.accounts() {
                rows.add(account, sums);
            }
            return rows.finish();
        }
        if let Some(journal) = &self.journal {
            rows.read(&journal.previous(FILE_BYTES_MAX + PENDING_BYTES_MAX));
            if self.mode != WriteMode::Repair {
                rows.read(&journal.content());
            }
        }
        rows.read(&Ok(&self.pending));
        rows.finish()
    }
}
