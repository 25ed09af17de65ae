//! CBOR with limits, for decoding all untrusted input.
//!
//! Decoding has two steps. First, [`scan()`] checks that the bytes are exactly one well-formed item
//! within the [`Limits`], without allocating values. It rejects indefinite lengths, tags, NaN,
//! infinity, duplicate map keys and trailing bytes. Only then does serde build the value. The scan
//! is needed because cbor4ii accepts trailing bytes and duplicate keys, and would turn 1 MiB of
//! empty arrays into a million vectors.
//!
//! Types on the wire use `serde_bytes` for byte strings and avoid `#[serde(flatten)]` and untagged
//! enums, which encode with indefinite lengths or decode ambiguously.

mod scan;

use std::fmt::Debug;

use serde::{Serialize, de::DeserializeOwned};

pub use self::scan::scan;

/// Limits for one encoded value. A value that exceeds any of them is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum encoded size, bytes.
    pub bytes: usize,
    /// Maximum nesting of arrays and maps; at most [`Limits::DEPTH_MAX`].
    pub depth: usize,
    /// Maximum number of data items, including keys. Bounds serde's allocations.
    pub items: usize,
    /// Whether every map key must be a text string.
    pub text_keys: bool,
}

impl Limits {
    /// The scanner recurses; this bounds its stack.
    pub const DEPTH_MAX: usize = 32;

    /// For control messages between nodes: 8 KiB, 12 levels, 4,096 items.
    pub const STRICT: Self = Self {
        bytes: 8 << 10,
        depth: 12,
        items: 4_096,
        text_keys: false,
    };
}

/// A decoding error. No partial value is kept.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// More bytes than the limit.
    #[error("{bytes} bytes exceed the limit of {limit}")]
    TooLarge {
        /// Size of the input.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// Arrays and maps nested too deeply.
    #[error("nested deeper than {0} levels")]
    TooDeep(usize),
    /// More data items than the limit.
    #[error("more than {0} data items")]
    TooMany(usize),
    /// The input ends in the middle of an item.
    #[error("truncated at byte {0}")]
    Truncated(usize),
    /// Bytes after the item.
    #[error("{0} bytes left over after the item")]
    Trailing(usize),
    /// A construct that this protocol does not use.
    #[error("{what} at byte {at}")]
    Unsupported {
        /// Name of the construct.
        what: &'static str,
        /// Byte offset of the construct.
        at: usize,
    },
    /// The same key twice in one map.
    #[error("duplicate map key at byte {0}")]
    DuplicateKey(usize),
    /// Well-formed, but not of the expected shape.
    #[error("unexpected shape: {0}")]
    Shape(String),
    /// Of the expected shape, but a value breaks the protocol.
    #[error("invalid value: {0}")]
    Invalid(&'static str),
}

/// A message type with size limits and validation.
pub trait Wire: Serialize + DeserializeOwned + Clone + Debug + Send + 'static {
    /// Bounds on one message.
    const LIMITS: Limits = Limits::STRICT;

    /// Clamps every number that the peer chose, and rejects values that clamping cannot fix.
    ///
    /// Called once, right after decoding, so that machines can trust their input.
    fn check(&mut self) -> Result<(), Malformed>;
}

/// Encodes any value. Definite lengths as long as the type avoids `#[serde(flatten)]`.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    cbor4ii::serde::to_vec(Vec::new(), value).expect("encoding into memory cannot fail")
}

/// Like [`encode`], but appends to `out`.
pub fn encode_into<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    let encoded = cbor4ii::serde::to_vec(std::mem::take(out), value);
    *out = encoded.expect("encoding into memory cannot fail");
}

/// Decodes exactly one value within `limits`. Errors: [`Malformed`]; nothing is kept.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], limits: Limits) -> Result<T, Malformed> {
    scan(bytes, limits)?;
    cbor4ii::serde::from_slice(bytes).map_err(|error| Malformed::Shape(error.to_string()))
}

/// Decodes and checks a message by its own limits.
pub fn decode_wire<M: Wire>(bytes: &[u8]) -> Result<M, Malformed> {
    let mut message: M = decode(bytes, M::LIMITS)?;
    message.check()?;
    Ok(message)
}

#[cfg(test)]
mod tests;
