//! A slab of the messages and frames in flight.
//!
//! Queue entries hold a slab index instead of the message, and freed entries keep their byte
//! buffers. The steady state therefore allocates nothing.

use bytes::Bytes;

/// Largest buffer that a free entry keeps. Most messages are far smaller.
const KEPT_BYTES: usize = 256;

/// Index of a slab entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PacketKey(u32);

/// A message or a batch of frames in flight.
#[derive(Clone, Debug)]
pub(super) struct Packet<M> {
    /// The encoded message. Empty for frames.
    pub(super) bytes: Vec<u8>,
    pub(super) content: Content<M>,
}

/// The payload of a packet.
#[derive(Clone, Debug)]
pub(super) enum Content<M> {
    /// A message that is decoded from its bytes by the receiver.
    Encoded,
    /// A message that is delivered without decoding.
    Message(M),
    /// Whole frames with their length fields.
    Frames(Bytes),
}

/// All packets in flight. Bounded by the event queue and the buffers of cuts and stalled nodes.
#[derive(Debug)]
pub(super) struct PacketSlab<M> {
    entries: Vec<Packet<M>>,
    free: Vec<u32>,
}

impl<M: Clone> PacketSlab<M> {
    pub(super) const fn new() -> Self {
        Self {
            entries: Vec::new(),
            free: Vec::new(),
        }
    }

    /// Returns a reusable buffer for the next message.
    pub(super) fn scratch(&mut self) -> Vec<u8> {
        let free = self.free.last();
        free.map_or_else(Vec::new, |&index| {
            std::mem::take(&mut self.entries[index as usize].bytes)
        })
    }

    pub(super) fn put(&mut self, packet: Packet<M>) -> PacketKey {
        if let Some(index) = self.free.pop() {
            self.entries[index as usize] = packet;
            return PacketKey(index);
        }
        let index = u32::try_from(self.entries.len()).expect("memory ends before 2^32 messages");
        self.entries.push(packet);
        PacketKey(index)
    }

    pub(super) fn get(&self, key: PacketKey) -> &Packet<M> {
        &self.entries[key.0 as usize]
    }

    /// Duplicates a packet.
    pub(super) fn duplicate(&mut self, key: PacketKey) -> PacketKey {
        let copy = self.get(key).clone();
        self.put(copy)
    }

    /// Takes a packet out. Pass its bytes to [`Self::free`] afterwards.
    pub(super) fn take(&mut self, key: PacketKey) -> Packet<M> {
        let empty = Packet {
            bytes: Vec::new(),
            content: Content::Encoded,
        };
        std::mem::replace(&mut self.entries[key.0 as usize], empty)
    }

    /// Takes only the message out of a packet, if the packet holds one that needs no decoding.
    pub(super) fn take_message(&mut self, key: PacketKey) -> Option<M> {
        let content = &mut self.entries[key.0 as usize].content;
        match std::mem::replace(content, Content::Encoded) {
            Content::Message(message) => Some(message),
            other @ (Content::Encoded | Content::Frames(_)) => {
                *content = other;
                None
            }
        }
    }

    /// Frees the entry of a taken packet and keeps its buffer for reuse.
    pub(super) fn free(&mut self, key: PacketKey, mut bytes: Vec<u8>) {
        if bytes.capacity() <= KEPT_BYTES {
            bytes.clear();
            self.entries[key.0 as usize].bytes = bytes;
        }
        self.free.push(key.0);
    }

    /// Drops a packet.
    pub(super) fn discard(&mut self, key: PacketKey) {
        let packet = self.take(key);
        self.free(key, packet.bytes);
    }

    /// Number of packets in flight.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }
}
