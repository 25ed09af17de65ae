//! The ledger: a verifiable, tamper-evident record of the income from a node's leases.
//!
//! Each node keeps one *chain* of signed [`Record`]s about its own leases. A record contains the
//! hash of its predecessor, so the last signature covers all records. Once per epoch, the agent of
//! the node's cell signs the [`Head`] of the chain ([`Seal`]). Rewriting history would need new
//! signatures from past agents.
//!
//! Chains belong to nodes instead of cells, because agents change and cells split and merge. Each
//! node keeps the proof of its own income, and no agent has to copy and trust a foreign chain.
//!
//! [`Books`] sum up a chain by double entry: each charge to an account is income of the node. A
//! record that violates a rule is rejected ([`InvalidRecord`]).
//!
//! # Limits
//!
//! - The ledger moves no money. It does not prove that the slots did the reported work;
//!   applications report that.
//! - A reader must verify separately that the signer of a seal was the cell's agent at that time.
//! - After the clock is set back by up to a minute ([`SET_BACK`]), leases that were already charged
//!   are free until the clock catches up or they are replaced.
//!
//! Source: Opus 3.2.

mod account;
mod books;
mod entry;
mod leases;
mod record;
#[cfg(test)]
mod tests;

use opus_core::packed;

pub use self::{
    account::{ACCOUNTS_MAX, Account, Totals},
    books::{Books, InvalidRecord},
    entry::{EPOCH_MS, LeaseUsage, LedgerEntry, LedgerError, charge, refund},
    record::{ENTRIES_MAX, RECORD_BYTES_MAX, Record, RecordBody, Seal, Signer},
};

/// The largest backward clock correction that is waited out, in epochs: one minute. After a larger
/// one, the books reopen the affected epochs ([`Books::set_back`]).
pub const SET_BACK: u64 = 6;

/// BLAKE3 of a record.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Hash(pub [u8; 32]);

/// The end of a chain. The hash identifies all records up to this point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// Number of records.
    pub records: u64,
    /// The hash of the last record; zeros for an empty chain.
    pub hash: Hash,
}

packed!(Head { records, hash });

packed!(Hash(_));

impl std::fmt::Debug for Hash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0[..8]
            .iter()
            .try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}
