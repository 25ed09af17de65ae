//! Keeps a real ledger for each simulated node and audits every record at the end of the run.

use std::collections::BTreeMap;

use opus_market::ledger::{Books, EPOCH_MS, LeaseUsage, Record, Signer};

use crate::threads::Threads;

/// Name of the network for which records are signed.
const NETWORK: &str = "main";
/// Bills batched into one write. Signing every epoch of every node would take a tenth of the run.
const WAITING: usize = 64;

/// The ledgers of all nodes that have billed.
#[derive(Default)]
pub(super) struct Ledgers {
    of: BTreeMap<usize, Ledger>,
    /// Number of bills above the capacity of their node.
    refused: u64,
}

struct Ledger {
    signer: Signer,
    books: Books,
    records: Vec<Record>,
    /// Unwritten bills in order: fewer than [`WAITING`] after each [`Ledgers::write_due`].
    waiting: Vec<LeaseUsage>,
    /// Number of bills that the books refused.
    refused: u64,
}

impl Ledger {
    fn of(node: usize) -> Self {
        let mut secret = [0; 32];
        secret[..8].copy_from_slice(&(node as u64).to_le_bytes());
        let signer = Signer::new(&secret, NETWORK);
        let mut books = Books::new(signer.node());
        let records = vec![books.carry(&signer)];
        Self {
            signer,
            books,
            records,
            waiting: Vec::new(),
            refused: 0,
        }
    }

    /// Writes the pending bills.
    fn write(&mut self) {
        let used = std::mem::take(&mut self.waiting);
        let (records, refused) = self.books.charge(&used, &self.signer);
        self.records.extend(records);
        self.refused += refused.len() as u64;
    }

    /// Whether an audit of the records reproduces the books, and charges equal revenue.
    fn is_consistent(&self) -> bool {
        let read = Books::audit(&self.records, &self.books.node(), NETWORK);
        read.as_ref() == Ok(&self.books) && self.books.balance().is_ok()
    }
}

impl Ledgers {
    /// Records one epoch of lease usage for a node with `slots` slots.
    pub(super) fn bill(&mut self, node: usize, slots: u32, used: &[LeaseUsage]) {
        let ledger = self.of.entry(node).or_insert_with(|| Ledger::of(node));
        ledger.waiting.extend(used);
        let sum: u64 = used.iter().map(|used| used.slot_ms).sum();
        let more = sum > u64::from(slots) * EPOCH_MS;
        self.refused += u64::from(more);
    }

    /// Writes the ledgers that have a full batch of bills.
    pub(super) fn write_due(&mut self, threads: Threads) {
        self.write(WAITING, threads);
    }

    /// Counts invalid bills and inconsistent ledgers. A bill is invalid if, for example, it charges
    /// the same time twice or exceeds the node's capacity.
    pub(super) fn errors(&mut self, threads: Threads) -> u64 {
        self.write(0, threads);
        let ledgers: Vec<&Ledger> = self.of.values().collect();
        let audits = threads.map(&ledgers, |ledger| ledger.is_consistent());
        let wrong = audits.into_iter().filter(|consistent| !consistent);
        let refused: u64 = ledgers.iter().map(|ledger| ledger.refused).sum();
        self.refused + refused + wrong.count() as u64
    }

    /// Writes the ledgers with at least `waiting_min` unwritten bills.
    fn write(&mut self, waiting_min: usize, threads: Threads) {
        let all = self.of.iter();
        let due = all.filter(|(_, ledger)| ledger.waiting.len() >= waiting_min);
        let due: Vec<usize> = due.map(|(&node, _)| node).collect();
        let due = due.iter().filter_map(|node| self.of.remove_entry(node));
        let written = threads.each(due.collect(), |(_, ledger)| ledger.write());
        self.of.extend(written);
    }
}
