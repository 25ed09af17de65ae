//! Books: the totals of a chain, and the rules that each record must satisfy.

use opus_core::{NodeId, pack::Few, packed};

use super::{
    Account, Body, ENTRIES_MAX, Entry, Head, Record, SET_BACK, Seal, Signer, Sums, Used, Wrong,
    account::Accounts, leases::Leases,
};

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
    earned: Sums,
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
// RENAME-PUB Broken InvalidRecord
pub struct Broken {
    /// The index of the record in the chain, counted from 0.
    pub record: u64,
    /// The violated rule.
    pub error: Wrong,
}

impl Books {
    /// Creates empty books for `node`.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            head: Head::default(),
            open_from: 0,
            earned: Sums::default(),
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
    pub const fn earned(&self) -> &Sums {
        &self.earned
    }

    /// The totals of each account, in ascending order of accounts.
    pub fn accounts(&self) -> impl Iterator<Item = (&Account, &Sums)> {
        self.accounts.iter()
    }

    /// Checks that the charges equal the income. Errors: [`Wrong::Carried`], [`Wrong::Overflow`].
    pub fn balance(&self) -> Result<(), Wrong> {
        let balanced = self.accounts.total()? == self.earned;
        balanced.then_some(()).ok_or(Wrong::Carried)
    }

    /// Reads a chain and verifies all signatures, starting at its beginning or at any `Opened`
    /// record.
    ///
    /// Errors: the first record that violates a rule, or `None` if `records` is empty or does not
    /// start with valid books.
    pub fn audit<'a>(
        records: impl IntoIterator<Item = &'a Record>,
        node: &NodeId,
        network: &str,
    ) -> Result<Self, Option<Broken>> {
        let mut records = records.into_iter();
        let first = records.next().ok_or(None)?;
        let mut books = Self::open(first).ok_or(None)?;
        let broken = |record, error| Some(Broken { record, error });
        let number = books.head.records - 1;
        if books.node != *node {
            return Err(broken(number, Wrong::Signature));
        }
        let signed = first.verify(node, network);
        signed.map_err(|error| broken(number, error))?;
        for record in records {
            let number = books.head.records;
            let signed = record.verify(node, network);
            signed.map_err(|error| broken(number, error))?;
            books.read(record).map_err(Some)?;
        }
        Ok(books)
    }

    /// Returns the books that `record` opens. `None` if it is another kind of record, or the books
    /// do not balance.
    pub fn open(record: &Record) -> Option<Self> {
        let Body::Opened(books) = &record.body else {
            return None;
        };
        let mut books = (**books).clone();
        if books.head.hash != record.before || books.balance().is_err() {
            return None;
        }
        books.follow(record).ok()?;
        Some(books)
    }

    /// Applies the next record without checking its signature. The signature of the last record
    /// covers all of them ([`Record::verify`]).
    ///
    /// Errors: [`Broken`]. The books may contain part of the record and must be discarded.
    pub fn read(&mut self, record: &Record) -> Result<(), Broken> {
        let number = self.head.records;
        let read = self.take(record);
        read.map_err(|error| Broken {
            record: number,
            error,
        })
    }

    fn take(&mut self, record: &Record) -> Result<(), Wrong> {
        if record.before != self.head.hash {
            return Err(Wrong::Link);
        }
        match &record.body {
            Body::Opened(books) if **books != *self => return Err(Wrong::Carried),
            Body::Opened(_) | Body::Mended(_) => {}
            Body::Used(Few(entries)) => entries.iter().try_for_each(|entry| self.post(entry))?,
            Body::Sealed(seal) => self.seal(seal)?,
        }
        self.follow(record)
    }

    /// Charges the usage of leases and returns the new records. Usage that violates a rule is
    /// skipped and returned with the error.
    pub fn charge(&mut self, used: &[Used], signer: &Signer) -> (Vec<Record>, Vec<(Used, Wrong)>) {
        let mut refused = Vec::new();
        let mut entries = Vec::new();
        for used in used {
            let entry = Entry::new(*used);
            match entry.and_then(|entry| self.post(&entry).map(|()| entry)) {
                Ok(entry) => entries.push(entry),
                Err(error) => refused.push((*used, error)),
            }
        }
        let bodies = entries.chunks(ENTRIES_MAX).map(|some| Few(some.to_vec()));
        let records = bodies.map(|some| self.write(Body::Used(some), signer));
        (records.collect(), refused)
    }

    /// Records an agent's seal. Errors: [`Wrong`]; state is unchanged. A seal for another head
    /// arrived too late, and the next seal covers its records.
    pub fn sealed(&mut self, seal: Seal, signer: &Signer) -> Result<Record, Wrong> {
        seal.verify(&self.node, signer.network())?;
        self.seal(&seal)?;
        Ok(self.write(Body::Sealed(seal), signer))
    }

    /// Writes these books as a record at which a reader may start.
    pub fn carry(&mut self, signer: &Signer) -> Record {
        let books = Box::new(self.clone());
        self.write(Body::Opened(books), signer)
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

    /// Records that `bytes` corrupt bytes followed the last record.
    // RENAME-PUB mended record_repair
    pub fn mended(&mut self, bytes: u64, signer: &Signer) -> Record {
        self.write(Body::Mended(bytes), signer)
    }

    fn write(&mut self, body: Body, signer: &Signer) -> Record {
        let record = signer.record(self.head.hash, body);
        self.follow(&record)
            .expect("a chain written here has fewer than 2^64 records");
        record
    }

    fn follow(&mut self, record: &Record) -> Result<(), Wrong> {
        let records = self.head.records.checked_add(1).ok_or(Wrong::Overflow)?;
        self.head = Head {
            records,
            hash: record.hash(),
        };
        Ok(())
    }

    /// Posts one entry on both sides. Errors: [`Wrong`]; state is unchanged.
    fn post(&mut self, entry: &Entry) -> Result<(), Wrong> {
        entry.check()?;
        if entry.used.epoch < self.open_from {
            return Err(Wrong::Sealed(entry.used.epoch));
        }
        self.leases.admit(&entry.used)?;
        let sums = Sums::of(entry);
        self.earned = self.earned.plus(&sums)?;
        let account = Account::Pair(entry.used.pair);
        self.accounts.charge(account, &sums);
        self.leases.charged(&entry.used);
        Ok(())
    }

    fn seal(&mut self, seal: &Seal) -> Result<(), Wrong> {
        if seal.head != self.head {
            return Err(Wrong::Link);
        }
        if seal.epoch < self.open_from {
            return Err(Wrong::Sealed(seal.epoch));
        }
        // Otherwise an agent could block all charges by sealing an epoch in the far future.
        if seal.epoch > self.earned.epoch {
            return Err(Wrong::Ahead(seal.epoch));
        }
        self.open_from = seal.epoch.checked_add(1).ok_or(Wrong::Overflow)?;
        Ok(())
    }
}
