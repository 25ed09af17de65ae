//! What the encoder's readers report.

use std::time::Duration;

use bytes::Bytes;
use tokio::{sync::mpsc, time::Instant};

use super::dates::DateRange;
use crate::segment::{Container, Declaration, Digest, TrackKind};

/// News from the encoder. Tracks are identified by their names.
#[derive(Clone, Debug)]
pub(crate) enum Update {
    /// All tracks, in the encoder's order, and their layout. Precedes their other updates.
    Tracks(Vec<TrackSpec>, Vec<Declaration>),
    /// The next segment of a track.
    Chunk(String, Chunk),
    /// The state of a track's playlist. It first follows the segments that were already listed.
    Listed(String, PlaylistState),
}

/// A quality or rendition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TrackSpec {
    pub(crate) name: String,
    pub(crate) kind: TrackKind,
    /// As in the multivariant playlist; empty without one.
    pub(crate) attributes: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlaylistState {
    /// The playlist's target duration, seconds; 0 if it has none.
    pub(crate) target_s: u32,
    /// The playlist has ended, and all its segments were reported.
    pub(crate) has_ended: bool,
}

/// A segment of the encoder, before it has a number in the stream.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    /// Changes when the encoder restarts.
    pub(crate) run: u32,
    /// The encoder's number. It ascends within a run, and skips segments that never arrived.
    pub(crate) sequence: u64,
    pub(crate) duration_ms: u32,
    pub(crate) is_discontinuous: bool,
    pub(crate) is_independent: bool,
    /// The start on the encoder's clock, Unix ms.
    pub(crate) date_ms: Option<u64>,
    pub(crate) ranges: Vec<DateRange>,
    pub(crate) container: Container,
    /// Empty for a gap.
    pub(crate) data: Bytes,
    pub(crate) init: Option<Bytes>,
    pub(crate) digest: Digest,
    /// When the encoder finished it, estimated from its place in the playlist.
    pub(crate) end: Instant,
    /// When it was read.
    pub(crate) arrived: Instant,
}

impl Chunk {
    pub(crate) fn duration(&self) -> Duration {
        Duration::from_millis(self.duration_ms.into())
    }
}

/// The readers' end of the channel of updates.
#[derive(Clone, Debug)]
pub(super) struct Updates(pub(super) mpsc::Sender<Update>);

impl Updates {
    /// Waits for room. The channel closes only when the command ends.
    pub(super) async fn send(&self, update: Update) {
        drop(self.0.send(update).await);
    }
}
