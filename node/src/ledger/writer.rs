//! Books, and the file behind them.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};

use opus_core::pack::to_bytes;
use opus_market::ledger::{Books, Head, Record, Seal, Signer, Used};

use super::{
    KIND,
    usage::{Filter, Row, Rows},
};
use crate::state::{Journal, StateError};

/// A file that is longer is summed up into the first record of the next one. With the previous file
/// that is one to two days of eight leases.
pub(super) const FILE_BYTES_MAX: usize = 8 << 20;
/// A file is also summed up when it takes more than one of this many parts of `limits.disk`.
const LIMIT_PARTS: u64 = 8;
/// Bytes that wait for the disk. Overflow: they are summed up; sums stay exact, single epochs are
/// lost.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// Why the newest records are not on disk; `None` if they are.
pub(super) type Trouble = Arc<Mutex<Option<String>>>;

/// What becomes of the bytes that wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    /// They follow what the file holds.
    Append,
    /// They begin a new file.
    Renew,
    /// They begin a new file, since the one from before is damaged.
    Mend,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Writer {
    books: Books,
    signer: Signer,
    /// `None`: the file is not ours to write.
    journal: Option<Journal>,
    waiting: Vec<u8>,
    due: Due,
    /// Length of the file when this process began it, bytes.
    begun_bytes: usize,
    trouble: Trouble,
    /// Where the file lies that was damaged at the start.
    aside: Option<PathBuf>,
}

impl Writer {
    /// Goes on with `books`, at the end of what `journal` has in force.
    pub(super) fn new(books: Books, signer: Signer, journal: Journal) -> Self {
        Self {
            books,
            signer,
            journal: Some(journal),
            waiting: Vec::new(),
            due: Due::Append,
            begun_bytes: 0,
            trouble: Trouble::default(),
            aside: None,
        }
    }

    /// Counts in memory only, for this reason.
    pub(super) fn without_file(signer: Signer, why: String) -> Self {
        Self {
            books: Books::new(signer.node()),
            signer,
            journal: None,
            waiting: Vec::new(),
            due: Due::Append,
            begun_bytes: 0,
            trouble: Arc::new(Mutex::new(Some(why))),
            aside: None,
        }
    }

    /// The file is damaged: `good` is what of it is in force, and `lost` bytes are not. `used` was
    /// found whole behind the damage, and is charged again; returns how many entries that makes.
    pub(super) fn mend(&mut self, good: &[u8], lost: u64, used: &[Used]) -> usize {
        self.due = Due::Mend;
        self.waiting = good.to_vec();
        if good.is_empty() {
            let opened = self.books.carry(&self.signer);
            self.put(&opened);
        }
        let mended = self.books.mended(lost, &self.signer);
        self.put(&mended);
        let (records, refused) = self.books.charge(used, &self.signer);
        self.put_all(&records);
        used.len() - refused.len()
    }

    pub(super) fn charge(&mut self, used: &[Used]) {
        let is_new = self.journal.as_ref().is_some_and(Journal::is_empty);
        if is_new && self.waiting.is_empty() {
            self.sum_up(Due::Renew);
        }
        let epoch = used.iter().map(|used| used.epoch).max();
        if let Some(epoch) = epoch.filter(|&epoch| self.books.set_back(epoch)) {
            tracing::warn!(
                epoch,
                "the clock was far ahead before: the ledger begins a new file"
            );
            self.sum_up(Due::Renew);
        }
        let (records, refused) = self.books.charge(used, &self.signer);
        if let Some((used, wrong)) = refused.first() {
            let (count, epoch) = (refused.len(), used.epoch);
            tracing::warn!(%wrong, epoch, count, "entries are not charged; this is the first");
        }
        self.put_all(&records);
    }

    pub(super) fn seal(&mut self, seal: Seal) {
        match self.books.sealed(seal, &self.signer) {
            Ok(record) => self.put(&record),
            Err(wrong) => tracing::debug!(%wrong, epoch = seal.epoch, "a seal is left out"),
        }
    }

    /// Where the chain ends, what waits among it.
    pub(super) fn head(&self) -> Head {
        self.books.head()
    }

    /// Where the damaged file lies, once it was put aside.
    pub(super) fn aside(&self) -> Option<PathBuf> {
        self.aside.clone()
    }

    /// Why what waits is not on disk; others look at it too.
    pub(super) fn trouble(&self) -> Trouble {
        Arc::clone(&self.trouble)
    }

    /// Tries to bring to disk what waits; whether nothing waits any more.
    pub(super) fn flush(&mut self) -> bool {
        let Some(mut journal) = self.journal.take() else {
            self.waiting.clear();
            return false;
        };
        let written = self.write(&mut journal);
        self.journal = Some(journal);
        let why = written.err().map(|error| error.to_string());
        let done = why.is_none();
        let mut trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner);
        if *trouble != why {
            if let Some(why) = &why {
                tracing::warn!("{why}: the newest records of the ledger wait");
            } else {
                tracing::info!("all records of the ledger are on disk again");
            }
            *trouble = why;
        }
        done
    }

    fn write(&mut self, journal: &mut Journal) -> Result<(), StateError> {
        if self.due == Due::Append && !self.waiting.is_empty() && !journal.is_whole() {
            self.sum_up(Due::Renew);
        }
        if self.due == Due::Append && self.is_too_long(journal) {
            self.sum_up(Due::Renew);
        }
        while !self.waiting.is_empty() {
            match self.due {
                Due::Append => journal.append(&self.waiting)?,
                Due::Renew => {
                    journal.renew(&self.waiting)?;
                    self.begun_bytes = journal.len();
                }
                Due::Mend => self.aside = Some(journal.mend(&self.waiting)?),
            }
            self.waiting.clear();
            self.due = Due::Append;
            if self.is_too_long(journal) {
                self.sum_up(Due::Renew);
            }
        }
        Ok(())
    }

    fn is_too_long(&self, journal: &Journal) -> bool {
        // Under a small limit, the sums alone may exceed the ledger's part.
        let part = (journal.limit_bytes() / LIMIT_PARTS).max(2 * self.begun_bytes as u64);
        journal.len() as u64 > part.min(FILE_BYTES_MAX as u64)
    }

    /// From here on the books begin a new file; what waits is in them.
    fn sum_up(&mut self, due: Due) {
        self.waiting.clear();
        self.due = due;
        let opened = self.books.carry(&self.signer);
        self.put(&opened);
    }

    fn put_all(&mut self, records: &[Record]) {
        for record in records {
            self.put(record);
        }
    }

    fn put(&mut self, record: &Record) {
        self.waiting.extend(KIND.seal(&to_bytes(record)));
        let most = match self.due {
            Due::Append | Due::Renew => WAITING_BYTES_MAX,
            Due::Mend => FILE_BYTES_MAX + 2 * WAITING_BYTES_MAX,
        };
        if self.waiting.len() > most {
            let due = if self.due == Due::Append {
                Due::Renew
            } else {
                self.due
            };
            self.sum_up(due);
        }
    }

    /// What was used and charged. Sums of all times are the books'; single epochs are read from the
    /// files, as far back as they go.
    pub(super) fn usage(&self, filter: &Filter) -> Vec<Row> {
        let mut rows = Rows::new(*filter);
        if !filter.is_detailed() {
            for (account, sums) in self.books.accounts() {
                rows.add(account, sums);
            }
            return rows.finish();
        }
        if let Some(journal) = &self.journal {
            rows.read(&journal.previous(FILE_BYTES_MAX + WAITING_BYTES_MAX));
            if self.due != Due::Mend {
                rows.read(&journal.content());
            }
        }
        rows.read(&Ok(&self.waiting));
        rows.finish()
    }
}
