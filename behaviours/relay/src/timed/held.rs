//! The pieces that this node holds of one stream, and which of them is unpacked next.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use opus_core::Time;
use opus_crowd::ParityGroup;

use super::packer::{self, Packer};
use crate::bulk::piece;

/// A longer deadline does not make a node keep pieces, or wait for them, any longer.
pub(super) const LIFETIME_MAX: Duration = Duration::from_secs(16);
/// A waiting piece keeps a quarter of its time, up to this, to reach programs.
const RESERVE_MAX: Duration = Duration::from_secs(1);

/// The pieces of one stream.
#[derive(Debug)]
pub(super) struct StreamPieces {
    pub(super) held: BTreeMap<u64, HeldPiece>,
    pub(super) bytes: usize,
    /// All earlier pieces were unpacked or given up.
    pub(super) next: u64,
    pub(super) joined: Time,
    /// Present at the source, from its first piece on.
    pub(super) packer: Option<Packer>,
    /// The copies that the source deals of each piece.
    pub(super) copies: usize,
}

#[derive(Debug)]
pub(super) struct HeldPiece {
    pub(super) frame: Bytes,
    pub(super) expires: Time,
    pub(super) is_parity: bool,
}

impl HeldPiece {
    /// The pieces that this one protects, if it is parity and has this `number`.
    pub(super) fn group(&self, number: u64) -> Option<ParityGroup> {
        let &count = piece::content(&self.frame)
            .first()
            .filter(|_| self.is_parity)?;
        Some(ParityGroup {
            parity: number,
            count,
        })
    }
}

impl StreamPieces {
    /// The first data piece that need not wait for an earlier one, and how many are given up.
    ///
    /// A piece waits until only its reserve is left. Its predecessor is not awaited if that has
    /// expired, or is older than this node's membership.
    pub(super) fn next_ready(&self, now: Time, deadline: Duration) -> Option<(u64, u64)> {
        let (&number, piece) = self
            .held
            .range(self.next..)
            .find(|(_, piece)| !piece.is_parity)?;
        let Some(prefix) = packer::prefix(piece::content(&piece.frame)) else {
            return Some((number, 0));
        };

        let previous = number.saturating_sub(prefix.back.into());
        let published = published(piece, deadline);
        if prefix.back == 0 || previous < self.next || published < self.joined + prefix.pause {
            return Some((number, 0));
        }

        let (age, lifetime) = (now.since(published), deadline.min(LIFETIME_MAX));
        let is_overdue = age + RESERVE_MAX.min(lifetime / 4).max(prefix.pause) >= lifetime;
        let missed = if self.next == 0 {
            1
        } else {
            previous + 1 - self.next
        };
        is_overdue.then_some((number, missed))
    }
}

pub(super) fn published(piece: &HeldPiece, deadline: Duration) -> Time {
    Time(piece.expires.0.saturating_sub((Time::ZERO + deadline).0))
}
