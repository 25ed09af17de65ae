//! The table of flows. Each has a port of its own, by which the node's sockets name it.

use core::net::SocketAddrV4;
use std::collections::{BTreeMap, BTreeSet};

use opus_core::Time;

use crate::packet::{Protocol, Segment, SynOffer};

/// Overflow: new flows are ignored, and their programs repeat themselves.
pub(super) const FLOWS_MAX: usize = 32_768;
/// Servers trust clients with lower ports.
const PORT_MIN: u16 = 1_024;

/// Names a flow. Its port is used again, but its serial number never.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowId {
    port: u16,
    serial: u64,
}

/// A flow, as the packets of a program on this machine have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlowKey {
    pub(super) protocol: Protocol,
    pub(super) local_port: u16,
    pub(super) remote: SocketAddrV4,
}

#[derive(Debug)]
pub(super) struct PacketFlow {
    pub(super) id: FlowId,
    pub(super) key: FlowKey,
    pub(super) used: Time,
    pub(super) state: FlowState,
}

#[derive(Debug)]
pub(super) enum FlowState {
    /// A program's SYN waits for the far end.
    Held(SynOffer),
    Paired(SocketPair),
    /// Datagrams of a client on this machine.
    Sending,
    /// Datagrams for a server on this machine.
    Serving,
    /// A SYN without a socket, which shows whether a port answers.
    Probe {
        is_answered: bool,
    },
}

/// A program's socket and one of the node, which are connected through the device.
#[derive(Debug, Default)]
pub(super) struct SocketPair {
    /// The local port of the node's socket.
    pub(super) socket_port: Option<u16>,
    /// If both sockets connect: the program's SYN, and then the node's.
    pub(super) offers: [Option<SynOffer>; 2],
    /// Whether both sockets have sent a SYN.
    pub(super) is_open: bool,
    /// Whether the node has closed its socket, which may still have bytes to send.
    pub(super) is_released: bool,
    /// For each side: the sequence number after its FIN, and whether that is acknowledged.
    fins: [Option<(u32, bool)>; 2],
}

/// The sender of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PairSide {
    Program,
    Node,
}

#[derive(Debug, Default)]
pub(super) struct FlowTable {
    flows: BTreeMap<u16, PacketFlow>,
    ports: BTreeMap<FlowKey, u16>,
    /// The ports of the flows that are `Held`, and of those that are `Sending`.
    held: BTreeSet<u16>,
    sending: BTreeSet<u16>,
    last_port: u16,
    serial: u64,
}

impl FlowId {
    /// The port of the mirror address to which the node connects this flow's socket.
    pub const fn port(self) -> u16 {
        self.port
    }
}

impl SocketPair {
    /// Follows a segment. Returns whether the connection is over.
    pub(super) fn follow(&mut self, sender: PairSide, segment: &Segment) -> bool {
        let (own, other) = (sender as usize, 1 - sender as usize);
        self.is_open |= sender == PairSide::Program && segment.offer.is_some();
        if segment.is_fin {
            self.fins[own].get_or_insert((segment.next, false));
        }
        if let Some((next, is_acknowledged)) = &mut self.fins[other] {
            *is_acknowledged |= segment.ack == Some(*next);
        }

        // A connecting socket resets an earlier connection in TIME_WAIT, and then tries again.
        (segment.is_reset && (self.is_open || sender == PairSide::Program))
            || self.fins.iter().all(|fin| matches!(fin, Some((_, true))))
    }
}

impl FlowTable {
    /// Adds a flow under the next port whose key is free. Ports take turns, because of `TIME_WAIT`.
    pub(super) fn insert(
        &mut self,
        now: Time,
        key_of: impl Fn(u16) -> FlowKey,
        state: FlowState,
    ) -> Option<FlowId> {
        if self.flows.len() >= FLOWS_MAX {
            return None;
        }
        let first = self.last_port.wrapping_add(1).max(PORT_MIN);
        let port = (first..=u16::MAX).chain(PORT_MIN..first).find(|&port| {
            !self.flows.contains_key(&port) && !self.ports.contains_key(&key_of(port))
        })?;

        (self.last_port, self.serial) = (port, self.serial + 1);
        self.held
            .extend(matches!(state, FlowState::Held(_)).then_some(port));
        self.sending
            .extend(matches!(state, FlowState::Sending).then_some(port));
        let (key, serial) = (key_of(port), self.serial);
        let id = FlowId { port, serial };
        self.ports.insert(key, port);
        let flow = PacketFlow {
            id,
            key,
            used: now,
            state,
        };
        self.flows.insert(port, flow);
        Some(id)
    }

    pub(super) fn remove(&mut self, id: FlowId) -> Option<PacketFlow> {
        self.get(id)?;
        let flow = self.flows.remove(&id.port)?;
        self.ports.remove(&flow.key);
        self.held.remove(&id.port);
        self.sending.remove(&id.port);
        Some(flow)
    }

    /// Connects the node's socket with this local port to a flow that lacks one.
    pub(super) fn pair(&mut self, id: FlowId, socket_port: u16) -> Option<()> {
        let flow = self.get(id)?;
        if let FlowState::Held(offer) = flow.state {
            flow.state = FlowState::Paired(SocketPair {
                offers: [Some(offer), None],
                ..SocketPair::default()
            });
        }
        if let FlowState::Paired(pair) = &mut flow.state {
            pair.socket_port.get_or_insert(socket_port);
        }
        self.held.remove(&id.port);
        Some(())
    }

    pub(super) fn get(&mut self, id: FlowId) -> Option<&mut PacketFlow> {
        self.at_port(id.port).filter(|flow| flow.id == id)
    }

    pub(super) fn at_port(&mut self, port: u16) -> Option<&mut PacketFlow> {
        self.flows.get_mut(&port)
    }

    pub(super) fn find(&mut self, key: FlowKey) -> Option<&mut PacketFlow> {
        self.flows.get_mut(self.ports.get(&key)?)
    }

    pub(super) fn all(&self) -> impl ExactSizeIterator<Item = &PacketFlow> {
        self.flows.values()
    }

    pub(super) fn held(&self) -> usize {
        self.held.len()
    }

    pub(super) fn sending(&self) -> impl ExactSizeIterator<Item = &PacketFlow> {
        self.sending.iter().map(|port| &self.flows[port])
    }
}
