//! Messages and frames over a connection.
//!
//! Messages are sent as soon as a host emits them. Frames are pulled from a host only while the
//! link accepts them. At most 64 KiB wait for link capacity or for the end of a cut, so a slow link
//! applies back-pressure as a full socket would.

use std::{collections::VecDeque, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use opus_core::{Input, NodeId, Time, datagram};
use opus_net::Fate;

use super::{
    Driver, Host, Transport,
    account::wire_bytes,
    datagrams::NO_CONNECTION,
    packets::{Content, Packet, PacketKey},
    state::{Index, Scheduled},
};
use crate::{driver::id_of, host::Tally, trace::TraceKind};

/// Bytes pulled from a host at a time, and the maximum backlog of a link.
const BUDGET: usize = 64 << 10;
/// Per-message header overhead.
const OVERHEAD_BYTES: usize = 28;
/// Maximum messages held by a cut, per direction. Overflow: the newest is dropped, as from a full
/// send queue. Frames are not pulled during a cut.
const HELD_MAX: usize = 4_096;

/// Pings to one peer within this interval count as one measurement. It exceeds both the ping
/// timeout and the ping interval for a watched peer.
const PINGS_APART: Duration = Duration::from_secs(10);

/// Time for which a measurement stays fresh.
const FRESH: Duration = Duration::from_secs(600);

/// Packets held by a cut, in order, with their connection numbers.
pub(super) type HeldPackets = VecDeque<(u32, PacketKey)>;

impl<H: Host> Driver<H> {
    /// Sends a message if the peer is connected and drops it otherwise, as the machine contract
    /// specifies.
    pub(super) fn send_message(
        &mut self,
        from: usize,
        to: usize,
        mut message: H::Message,
        encoded: Option<&[u8]>,
    ) {
        let Some(&link) = self.nodes[from].links.get(to) else {
            return;
        };
        let bytes = self.bytes_of(from, &mut message, encoded);
        self.counts.messages += 1;
        self.counts.message_bytes += bytes.len() as u64;
        self.nodes[from].traffic.message_sent(bytes.len());
        self.tally(from, to, H::tally(&message), wire_bytes(bytes.len()));
        if link.relayed && !self.pass_relay(link.number, bytes.len()) {
            return;
        }

        let content = if self.options.encode {
            Content::Encoded
        } else {
            Content::Message(message)
        };
        let packet = self.packets.put(Packet { bytes, content });
        self.transmit(from, to, link.number, packet);
    }

    /// Applies the sender's tampering, and returns the bytes of the resulting message.
    pub(super) fn bytes_of(
        &mut self,
        from: usize,
        message: &mut H::Message,
        encoded: Option<&[u8]>,
    ) -> Vec<u8> {
        self.tampered(from, message);
        let mut bytes = self.packets.scratch();
        match encoded.filter(|_| !self.tampers(from)) {
            Some(encoded) => bytes.extend_from_slice(encoded),
            None => H::encode_into(message, &mut bytes),
        }
        bytes
    }

    /// Updates the send counters for a message of `on_wire` bytes.
    pub(super) fn tally(&mut self, from: usize, to: usize, tally: Tally, on_wire: u64) {
        let now = self.now;
        let node = &mut self.nodes[from];
        node.tallies.messages += 1;
        match tally {
            Tally::Ping if self.options.count_probes => {
                node.tallies.probe_bytes += on_wire;
                let before = node.pinged.insert(to, now);
                if before.is_none_or(|before| now.since(before) > PINGS_APART) {
                    node.tallies.probes += 1;
                    let theirs = self.nodes[to].pinged.get(&from).copied();
                    let last = before.max(theirs);
                    let again = last.is_some_and(|last| now.since(last) <= FRESH);
                    self.nodes[from].tallies.repeated_probes += u64::from(again);
                }
            }
            Tally::Ping | Tally::Pong => node.tallies.probe_bytes += on_wire,
            Tally::Overlay => node.tallies.overlay += 1,
            Tally::Other => {}
        }
    }

    /// Pulls frames from `from` for `to` as long as the link has capacity.
    pub(super) fn pump(&mut self, from: usize, to: usize) {
        let now = self.local_time(from);
        while let Some(connection) = self.connection(from, to) {
            let link = self.nodes[from].links.get(to);
            if link.is_some_and(|link| link.blocked) {
                return;
            }
            let waiting = self.network.backlog_bytes(self.now, from, to);
            if self.is_cut(from, to) || waiting >= BUDGET as u64 {
                self.block(from, to, connection, waiting);
                return;
            }
            let Some(host) = &mut self.nodes[from].host else {
                return;
            };
            let mut out = BytesMut::new();
            let more = host.fill(now, id_of(to), &mut out, BUDGET);
            if !out.is_empty() {
                self.write(from, to, connection, out.freeze());
            }
            if !more {
                return;
            }
        }
    }

    /// Sends whole frames: in one write on a stream, or one datagram each.
    fn write(&mut self, from: usize, to: usize, connection: u32, mut frames: Bytes) {
        self.counts.frame_bytes += frames.len() as u64;
        self.nodes[from].frame_bytes += frames.len() as u64;
        let is_faulty = self.faulty.contains_key(&from) || self.faulty.contains_key(&to);
        while !frames.is_empty() {
            let length = match self.options.transport {
                Transport::Streams if !is_faulty => frames.len(),
                Transport::Streams | Transport::Datagrams => first_frame(&frames),
            };
            let content = frames.split_to(length);
            let arriving = if is_faulty {
                self.mistreat(from, to, content)
            } else {
                Some((content, Duration::ZERO))
            };
            let Some((content, delay)) = arriving else {
                continue;
            };
            let packet = self.packets.put(Packet {
                bytes: Vec::new(),
                content: Content::Frames(content),
            });
            self.transmit_late(from, to, connection, packet, delay);
        }
    }

    /// Stops pulling frames until the link has capacity again or the cut is repaired.
    fn block(&mut self, from: usize, to: usize, connection: u32, waiting: u64) {
        if let Some(link) = self.link_mut(from, to, connection) {
            link.blocked = true;
        }
        if let Some(bytes_per_s) = self
            .network
            .conditions_of(from, to)
            .bytes_per_s
            .filter(|_| waiting > 0)
        {
            let us = waiting.saturating_mul(500_000) / bytes_per_s;
            let at = self.now + Duration::from_micros(us.max(1));
            self.schedule(
                at,
                Scheduled::Writable {
                    from: Index::of(from),
                    to: Index::of(to),
                    connection,
                },
            );
        }
    }

    pub(super) fn transmit(&mut self, from: usize, to: usize, connection: u32, packet: PacketKey) {
        self.transmit_late(from, to, connection, packet, Duration::ZERO);
    }

    fn transmit_late(
        &mut self,
        from: usize,
        to: usize,
        connection: u32,
        packet: PacketKey,
        delay: Duration,
    ) {
        let Packet { bytes, content } = self.packets.get(packet);
        let bytes = match content {
            Content::Message(_) | Content::Encoded if connection == NO_CONNECTION => {
                datagram::BYTES
            }
            Content::Message(_) | Content::Encoded => bytes.len(),
            Content::Frames(frames) => frames.len(),
        };
        let bytes = bytes + OVERHEAD_BYTES;
        let fate = if connection == NO_CONNECTION || self.options.transport == Transport::Datagrams
        {
            self.network.send(self.now, from, to, bytes)
        } else {
            self.network.send_in_order(self.now, from, to, bytes)
        };
        let arrival = |packet| Scheduled::Arrival {
            from: Index::of(from),
            to: Index::of(to),
            connection,
            packet,
        };
        match fate {
            Fate::Lost => self.packets.discard(packet),
            Fate::Held => {
                let held = self.held.entry((from, to)).or_default();
                if held.len() < HELD_MAX {
                    held.push_back((connection, packet));
                } else {
                    self.counts.overflowed += 1;
                    self.packets.discard(packet);
                }
            }
            Fate::Deliver(at) => self.schedule(at + delay, arrival(packet)),
            Fate::Twice(first, second) => {
                let again = self.packets.duplicate(packet);
                self.schedule(first, arrival(packet));
                self.schedule(second, arrival(again));
            }
        }
    }

    /// Drops the held packets of a closed connection.
    pub(super) fn drop_held(&mut self, from: usize, to: usize) {
        for (_, packet) in self.held.remove(&(from, to)).into_iter().flatten() {
            self.packets.discard(packet);
        }
    }

    /// Sends the held packets after a repair and resumes pulling frames.
    pub(super) fn release_held(&mut self) {
        for ((from, to), held) in std::mem::take(&mut self.held) {
            for (connection, packet) in held {
                if self.connection(from, to) == Some(connection) {
                    self.transmit(from, to, connection, packet);
                } else {
                    self.packets.discard(packet);
                }
            }
        }
        for node in 0..self.nodes.len() {
            self.unblock(node);
        }
    }

    /// Resumes pulling frames for all blocked peers, unless the node is stalled.
    pub(super) fn unblock(&mut self, node: usize) {
        if self.nodes[node].stalled {
            return;
        }
        let links = self.nodes[node].links.iter();
        let blocked: Vec<(usize, u32)> = links
            .filter(|(.., link)| link.blocked)
            .map(|(peer, connection, _)| (peer, connection))
            .collect();
        for (peer, connection) in blocked {
            self.on_writable(node, peer, connection);
        }
    }

    pub(super) fn on_writable(&mut self, from: usize, to: usize, connection: u32) {
        if let Some(link) = self.link_mut(from, to, connection) {
            link.blocked = false;
            self.pump(from, to);
            self.drain(from);
        }
    }

    pub(super) fn on_arrival(&mut self, from: usize, to: usize, connection: u32, key: PacketKey) {
        if !self.accepts(self.now, from, to, connection) {
            self.packets.discard(key);
            return;
        }
        let Packet { bytes, content } = self.packets.take(key);
        let message = match content {
            Content::Frames(frames) => {
                self.packets.free(key, bytes);
                self.nodes[to].frame_bytes += frames.len() as u64;
                self.trace_event(to, TraceKind::Frames, Some(from), H::traced(&frames));
                self.read_frames(to, id_of(from), frames);
                self.drain(to);
                return;
            }
            Content::Message(message) => Some(message),
            Content::Encoded => None,
        };
        self.count_received(from, to, connection, &bytes);
        let message = message.or_else(|| self.read(from, &bytes));
        self.packets.free(key, bytes);
        if let Some(message) = message {
            let from = id_of(from);
            self.input(to, Input::Received { from, message });
        }
    }

    /// Whether a packet that arrives at `at` reaches the host.
    pub(super) fn accepts(&self, at: Time, from: usize, to: usize, connection: u32) -> bool {
        if connection == NO_CONNECTION {
            self.accepts_datagram(at, from, to)
        } else {
            self.connection(to, from) == Some(connection)
        }
    }

    /// Adds a received message to the traffic totals and the trace.
    pub(super) fn count_received(&mut self, from: usize, to: usize, connection: u32, bytes: &[u8]) {
        let size = if connection == NO_CONNECTION {
            datagram::BYTES
        } else {
            bytes.len()
        };
        self.nodes[to].traffic.message_received(size);
        self.trace_event(to, TraceKind::Received, Some(from), bytes);
    }

    /// On streams, refused frames are a defect. With datagram loss, the ends of an edge
    /// may disagree for longer than the grace period for frames.
    fn on_refused(&mut self, to: usize, from: NodeId) {
        let sender = self.index_of(from).unwrap_or(to);
        if self.options.transport == Transport::Streams && !self.faulty.contains_key(&sender) {
            self.defect(
                sender,
                "a peer's frames are lawful",
                format!("refused by n{to}"),
            );
        }
    }

    /// Decodes a message from `from`. A message from an honest node must re-encode to the same
    /// bytes, because receivers clamp only invalid values.
    fn read(&mut self, from: usize, bytes: &[u8]) -> Option<H::Message> {
        let sentence = "every message decodes to what was sent";
        match H::decode(bytes) {
            Ok(message) => {
                if H::encode(&message) != bytes && !self.tampers(from) {
                    self.defect(from, sentence, format!("{message:?}"));
                }
                Some(message)
            }
            Err(error) => {
                self.counts.malformed += 1;
                if !self.tampers(from) {
                    self.defect(from, sentence, error.to_string());
                }
                None
            }
        }
    }

    fn read_frames(&mut self, to: usize, from: NodeId, mut bytes: Bytes) {
        let now = self.local_time(to);
        while bytes.len() >= 4 {
            let length = bytes.get_u32_le() as usize;
            if length > bytes.len() {
                let sender = self.index_of(from).unwrap_or(to);
                self.defect(
                    sender,
                    "a write holds whole frames",
                    format!("{length} bytes"),
                );
                return;
            }
            let frame = bytes.split_to(length);
            let Some(host) = &mut self.nodes[to].host else {
                return;
            };
            if !host.received(now, from, frame) {
                self.on_refused(to, from);
                return;
            }
        }
    }
}

/// Returns the size of the first frame including its length field, limited to the available bytes.
fn first_frame(frames: &Bytes) -> usize {
    let length = frames.first_chunk().map(|head| u32::from_le_bytes(*head));
    let length = length.and_then(|length| usize::try_from(length).ok()?.checked_add(4));
    length.map_or(frames.len(), |length| length.min(frames.len()))
}
