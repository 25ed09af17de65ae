//! Books: the totals of a chain, and the rules that each record must satisfy.

use opus_core::{NodeId, packed};

use super::{
    Head, SET_BACK,
    account::{Account, Accounts, Totals},
    entry::{LedgerEntry, LedgerError},
    leases::Leases,
};

mod chain;

/// The books of one node at one point of its chain. Charges and income are summed separately and
/// must be equal; see [`Books::balance`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Books {
    node: NodeId,
    /// The end of the chain.
    head: Head,
    /// The first epoch that is not sealed; 0 before the first seal.
    open_from: u64,
    /// The node's side.
    earned: Totals,
    /// The applications' side.
    accounts: Accounts,
    leases: Leases,
}

packed!(Books {
    node,
    head,
    open_from,
    earned,
    accounts,
    leases
});

/// The first record of a chain that violates a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("record {record}: {error}")]
pub struct InvalidRecord {
    /// The index of the record in the chain, counted from 0.
    pub record: u64,
    /// The violated rule.
    pub error: LedgerError,
}

impl Books {
    /// Creates empty books for `node`.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            head: Head::default(),
            open_from: 0,
            earned: Totals::default(),
            accounts: Accounts::default(),
            leases: Leases::default(),
        }
    }

    /// The node that the books belong to.
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// The end of the chain.
    pub const fn head(&self) -> Head {
        self.head
    }

    /// The node's total income.
    pub const fn earned(&self) -> &Totals {
        &self.earned
    }

    /// The totals of each account, in ascending order of accounts.
    pub fn accounts(&self) -> impl Iterator<Item = (&Account, &Totals)> {
        self.accounts.iter()
    }

    /// Checks that the charges equal the income. Errors: [`LedgerError::Carried`],
    /// [`LedgerError::Overflow`].
    pub fn balance(&self) -> Result<(), LedgerError> {
        let balanced = self.accounts.total()? == self.earned;
        balanced.then_some(()).ok_or(LedgerError::Carried)
    }

    /// Reopens `epoch` and all later epochs, even sealed ones, after a large backward clock
    /// correction. Totals are kept. The caller should then carry the books to a new file, because
    /// the earlier records no longer satisfy the rules.
    ///
    /// Returns `false` and changes nothing if no epoch is more than [`SET_BACK`] ahead.
    pub fn set_back(&mut self, epoch: u64) -> bool {
        let last = self.earned.epoch.max(self.open_from);
        if last <= epoch.saturating_add(SET_BACK) {
            return false;
        }
        let before = epoch.saturating_sub(1);
        self.open_from = self.open_from.min(epoch);
        self.earned.epoch = self.earned.epoch.min(before);
        self.accounts.set_back(before);
        self.leases.set_back(before);
        true
    }

    /// Posts one entry on both sides. Errors: [`LedgerError`]; state is unchanged.
    fn post(&mut self, entry: &LedgerEntry) -> Result<(), LedgerError> {
        entry.check()?;
        if entry.used.epoch < self.open_from {
            return Err(LedgerError::Sealed(entry.used.epoch));
        }
        self.leases.admit(&entry.used)?;
        let sums = Totals::of(entry);
        self.earned = self.earned.plus(&sums)?;
        let account = Account::Bidder(entry.used.bidder);
        self.accounts.charge(account, &sums);
        self.leases.charged(&entry.used);
        Ok(())
    }
}
