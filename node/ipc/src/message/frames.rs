//! `frames.*`: the payload path. Payloads are slices of the read buffer, never copied by serde.

use bytes::Bytes;
use opus_core::{Malformed, NodeId};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, SeqAccess},
    ser::SerializeSeq,
};
use serde_bytes::Bytes as Str;
use std::fmt;

use super::stream::{MARK_BYTES, ReceiverLine};
use crate::{
    body::{Body, bodies, borrowed, list, maybe_num},
    cursor::{BYTES, Cursor},
    floats::any_width,
    wire::{BATCH_MAX, PAYLOAD_MAX},
};

/// Highest flow number.
const FLOW_MAX: u8 = 15;

/// Payloads are copied if their item has fewer bytes than this, because a slice would pin its whole
/// read buffer (64 KiB).
const SLICE_MIN: usize = 512;

/// `frames.send`
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FramesSend {
    /// From `app.attach`.
    pub att: u64,
    /// 1 to 256 payloads of at most 64 KiB; one is a `bstr`, more are an array.
    #[serde(serialize_with = "write_payloads")]
    pub data: Vec<Bytes>,
    /// 0 to 15; 0 when absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flow: Option<u8>,
    /// Feature `to`: the only recipient. Such frames have their own sequence for each recipient.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<NodeId>,
    /// Accept only the payloads that fit, instead of waiting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub now: Option<bool>,
    /// Feature `last`: the last of `data` ends the stream; delivered as [`Frame::LAST`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<bool>,
    /// Feature `seq`: the expected sequence number of the first payload. On a mismatch, the node
    /// accepts nothing and returns the next number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seq: Option<u64>,
    /// Feature `more`: every payload is delivered with [`Frame::MORE`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
    /// Feature `keep`: every payload is delivered with [`Frame::DUPLICATE`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub again: bool,
    /// Feature `streams`: the encoded [mark](super::stream::StreamMark) of the first payload.
    #[serde(skip_serializing_if = "Option::is_none", with = "serde_bytes")]
    pub mark: Option<[u8; MARK_BYTES]>,
}

impl FramesSend {
    /// Returns parameters that send to all members on flow 0. `last` ends the stream.
    pub fn of(att: u64, data: Vec<Bytes>, last: bool) -> Self {
        Self {
            att,
            data,
            flow: None,
            to: None,
            now: None,
            last: last.then_some(true),
            seq: None,
            more: false,
            again: false,
            mark: None,
        }
    }
}

/// Result of `frames.send`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sent {
    /// Sequence number of the first accepted frame, or the next number if none was accepted.
    pub seq: u64,
    /// Number of accepted frames.
    pub n: u64,
    /// Attainable fraction of frames on time, if it is below the target.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub attainable: Option<f64>,
}

/// `frames.recv`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FramesRecv {
    /// From `app.attach`.
    pub att: u64,
    /// This flow only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow: Option<u8>,
    /// Initial credit, at most 4,096. Defaults to 64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credit: Option<u64>,
}

/// `frames.flush`, feature `flush`: answered when every joined sink has acknowledged all frames
/// sent so far (complete class), or was left behind. [`Flushed`] tells which.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FramesFlush {
    /// From `app.attach`.
    pub att: u64,
    /// This flow only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow: Option<u8>,
}

/// Result of `frames.flush`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Flushed {
    /// The last frame of this attachment that a receiver has not confirmed within the spec's
    /// patience, unless it has caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_behind: Option<u64>,
    /// Feature `streams`: up to 256 nodes that have begun the stream, ended it, or fallen behind.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "list")]
    pub receivers: Vec<ReceiverLine>,
}

/// Item of `frames.recv`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The sending program.
    pub src: NodeId,
    /// Sequence number, consecutive per source and flow.
    pub seq: u64,
    /// A set of the constants of [`Frame`]. Unknown bits must be ignored.
    pub flags: u32,
    /// The payload.
    pub data: Bytes,
}

impl Frame {
    /// The frame was retransmitted after a loss.
    pub const REPAIRED: u32 = 1;
    /// This client lacks earlier frames.
    pub const LOST: u32 = 2;
    /// Feature `last`: this is the source's final frame.
    pub const LAST: u32 = 4;
    /// Feature `to`: the frame was sent to this member only, and `seq` counts only such frames.
    pub const DIRECT: u32 = 8;
    /// Feature `keep`: the payload may have arrived before, under another sequence number.
    pub const DUPLICATE: u32 = 16;
    /// Feature `more`: the message continues in the sender's next frame.
    pub const MORE: u32 = 32;
    /// Feature `gaps`: the item is no frame, and has neither `seq` nor `data`. With
    /// [`Frame::LOST`], frames of `src` after the latest one are lost. Otherwise the receiver has
    /// resumed, and has all of them.
    pub const NOTICE: u32 = 64;
    /// Feature `streams`: `data` ends with a [mark](super::stream::StreamMark). Only for a receiver
    /// that has attached with `marks`.
    pub const MARKED: u32 = 128;
}

bodies!(Sent, Flushed, FramesRecv => recv, FramesFlush => flush);

impl Body for FramesSend {
    fn read(item: &Bytes) -> Result<Self, Malformed> {
        any_width(item, Self::decode, Self::decode)
    }
}

impl FramesSend {
    fn decode(item: &Bytes) -> Result<Self, Malformed> {
        let params: Params = borrowed(item)?;
        flow(params.flow)?;
        if params.more == Some(true) && params.last == Some(true) {
            return Err(Malformed::Invalid("more and last exclude each other"));
        }
        if params.mark.is_some() && params.to.is_some() {
            return Err(Malformed::Invalid("mark and to exclude each other"));
        }
        if params.data.0.is_empty() || params.data.0.len() > BATCH_MAX {
            return Err(Malformed::Invalid("data is 1 to 256 payloads"));
        }
        for payload in &params.data.0 {
            if payload.len() > PAYLOAD_MAX {
                return Err(Malformed::TooLarge {
                    bytes: payload.len(),
                    limit: PAYLOAD_MAX,
                });
            }
        }
        Ok(Self {
            att: params.att,
            data: params
                .data
                .0
                .iter()
                .map(|bytes| slice(item, bytes))
                .collect(),
            flow: params.flow,
            to: params.to,
            now: params.now,
            last: params.last,
            seq: params.seq,
            more: params.more.unwrap_or(false),
            again: params.again.unwrap_or(false),
            mark: params.mark,
        })
    }
}

impl Serialize for Frame {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.src, self.seq, self.flags, Str::new(&self.data)).serialize(serializer)
    }
}

impl Body for Frame {
    fn read(item: &Bytes) -> Result<Self, Malformed> {
        // Serde takes several times as long, but knows all other encodings and the errors.
        let (src, seq, flags, data) = frame_fields(item).map_or_else(|| borrowed(item), Ok)?;
        Ok(Self {
            src,
            seq,
            flags,
            data: slice(item, data),
        })
    }
}

/// Decodes a [`Frame`] in the form in which nodes write it.
fn frame_fields(item: &[u8]) -> Option<(NodeId, u64, u32, &[u8])> {
    let mut cursor = Cursor::new(item);
    cursor.array().filter(|&fields| fields == 4)?;
    let src = NodeId(cursor.string(BYTES)?.try_into().ok()?);
    let (seq, flags) = (cursor.uint()?, cursor.uint()?.try_into().ok()?);
    Some((src, seq, flags, cursor.string(BYTES)?))
}

fn recv(params: &FramesRecv) -> Result<(), Malformed> {
    flow(params.flow)
}

fn flush(params: &FramesFlush) -> Result<(), Malformed> {
    flow(params.flow)
}

fn flow(flow: Option<u8>) -> Result<(), Malformed> {
    match flow {
        Some(flow) if flow > FLOW_MAX => Err(Malformed::Invalid("flow is 0 to 15")),
        _ => Ok(()),
    }
}

fn slice(item: &Bytes, payload: &[u8]) -> Bytes {
    if item.len() < SLICE_MIN {
        Bytes::copy_from_slice(payload)
    } else {
        item.slice_ref(payload)
    }
}

fn write_payloads<S: Serializer>(data: &[Bytes], serializer: S) -> Result<S::Ok, S::Error> {
    if let [one] = data {
        return serializer.serialize_bytes(one);
    }
    let mut list = serializer.serialize_seq(Some(data.len()))?;
    for payload in data {
        list.serialize_element(Str::new(payload))?;
    }
    list.end()
}

/// [`FramesSend`] while its payloads still borrow from the frame.
#[derive(Deserialize)]
struct Params<'a> {
    att: u64,
    #[serde(borrow)]
    data: Payloads<'a>,
    #[serde(default)]
    flow: Option<u8>,
    #[serde(default)]
    to: Option<NodeId>,
    #[serde(default)]
    now: Option<bool>,
    #[serde(default)]
    last: Option<bool>,
    #[serde(default)]
    seq: Option<u64>,
    #[serde(default)]
    more: Option<bool>,
    #[serde(default)]
    again: Option<bool>,
    #[serde(default, with = "serde_bytes")]
    mark: Option<[u8; MARK_BYTES]>,
}

/// `bstr / [+ bstr]`, borrowed.
struct Payloads<'a>(Vec<&'a [u8]>);

impl<'de: 'a, 'a> Deserialize<'de> for Payloads<'a> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct PayloadsVisitor;
        impl<'de> de::Visitor<'de> for PayloadsVisitor {
            type Value = Payloads<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a byte string or an array of them")
            }

            fn visit_borrowed_bytes<E>(self, bytes: &'de [u8]) -> Result<Self::Value, E> {
                Ok(Payloads(vec![bytes]))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
                let mut payloads = Vec::with_capacity(list.size_hint().unwrap_or(0).min(BATCH_MAX));
                while let Some(bytes) = list.next_element()? {
                    payloads.push(bytes);
                }
                Ok(Payloads(payloads))
            }
        }
        from.deserialize_any(PayloadsVisitor)
    }
}
