//! Writing, reading and auditing the chain of records behind the books.

use opus_core::{NodeId, pack::Few};

use super::{Books, InvalidRecord};
use crate::ledger::{
    Head,
    entry::{LeaseUsage, LedgerEntry, LedgerError},
    record::{ENTRIES_MAX, Record, RecordBody, Seal, Signer},
};

impl Books {
    /// Reads a chain and verifies all signatures, starting at its beginning or at any `Opened`
    /// record.
    ///
    /// Errors: the first record that violates a rule, or `None` if `records` is empty or does not
    /// start with valid books.
    pub fn audit<'a>(
        records: impl IntoIterator<Item = &'a Record>,
        node: &NodeId,
        network: &str,
    ) -> Result<Self, Option<InvalidRecord>> {
        let mut records = records.into_iter();
        let first = records.next().ok_or(None)?;
        let mut books = Self::open(first).ok_or(None)?;
        let broken = |record, error| Some(InvalidRecord { record, error });
        let number = books.head.records - 1;
        if books.node != *node {
            return Err(broken(number, LedgerError::Signature));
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
        let RecordBody::Opened(books) = &record.body else {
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
    /// Errors: [`InvalidRecord`]. The books may contain part of the record and must be discarded.
    pub fn read(&mut self, record: &Record) -> Result<(), InvalidRecord> {
        let number = self.head.records;
        let read = self.take(record);
        read.map_err(|error| InvalidRecord {
            record: number,
            error,
        })
    }

    fn take(&mut self, record: &Record) -> Result<(), LedgerError> {
        if record.before != self.head.hash {
            return Err(LedgerError::Link);
        }
        match &record.body {
            RecordBody::Opened(books) if **books != *self => return Err(LedgerError::Carried),
            RecordBody::Opened(_) | RecordBody::Repaired(_) => {}
            RecordBody::Used(Few(entries)) => {
                entries.iter().try_for_each(|entry| self.post(entry))?;
            }
            RecordBody::Sealed(seal) => self.seal(seal)?,
        }
        self.follow(record)
    }

    /// Charges the usage of leases and returns the new records. Usage that violates a rule is
    /// skipped and returned with the error.
    pub fn charge(
        &mut self,
        used: &[LeaseUsage],
        signer: &Signer,
    ) -> (Vec<Record>, Vec<(LeaseUsage, LedgerError)>) {
        let mut refused = Vec::new();
        let mut entries = Vec::new();
        for used in used {
            let entry = LedgerEntry::new(*used);
            match entry.and_then(|entry| self.post(&entry).map(|()| entry)) {
                Ok(entry) => entries.push(entry),
                Err(error) => refused.push((*used, error)),
            }
        }
        let bodies = entries.chunks(ENTRIES_MAX).map(|some| Few(some.to_vec()));
        let records = bodies.map(|some| self.write(RecordBody::Used(some), signer));
        (records.collect(), refused)
    }

    /// Records an agent's seal. Errors: [`LedgerError`]; state is unchanged. A seal for another
    /// head arrived too late, and the next seal covers its records.
    pub fn sealed(&mut self, seal: Seal, signer: &Signer) -> Result<Record, LedgerError> {
        seal.verify(&self.node, signer.network())?;
        self.seal(&seal)?;
        Ok(self.write(RecordBody::Sealed(seal), signer))
    }

    /// Writes these books as a record at which a reader may start.
    pub fn carry(&mut self, signer: &Signer) -> Record {
        let books = Box::new(self.clone());
        self.write(RecordBody::Opened(books), signer)
    }

    /// Records that `bytes` corrupt bytes followed the last record.
    pub fn record_repair(&mut self, bytes: u64, signer: &Signer) -> Record {
        self.write(RecordBody::Repaired(bytes), signer)
    }

    fn write(&mut self, body: RecordBody, signer: &Signer) -> Record {
        let record = signer.record(self.head.hash, body);
        self.follow(&record)
            .expect("a chain written here has fewer than 2^64 records");
        record
    }

    fn follow(&mut self, record: &Record) -> Result<(), LedgerError> {
        let records = self
            .head
            .records
            .checked_add(1)
            .ok_or(LedgerError::Overflow)?;
        self.head = Head {
            records,
            hash: record.hash(),
        };
        Ok(())
    }

    fn seal(&mut self, seal: &Seal) -> Result<(), LedgerError> {
        if seal.head != self.head {
            return Err(LedgerError::Link);
        }
        if seal.epoch < self.open_from {
            return Err(LedgerError::Sealed(seal.epoch));
        }
        // Otherwise an agent could block all charges by sealing an epoch in the far future.
        if seal.epoch > self.earned.epoch {
            return Err(LedgerError::Ahead(seal.epoch));
        }
        self.open_from = seal.epoch.checked_add(1).ok_or(LedgerError::Overflow)?;
        Ok(())
    }
}
