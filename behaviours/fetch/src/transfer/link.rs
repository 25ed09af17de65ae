//! The requests to one holder on the wire, and the assembly of their parts.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::Time;

use crate::{manifest::PIECE_BYTES, wire::PART_BYTES};

/// A link that carries no part for this time has lost its requests.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Maximum unsent requests: all that a crowd has open. Overflow: dropped, and they fall overdue.
const UNSENT_MAX: usize = 256;

/// The link to a holder that supplies this node.
#[derive(Debug, Default)]
pub(super) struct HolderLink {
    /// Requests of the crowd that wait for room on the wire or on the disk.
    pub(super) unsent: VecDeque<usize>,
    /// The received bytes of each sent request. The wire cannot cancel one, so it may outlive the
    /// crowd's. Bounded by the transfer's window.
    pub(super) sent: BTreeMap<usize, Vec<u8>>,
    pub(super) next_ask: Time,
    /// When it last carried a part or had nothing to carry.
    last_part: Time,
}

/// The effect of a part.
#[derive(Debug)]
pub(super) enum PartResult {
    Unrequested,
    Incomplete,
    /// An earlier part was lost, which ends the request.
    Gap,
    Piece(Vec<u8>),
}

impl HolderLink {
    pub(super) fn queue(&mut self, number: usize) {
        if self.unsent.len() < UNSENT_MAX && !self.unsent.contains(&number) {
            self.unsent.push_back(number);
        }
    }

    pub(super) fn on_sent(&mut self, now: Time, number: usize) {
        if self.sent.is_empty() {
            self.last_part = now;
        }
        self.sent.insert(number, Vec::new());
    }

    pub(super) fn on_part(
        &mut self,
        now: Time,
        number: usize,
        offset: usize,
        part: &[u8],
    ) -> PartResult {
        let Some(mut bytes) = self.sent.remove(&number) else {
            return PartResult::Unrequested;
        };
        if offset != bytes.len() {
            return PartResult::Gap;
        }

        self.last_part = now;
        if offset == PART_BYTES {
            bytes.reserve_exact(PIECE_BYTES - PART_BYTES);
        }
        bytes.extend_from_slice(part);
        if part.len() == PART_BYTES && bytes.len() <= PIECE_BYTES {
            self.sent.insert(number, bytes);
            return PartResult::Incomplete;
        }
        PartResult::Piece(bytes)
    }

    /// Ends all requests if the link has fallen silent, and returns their pieces.
    pub(super) fn take_lost(&mut self, now: Time) -> Vec<usize> {
        if self.sent.is_empty() || now - self.last_part <= SILENCE_MAX {
            return Vec::new();
        }

        let sent = std::mem::take(&mut self.sent).into_keys();
        sent.chain(self.unsent.drain(..)).collect()
    }
}
