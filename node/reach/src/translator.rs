//! Turns the packets of a TUN device into ordinary sockets of the node, and back.
//!
//! The kernel's own TCP runs at both ends. A program's SYN is held until the far end has accepted.
//! The node then connects a socket to the *mirror* address, and each of the two gets the other's
//! SYN as a SYN-ACK. From there on, only addresses and ports are rewritten. A firewall sees two
//! outgoing connections, and a refusal reaches the program as a true one.
//!
//! A remote client takes the same table: the node's SYN returns with that client's address.

mod flows;
mod fuzzing;
#[cfg(test)]
mod tests;

use core::net::{Ipv4Addr, SocketAddrV4};
use std::{collections::VecDeque, time::Duration};

use etherparse::{
    IcmpEchoHeader, Icmpv4Slice, Icmpv4Type, IpNumber, UdpSlice, icmpv4::DestUnreachableHeader,
};
use opus_core::Time;

use self::flows::{FlowKey, FlowState, FlowTable, PacketFlow, PairSide, SocketPair};
pub use self::{flows::FlowId, fuzzing::fuzz};
use crate::packet::{self, Packet, Protocol, Segment};

/// SYNs that wait for their far end. Overflow: further ones are ignored, and TCP repeats them.
const HELD_MAX: usize = 1_024;
/// UDP flows of local clients. Overflow: the one that has been silent for longest ends.
const SENDING_MAX: usize = 1_024;
/// Silence after which such a flow ends, and so does one whose socket the node has closed. It
/// exceeds the 120 s between TCP's probes of a closed window.
const IDLE_TIME: Duration = Duration::from_secs(130);

/// Each call may add frames for the device and ended flows, which the caller must take.
#[derive(Debug)]
pub struct Translator {
    own: Ipv4Addr,
    mirror: Ipv4Addr,
    flows: FlowTable,
    frames: VecDeque<Vec<u8>>,
    ended: VecDeque<FlowId>,
}

/// What the node must do after a frame.
#[derive(Debug, PartialEq, Eq)]
pub enum DeviceEvent<'a> {
    /// Write it back to the device.
    Reflect(&'a [u8]),
    /// Reach the far end, and then call [`Translator::pair`] or [`Translator::reject`].
    Connect { flow: FlowId, to: SocketAddrV4 },
    /// Carry these datagrams. `opens` is the far end of a new flow.
    Datagrams {
        flow: FlowId,
        opens: Option<SocketAddrV4>,
        datagrams: Vec<&'a [u8]>,
    },
    /// Make a round trip, and then call [`Translator::answer`].
    Echo(Echo),
}

/// An ICMP echo request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Echo {
    pub to: Ipv4Addr,
    header: IcmpEchoHeader,
    payload: Vec<u8>,
}

/// The error that a program gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// "Connection refused".
    Refused,
    /// "No route to host".
    Unreachable,
}

impl Translator {
    pub fn new(own: Ipv4Addr, mirror: Ipv4Addr) -> Self {
        Self {
            own,
            mirror,
            flows: FlowTable::default(),
            frames: VecDeque::new(),
            ended: VecDeque::new(),
        }
    }

    /// Takes a frame from the device.
    pub fn on_frame<'a>(&mut self, now: Time, frame: &'a mut [u8]) -> Option<DeviceEvent<'a>> {
        // A host that merely routes through this machine has none of its rights.
        let is_own = |it: &Packet<'_>| it.from == self.own && !is_for_many(it.to);
        let packet = Packet::read(frame).filter(is_own)?;
        match packet.number {
            IpNumber::TCP => self.on_segment(now, Segment::read(&packet)?, frame),
            IpNumber::UDP => self.on_datagrams(now, &Packet::read(frame)?),
            IpNumber::ICMP => self.on_icmp(&packet),
            _ => None,
        }
    }

    /// Begins a flow from the remote `client` to a port of this machine. For TCP, [`Self::pair`]
    /// must follow. `None`: the table is full.
    pub fn open(
        &mut self,
        now: Time,
        protocol: Protocol,
        client: Ipv4Addr,
        port: u16,
    ) -> Option<FlowId> {
        let state = match protocol {
            Protocol::Tcp => FlowState::Paired(SocketPair::default()),
            Protocol::Udp => FlowState::Serving,
        };
        self.flows
            .insert(now, keys_of(protocol, client, port), state)
    }

    /// Sends a SYN from `client`, and resets any answer, so that no server notices.
    pub fn probe(&mut self, now: Time, client: Ipv4Addr, port: u16) -> Option<FlowId> {
        let state = FlowState::Probe { is_answered: false };
        let flow = (self.flows).insert(now, keys_of(Protocol::Tcp, client, port), state)?;

        let (from, to) = (SocketAddrV4::new(client, flow.port()), self.local(port));
        (self.frames).push_back(packet::tcp(from, to, 0, |header| header.syn = true));
        Some(flow)
    }

    /// Whether a listener has accepted the SYN of [`Self::probe`].
    pub fn is_answered(&mut self, flow: FlowId) -> bool {
        let state = self.flows.get(flow).map(|flow| &flow.state);
        matches!(state, Some(FlowState::Probe { is_answered: true }))
    }

    /// The address to which the node connects the socket of `flow`.
    pub const fn mirror_of(&self, flow: FlowId) -> SocketAddrV4 {
        SocketAddrV4::new(self.mirror, flow.port())
    }

    /// Names the local port of that socket, before its SYN is read. No other can take the flow.
    pub fn pair(&mut self, flow: FlowId, socket_port: u16) {
        self.flows.pair(flow, socket_port);
    }

    /// Passes a datagram from the far end to the program.
    pub fn deliver(&mut self, now: Time, flow: FlowId, payload: &[u8]) {
        if let Some(flow) = self.flows.get(flow) {
            flow.used = now;
            let local = SocketAddrV4::new(self.own, flow.key.local_port);
            (self.frames).extend(packet::udp(flow.key.remote, local, payload));
        }
    }

    /// Ends a flow that a program has begun, and tells that program. A pair ends by its socket.
    pub fn reject(&mut self, id: FlowId, why: Rejection) {
        let Some(flow) = self.flows.get(id) else {
            return;
        };
        let sequence = match flow.state {
            FlowState::Held(offer) => Some(offer.sequence),
            FlowState::Sending => None,
            FlowState::Paired(_) | FlowState::Serving | FlowState::Probe { .. } => return,
        };
        let key = flow.key;
        let local = self.local(key.local_port);
        self.remove(id);

        let sent = match (sequence, why) {
            (Some(sequence), Rejection::Refused) => {
                let reset = packet::refusal(key.remote, local, sequence.wrapping_add(1));
                return self.frames.push_back(reset);
            }
            (Some(sequence), _) => Some(packet::tcp(local, key.remote, sequence, |_| ())),
            (None, _) => packet::udp(local, key.remote, &[]),
        };
        (self.frames).extend(sent.and_then(|sent| packet::error_for(&sent, why.to_icmp())));
    }

    pub fn answer(&mut self, echo: &Echo, is_reached: bool) {
        let frame = if is_reached {
            let reply = Icmpv4Type::EchoReply(echo.header);
            packet::icmp(echo.to, self.own, reply, &echo.payload)
        } else {
            let request = Icmpv4Type::EchoRequest(echo.header);
            let sent = packet::icmp(self.own, echo.to, request, &[]);
            sent.and_then(|sent| packet::error_for(&sent, Rejection::Unreachable.to_icmp()))
        };
        self.frames.extend(frame);
    }

    /// The node is done with `flow`. A connection stays until its last segments have passed.
    pub fn release(&mut self, now: Time, flow: FlowId) {
        match self.flows.get(flow) {
            Some(PacketFlow {
                state: FlowState::Paired(pair),
                used,
                ..
            }) if pair.is_open => (pair.is_released, *used) = (true, now),
            Some(_) | None => self.remove(flow),
        }
    }

    /// Ends the flows that have been silent for too long.
    pub fn expire(&mut self, now: Time) {
        let is_over = |flow: &&PacketFlow| {
            let is_kept = match &flow.state {
                FlowState::Paired(pair) => !pair.is_released,
                FlowState::Sending => false,
                FlowState::Held(_) | FlowState::Serving | FlowState::Probe { .. } => true,
            };
            !is_kept && now.since(flow.used) >= IDLE_TIME
        };
        let over: Vec<_> = self.flows.all().filter(is_over).map(|it| it.id).collect();
        for flow in over {
            self.remove(flow);
        }
    }

    pub fn poll_frame(&mut self) -> Option<Vec<u8>> {
        self.frames.pop_front()
    }

    pub fn poll_ended(&mut self) -> Option<FlowId> {
        self.ended.pop_front()
    }

    fn on_segment<'a>(
        &mut self,
        now: Time,
        segment: Segment,
        frame: &'a mut [u8],
    ) -> Option<DeviceEvent<'a>> {
        let key = key_of(Protocol::Tcp, segment.from, segment.to);
        let (sender, flow) = if *segment.to.ip() == self.mirror {
            (PairSide::Node, self.flows.at_port(segment.to.port()))
        } else if segment.opening().is_some() {
            return self.on_syn(now, key, &segment);
        } else {
            (PairSide::Program, self.flows.find(key))
        };

        if let Some(flow) = flow {
            if let FlowState::Paired(pair) = &mut flow.state
                && let Some(socket_port) = pair.socket_port
                && (sender == PairSide::Program || socket_port == segment.from.port())
            {
                flow.used = now;
                let (id, key) = (flow.id, flow.key);
                if let (Some(offer), [Some(_), of_node]) = (segment.opening(), &mut pair.offers) {
                    (*of_node, pair.is_open) = (Some(offer), true);
                    self.accept(id);
                    return None;
                }
                if pair.follow(sender, &segment) {
                    self.remove(id);
                }

                let (from, to) = match sender {
                    PairSide::Program => (self.mirror_of(id), socket_port),
                    PairSide::Node => (key.remote, key.local_port),
                };
                packet::readdress(frame, from, self.local(to))?;
                return Some(DeviceEvent::Reflect(frame));
            }
            if let (FlowState::Probe { is_answered }, PairSide::Program) = (&mut flow.state, sender)
            {
                *is_answered |= segment.offer.is_some();
            }
        }
        self.frames.extend(segment.reset());
        None
    }

    fn on_syn(&mut self, now: Time, key: FlowKey, syn: &Segment) -> Option<DeviceEvent<'static>> {
        if let Some(PacketFlow { id, state, .. }) = self.flows.find(key) {
            let (id, first) = match state {
                FlowState::Held(offer) => (*id, Some(*offer)),
                FlowState::Paired(pair) => (*id, pair.offers[0]),
                FlowState::Sending | FlowState::Serving | FlowState::Probe { .. } => (*id, None),
            };
            if first.is_some_and(|first| first.sequence == syn.sequence) {
                self.accept(id);
                return None;
            }
            // The program's earlier socket is gone.
            self.remove(id);
        }

        if self.flows.held() >= HELD_MAX {
            return None;
        }
        let flow = (self.flows).insert(now, |_| key, FlowState::Held(syn.offer?))?;
        Some(DeviceEvent::Connect { flow, to: syn.to })
    }

    /// Answers both SYNs of a pair, once it has them. A socket ignores a repeated answer.
    fn accept(&mut self, id: FlowId) {
        if let Some(flow) = self.flows.get(id)
            && let FlowState::Paired(pair) = &flow.state
            && let ([Some(program), Some(node)], Some(port)) = (pair.offers, pair.socket_port)
        {
            let key = flow.key;
            self.frames.extend([
                program.accept(node, self.mirror_of(id), self.local(port)),
                node.accept(program, key.remote, self.local(key.local_port)),
            ]);
        }
    }

    fn on_datagrams<'a>(&mut self, now: Time, packet: &Packet<'a>) -> Option<DeviceEvent<'a>> {
        let udp = UdpSlice::from_slice_lax(packet.body).ok()?;
        let to = SocketAddrV4::new(packet.to, udp.destination_port());
        let key = key_of(Protocol::Udp, self.local(udp.source_port()), to);

        let (flow, opens) = if let Some(flow) = self.flows.find(key) {
            flow.used = now;
            (flow.id, None)
        } else {
            if self.flows.sending().len() >= SENDING_MAX {
                let oldest = self.flows.sending().min_by_key(|flow| flow.used)?.id;
                self.remove(oldest);
            }
            (
                self.flows.insert(now, |_| key, FlowState::Sending)?,
                Some(to),
            )
        };
        let datagrams = match packet.datagram_bytes {
            Some(bytes) => udp.payload().chunks(bytes).collect(),
            None => vec![udp.payload()],
        };
        Some(DeviceEvent::Datagrams {
            flow,
            opens,
            datagrams,
        })
    }

    fn on_icmp(&mut self, packet: &Packet<'_>) -> Option<DeviceEvent<'static>> {
        let icmp = Icmpv4Slice::from_slice(packet.body).ok()?;
        if let Icmpv4Type::EchoRequest(header) = icmp.icmp_type() {
            return Some(DeviceEvent::Echo(Echo {
                to: packet.to,
                header,
                payload: icmp.payload().to_vec(),
            }));
        }

        // A closed UDP port, or a firewall that rejects.
        if let Icmpv4Type::DestinationUnreachable(_) = icmp.icmp_type() {
            let (protocol, remote, local) = packet::quoted(icmp.payload())?;
            let flow = self.flows.find(key_of(protocol, local, remote))?;
            if !matches!(&flow.state, FlowState::Paired(pair) if pair.is_open) {
                let id = flow.id;
                self.remove(id);
            }
        }
        None
    }

    fn remove(&mut self, id: FlowId) {
        self.ended.extend(self.flows.remove(id).map(|flow| flow.id));
    }

    const fn local(&self, port: u16) -> SocketAddrV4 {
        SocketAddrV4::new(self.own, port)
    }
}

impl Rejection {
    const fn to_icmp(self) -> Icmpv4Type {
        Icmpv4Type::DestinationUnreachable(match self {
            Self::Refused => DestUnreachableHeader::Port,
            Self::Unreachable => DestUnreachableHeader::Host,
        })
    }
}

const fn key_of(protocol: Protocol, local: SocketAddrV4, remote: SocketAddrV4) -> FlowKey {
    FlowKey {
        protocol,
        local_port: local.port(),
        remote,
    }
}

/// A remote client appears with the port of its flow.
fn keys_of(protocol: Protocol, client: Ipv4Addr, local_port: u16) -> impl Fn(u16) -> FlowKey {
    move |port| FlowKey {
        protocol,
        local_port,
        remote: SocketAddrV4::new(client, port),
    }
}

const fn is_for_many(to: Ipv4Addr) -> bool {
    to.is_multicast() || to.is_broadcast()
}
