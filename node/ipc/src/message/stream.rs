//! Feature `streams`: marks that identify a stream, and the confirmation of its receiver.

use bytes::{Buf, BufMut};
use serde::{Deserialize, Serialize};

use crate::body::bodies;

/// Size of an encoded [`StreamMark`], bytes.
pub const MARK_BYTES: usize = 40;

/// The place of a frame in its stream. It travels beside the payload, and nodes do not read it.
///
/// A sender marks the first frame of each attachment, and the first one of its final call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamMark {
    /// Random, and the same after the sender has attached again.
    pub stream: u64,
    /// The number of the stream's frames before this one.
    pub offset: u64,
    /// The payload of the whole stream, if it is known.
    pub bytes: Option<u64>,
    /// In the final call: the start of the BLAKE3 hash of that payload.
    pub digest: Option<[u8; 16]>,
}

/// `frames.confirm`: a sink that attached with `confirms` has stored its stream. It also detaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FramesConfirm {
    /// From `app.attach`.
    pub att: u64,
}

/// What a sender's node knows about one receiving node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReceiverLine {
    /// Its peer id.
    pub node: String,
    /// Whether it has the whole stream. Otherwise it has only begun, or was left behind.
    pub whole: bool,
}

bodies!(FramesConfirm);

impl StreamMark {
    /// The three numbers, big-endian, and the digest. All bits set stand for an unknown length, and
    /// zeros for no digest.
    pub fn encode(&self) -> [u8; MARK_BYTES] {
        let mut encoded = [0; MARK_BYTES];
        let mut rest = &mut encoded[..];
        rest.put_u64(self.stream);
        rest.put_u64(self.offset);
        rest.put_u64(self.bytes.unwrap_or(u64::MAX));
        rest.put_slice(&self.digest.unwrap_or_default());
        encoded
    }

    /// The reverse of [`Self::encode`].
    pub fn decode(encoded: &[u8; MARK_BYTES]) -> Self {
        let mut rest = &encoded[..];
        Self {
            stream: rest.get_u64(),
            offset: rest.get_u64(),
            bytes: Some(rest.get_u64()).filter(|&bytes| bytes != u64::MAX),
            digest: rest.try_into().ok().filter(|&digest| digest != [0; 16]),
        }
    }
}

impl ReceiverLine {
    /// The line of the peer `node`.
    pub const fn new(node: String, whole: bool) -> Self {
        Self { node, whole }
    }
}
