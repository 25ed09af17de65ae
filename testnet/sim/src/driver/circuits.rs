//! Circuit relays and hole punching, with [`super::DriverOptions::circuits`].
//!
//! A hidden node holds reservations at two of its public peers, and a dial to it needs a place at
//! one of them. A circuit ends with its reservation. Between two routers that keep ports, it
//! becomes a direct connection and frees its place.
//!
//! Limits: a circuit has the delay and the rate of the direct link. The hosts do not see the
//! dialler's connection to the relay. A public dialler needs a free place but holds none, because
//! the hidden node dials back. Users' circuits do not displace idle ones.

use std::time::Duration;

use opus_core::{HomeRouter, Input};

use super::{
    Driver, Host,
    account::{DIAL_BYTES, wire_bytes},
    id_of,
    relay_table::CircuitPath,
    state::{Index, Scheduled},
};
use crate::trace::TraceKind;

/// Time that a hole punch takes besides its round trips.
const PUNCH_DELAY: Duration = Duration::from_millis(500);
/// One each to exchange addresses, to synchronise and to connect.
const PUNCH_ROUND_TRIPS: u32 = 3;

impl<H: Host> Driver<H> {
    /// Returns the relays at which `node` holds a reservation, in ascending order.
    pub fn relays_of(&self, node: usize) -> impl Iterator<Item = usize> {
        self.relays.relays_of(node)
    }

    /// Requests the reservations that a hidden node lacks from its public peers.
    pub(super) fn reserve(&mut self, node: usize) {
        if !(self.options.circuits && self.is_hidden(node) && self.relays.lacks_relay(node)) {
            return;
        }

        for (peer, connection, _) in self.nodes[node].links.iter() {
            if !self.is_hidden(peer) && self.connection(peer, node) == Some(connection) {
                self.relays.reserve(node, peer);
            }
        }
    }

    /// Finds a relay with a place for a dial, and counts the handshakes or the failure.
    pub(super) fn request_circuit(
        &mut self,
        dialler: usize,
        listener: usize,
    ) -> Option<CircuitPath> {
        // This stands in for the retries of a node that a full relay has denied.
        self.reserve(listener);

        let is_usable = |&relay: &usize| {
            !self.is_paused(relay)
                && self.is_open_both_ways(dialler, relay)
                && self.is_open_both_ways(listener, relay)
        };
        let through = |relay| CircuitPath {
            dialler,
            relay,
            listener,
        };
        let paths: Vec<_> = self
            .relays_of(listener)
            .filter(is_usable)
            .map(through)
            .collect();
        if paths.is_empty() {
            self.counts.dials_without_relay += 1;
            return None;
        }

        let Some(path) = paths.into_iter().find(|&path| self.relays.admits(path)) else {
            self.counts.circuits_denied += 1;
            return None;
        };

        if !self.is_connected(dialler, path.relay) {
            self.nodes[dialler].traffic.dialled(true);
            self.nodes[path.relay].traffic.dialled(true);
        }
        self.nodes[path.relay].traffic.forwarded(2 * DIAL_BYTES);
        Some(path)
    }

    /// Takes a place at the relay, and starts a hole punch if both routers allow one.
    pub(super) fn open_circuit(&mut self, connection: u32, path: CircuitPath) {
        let circuits = self.relays.open(connection, path);
        self.counts.circuits_peak = self.counts.circuits_peak.max(circuits);

        let keeps_ports = |node| self.router_of(node) == Some(HomeRouter::KeepsPorts);
        if keeps_ports(path.dialler) && keeps_ports(path.listener) {
            let round_trip = 2 * self.network.one_way(path.dialler, path.listener);
            let punched = Scheduled::Punched {
                one: Index::of(path.dialler),
                other: Index::of(path.listener),
                connection,
            };
            self.schedule(
                self.now + PUNCH_DELAY + PUNCH_ROUND_TRIPS * round_trip,
                punched,
            );
        }
    }

    /// Makes a circuit direct. It keeps its number, so that messages in flight arrive.
    pub(super) fn on_punched(&mut self, one: usize, other: usize, connection: u32) {
        if self.relays.path(connection).is_none() || self.is_cut(one, other) {
            return;
        }
        self.relays.close(connection);
        self.counts.holes_punched += 1;

        for (node, peer) in [(one, other), (other, one)] {
            let link = self.link_mut(node, peer, connection);
            link.expect("a circuit closes with either end").relayed = false;
            self.nodes[node].traffic.dialled(true);
        }

        for (node, peer) in [(one, other), (other, one)] {
            self.trace_event(node, TraceKind::Connected, Some(peer), &[]);
            self.input(node, Input::Connected(id_of(peer)));
        }
    }

    /// Counts a message at the relay of its circuit. Returns false if the circuit has ended.
    pub(super) fn pass_relay(&mut self, connection: u32, body_bytes: usize) -> bool {
        let Some(path) = self.relays.path(connection) else {
            return false;
        };

        self.nodes[path.relay]
            .traffic
            .forwarded(wire_bytes(body_bytes));
        true
    }

    /// Frees the circuit or the reservation of a connection that `node` has lost.
    pub(super) fn release_relay(&mut self, node: usize, peer: usize, connection: u32) {
        self.relays.close(connection);

        for (home, relay) in [(node, peer), (peer, node)] {
            if self.relays.cancel(home, relay) {
                self.end_circuits(home, relay);
            }
        }
    }

    /// Ends the circuits of one reservation. Their ends notice at least one link delay later, so
    /// no host has run ahead of that.
    fn end_circuits(&mut self, listener: usize, relay: usize) {
        let is_affected = |path: CircuitPath| path.listener == listener && path.relay == relay;
        let links = self.nodes[listener].links.iter();
        let ended: Vec<(usize, u32)> = links
            .map(|(dialler, connection, _)| (dialler, connection))
            .filter(|&(_, connection)| self.relays.path(connection).is_some_and(is_affected))
            .collect();

        for (dialler, connection) in ended {
            self.relays.close(connection);
            for (node, peer) in [(listener, dialler), (dialler, listener)] {
                let delay = if self.nodes[relay].silent {
                    self.options.silence
                } else {
                    self.network.one_way(relay, node)
                };
                let closed = Scheduled::Closed {
                    node: Index::of(node),
                    peer: Index::of(peer),
                    connection,
                };
                self.schedule(self.now + delay, closed);
            }
        }
    }
}
