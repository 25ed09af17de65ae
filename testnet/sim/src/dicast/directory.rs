//! The directory shared by all nodes of a scenario, modelled on a distributed hash table.
//!
//! The last write wins, lookups take time, and records expire unless they are republished. Network
//! cuts do not affect the directory.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Contact, Rng, Seed, Time};
use opus_dicast::DirectoryName;
use rand::RngExt;

/// Record lifetime: three times the republish interval.
const LIFETIME: Duration = Duration::from_secs(900);

/// Range of the lookup latency in microseconds, which corresponds to a few sequential round trips.
const WAIT_US: (u64, u64) = (200_000, 800_000);

/// Stores one record per name.
#[derive(Debug)]
pub(super) struct Directory {
    rng: Rng,
    records: BTreeMap<DirectoryName, (Vec<Contact>, Time)>,
}

impl Directory {
    pub(super) fn new(seed: Seed) -> Self {
        Self {
            rng: seed.derive("directory", 0).rng(),
            records: BTreeMap::new(),
        }
    }

    /// Samples the latency of a lookup.
    pub(super) fn wait(&mut self) -> Duration {
        Duration::from_micros(self.rng.random_range(WAIT_US.0..WAIT_US.1))
    }

    pub(super) fn publish(&mut self, now: Time, name: DirectoryName, contacts: Vec<Contact>) {
        self.records.insert(name, (contacts, now + LIFETIME));
    }

    pub(super) fn contacts(&self, now: Time, name: DirectoryName) -> Vec<Contact> {
        let record = self.records.get(&name).filter(|(_, until)| now < *until);
        record.map_or_default(|(contacts, _)| contacts.clone())
    }
}

#[cfg(test)]
mod tests {
    use opus_core::NodeId;

    use super::*;

    #[test]
    fn returns_latest_record_until_it_expires() {
        let mut directory = Directory::new(Seed::new(1));
        let contact = |index| vec![Contact::bare(NodeId::from_index(index))];
        let at = Time::from_secs;
        assert!(directory.contacts(at(0), DirectoryName::Root).is_empty());
        directory.publish(at(0), DirectoryName::Root, contact(1));
        directory.publish(at(10), DirectoryName::Root, contact(2));
        assert_eq!(directory.contacts(at(909), DirectoryName::Root), contact(2));
        assert!(directory.contacts(at(910), DirectoryName::Root).is_empty());
    }
}
