//! A slab of the messages and frames in flight.
//!
//! Queue entries hold a slab index instead of the message, and freed entries keep their byte
//! buffers. The steady state therefore allocates nothing.

use bytes::Bytes;

/// Largest buffer that a free entry keeps. Most messages are far smaller.
const KEPT_BYTES: usize = 256;

/// Index of a slab entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// RENAME Ticket PacketKey
pub(super) struct Ticket(u32);

/// A message or a batch of frames in flight.
#[derive(Clone, Debug)]
// RENAME Parcel Packet
pub(super) struct Parcel<M> {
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
// RENAME Parcels PacketSlab
pub(super) struct Parcels<M> {
    // RENAME places entries
    places: Vec<Parcel<M>>,
    free: Vec<u32>,
}

impl<M: Clone> Parcels<M> {
    pub(super) const fn new() -> Self {
        Self {
            places: Vec::new(),
            free: Vec::new(),
        }
    }

    /// Returns a reusable buffer for the next message.
    pub(super) fn scratch(&mut self) -> Vec<u8> {
        let free = self.free.last();
        free.map_or_else(Vec::new, |&index| {
            std::mem::take(&mut self.places[index as usize].bytes)
        })
    }

    pub(super) fn put(&mut self, parcel: Parcel<M>) -> Ticket {
        if let Some(index) = self.free.pop() {
            self.places[index as usize] = parcel;
            return Ticket(index);
        }
        let index = u32::try_from(self.places.len()).expect("memory ends before 2^32 messages");
        self.places.push(parcel);
        Ticket(index)
    }

    pub(super) fn get(&self, key: Ticket) -> &Parcel<M> {
        &self.places[key.0 as usize]
    }

    /// Duplicates a packet.
    // RENAME double duplicate
    pub(super) fn double(&mut self, key: Ticket) -> Ticket {
        let copy = self.get(key).clone();
        self.put(copy)
    }

    /// Takes a packet out. Pass its bytes to [`Self::free`] afterwards.
    pub(super) fn take(&mut self, key: Ticket) -> Parcel<M> {
        let empty = Parcel {
            bytes: Vec::new(),
            content: Content::Encoded,
        };
        std::mem::replace(&mut self.places[key.0 as usize], empty)
    }

    /// Frees the entry of a taken packet and keeps its buffer for reuse.
    pub(super) fn free(&mut self, key: Ticket, mut bytes: Vec<u8>) {
        if bytes.capacity() <= KEPT_BYTES {
            bytes.clear();
            self.places[key.0 as usize].bytes = bytes;
        }
        self.free.push(key.0);
    }

    /// Drops a packet.
    pub(super) fn discard(&mut self, key: Ticket) {
        let parcel = self.take(key);
        self.free(key, parcel.bytes);
    }

    /// Number of packets in flight.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.places.len() - self.free.len()
    }
}
