//! Makes the [receipts](crate::receipt) of a complete flow, and keeps those of other nodes.
//!
//! A node speaks for all its sinks: it has a stream whole once each of them has, of those that were
//! there for its start. For a child that it stops waiting for, it speaks itself.

use opus_core::{NodeId, Time};

use super::{
    cursor::Cursor,
    downstream::{Downstream, Sinks, SyncState},
};
use crate::{
    header::DELIVERY_GAP,
    receipt::{RECEIPTS_MAX, Receipt, ReceiptState, Receipts},
    segments::incarnation,
};

/// The receipts of one flow, and what they follow from.
#[derive(Debug, Default)]
pub(super) struct FlowReceipts {
    held: Receipts,
    /// Whether one has changed since the last digest.
    has_news: bool,
    /// The end of a stream that a local sink has whole, until this node's receipt says so.
    completed: Option<u64>,
    /// Whether a local sink has failed in the current stream, and none has begun it since.
    has_failed: bool,
    /// At the source: the last frame of its latest stream.
    stream_end: u64,
    /// At the source: the number of receivers for which its file stays open, and until when.
    awaited: Option<(usize, Time)>,
}

/// A frame that a local sink has been given.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandedFrame {
    pub(super) seq: u64,
    /// The flags of its delivery.
    pub(super) flags: u8,
    pub(super) begins_stream: bool,
}

impl FlowReceipts {
    /// Records `frame` in the `cursor` of a sink at this node, which is `me`.
    pub(super) fn on_handed(
        &mut self,
        now: Time,
        me: NodeId,
        cursor: &mut Cursor,
        frame: HandedFrame,
    ) {
        let HandedFrame {
            seq,
            flags,
            begins_stream,
        } = frame;
        if cursor.stream.is_whole && flags & DELIVERY_GAP != 0 {
            self.on_failure(me, seq - 1);
        }

        let is_first = begins_stream || incarnation(cursor.handed) != incarnation(seq);
        cursor.on_handed(now, seq, flags, begins_stream);
        if cursor.stream.is_whole && is_first {
            self.has_failed = false;
            if cursor.stream.confirms {
                self.add(Receipt::new(me, seq, ReceiptState::Begun));
            }
        }
    }

    /// Records that a local sink lacks frames up to `seq`.
    pub(super) fn on_failure(&mut self, me: NodeId, seq: u64) {
        self.has_failed = true;
        self.add(Receipt::new(me, seq, ReceiptState::Behind));
    }

    /// Records that a local sink has confirmed the stream that ends with frame `end`.
    pub(super) fn on_confirmed(&mut self, end: u64) {
        self.completed = self.completed.max(Some(end));
    }

    /// Records that the sink of `cursor` has left. One that owes a confirmation has failed.
    pub(super) fn on_removed(&mut self, me: NodeId, cursor: &Cursor) {
        if cursor.stream.confirms && cursor.stream.is_whole && cursor.handed > 0 {
            self.on_failure(me, cursor.handed);
        }
    }

    /// Records that this node has a stream whole, once all its sinks have.
    pub(super) fn review_sinks(&mut self, me: NodeId, cursors: &mut [Cursor]) {
        for cursor in cursors.iter_mut() {
            let consumed = cursor.consumed();
            if let Some(end) = cursor.stream.end.take_if(|end| end.seq <= consumed) {
                self.on_confirmed(end.seq);
            }
        }

        let is_done = |end: &mut u64| {
            let mut waited_for = cursors.iter().filter(|cursor| cursor.stream.is_whole);
            waited_for.all(|cursor| cursor.consumed() >= *end)
        };
        if let Some(end) = self.completed.take_if(is_done)
            && !self.has_failed
        {
            self.add(Receipt::new(me, end, ReceiptState::Whole));
        }
    }

    /// Takes a child's receipts for the frames before `end`. One far beyond would hide real ones.
    pub(super) fn on_digest(&mut self, receipts: &[Receipt], end: u64, links: &[Downstream]) {
        for &receipt in receipts.iter().filter(|receipt| receipt.seq < end) {
            self.add(receipt);
        }
        self.forgive_attached(links);
    }

    /// Records the receivers that the flow does not wait for, although they lack frame `last`.
    pub(super) fn add_omitted(
        &mut self,
        me: NodeId,
        last: u64,
        links: &[Downstream],
        cursors: &[Cursor],
    ) {
        for link in links.iter().filter(|link| link.is_left_behind()) {
            self.add_branch(link, last, ReceiptState::Behind);
        }
        if cursors.iter().any(|cursor| cursor.is_left_behind) {
            self.add(Receipt::new(me, last, ReceiptState::Behind));
        }
    }

    /// Records that the hold `held` has expired before frame `last`. `links` are the others.
    pub(super) fn on_expired(&mut self, held: &Downstream, last: u64, links: &[Downstream]) {
        self.add_branch(held, last, ReceiptState::Gone);
        self.forgive_attached(links);
    }

    /// At the source: records that frame `seq` ends its stream.
    pub(super) const fn on_stream_end(&mut self, seq: u64) {
        self.stream_end = seq;
    }

    /// See [`Receipts::set_stable`].
    pub(super) fn set_stable(&mut self, stable: u64) -> bool {
        self.held.set_stable(stable)
    }

    /// See [`crate::Forward::await_receivers`].
    pub(super) fn await_receivers(&mut self, count: usize, until: Time) {
        // A node can have two receipts.
        self.awaited = Some((count.min(RECEIPTS_MAX / 2), until));
    }

    /// The receipts for the next digest.
    pub(super) fn take_unheard(&mut self) -> Vec<Receipt> {
        self.has_news = false;
        self.held.unheard().collect()
    }

    pub(super) const fn has_news(&self) -> bool {
        self.has_news
    }

    /// At the source: the last frame that may be stable, with an open file from frame `first` on.
    pub(super) fn stable_max(&self, now: Time, first: u64) -> u64 {
        let is_awaited = |(count, until)| now < until && self.held.in_force(first).count() < count;
        if self.stream_end >= first && self.awaited.is_some_and(is_awaited) {
            self.stream_end - 1
        } else {
            u64::MAX
        }
    }

    /// The receipts from frame `first` on. Once a stream is over, a missing confirmation is final.
    pub(super) fn in_force(&self, first: u64) -> impl Iterator<Item = Receipt> {
        let is_over = self.stream_end <= self.held.stable();
        self.held.in_force(first).map(move |mut receipt| {
            if receipt.state == ReceiptState::Begun && is_over && receipt.seq <= self.stream_end {
                receipt.state = ReceiptState::Behind;
            }
            receipt
        })
    }

    /// See [`crate::FlowProgress::left_behind`].
    pub(super) fn left_behind(&self) -> u64 {
        let lacking = self
            .in_force(0)
            .filter(|receipt| receipt.state.is_left_behind());
        lacking.map(|receipt| receipt.seq).max().unwrap_or(0)
    }

    /// Whether the source may not have learnt yet that `node` has a stream whole.
    pub(super) fn is_unheard(&self, node: NodeId) -> bool {
        let mut unheard = self.held.unheard();
        unheard.any(|receipt| receipt == Receipt::new(node, receipt.seq, ReceiptState::Whole))
    }

    fn add(&mut self, receipt: Receipt) {
        self.has_news |= self.held.add(receipt);
    }

    /// Adds a receipt for each node that may depend on `link`.
    fn add_branch(&mut self, link: &Downstream, seq: u64, state: ReceiptState) {
        // After a switch, the new parent accounts for them.
        if link.moved {
            return;
        }

        if link.sinks == Sinks::Some {
            self.add(Receipt::new(link.id, seq, state));
        }
        for &short_id in &link.branches {
            self.add(Receipt::of_branch(short_id, seq, state));
        }
    }

    fn forgive_attached(&mut self, links: &[Downstream]) {
        let is_attached =
            |link: &&Downstream| link.peer().is_some() && link.sync == SyncState::Confirmed;
        let attached = links.iter().filter(is_attached);
        let short_ids =
            attached.flat_map(|link| link.branches.iter().copied().chain([link.short_id()]));
        self.held.note_attached(short_ids);
    }
}
