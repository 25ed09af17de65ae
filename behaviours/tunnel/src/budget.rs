//! The memory by which the windows and buffers of all clients may grow.
//!
//! Each client has a small fixed allowance. Only bulk transfers need more, and borrow it here. One
//! borrower gets at most a fraction of what the others have left, so some always remains.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// Largest budget, bytes. Its first share is 8 MiB: 670 Mbit/s at a round trip of 100 ms.
const BYTES_MAX: usize = 64 << 20;
/// A borrower's share is the free memory divided by this.
const SHARES: usize = 8;

/// A budget in bytes. Clones share it.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Account>);

#[derive(Debug)]
struct Account {
    limit: AtomicUsize,
    lent: AtomicUsize,
}

/// Borrowed bytes, which return to the budget when this is dropped.
#[derive(Debug)]
pub struct Loan {
    budget: Budget,
    bytes: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self(Arc::new(Account {
            limit: BYTES_MAX.into(),
            lent: 0.into(),
        }))
    }
}

impl Budget {
    /// Changes the size of the budget. Loans shrink when they are next resized.
    pub fn set_limit(&self, bytes: usize) {
        self.0.limit.store(bytes.min(BYTES_MAX), Relaxed);
    }

    /// Returns an empty loan.
    pub fn loan(&self) -> Loan {
        Loan {
            budget: self.clone(),
            bytes: 0,
        }
    }
}

impl Loan {
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The size that this loan may have now.
    pub fn share(&self) -> usize {
        let Account { limit, lent } = &*self.budget.0;
        (limit.load(Relaxed) + self.bytes).saturating_sub(lent.load(Relaxed)) / SHARES
    }

    pub fn resize(&mut self, bytes: usize) {
        self.budget.0.lent.fetch_add(bytes, Relaxed);
        self.budget.0.lent.fetch_sub(self.bytes, Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_borrowers_stay_within_the_budget() {
        let budget = Budget::default();
        let borrow = |_| {
            let mut loan = budget.loan();
            loan.resize(loan.share());
            loan
        };
        let loans: Vec<Loan> = (0..5_000).map(borrow).collect();
        assert!(loans.iter().map(Loan::bytes).sum::<usize>() <= BYTES_MAX);
        assert!(loans[20].bytes() > 1 << 19);
        drop(loans);
        assert_eq!(budget.loan().share(), BYTES_MAX / SHARES);
    }
}
