//! The messages between the commands `send` and `receive`, on a tunnel between their nodes.
//!
//! A link begins with an [`Opening`]. Frames follow, each with a length of four bytes. The
//! receiver *takes* the sender's offer, gets the pages that it lacks, and fetches the pieces with
//! a [`crate::PieceTransfer`]. Links between receivers carry only its steps.
//!
//! The tunnel's handshake authenticates and encrypts all of this, so an offer needs no further
//! signature, and no node outside the audience can read it.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use opus_core::{Limits, Malformed, NodeId, codec};
use serde::{Deserialize, Serialize};

use crate::{
    Digest,
    manifest::{PIECE_BYTES, Piece},
    tree::{ENTRIES_MAX, EntryKind, LIST_BYTES_MAX, TreeManifest, is_name},
    wire::TransferStep,
};

/// Maximum size of a frame, bytes. It holds the largest offer.
pub const FRAME_BYTES_MAX: usize = 4 << 20;
/// Maximum paths of one `send`.
pub const NAMES_MAX: usize = 10_000;
/// Maximum receivers of one `send`.
pub const RECEIVERS_MAX: usize = 4_096;
/// Maximum pages: twice as many as the longest list is expected to have.
const PAGES_MAX: usize = 24_000;
/// Maximum length of a reason, bytes. It may hold a path.
const REASON_BYTES_MAX: usize = 8 << 10;

const LIMITS: Limits = Limits {
    bytes: FRAME_BYTES_MAX,
    depth: 6,
    items: 1 << 18,
    text_keys: false,
};

/// The first byte of a frame. Parts bypass CBOR, which would copy them twice more.
const CBOR: u8 = 0;
const PART: u8 = 1;

/// The first bytes on a link. The node that gets them chooses a program by them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opening {
    /// Names a `send`, also across its restarts.
    pub run: u64,
    /// See [`Offer::digest`].
    pub manifest: Digest,
    /// Whether the link comes from the sender, and not from another receiver.
    pub is_offer: bool,
}

/// A transfer, as its receivers see it before they take it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The names at the top, ascending.
    pub names: Vec<Bytes>,
    /// The number of files, folders and links.
    pub entries: usize,
    /// The number of files among them.
    pub files: usize,
    /// The size of all files.
    pub bytes: u64,
    /// The pages of the manifest.
    pub pages: Vec<Piece>,
    /// The receivers that may fetch from each other.
    pub audience: Vec<NodeId>,
}

/// The content of a frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfferMessage {
    /// From the sender: its first message.
    Offer(Box<Offer>),
    /// The bytes that the writer has. The first one takes the offer, and it repeats as a heartbeat.
    Progress(u64),
    /// From the sender: the receivers to link to.
    Partners(Vec<NodeId>),
    /// Requests the pages with these numbers.
    GetPages(Vec<usize>),
    /// The next requested page.
    Page(Bytes),
    /// A step in the transfer of the pieces.
    Step(TransferStep),
    /// The sender's piece with this number did not match its digest.
    Mismatch(usize),
    /// The receiver has all pieces, and awaits `Unchanged`.
    Verified,
    /// The sender's files are still those of the manifest.
    Unchanged,
    /// Everything has its name, and is on the receiver's disk.
    Whole,
    /// The receiver's user does not want the transfer.
    Declined,
    /// The writer has given up, for this reason. If it is a receiver, the offer stands.
    Failed(String),
}

impl Opening {
    /// Its encoded size.
    pub const BYTES: usize = 41;

    /// Returns its bytes.
    pub fn encode(self) -> Vec<u8> {
        let flag = [self.is_offer.into()];
        [&flag[..], &self.run.to_be_bytes(), &self.manifest.0].concat()
    }

    /// Reads any bytes.
    pub fn decode(bytes: [u8; Self::BYTES]) -> Self {
        let [flag, rest @ ..] = bytes;
        let (mut rest, mut manifest) = (&rest[..], Digest([0; 32]));
        let run = rest.get_u64();
        rest.copy_to_slice(&mut manifest.0);
        Self {
            run,
            manifest,
            is_offer: flag != 0,
        }
    }

    /// Names this transfer from `sender`, so that it arrives once.
    pub fn receipt(self, sender: NodeId) -> Digest {
        Digest::of(&[&sender.0[..], &self.run.to_be_bytes(), &self.manifest.0].concat())
    }
}

impl Offer {
    /// Describes `tree`.
    pub fn of(tree: &TreeManifest, audience: Vec<NodeId>) -> Self {
        let kinds = tree.entries().iter().map(|entry| &entry.kind);
        Self {
            names: tree.top_entries().map(|top| top.name.clone()).collect(),
            entries: tree.entries().len(),
            files: kinds
                .filter(|kind| matches!(kind, EntryKind::File(_)))
                .count(),
            bytes: tree.bytes(),
            pages: tree.pages().iter().map(|&(page, _)| page).collect(),
            audience,
        }
    }

    /// Identifies the manifest.
    pub fn digest(&self) -> Digest {
        let digests = self.pages.iter().flat_map(|page| page.digest.0);
        Digest::of(&digests.collect::<Vec<u8>>())
    }

    /// Is the same for all versions of these names from `sender`.
    pub fn subject(&self, sender: NodeId) -> Digest {
        Digest::of(&codec::encode(&(sender, &self.names)))
    }

    /// Errors: it exceeds a limit, or has a name that could leave the target.
    pub fn check(&self) -> Result<(), Malformed> {
        let sizes = self.pages.iter().map(|page| page.bytes);
        if self.pages.len() > PAGES_MAX
            || sizes.clone().any(|bytes| bytes > PIECE_BYTES)
            || sizes.sum::<usize>() > LIST_BYTES_MAX
            || self.entries > ENTRIES_MAX
            || self.audience.len() > RECEIVERS_MAX
        {
            return Err(Malformed::Invalid(
                "the offer exceeds the limits of a transfer",
            ));
        }

        let ascends = self.names.is_sorted_by(|one, next| one < next);
        let are_names = self.names.iter().all(|name| is_name(name));
        if !(1..=NAMES_MAX).contains(&self.names.len()) || !ascends || !are_names {
            return Err(Malformed::Invalid("the offer has invalid names"));
        }
        Ok(())
    }
}

impl OfferMessage {
    /// Appends the frame, with its length.
    pub fn encode(&self, out: &mut BytesMut) {
        let mut put_head = |tag: u8, bytes: usize| {
            out.put_uint(1 + bytes as u64, size_of::<u32>());
            out.put_u8(tag);
        };
        if let Self::Step(TransferStep::Part(number, offset, part)) = self {
            put_head(PART, 2 * size_of::<u32>() + part.len());
            out.put_uint(*number as u64, size_of::<u32>());
            out.put_uint(*offset as u64, size_of::<u32>());
            out.put_slice(part);
        } else {
            let body = codec::encode(self);
            put_head(CBOR, body.len());
            out.put_slice(&body);
        }
    }

    /// Decodes and checks a frame without its length.
    pub fn decode(mut frame: Bytes) -> Result<Self, Malformed> {
        let truncated = |_| Malformed::Truncated(0);
        if frame.try_get_u8().map_err(truncated)? == PART {
            let number = frame.try_get_u32().map_err(truncated)? as usize;
            let offset = frame.try_get_u32().map_err(truncated)? as usize;
            return Ok(Self::Step(TransferStep::Part(number, offset, frame)));
        }

        let mut message = codec::decode(&frame, LIMITS)?;
        if let Self::Offer(offer) = &message {
            offer.check()?;
        } else if let Self::Failed(reason) = &mut message {
            reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        }
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(message: &OfferMessage) -> Result<OfferMessage, Malformed> {
        let mut frame = BytesMut::new();
        message.encode(&mut frame);
        assert_eq!(frame.get_u32() as usize, frame.len());
        assert!(frame.len() <= FRAME_BYTES_MAX);
        OfferMessage::decode(frame.freeze())
    }

    fn largest() -> Offer {
        let page = Piece {
            digest: Digest([1; 32]),
            bytes: LIST_BYTES_MAX / PAGES_MAX,
        };
        Offer {
            names: (0..NAMES_MAX).map(|n| format!("{n:0255}").into()).collect(),
            entries: ENTRIES_MAX,
            pages: vec![page; PAGES_MAX],
            audience: vec![NodeId([2; 32]); RECEIVERS_MAX],
            ..Offer::default()
        }
    }

    #[test]
    fn largest_offer_and_parts_survive_their_encoding() {
        let part = OfferMessage::Step(TransferStep::Part(1, 2, "part".into()));
        for message in [OfferMessage::Offer(largest().into()), part] {
            assert_eq!(round_trip(&message), Ok(message));
        }

        let opening = Opening {
            run: 7,
            manifest: Digest([3; 32]),
            is_offer: true,
        };
        assert_eq!(
            Opening::decode(opening.encode().try_into().unwrap()),
            opening
        );
    }

    #[test]
    fn refuses_offers_with_bad_names_or_sizes() {
        let forgeries: [fn(&mut Offer); 5] = [
            |offer| offer.names = vec!["..".into()],
            |offer| offer.names = vec!["/etc".into()],
            |offer| offer.names = vec!["a".into(); 2],
            |offer| offer.entries += 1,
            |offer| offer.pages[0].bytes = usize::MAX,
        ];
        for forge in forgeries {
            let mut offer = largest();
            forge(&mut offer);
            assert!(round_trip(&OfferMessage::Offer(offer.into())).is_err());
        }
    }
}
