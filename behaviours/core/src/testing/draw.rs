//! Generates machine inputs from a fuzzer's bytes. Any bytes give a valid input, and a small
//! mutation changes only a few choices.

use crate::{
    codec::{self, Wire},
    contact::{Contact, Hint},
    id::NodeId,
    pack,
};

/// Number of nodes that an input can name. The machine itself is node 0.
const PEERS: u32 = 8;

/// Reads choices from a byte string, and zeros once it is exhausted.
#[derive(Clone, Copy, Debug)]
pub struct Draw<'a> {
    rest: &'a [u8],
    is_longest: bool,
}

/// A type for which any bit pattern is valid.
pub trait Drawn {
    /// The next value.
    fn next(from: &mut Draw<'_>) -> Self;
}

impl<'a> Draw<'a> {
    /// Draws choices from `bytes`.
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            is_longest: false,
        }
    }

    /// Draws values with long encodings, for tests of size limits: every option is present, small
    /// numbers are arbitrary, and hints have their maximum length.
    pub const fn longest(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            is_longest: true,
        }
    }

    /// Whether it was created by [`Draw::longest`].
    pub const fn is_longest(&self) -> bool {
        self.is_longest
    }

    /// Whether the bytes are exhausted.
    pub const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// An integer below `end`, using as few bytes as possible.
    pub fn below(&mut self, end: u32) -> u32 {
        let max = end.saturating_sub(1);
        let needed = max.bit_width().div_ceil(8) as usize;
        let bytes = self.take(needed).iter();
        let number = bytes.fold(0, |number, &byte| number << 8 | u32::from(byte));
        number % end.max(1)
    }

    /// An arbitrary value, including extremes and NaN.
    pub fn any<T: Drawn>(&mut self) -> T {
        T::next(self)
    }

    /// A boolean.
    pub fn flag(&mut self) -> bool {
        self.any::<u8>() & 1 == 1
    }

    /// True in about `share` of 16 cases.
    pub fn share(&mut self, share: u8) -> bool {
        self.any::<u8>() & 0x0f < share
    }

    /// Usually a number below 16, occasionally an arbitrary one.
    pub fn small(&mut self) -> u32 {
        let byte: u8 = self.any();
        if byte == u8::MAX || self.is_longest {
            self.any()
        } else {
            u32::from(byte & 0x0f)
        }
    }

    /// Like [`Draw::small`], truncated to 16 bits.
    pub fn small16(&mut self) -> u16 {
        u16::try_from(self.small() & 0xffff).unwrap_or_default()
    }

    /// Up to `max` raw bytes.
    pub fn raw(&mut self, max: usize) -> &'a [u8] {
        let wanted = usize::from(self.any::<u16>()) % (max + 1);
        self.take(wanted)
    }

    /// The machine or one of its peers.
    pub fn node(&mut self) -> NodeId {
        NodeId::from_index(self.below(PEERS))
    }

    /// A peer of the machine, never itself.
    pub fn peer(&mut self) -> NodeId {
        NodeId::from_index(1 + self.below(PEERS - 1))
    }

    /// A contact for [`Draw::node`], sometimes with an arbitrary hint.
    pub fn contact(&mut self) -> Contact {
        let id = self.node();
        let hint = if self.is_longest {
            vec![0; Hint::BYTES_MAX]
        } else if self.share(2) {
            self.raw(Hint::BYTES_MAX).to_vec()
        } else {
            Vec::new()
        };
        Contact {
            id,
            hint: Hint(hint.into()),
        }
    }

    /// Up to `max` contacts.
    pub fn contacts(&mut self, max: u32) -> Vec<Contact> {
        (0..self.below(max + 1)).map(|_| self.contact()).collect()
    }

    /// The result of `draw` in half of the cases.
    pub fn maybe<T>(&mut self, draw: impl FnOnce(&mut Self) -> T) -> Option<T> {
        (self.flag() || self.is_longest).then(|| draw(self))
    }

    /// Unpacks a value from raw bytes, if they are valid.
    pub fn packed<T: pack::Pack>(&mut self, max: usize) -> Option<T> {
        pack::from_bytes(self.raw(max)).ok()
    }

    /// Decodes a message from raw bytes as the driver does, if they are valid.
    pub fn decoded<M: Wire>(&mut self, max: usize) -> Option<M> {
        codec::decode_wire(self.raw(max)).ok()
    }

    /// Takes up to `count` bytes.
    fn take(&mut self, count: usize) -> &'a [u8] {
        let (taken, left) = self.rest.split_at(count.min(self.rest.len()));
        self.rest = left;
        taken
    }
}

macro_rules! drawn {
    ($($number:ty)*) => {$(
        impl Drawn for $number {
            fn next(from: &mut Draw<'_>) -> Self {
                let mut bytes = [0; size_of::<$number>()];
                let taken = from.take(bytes.len());
                bytes[..taken.len()].copy_from_slice(taken);
                Self::from_le_bytes(bytes)
            }
        }
    )*};
}

drawn!(u8 u16 u32 u64 i16 i32 i64 f32 f64);

impl<T: Drawn, const N: usize> Drawn for [T; N] {
    fn next(from: &mut Draw<'_>) -> Self {
        std::array::from_fn(|_| T::next(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choices_are_taken_from_the_front_and_end_in_zeros() {
        let mut draw = Draw::new(&[7, 1, 2, 9, 0xff, 3, 0, 0, 0, 5]);
        assert_eq!(draw.below(4), 3);
        assert_eq!(draw.any::<u16>(), 0x0201);
        assert_eq!(draw.below(1), 0);
        assert!(draw.flag());
        assert_eq!(draw.small(), 3);
        assert_eq!(draw.below(300), 5);
        assert!(draw.is_empty());
        assert_eq!(draw.any::<[u32; 2]>(), [0, 0]);
    }

    #[test]
    fn a_wide_choice_takes_two_bytes() {
        let mut draw = Draw::new(&[1, 2, 3]);
        assert_eq!(draw.below(1_000), 0x0102);
        assert_eq!(draw.any::<u8>(), 3);
    }
}
