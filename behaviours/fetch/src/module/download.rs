//! The download of one item.

use std::collections::{BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, Time};

use crate::PART_BYTES;

/// Maximum number of queued sources. Overflow: the newest is ignored.
const SOURCES_MAX: usize = 8;

/// Maximum number of sources tried for one item.
const TRIED_MAX: usize = 32;

/// Maximum number of parts in flight.
const WINDOW: usize = 4;

/// The sources of an item, and the transfer from the current source.
#[derive(Clone, Debug)]
pub(super) struct Download {
    pub(super) started: Time,
    /// Peers whose connections are held for this download.
    pub(super) dialled: BTreeSet<NodeId>,
    sources: VecDeque<(NodeId, usize)>,
    /// Sources already used. Each gets one attempt, so a stalling peer cannot delay the download
    /// twice. Overflow: no further source is accepted.
    tried: BTreeSet<NodeId>,
    transfer: Option<Transfer>,
}

/// The transfer from one source.
#[derive(Clone, Debug)]
struct Transfer {
    from: NodeId,
    bytes: usize,
    parts: Vec<Option<Bytes>>,
    /// All parts below this index have been requested.
    requested: usize,
    /// Arrival time of the last part, or the start of the transfer.
    last_progress: Time,
}

impl Download {
    pub(super) fn new(now: Time) -> Self {
        Self {
            started: now,
            dialled: BTreeSet::new(),
            sources: VecDeque::new(),
            tried: BTreeSet::new(),
            transfer: None,
        }
    }

    /// Queues a peer that offers the item with a size of `bytes`.
    pub(super) fn add_source(&mut self, from: NodeId, bytes: usize) {
        let known = self.sources.iter().any(|(source, _)| *source == from);
        let known = known || self.tried.contains(&from) || self.tried.len() >= TRIED_MAX;
        if !known && self.sources.len() < SOURCES_MAX {
            self.sources.push_back((from, bytes));
        }
    }

    /// The current source.
    pub(super) fn source(&self) -> Option<NodeId> {
        self.transfer.as_ref().map(|transfer| transfer.from)
    }

    /// Time of the last progress, or the start of the download if there is no source.
    pub(super) fn last_progress(&self) -> Time {
        self.transfer
            .as_ref()
            .map_or(self.started, |it| it.last_progress)
    }

    /// Restarts the transfer with the next source, and returns that source.
    pub(super) fn next_source(&mut self, now: Time) -> Option<NodeId> {
        self.transfer = self.sources.pop_front().map(|(from, bytes)| Transfer {
            from,
            bytes,
            parts: vec![None; bytes.div_ceil(PART_BYTES)],
            requested: 0,
            last_progress: now,
        });
        self.tried.extend(self.source());
        self.source()
    }

    /// Removes a disconnected peer. Returns whether it was the current source.
    pub(super) fn on_disconnected(&mut self, peer: NodeId) -> bool {
        self.sources.retain(|(source, _)| *source != peer);
        self.source() == Some(peer)
    }

    /// The parts to request now. With `again`, unanswered requests are repeated.
    pub(super) fn next_parts(&mut self, again: bool) -> Vec<u32> {
        let Some(transfer) = &mut self.transfer else {
            return Vec::new();
        };
        if again {
            transfer.requested = 0;
        }
        let parts = &transfer.parts;
        let missing = |at: &usize| parts[*at].is_none();
        let in_flight = (0..transfer.requested).filter(missing).count();
        let next = (transfer.requested..parts.len()).filter(missing);
        let next: Vec<usize> = next.take(WINDOW.saturating_sub(in_flight)).collect();
        transfer.requested = next.last().map_or(transfer.requested, |last| last + 1);
        let next = next.into_iter().filter_map(|at| u32::try_from(at).ok());
        next.collect()
    }

    /// Stores a part, and returns the item once it is complete. Unexpected parts are ignored.
    pub(super) fn on_part(
        &mut self,
        now: Time,
        from: NodeId,
        at: u32,
        part: Bytes,
    ) -> Option<Bytes> {
        let transfer = self.transfer.as_mut().filter(|it| it.from == from)?;
        let begin = at as usize * PART_BYTES;
        let length = transfer.bytes.saturating_sub(begin).min(PART_BYTES);
        let slot = transfer.parts.get_mut(at as usize)?;
        if slot.is_some() || part.len() != length {
            return None;
        }
        *slot = Some(part);
        transfer.last_progress = now;
        if transfer.parts.iter().any(Option::is_none) {
            return None;
        }
        let mut whole = BytesMut::with_capacity(transfer.bytes);
        for part in transfer.parts.iter().flatten() {
            whole.extend_from_slice(part);
        }
        Some(whole.freeze())
    }
}
