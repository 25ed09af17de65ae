//! A compact binary encoding for frequent messages, in which CBOR's field names would take most of
//! the bytes.
//!
//! Values are concatenated without names. Integers are LEB128 varints, floats are little-endian
//! IEEE 754, and lists have a length prefix. The result is wrapped in one CBOR byte string, so a
//! packed message passes the same codec and limits as any other ([`serialize`], [`deserialize`]).
//!
//! Unpacking never panics, and its allocations are proportional to the input. A list preallocates
//! at most eight items, and its type limits its length ([`Few`]). NaN, infinity, overlong varints
//! and trailing bytes are rejected, so each value has one encoding.

use std::time::Duration;

use serde::{Deserializer, Serializer, de};

use crate::{
    codec::Malformed,
    contact::{Contact, Hint},
    id::{NodeId, OverlayId},
};

/// Initial buffer size, which holds most messages without growing.
const USUAL_BYTES: usize = 128;

/// A value with a packed form.
pub trait Pack: Sized {
    /// Appends the packed form.
    fn pack(&self, to: &mut Writer);

    /// Reads the next value. Errors: [`Malformed`]; the reader is then unusable.
    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed>;
}

/// Collects packed values.
#[derive(Clone, Debug, Default)]
pub struct Writer {
    bytes: Vec<u8>,
}

/// Reads packed values.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
    total: usize,
}

/// A list of at most `MAX` items; a longer one is refused when unpacked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Few<T, const MAX: usize>(pub Vec<T>);

impl<T, const MAX: usize> Default for Few<T, MAX> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

/// Implements [`Pack`] for a struct, field by field in the order given. `Name(_)` is a newtype.
#[macro_export]
macro_rules! packed {
    ($name:ident(_)) => {
        impl $crate::pack::Pack for $name {
            fn pack(&self, to: &mut $crate::pack::Writer) {
                $crate::pack::Pack::pack(&self.0, to);
            }

            fn unpack(from: &mut $crate::pack::Reader<'_>) -> Result<Self, $crate::Malformed> {
                $crate::pack::Pack::unpack(from).map(Self)
            }
        }
    };
    ($name:ident { $($field:ident),* $(,)? }) => {
        impl $crate::pack::Pack for $name {
            fn pack(&self, to: &mut $crate::pack::Writer) {
                $($crate::pack::Pack::pack(&self.$field, to);)*
            }

            fn unpack(
                from: &mut $crate::pack::Reader<'_>,
            ) -> ::std::result::Result<Self, $crate::codec::Malformed> {
                $(let $field = $crate::pack::Pack::unpack(from)?;)*
                Ok(Self { $($field),* })
            }
        }
    };
}

/// Implements [`Pack`] for an enum: the variant's number in one byte, then its fields in the order
/// given. The text is the error for an unknown number.
#[macro_export]
macro_rules! packed_enum {
    ($name:ident, $unknown:literal {
        $($kind:literal => $variant:ident $(($body:ident))? $({ $($field:ident),* })?),* $(,)?
    }) => {
        impl $crate::pack::Pack for $name {
            fn pack(&self, to: &mut $crate::pack::Writer) {
                match self {
                    $(Self::$variant $(($body))? $({ $($field),* })? => {
                        to.raw(&[$kind]);
                        $($crate::pack::Pack::pack($body, to);)?
                        $($($crate::pack::Pack::pack($field, to);)*)?
                    })*
                }
            }

            fn unpack(from: &mut $crate::pack::Reader<'_>) -> Result<Self, $crate::Malformed> {
                match from.byte()? {
                    $($kind => {
                        $(let $body = $crate::pack::Pack::unpack(from)?;)?
                        $($(let $field = $crate::pack::Pack::unpack(from)?;)*)?
                        Ok(Self::$variant $(($body))? $({ $($field),* })?)
                    })*
                    _ => Err($crate::Malformed::Invalid($unknown)),
                }
            }
        }
    };
}

/// Implements serde's traits for a type with [`Pack`], as one byte string.
#[macro_export]
macro_rules! serde_packed {
    ($name:ident) => {
        impl ::serde::Serialize for $name {
            fn serialize<S: ::serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                $crate::pack::serialize(self, to)
            }
        }

        impl<'de> ::serde::Deserialize<'de> for $name {
            fn deserialize<D: ::serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                $crate::pack::deserialize(from)
            }
        }
    };
}

packed!(OverlayId(_));

/// The packed form of `value`.
pub fn to_bytes<T: Pack>(value: &T) -> Vec<u8> {
    let mut writer = Writer::with_capacity(USUAL_BYTES);
    value.pack(&mut writer);
    writer.bytes
}

/// Unpacks exactly one value. Errors: [`Malformed`]; no partial value is kept.
pub fn from_bytes<T: Pack>(bytes: &[u8]) -> Result<T, Malformed> {
    let mut reader = Reader::new(bytes);
    let value = T::unpack(&mut reader)?;
    match reader.rest.len() {
        0 => Ok(value),
        left => Err(Malformed::Trailing(left)),
    }
}

/// For `Serialize` of a packed type: one byte string.
pub fn serialize<T: Pack, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(&to_bytes(value))
}

/// For `Deserialize` of a packed type.
pub fn deserialize<'de, T: Pack, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    struct PackedVisitor<T>(std::marker::PhantomData<T>);

    impl<T: Pack> de::Visitor<'_> for PackedVisitor<T> {
        type Value = T;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a packed body")
        }

        fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<T, E> {
            from_bytes(bytes).map_err(E::custom)
        }
    }
    deserializer.deserialize_bytes(PackedVisitor(std::marker::PhantomData))
}

impl Writer {
    /// An empty writer with the given capacity.
    pub fn with_capacity(bytes: usize) -> Self {
        let bytes = Vec::with_capacity(bytes);
        Self { bytes }
    }

    /// Appends bytes without a length prefix.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Appends a varint.
    #[inline]
    pub fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.bytes.push((value & 0x7f) as u8 | 0x80);
            value >>= 7;
        }
        self.bytes.push((value & 0x7f) as u8);
    }

    /// The bytes written so far.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Number of bytes written.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether the writer is empty.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }
}

impl<'a> Reader<'a> {
    /// Reads `bytes` from the front.
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            total: bytes.len(),
        }
    }

    /// The next `count` bytes.
    pub fn raw(&mut self, count: usize) -> Result<&'a [u8], Malformed> {
        let (head, rest) = self
            .rest
            .split_at_checked(count)
            .ok_or(Malformed::Truncated(self.total))?;
        self.rest = rest;
        Ok(head)
    }

    /// The next byte.
    pub fn byte(&mut self) -> Result<u8, Malformed> {
        self.array().map(|[byte]| byte)
    }

    /// The next varint, in its shortest form, at most `max`.
    pub fn varint(&mut self, max: u64) -> Result<u64, Malformed> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                break;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                if byte == 0 && shift > 0 {
                    return Err(Malformed::Invalid("a varint is not in its shortest form"));
                }
                if value > max {
                    return Err(Malformed::Invalid("a number is too large for its type"));
                }
                return Ok(value);
            }
        }
        Err(Malformed::Invalid("a varint does not end"))
    }

    /// Number of unread bytes.
    pub const fn left(&self) -> usize {
        self.rest.len()
    }

    /// The next `N` bytes, with a single bounds check.
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let split = self.rest.split_first_chunk();
        let (&head, rest) = split.ok_or(Malformed::Truncated(self.total))?;
        self.rest = rest;
        Ok(head)
    }
}

macro_rules! unsigned {
    ($($type:ty),*) => {$(
        impl Pack for $type {
            #[inline]
            fn pack(&self, to: &mut Writer) {
                to.varint(u64::from(*self));
            }

            fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
                let value = from.varint(u64::from(Self::MAX))?;
                Self::try_from(value).map_err(|_| Malformed::Invalid("a number is too large"))
            }
        }
    )*};
}

unsigned!(u32, u64);

/// Fixed width, because most `u16` values are parts of hashes, for which a varint needs three
/// bytes.
impl Pack for u16 {
    #[inline]
    fn pack(&self, to: &mut Writer) {
        to.raw(&self.to_le_bytes());
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        from.array().map(Self::from_le_bytes)
    }
}

impl Pack for u8 {
    #[inline]
    fn pack(&self, to: &mut Writer) {
        to.bytes.push(*self);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        from.byte()
    }
}

impl Pack for i32 {
    #[inline]
    fn pack(&self, to: &mut Writer) {
        let bits = (self << 1) ^ (self >> 31);
        to.varint(u64::from(bits.cast_unsigned()));
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let bits = u32::unpack(from)?;
        Ok((bits >> 1).cast_signed() ^ -(bits & 1).cast_signed())
    }
}

impl Pack for bool {
    #[inline]
    fn pack(&self, to: &mut Writer) {
        to.bytes.push(u8::from(*self));
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        match from.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed::Invalid("neither false nor true")),
        }
    }
}

macro_rules! float {
    ($($type:ty),*) => {$(
        impl Pack for $type {
            #[inline]
            fn pack(&self, to: &mut Writer) {
                to.raw(&self.to_le_bytes());
            }

            fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
                let value = Self::from_le_bytes(from.array()?);
                if value.is_finite() {
                    Ok(value)
                } else {
                    Err(Malformed::Invalid("not a finite number"))
                }
            }
        }
    )*};
}

float!(f32, f64);

/// The items without a length prefix.
impl<T: Pack + Copy + Default, const N: usize> Pack for [T; N] {
    fn pack(&self, to: &mut Writer) {
        for item in self {
            item.pack(to);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut items = [T::default(); N];
        for item in &mut items {
            *item = T::unpack(from)?;
        }
        Ok(items)
    }
}

impl Pack for NodeId {
    #[inline]
    fn pack(&self, to: &mut Writer) {
        to.raw(&self.0);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        from.array().map(Self)
    }
}

/// Whole milliseconds, rounded up: an age never shrinks on the wire.
impl Pack for Duration {
    #[inline]
    fn pack(&self, to: &mut Writer) {
        let ms = self.as_micros().div_ceil(1_000);
        to.varint(u64::try_from(ms).unwrap_or(u64::MAX).min(MS_MAX));
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        from.varint(MS_MAX).map(Self::from_millis)
    }
}

/// Longest packed duration: 194 days, which fits five bytes and overflows no sum of durations.
const MS_MAX: u64 = (1 << 34) - 1;

impl Pack for Hint {
    fn pack(&self, to: &mut Writer) {
        to.varint(self.0.len() as u64);
        to.raw(&self.0);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let count = from.varint(Self::BYTES_MAX as u64)?;
        let count = usize::try_from(count).map_err(|_| Malformed::Truncated(from.total))?;
        Ok(Self(from.raw(count)?.into()))
    }
}

packed!(Contact { id, hint });

impl<T: Pack> Pack for Box<T> {
    fn pack(&self, to: &mut Writer) {
        T::pack(self, to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        T::unpack(from).map(Self::new)
    }
}

impl<T: Pack> Pack for Option<T> {
    fn pack(&self, to: &mut Writer) {
        self.is_some().pack(to);
        if let Some(value) = self {
            value.pack(to);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        if bool::unpack(from)? {
            T::unpack(from).map(Some)
        } else {
            Ok(None)
        }
    }
}

impl<A: Pack, B: Pack> Pack for (A, B) {
    fn pack(&self, to: &mut Writer) {
        self.0.pack(to);
        self.1.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok((A::unpack(from)?, B::unpack(from)?))
    }
}

/// Maximum number of list items allocated before they are read.
const PREALLOCATED_MAX: usize = 8;

impl<T: Pack, const MAX: usize> Pack for Few<T, MAX> {
    fn pack(&self, to: &mut Writer) {
        debug_assert!(self.0.len() <= MAX, "a list must not exceed its own limit");
        to.varint(self.0.len() as u64);
        for item in &self.0 {
            item.pack(to);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let count = from.varint(u64::MAX)?;
        if count > MAX as u64 {
            return Err(Malformed::TooMany(MAX));
        }
        // Short lists get their exact capacity. A longer length from a peer is not trusted.
        let capacity =
            usize::try_from(count).map_or(PREALLOCATED_MAX, |count| count.min(PREALLOCATED_MAX));
        let mut items = Vec::with_capacity(capacity);
        for _ in 0..count {
            items.push(T::unpack(from)?);
        }
        Ok(Self(items))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug, PartialEq)]
    struct Sample {
        small: u8,
        number: u64,
        signed: i32,
        real: f64,
        maybe: Option<u16>,
        list: Few<u32, 4>,
    }

    packed!(Sample {
        small,
        number,
        signed,
        real,
        maybe,
        list
    });

    fn sample() -> impl Strategy<Value = Sample> {
        let list = proptest::collection::vec(any::<u32>(), 0..4);
        let real = -1e300_f64..1e300;
        let maybe = proptest::option::of(any::<u16>());
        (any::<u8>(), any::<u64>(), any::<i32>(), real, maybe, list).prop_map(
            |(small, number, signed, real, maybe, list)| Sample {
                small,
                number,
                signed,
                real,
                maybe,
                list: Few(list),
            },
        )
    }

    proptest! {
        #[test]
        fn values_round_trip(value in sample()) {
            prop_assert_eq!(from_bytes::<Sample>(&to_bytes(&value)), Ok(value));
        }

        #[test]
        fn each_value_has_one_packed_form(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            if let Ok(value) = from_bytes::<Sample>(&bytes) {
                prop_assert_eq!(to_bytes(&value), bytes);
            }
        }

        #[test]
        fn rejects_every_truncated_form(value in sample(), cut in any::<prop::sample::Index>()) {
            let bytes = to_bytes(&value);
            let cut = cut.index(bytes.len());
            prop_assert!(from_bytes::<Sample>(&bytes[..cut]).is_err());
        }
    }

    #[test]
    fn rejects_oversized_list() {
        let long = to_bytes(&Few::<u32, 9>(vec![1; 5]));
        assert_eq!(from_bytes::<Few<u32, 4>>(&long), Err(Malformed::TooMany(4)));
        assert_eq!(
            from_bytes::<Few<u32, 4>>(&[0xff, 0xff, 0x03]),
            Err(Malformed::TooMany(4))
        );
    }

    #[test]
    fn rejects_invalid_numbers() {
        assert!(from_bytes::<u32>(&[0x80, 0x00]).is_err());
        assert!(from_bytes::<u16>(&[0xff, 0xff, 0x7f]).is_err());
        assert!(from_bytes::<u64>(&[0xff; 11]).is_err());
        assert!(from_bytes::<f64>(&f64::NAN.to_le_bytes()).is_err());
        assert!(from_bytes::<f32>(&f32::INFINITY.to_le_bytes()).is_err());
        assert!(from_bytes::<bool>(&[2]).is_err());
    }

    #[test]
    fn durations_round_up() {
        let age = Duration::from_micros(1_001);
        let read: Duration = from_bytes(&to_bytes(&age)).unwrap();
        assert_eq!(read, Duration::from_millis(2));
    }
}
