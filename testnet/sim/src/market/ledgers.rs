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
    /// Number of invalid bills.
    refused: u64,
}

struct Ledger {
    signer: Signer,
    books: Books,
    records: Vec<Record>,
    /// Unwritten bills in order: at most [`WAITING`] plus those of one epoch.
    waiting: Vec<LeaseUsage>,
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
        }
    }

    /// Writes the pending bills and returns the number of invalid ones.
    fn write(&mut self) -> u64 {
        let used = std::mem::take(&mut self.waiting);
        let (records, refused) = self.books.charge(&used, &self.signer);
        self.records.extend(records);
        refused.len() as u64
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
        if ledger.waiting.len() >= WAITING {
            self.refused += ledger.write();
        }
        let sum: u64 = used.iter().map(|used| used.slot_ms).sum();
        let more = sum > u64::from(slots) * EPOCH_MS;
        self.refused += u64::from(more);
    }

    /// Counts invalid bills and inconsistent ledgers. A bill is invalid if, for example, it charges
    /// the same time twice or exceeds the node's capacity.
    pub(super) fn errors(&mut self, threads: Threads) -> u64 {
        self.refused += self.of.values_mut().map(Ledger::write).sum::<u64>();
        let ledgers: Vec<&Ledger> = self.of.values().collect();
        let audits = threads.map(&ledgers, |ledger| ledger.is_consistent());
        let wrong = audits.into_iter().filter(|consistent| !consistent);
        self.refused + wrong.count() as u64
    }
}
