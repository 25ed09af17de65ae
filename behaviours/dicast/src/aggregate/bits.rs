//! Bit-level reader and writer, least significant bit first.

/// Collects bits.
#[derive(Clone, Debug, Default)]
pub(super) struct BitWriter {
    bytes: Vec<u8>,
    /// Bits that do not fill a byte yet.
    rest: u64,
    count: u32,
}

/// Takes bits off the front.
#[derive(Clone, Debug)]
pub(super) struct BitReader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl BitWriter {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(bytes),
            ..Self::default()
        }
    }

    /// Appends the lowest `count` bits of `bits`; `count` is at most 32.
    pub(super) fn put(&mut self, bits: u32, count: u32) {
        self.rest |= (u64::from(bits) & ((1 << count) - 1)) << self.count;
        self.count += count;
        while self.count >= 8 {
            self.bytes.push(self.rest.to_le_bytes()[0]);
            self.rest >>= 8;
            self.count -= 8;
        }
    }

    /// Returns the bytes, with the last one zero-padded.
    pub(super) fn finish(mut self) -> Vec<u8> {
        if self.count > 0 {
            self.bytes.push(self.rest.to_le_bytes()[0]);
        }
        self.bytes
    }
}

impl<'a> BitReader<'a> {
    pub(super) const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    /// Reads `count` bits, at most 32. Returns `None` at the end of the input.
    pub(super) fn take(&mut self, count: u32) -> Option<u32> {
        let end = self.at + count as usize;
        let bytes = self.bytes.get(self.at / 8..end.div_ceil(8))?.iter().rev();
        let word = bytes.fold(0, |word, &byte| word << 8 | u64::from(byte));
        let bits = word >> (self.at % 8) & ((1 << count) - 1);
        self.at = end;
        u32::try_from(bits).ok()
    }

    /// Whether only the zero padding of the last byte remains.
    pub(super) fn is_over(&self) -> bool {
        let mut left = (self.at..self.bytes.len() * 8).map(|at| self.bytes[at / 8] >> (at % 8) & 1);
        self.at + 8 > self.bytes.len() * 8 && left.all(|bit| bit == 0)
    }
}
