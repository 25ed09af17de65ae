//! Connection setup and teardown. A connection ends on a crash, a lasting cut or an idle timeout.
//!
//! Both ends learn of a new connection one round trip after the dial. The closing end learns of a
//! close immediately, and its peer one one-way delay later. Each connection has a number, and
//! packets in flight on a closed or replaced connection are dropped.

use std::time::Duration;

use opus_core::{Input, NodeId, Time};
use opus_net::Fate;

use super::{
    Driver, Host,
    account::DIAL_BYTES,
    connection_table::ConnectionEnd,
    relay_table::CircuitPath,
    state::{Index, Scheduled},
};
use crate::{driver::id_of, trace::TraceKind};

/// Time that a hidden node needs to dial back over a circuit. In libp2p it is 1 to 5 s.
const DIAL_BACK: Duration = Duration::from_secs(2);

impl<H: Host> Driver<H> {
    /// Whether `node` considers itself connected to `peer`.
    pub fn is_connected(&self, node: usize, peer: usize) -> bool {
        self.nodes[node].links.get(peer).is_some()
    }

    /// Returns the peers that `node` considers connected, in ascending order.
    pub fn peers_of(&self, node: usize) -> impl Iterator<Item = usize> {
        self.nodes[node].links.peers()
    }

    pub(super) fn on_dial(&mut self, node: usize, peer: NodeId) {
        match self.index_of(peer).filter(|&peer| peer != node) {
            Some(peer) => {
                self.nodes[node].wanted.insert(peer);
                if let Some(link) = self.nodes[node].links.get_mut(peer) {
                    link.idle_since = Time::MAX;
                } else {
                    self.dial(node, peer);
                }
            }
            None => self.input(node, Input::DialFailed(peer)),
        }
    }

    pub(super) fn on_release(&mut self, node: usize, peer: NodeId) {
        let Some(peer) = self.index_of(peer) else {
            return;
        };
        self.nodes[node].wanted.remove(&peer);
        self.start_idle_timer(node, peer);
    }

    /// Starts the idle timer at one end, unless that end still needs the connection.
    fn start_idle_timer(&mut self, node: usize, peer: usize) {
        if self.wants(node, peer) {
            return;
        }
        let now = self.now;
        let links = &mut self.nodes[node].links;
        if let Some(connection) = links.connection(peer) {
            if let Some(link) = links.get_mut(peer) {
                link.idle_since = now;
            }
            let at = now + self.options.idle;
            self.schedule(
                at,
                Scheduled::Idle {
                    one: Index::of(node),
                    other: Index::of(peer),
                    connection,
                },
            );
        }
    }

    fn wants(&self, node: usize, peer: usize) -> bool {
        let node = &self.nodes[node];
        node.wanted.contains(&peer) || node.kept.contains(&peer)
    }

    /// Dials unless there is a connection or a dial already.
    pub(super) fn dial(&mut self, from: usize, to: usize) {
        if self.is_connected(from, to) || !self.dialling.insert((from, to)) {
            return;
        }
        let round_trip = self.network.one_way(from, to) + self.network.one_way(to, from);
        let hidden = self.is_hidden(to);
        let dialled_back = hidden && !self.is_hidden(from);
        let open = self.is_open_both_ways(from, to) && (!hidden || self.options.circuits);
        let refused = !self.is_running(to) && self.is_reachable(from, to);
        if open && self.is_running(to) {
            let incarnations = (self.network.incarnation(from), self.network.incarnation(to));
            self.schedule(
                self.now
                    + round_trip
                    + if dialled_back {
                        DIAL_BACK
                    } else {
                        Duration::ZERO
                    },
                Scheduled::Dialled {
                    from: Index::of(from),
                    to: Index::of(to),
                    incarnations,
                },
            );
        } else {
            let wait = if refused {
                round_trip
            } else {
                self.options.dial_timeout
            };
            let incarnation = self.network.incarnation(from);
            self.schedule(
                self.now + wait.max(round_trip),
                Scheduled::DialFailed {
                    from: Index::of(from),
                    to: Index::of(to),
                    incarnation,
                },
            );
        }
    }

    /// Whether the peer's machine can refuse a dial, as it does when only the process has crashed.
    fn is_reachable(&self, from: usize, to: usize) -> bool {
        !self.nodes[to].silent && !self.is_hidden(to) && !self.is_cut(from, to)
    }

    pub(super) fn is_open_both_ways(&self, one: usize, other: usize) -> bool {
        self.network.is_open(one, other) && self.network.is_open(other, one)
    }

    pub(super) fn on_dialled(&mut self, from: usize, to: usize, incarnations: (u32, u32)) {
        if self.network.incarnation(from) != incarnations.0 || !self.is_running(from) {
            return;
        }
        let same = self.network.incarnation(to) == incarnations.1;
        if !(same && self.is_running(to) && self.is_open_both_ways(from, to)) {
            self.dial_failed(from, to);
            return;
        }

        let here = self.connection(from, to);
        let is_new = here.is_none() || here != self.connection(to, from);
        let mut circuit = None;
        if is_new && self.options.circuits && self.is_hidden(to) {
            let Some(path) = self.request_circuit(from, to) else {
                self.dial_failed(from, to);
                return;
            };
            circuit = self.is_hidden(from).then_some(path);
        }

        self.dialling.remove(&(from, to));
        let measures = self.only_measures(from, to);
        for node in [from, to] {
            self.nodes[node].traffic.dialled(true);
            self.nodes[node].tallies.probe_bytes += if measures { DIAL_BYTES } else { 0 };
        }
        if is_new {
            self.connect(from, to, circuit);
        }
    }

    fn connect(&mut self, one: usize, other: usize, circuit: Option<CircuitPath>) {
        let relayed = circuit.is_some();
        self.connections = self
            .connections
            .checked_add(1)
            .expect("a run makes fewer than 2^32 connections");
        self.counts.connections += 1;
        let connection = self.connections;
        for (node, peer) in [(one, other), (other, one)] {
            // Close an earlier connection whose loss this end has not noticed yet.
            if let Some(stale) = self.connection(node, peer) {
                self.disconnected(node, peer, stale);
            }
        }
        for (node, peer) in [(one, other), (other, one)] {
            let link = ConnectionEnd {
                number: connection,
                blocked: false,
                idle_since: Time::MAX,
                relayed,
            };
            self.nodes[node].links.insert(peer, link);
        }

        if let Some(path) = circuit {
            self.open_circuit(connection, path);
        } else {
            self.reserve(one);
            self.reserve(other);
        }

        for (node, peer) in [(one, other), (other, one)] {
            self.trace_event(node, TraceKind::Connected, Some(peer), &[]);
            if relayed {
                self.circuit(node, peer, true);
            } else {
                self.input(node, Input::Connected(id_of(peer)));
            }
            self.start_idle_timer(node, peer);
        }
    }

    pub(super) fn dial_failed(&mut self, from: usize, to: usize) {
        self.dialling.remove(&(from, to));
        self.nodes[from].traffic.dialled(false);
        if self.only_measures(from, to) {
            self.nodes[from].tallies.probe_bytes += DIAL_BYTES;
        }
        if !self.is_running(from) || self.is_connected(from, to) {
            return;
        }
        self.redial_later(from, to);
        if self.nodes[from].wanted.contains(&to) {
            self.trace_event(from, TraceKind::DialFailed, Some(to), &[]);
            self.input(from, Input::DialFailed(id_of(to)));
        }
    }

    /// Whether the connection is needed only for a delay measurement.
    fn only_measures(&self, node: usize, peer: usize) -> bool {
        let state = &self.nodes[node];
        let host = state.host.as_ref().filter(|_| !state.kept.contains(&peer));
        host.is_some_and(|host| host.only_measures(id_of(peer)))
    }

    fn redial_later(&mut self, from: usize, to: usize) {
        if self.nodes[from].kept.contains(&to) {
            let incarnation = self.network.incarnation(from);
            let at = self.now + self.options.redial;
            self.schedule(
                at,
                Scheduled::Redial {
                    from: Index::of(from),
                    to: Index::of(to),
                    incarnation,
                },
            );
        }
    }

    /// Notifies `node` that the connection is closed, unless it already knows.
    pub(super) fn disconnected(&mut self, node: usize, peer: usize, connection: u32) {
        if self.connection(node, peer) != Some(connection) {
            return;
        }
        let link = self.nodes[node].links.get(peer);
        let relayed = link.is_some_and(|link| link.relayed);
        self.nodes[node].links.remove(peer);
        self.drop_held(node, peer);
        self.release_relay(node, peer, connection);
        self.reserve(node);
        self.trace_event(node, TraceKind::Disconnected, Some(peer), &[]);
        self.redial_later(node, peer);
        if relayed {
            self.circuit(node, peer, false);
        } else {
            self.input(node, Input::Disconnected(id_of(peer)));
        }
    }

    /// Notifies a host that a circuit to another hidden node opened or closed.
    fn circuit(&mut self, node: usize, peer: usize, is_up: bool) {
        self.mutate(node, |host, now| host.circuit(now, id_of(peer), is_up));
    }

    pub(super) fn on_redial(&mut self, from: usize, to: usize, incarnation: u32) {
        let same = self.network.incarnation(from) == incarnation;
        if same && self.is_running(from) && self.nodes[from].kept.contains(&to) {
            self.dial(from, to);
        }
    }

    pub(super) fn on_silence(&mut self, one: Index, other: Index, connection: u32) {
        let pair = (one.get(), other.get());
        let since = self.silent_since.get(&pair);
        if since.is_none_or(|&since| self.now.since(since) < self.options.silence) {
            return;
        }
        self.silent_since.remove(&pair);
        for (node, peer) in [(one, other), (other, one)] {
            self.dispatch(Scheduled::Closed {
                node,
                peer,
                connection,
            });
        }
    }

    pub(super) fn on_idle(&mut self, one: usize, other: usize, connection: u32) {
        let due = |node: usize, peer: usize| {
            let known = self.connection(node, peer) == Some(connection);
            let link = self.nodes[node].links.get(peer).filter(|_| known);
            let since = link
                .map(|link| link.idle_since)
                .filter(|&at| at <= self.now);
            since.is_some_and(|since| self.now.since(since) >= self.options.idle)
        };
        if due(one, other) && due(other, one) && !self.relays.is_reserved(one, other) {
            self.close(one, other);
        }
    }

    /// Lets `one` close its connection to `other`, if it has one.
    pub(crate) fn close(&mut self, one: usize, other: usize) {
        let Some(connection) = self.connection(one, other) else {
            return;
        };

        let at = match self
            .network
            .send_in_order(self.now, one, other, CLOSE_BYTES)
        {
            Fate::Deliver(at) | Fate::Twice(at, _) => at,
            Fate::Held | Fate::Lost => self.now + self.options.silence,
        };
        self.disconnected(one, other, connection);
        self.schedule(
            at,
            Scheduled::Closed {
                node: Index::of(other),
                peer: Index::of(one),
                connection,
            },
        );
    }

    pub(super) fn link_mut(
        &mut self,
        node: usize,
        peer: usize,
        n: u32,
    ) -> Option<&mut ConnectionEnd> {
        let known = self.connection(node, peer) == Some(n);
        let links = &mut self.nodes[node].links;
        known.then(|| links.get_mut(peer)).flatten()
    }

    pub(super) fn connection(&self, node: usize, peer: usize) -> Option<u32> {
        self.nodes[node].links.connection(peer)
    }
}

/// Wire size of a connection close.
pub(super) const CLOSE_BYTES: usize = 40;
