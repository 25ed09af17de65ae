//! Sealed frames: payloads that only the nodes with the sender's key can read.
//!
//! The sender's node encrypts each payload with AEGIS-256, and appends the key's id (u64), a nonce
//! (u64) and the tag (16 bytes). The tag also covers the flow, the sequence number and the flags
//! that programs see. Nodes forward and keep frames as they are, and open them only for sinks.
//!
//! The driver decides which nodes get a key. The core reports what it lacks ([`SealEvent`]), and a
//! frame waits until the driver has answered ([`SealCommand`]).
//!
//! While an overlay is sealed, a plain frame may be forged, or may predate the sealing. It waits
//! too, until the sender's node has stated where its plain frames end.

use std::{collections::BTreeMap, fmt, time::Duration};

use aegis::aegis256::Aegis256;
use bytes::Bytes;
use opus_core::{NodeId, OverlayId, Time};
use serde::{Deserialize, Serialize};

use crate::{
    flow::FlowName,
    header::{
        FLAG_CONTINUED, FLAG_DUPLICATE, FLAG_LAST, FLAG_MARKED, FLAG_MIDSTREAM, FLAG_MORE,
        FLAG_SEALED, Header, PAYLOAD_MAX, SEAL_BYTES, mark_bytes, u64_at,
    },
    segments::incarnation,
};

/// The flags that a seal covers. The others differ between a frame and its piece.
const COVERED_FLAGS: u16 =
    FLAG_LAST | FLAG_DUPLICATE | FLAG_MORE | FLAG_CONTINUED | FLAG_MIDSTREAM | FLAG_MARKED;
/// Maximum keys of an overlay, and statements about plain frames: 16 for each sender. Overflow: one
/// is forgotten, and reported again if a frame needs it.
const ENTRIES_MAX: usize = 1_024;
/// Interval at which the core reports what a waiting frame lacks.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A key of one node's frames in one overlay.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SealKey {
    /// The name under which frames refer to it.
    pub id: u64,
    /// The key. Its node must not seal with it again after a restart, which resets the nonces.
    pub secret: [u8; 32],
}

/// The end of the frames that a node has sent in one flow before it began to seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlainEnd {
    /// The flow's tag.
    pub flow: u64,
    /// The first sequence number after them.
    pub seq: u64,
}

/// A command that concerns the seals of an overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SealCommand {
    /// Seals local frames with this key, and distrusts plain frames. `None` ends both.
    Own(Option<SealKey>),
    /// Supplies a key of another node, or an earlier one of this node.
    Key {
        /// The node that seals with it.
        node: NodeId,
        /// The key.
        key: SealKey,
    },
    /// No node supplies a missing key. Sinks skip its frames, and see a gap.
    Unavailable {
        /// The node that sealed with it.
        node: NodeId,
        /// The key's id.
        id: u64,
    },
    /// Answers [`SealEvent::PlainFrame`]. Sinks skip all other plain frames, and see a gap.
    PlainEnds {
        /// The node that has sent them.
        node: NodeId,
        /// Its [`SealEvent::Began`].
        ends: Vec<PlainEnd>,
    },
}

/// An event that concerns the seals of an overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SealEvent {
    /// This node has begun to seal, after these plain frames.
    Began(Vec<PlainEnd>),
    /// A frame waits for a key. Repeated each second.
    KeyMissing {
        /// The sender's node.
        node: NodeId,
        /// The key's id.
        id: u64,
    },
    /// A plain frame of this node's waits for [`SealCommand::PlainEnds`]. Repeated each second.
    PlainFrame(NodeId),
}

/// What a sink gets of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Opened {
    Payload(Bytes),
    /// Nothing yet. The driver knows what is missing.
    Locked,
    /// Nothing: the frame is forged, or its key is unavailable.
    Rejected,
}

/// The keys of all open overlays.
#[derive(Debug, Default)]
pub(crate) struct Seals {
    /// The number of frames sealed so far. It outlasts an overlay, which may reopen with its key.
    nonce: u64,
    /// Only overlays that have had a command or a sealed frame.
    overlays: BTreeMap<OverlayId, Keyring>,
}

#[derive(Debug, Default)]
struct Keyring {
    own: Option<SealKey>,
    /// By node and id, each with the time of its last change.
    keys: BTreeMap<(NodeId, u64), (Time, KeyState)>,
    plain: BTreeMap<NodeId, PlainStatement>,
}

#[derive(Clone, Copy, Debug)]
enum KeyState {
    Known(SealKey),
    Missing,
    Unavailable,
}

#[derive(Debug, Default)]
struct PlainStatement {
    ends: Vec<PlainEnd>,
    /// Until then, other plain frames count as forged. Later, their node may have stopped sealing.
    valid_until: Time,
    next_report: Time,
}

impl Seals {
    pub(crate) fn command(&mut self, now: Time, me: NodeId, of: OverlayId, command: SealCommand) {
        let ring = self.overlays.entry(of).or_default();
        match command {
            SealCommand::Own(own) => {
                ring.own = own;
                match own {
                    Some(key) => ring.set(now, me, key.id, KeyState::Known(key)),
                    None => ring.plain.clear(),
                }
            }
            SealCommand::Key { node, key } => ring.set(now, node, key.id, KeyState::Known(key)),
            SealCommand::Unavailable { node, id } => {
                if let Some((_, state @ KeyState::Missing)) = ring.keys.get_mut(&(node, id)) {
                    *state = KeyState::Unavailable;
                }
            }
            SealCommand::PlainEnds { node, ends } => {
                let statement = ring.statement(node);
                statement.ends = ends;
                statement.valid_until = now + REPORT_INTERVAL;
            }
        }
    }

    pub(crate) fn close(&mut self, overlay: OverlayId) {
        self.overlays.remove(&overlay);
    }

    pub(crate) fn is_sealed(&self, overlay: OverlayId) -> bool {
        let ring = self.overlays.get(&overlay);
        ring.is_some_and(|ring| ring.own.is_some())
    }

    /// Returns the sealed form of `payload`; `None` unless the overlay is sealed.
    pub(crate) fn seal(
        &mut self,
        overlay: OverlayId,
        header: &Header,
        payload: &[u8],
    ) -> Option<Vec<u8>> {
        let key = self.overlays.get(&overlay)?.own?;
        self.nonce += 1;

        let mut sealed = Vec::with_capacity(payload.len() + SEAL_BYTES);
        sealed.extend_from_slice(payload);
        let tag = cipher(&key, self.nonce).encrypt_in_place(&mut sealed, &covered(header));

        sealed.extend_from_slice(&key.id.to_le_bytes());
        sealed.extend_from_slice(&self.nonce.to_le_bytes());
        sealed.extend_from_slice(&tag);
        Some(sealed)
    }

    /// Opens `content`, which is the accepted data `frame` without header and signatures.
    pub(crate) fn open(
        &mut self,
        now: Time,
        name: &FlowName,
        frame: &[u8],
        content: Bytes,
        report: impl FnOnce(SealEvent),
    ) -> Opened {
        let overlay = name.id.overlay;
        let is_plain = trailer_bytes(frame) == 0;
        if content.len() > PAYLOAD_MAX + added_bytes(frame) {
            return Opened::Rejected;
        }
        if is_plain && !self.is_sealed(overlay) {
            return Opened::Payload(content);
        }

        let header = Header::read(frame).expect("the frame was accepted");
        let ring = self.overlays.entry(overlay).or_default();
        if is_plain {
            ring.admit_plain(now, name.node, &header, content, report)
        } else {
            ring.decrypt(now, name.node, &header, &content, report)
        }
    }
}

impl Keyring {
    fn decrypt(
        &mut self,
        now: Time,
        node: NodeId,
        header: &Header,
        content: &[u8],
        report: impl FnOnce(SealEvent),
    ) -> Opened {
        let Some((text, trailer)) = content.split_last_chunk::<SEAL_BYTES>() else {
            return Opened::Rejected;
        };
        let (id, nonce) = (u64_at(trailer, 0), u64_at(trailer, 8));
        let tag = trailer.last_chunk().expect("the trailer ends with the tag");

        match self.keys.get(&(node, id)).copied() {
            Some((_, KeyState::Known(key))) => {
                let mut payload = text.to_vec();
                match cipher(&key, nonce).decrypt_in_place(&mut payload, tag, &covered(header)) {
                    Ok(()) => Opened::Payload(payload.into()),
                    Err(_) => Opened::Rejected,
                }
            }
            Some((_, KeyState::Unavailable)) => Opened::Rejected,
            Some((at, KeyState::Missing)) if now.since(at) < REPORT_INTERVAL => Opened::Locked,
            Some((_, KeyState::Missing)) | None => {
                self.set(now, node, id, KeyState::Missing);
                report(SealEvent::KeyMissing { node, id });
                Opened::Locked
            }
        }
    }

    fn admit_plain(
        &mut self,
        now: Time,
        node: NodeId,
        header: &Header,
        content: Bytes,
        report: impl FnOnce(SealEvent),
    ) -> Opened {
        let statement = self.statement(node);
        let precedes = |end: &PlainEnd| {
            end.flow == header.flow
                && header.seq < end.seq
                && incarnation(header.seq) == incarnation(end.seq)
        };
        if statement.ends.iter().any(precedes) {
            return Opened::Payload(content);
        }
        if now < statement.valid_until {
            return Opened::Rejected;
        }

        if statement.next_report <= now {
            statement.next_report = now + REPORT_INTERVAL;
            report(SealEvent::PlainFrame(node));
        }
        Opened::Locked
    }

    fn set(&mut self, now: Time, node: NodeId, id: u64, state: KeyState) {
        if self.keys.len() >= ENTRIES_MAX
            && let Some((&oldest, _)) = self.keys.iter().min_by_key(|(_, (at, _))| *at)
        {
            self.keys.remove(&oldest);
        }
        self.keys.insert((node, id), (now, state));
    }

    fn statement(&mut self, node: NodeId) -> &mut PlainStatement {
        if self.plain.len() >= ENTRIES_MAX && !self.plain.contains_key(&node) {
            self.plain.pop_first();
        }
        self.plain.entry(node).or_default()
    }
}

impl fmt::Debug for SealKey {
    /// Omits the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut key = f.debug_struct("SealKey");
        key.field("id", &self.id).finish_non_exhaustive()
    }
}

/// Bytes that a mark and a seal add to the payload of `body`, which must hold a whole header.
pub(crate) fn added_bytes(body: &[u8]) -> usize {
    mark_bytes(body) + trailer_bytes(body)
}

fn trailer_bytes(body: &[u8]) -> usize {
    let is_sealed = u16::from_le_bytes([body[18], body[19]]) & FLAG_SEALED != 0;
    if is_sealed { SEAL_BYTES } else { 0 }
}

fn cipher(key: &SealKey, nonce: u64) -> Aegis256<16> {
    let mut padded = [0; 32];
    padded[..8].copy_from_slice(&nonce.to_le_bytes());
    Aegis256::new(&key.secret, &padded)
}

/// The associated data, which binds a payload to its place in the stream.
fn covered(header: &Header) -> [u8; 18] {
    let mut data = [0; 18];
    data[..8].copy_from_slice(&header.flow.to_le_bytes());
    data[8..16].copy_from_slice(&header.seq.to_le_bytes());
    data[16..].copy_from_slice(&(header.flags & COVERED_FLAGS).to_le_bytes());
    data
}
