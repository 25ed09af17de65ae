//! The reservations and circuits of all circuit relays, within their quota.

use std::collections::{BTreeMap, BTreeSet};

use opus_site::circuits::RelayQuota;

/// Relays at which a hidden node holds a reservation, as in the daemon.
const RESERVATIONS_MAX: usize = 2;

/// The three nodes of a circuit.
#[derive(Clone, Copy, Debug)]
pub(super) struct CircuitPath {
    pub(super) dialler: usize,
    pub(super) relay: usize,
    /// The end that holds the reservation.
    pub(super) listener: usize,
}

/// Bounded by the quota of each relay. Overflow: the newest request is denied.
#[derive(Debug, Default)]
pub(super) struct RelayTable {
    pub(super) quota: RelayQuota,
    /// As (hidden node, relay).
    reservations: BTreeSet<(usize, usize)>,
    /// By connection number.
    circuits: BTreeMap<u32, CircuitPath>,
    /// By relay.
    loads: BTreeMap<usize, RelayLoad>,
}

#[derive(Debug, Default)]
struct RelayLoad {
    members: usize,
    circuits: usize,
    /// A circuit counts for both of its ends.
    circuits_by_peer: BTreeMap<usize, usize>,
}

impl RelayTable {
    /// Adds a reservation, unless `home` has enough or the relay is full.
    pub(super) fn reserve(&mut self, home: usize, relay: usize) {
        if !self.lacks_relay(home) {
            return;
        }

        let load = self.loads.entry(relay).or_default();
        if load.members < self.quota.members && self.reservations.insert((home, relay)) {
            load.members += 1;
        }
    }

    /// Removes a reservation, and returns whether it existed.
    pub(super) fn cancel(&mut self, home: usize, relay: usize) -> bool {
        let existed = self.reservations.remove(&(home, relay));
        if existed {
            self.loads.entry(relay).or_default().members -= 1;
        }
        existed
    }

    /// Adds a circuit, and returns the number of circuits at its relay.
    pub(super) fn open(&mut self, connection: u32, path: CircuitPath) -> usize {
        assert!(self.admits(path), "{path:?} exceeds the quota");
        self.circuits.insert(connection, path);

        let load = self.loads.entry(path.relay).or_default();
        for end in [path.dialler, path.listener] {
            *load.circuits_by_peer.entry(end).or_default() += 1;
        }
        load.circuits += 1;
        load.circuits
    }

    /// Removes the circuit of a connection, if it has one.
    pub(super) fn close(&mut self, connection: u32) {
        let Some(path) = self.circuits.remove(&connection) else {
            return;
        };

        let load = self.loads.entry(path.relay).or_default();
        for end in [path.dialler, path.listener] {
            *load.circuits_by_peer.entry(end).or_default() -= 1;
        }
        load.circuits -= 1;
    }

    /// Whether the relay has a place for this circuit.
    pub(super) fn admits(&self, path: CircuitPath) -> bool {
        let Some(load) = self.loads.get(&path.relay) else {
            return false;
        };

        let held = |end| load.circuits_by_peer.get(&end).copied().unwrap_or(0);
        load.circuits < self.quota.circuits
            && held(path.dialler).max(held(path.listener)) < RelayQuota::CIRCUITS_PER_PEER
    }

    pub(super) fn path(&self, connection: u32) -> Option<CircuitPath> {
        self.circuits.get(&connection).copied()
    }

    pub(super) fn relays_of(&self, home: usize) -> impl Iterator<Item = usize> {
        let reservations = self.reservations.range((home, 0)..(home + 1, 0));
        reservations.map(|&(_, relay)| relay)
    }

    pub(super) fn lacks_relay(&self, home: usize) -> bool {
        self.relays_of(home).count() < RESERVATIONS_MAX
    }

    /// Whether either node holds a reservation at the other.
    pub(super) fn is_reserved(&self, one: usize, other: usize) -> bool {
        self.reservations.contains(&(one, other)) || self.reservations.contains(&(other, one))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_of_one_peer_leaves_places_for_others() {
        let path = |dialler, listener| CircuitPath {
            dialler,
            relay: 0,
            listener,
        };
        let mut table = RelayTable::default();
        table.reserve(1, 0);

        for (dialler, connection) in (10..10 + RelayQuota::CIRCUITS_PER_PEER).zip(1..) {
            table.open(connection, path(dialler, 1));
        }
        assert!(!table.admits(path(2, 1)) && !table.admits(path(1, 2)));
        assert!(table.admits(path(2, 3)));

        table.close(1);
        assert!(table.admits(path(2, 1)));
    }
}
