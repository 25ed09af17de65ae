//! Wire encoding of a changed value in a heartbeat.
//!
//! | byte | |
//! |---|---|
//! | 0 | low 6 bits: the key, or 63 if a varint with the key follows; high 2 bits: the kind |
//! | kind 0, a node's value | `f32`: 5 bytes in all |
//! | kind 1, with a weight | `f32` value, `f32` weight: 9 bytes |
//! | kind 2, value withdrawn | no payload: 1 byte |
//! | kind 3, a cluster's record | see below |
//!
//! A record consists of the summary's kind (1 byte), the summary, the count (a varint, 3 bytes up
//! to two million), the error bound ([`Up24`]), and the missing and duplicate counts ([`Up8`]
//! each).
//!
//! A cluster's mean takes 1 + 1 + 8 + 3 + 3 + 1 + 1 = 18 bytes and has the age of its report. A
//! node's value is an `f32` already and encodes losslessly. The error bound and the missing and
//! duplicate counts round up.

use std::time::Duration;

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

use super::{
    float::{Up8, Up24, round32},
    key::{Function, KeyId, KeySpec, NODES_MAX},
    record::Record,
    summary::{Sample, Summary},
};

/// Keys below this number fit into the first byte.
const KEY_LONG: u8 = 63;

/// A change of one key.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueChange {
    /// A node's value.
    Value(KeyId, f32),
    /// A node's value and weight.
    Weighted(KeyId, f32, f32),
    /// The value was withdrawn.
    Withdrawn(KeyId),
    /// A cluster's record, or a node's set of items.
    Record(KeyId, Box<EncodedRecord>),
}

/// A record at wire precision.
#[derive(Clone, Debug, PartialEq)]
pub struct EncodedRecord {
    summary: Summary,
    count: u64,
    error_bound: Up24,
    missing: Up8,
    double: Up8,
}

impl ValueChange {
    /// Encodes a node's own value. Returns `None` for NaN or a sample that does not match the key's
    /// function.
    pub fn of_sample(key: KeyId, sample: &Sample, spec: &KeySpec) -> Option<Self> {
        Some(match sample {
            Sample::Number(x) if spec.function != Function::Distinct => {
                Self::Value(key, spec.admit(*x)?)
            }
            Sample::Weighted(x, weight) if spec.function == Function::WeightedMean => {
                let weight = (!weight.is_nan()).then(|| weight.clamp(0.0, 1.0))?;
                Self::Weighted(key, spec.admit(*x)?, round32(weight))
            }
            Sample::Items(_) => {
                let summary = Summary::of(sample, 0, spec)?;
                Self::of_record(key, &Record::of_one(summary))
            }
            Sample::Number(_) | Sample::Weighted(..) => return None,
        })
    }

    /// Encodes a cluster's record, rounding its error bound up.
    pub fn of_record(key: KeyId, record: &Record) -> Self {
        Self::Record(
            key,
            Box::new(EncodedRecord {
                summary: record.summary.clone(),
                count: record.count,
                error_bound: Up24::of(record.error_bound),
                missing: Up8::of(record.missing),
                double: Up8::of(record.double),
            }),
        )
    }

    /// The key.
    pub fn key(&self) -> KeyId {
        match self {
            Self::Value(key, _)
            | Self::Weighted(key, ..)
            | Self::Withdrawn(key)
            | Self::Record(key, _) => *key,
        }
    }

    /// Decodes the change into a clamped record of age zero, identically at both ends. `node`
    /// identifies the sender. Returns [`Record::NOTHING`] for a withdrawal, and `None` if the
    /// change is invalid for the key.
    pub fn record(&self, node: u64, spec: &KeySpec) -> Option<Record> {
        let sample = match self {
            Self::Value(_, x) => Sample::Number(f64::from(*x)),
            Self::Weighted(_, x, weight) => Sample::Weighted(f64::from(*x), f64::from(*weight)),
            Self::Withdrawn(_) => return Some(Record::NOTHING),
            Self::Record(_, encoded) => {
                let record = Record {
                    summary: encoded.summary.clone(),
                    count: encoded.count,
                    error_bound: encoded.error_bound.value(),
                    age: Duration::ZERO,
                    missing: encoded.missing.value(),
                    double: encoded.double.value(),
                };
                return record.admitted(spec);
            }
        };
        Summary::of(&sample, node, spec).map(Record::of_one)
    }

    fn kind(&self) -> u8 {
        match self {
            Self::Value(..) => 0,
            Self::Weighted(..) => 1,
            Self::Withdrawn(_) => 2,
            Self::Record(..) => 3,
        }
    }
}

/// Packs a key and a two-bit kind; keys below 63 take 1 byte.
pub(super) fn pack_head(key: KeyId, kind: u8, to: &mut Writer) {
    let short = u8::try_from(key.0).unwrap_or(KEY_LONG).min(KEY_LONG);
    (short | kind << 6).pack(to);
    if short == KEY_LONG {
        key.pack(to);
    }
}

/// Unpacks a key and a two-bit kind.
pub(super) fn unpack_head(from: &mut Reader<'_>) -> Result<(KeyId, u8), Malformed> {
    let byte = from.byte()?;
    let (short, kind) = (byte & KEY_LONG, byte >> 6);
    if short < KEY_LONG {
        return Ok((KeyId(u16::from(short)), kind));
    }
    let key = KeyId::unpack(from)?;
    if key.0 < u16::from(KEY_LONG) {
        return Err(Malformed::Invalid("key is not in its shortest encoding"));
    }
    Ok((key, kind))
}

impl Pack for ValueChange {
    fn pack(&self, to: &mut Writer) {
        pack_head(self.key(), self.kind(), to);
        match self {
            Self::Value(_, x) => x.pack(to),
            Self::Weighted(_, x, weight) => {
                x.pack(to);
                weight.pack(to);
            }
            Self::Withdrawn(_) => {}
            Self::Record(_, encoded) => encoded.pack(to),
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (key, kind) = unpack_head(from)?;
        Ok(match kind {
            0 => Self::Value(key, f32::unpack(from)?),
            1 => Self::Weighted(key, f32::unpack(from)?, f32::unpack(from)?),
            2 => Self::Withdrawn(key),
            _ => Self::Record(key, Pack::unpack(from)?),
        })
    }
}

impl Pack for EncodedRecord {
    fn pack(&self, to: &mut Writer) {
        self.summary.pack(to);
        to.varint(self.count);
        self.error_bound.pack(to);
        self.missing.pack(to);
        self.double.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self {
            summary: Summary::unpack(from)?,
            count: from.varint(NODES_MAX)?,
            error_bound: Up24::unpack(from)?,
            missing: Up8::unpack(from)?,
            double: Up8::unpack(from)?,
        })
    }
}
