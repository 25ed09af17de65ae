//! Receipts: what has become of a complete flow at each receiving node.
//!
//! An acknowledgement is a minimum, so it cannot show a receiver that has dropped out of it.
//! Receipts travel in the same digests. Every node keeps the latest one for each node below it, so
//! they can be repeated, and can take a new path after a parent switch.

use std::collections::BTreeMap;

use opus_core::NodeId;

use crate::header::u64_at;

/// Maximum receipts of a flow, at each node and in each digest. Overflow: the one for the earliest
/// frame is forgotten, but half of the places are kept for nodes that were left behind.
pub(crate) const RECEIPTS_MAX: usize = 256;

/// The state of a receiving node. Of two receipts for one frame, the later variant counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReceiptState {
    /// It was lost, and may lack frames up to this one. Void once it is back in the tree, where it
    /// reports its own gaps.
    Gone,
    /// A program has taken this frame of a stream, and owes a confirmation.
    Begun,
    /// The source has continued without it, and it may lack frames up to this one.
    Behind,
    /// Its programs have the whole stream that ends with this frame.
    Whole,
}

/// The state of one receiving node at one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Its id, of which only the last 8 bytes are set if it is known only as a branch.
    id: NodeId,
    /// The frame's sequence number.
    pub seq: u64,
    /// The state.
    pub state: ReceiptState,
}

/// The receipts that a node holds for one flow.
#[derive(Debug, Default)]
pub(crate) struct Receipts {
    /// By short id, and whether the node is gone. Voiding that must keep its earlier receipt.
    held: BTreeMap<(u64, bool), HeldReceipt>,
    /// The flow's stable position.
    stable: u64,
}

#[derive(Clone, Copy, Debug)]
struct HeldReceipt {
    receipt: Receipt,
    /// Digests repeat it until this frame is stable. Its acknowledgement has then carried the
    /// receipt to the source.
    heard_at: u64,
}

impl ReceiptState {
    /// Whether the source has continued without the node.
    pub const fn is_left_behind(self) -> bool {
        matches!(self, Self::Gone | Self::Behind)
    }
}

impl Receipt {
    pub(crate) const BYTES: usize = 41;

    pub(crate) const fn new(id: NodeId, seq: u64, state: ReceiptState) -> Self {
        Self { id, seq, state }
    }

    /// For a node of which only the short id is known.
    pub(crate) fn of_branch(short_id: u64, seq: u64, state: ReceiptState) -> Self {
        let mut id = [0; 32];
        id[24..].copy_from_slice(&short_id.to_le_bytes());
        Self::new(NodeId(id), seq, state)
    }

    /// The node; `None` if it was lost below another one, which alone knew its id.
    pub fn node(&self) -> Option<NodeId> {
        (self.id.0[..24] != [0; 24]).then_some(self.id)
    }

    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id.0);
        out.extend_from_slice(&self.seq.to_le_bytes());
        out.push(self.state as u8);
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        use ReceiptState::{Begun, Behind, Gone, Whole};

        let state = *[Gone, Begun, Behind, Whole].get(usize::from(*bytes.get(40)?))?;
        let id = NodeId(*bytes.first_chunk()?);
        Some(Self::new(id, u64_at(bytes, 32), state))
    }

    fn key(&self) -> (u64, bool) {
        (u64_at(&self.id.0, 24), self.state == ReceiptState::Gone)
    }
}

impl Receipts {
    /// Adds `receipt` unless a later one is held. Returns whether it is new.
    pub(crate) fn add(&mut self, mut receipt: Receipt) -> bool {
        let key = receipt.key();
        if let Some(HeldReceipt { receipt: held, .. }) = self.held.get(&key) {
            if (held.seq, held.state) >= (receipt.seq, receipt.state) {
                return false;
            }
            receipt.id = receipt.node().unwrap_or(held.id);
        }

        let heard_at = receipt.seq.max(self.stable.saturating_add(1));
        self.held.insert(key, HeldReceipt { receipt, heard_at });
        if self.held.len() > RECEIPTS_MAX {
            self.forget_earliest();
        }
        self.held.contains_key(&key)
    }

    /// Voids [`ReceiptState::Gone`] for the nodes with these short ids.
    pub(crate) fn note_attached(&mut self, short_ids: impl Iterator<Item = u64>) {
        if self.held.keys().any(|&(_, is_gone)| is_gone) {
            for short_id in short_ids {
                self.held.remove(&(short_id, true));
            }
        }
    }

    /// The receipts that the source may still lack.
    pub(crate) fn unheard(&self) -> impl Iterator<Item = Receipt> {
        let unheard = self
            .held
            .values()
            .filter(|held| held.heard_at > self.stable);
        unheard.map(|held| held.receipt)
    }

    /// Advances the stable position. Returns whether a node waits to learn that.
    pub(crate) fn set_stable(&mut self, new: u64) -> bool {
        let old = std::mem::replace(&mut self.stable, new);
        let is_heard = |held: &HeldReceipt| old < held.heard_at && held.heard_at <= new;
        let mut held = self.held.values();
        held.any(|held| held.receipt.state == ReceiptState::Whole && is_heard(held))
    }

    pub(crate) const fn stable(&self) -> u64 {
        self.stable
    }

    /// One receipt for each node that has any from frame `first` on.
    pub(crate) fn in_force(&self, first: u64) -> impl Iterator<Item = Receipt> {
        let latest = self.held.iter().filter_map(|(&(short_id, is_gone), held)| {
            let mut receipt = held.receipt;
            if let Some(other) = self.held.get(&(short_id, !is_gone)) {
                let other = other.receipt;
                if (other.seq, other.state) > (receipt.seq, receipt.state) {
                    return None;
                }
                receipt.id = receipt.node().unwrap_or(other.id);
            }
            Some(receipt)
        });
        latest.filter(move |receipt| receipt.seq >= first)
    }

    fn forget_earliest(&mut self) {
        let is_behind = |held: &HeldReceipt| held.receipt.state.is_left_behind();
        let are_most_behind =
            self.held.values().filter(|held| is_behind(held)).count() > RECEIPTS_MAX / 2;
        let majority = self
            .held
            .iter()
            .filter(|(_, held)| is_behind(held) == are_most_behind);
        if let Some((&earliest, _)) = majority.min_by_key(|(_, held)| held.receipt.seq) {
            self.held.remove(&earliest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ReceiptState::{Begun, Behind, Gone, Whole},
        *,
    };

    const NODE: NodeId = NodeId([7; 32]);
    const SHORT_ID: u64 = u64::from_le_bytes([7; 8]);

    #[test]
    fn latest_receipt_counts_in_any_order() {
        let mut all = [
            Receipt::new(NODE, 1, Begun),
            Receipt::of_branch(SHORT_ID, 9, Behind),
            Receipt::of_branch(SHORT_ID, 9, Gone),
            Receipt::new(NODE, 9, Whole),
        ];
        for _ in 0..all.len() {
            all.rotate_left(1);
            let mut receipts = Receipts::default();
            for receipt in all {
                receipts.add(receipt);
            }
            assert!(receipts.in_force(0).eq([Receipt::new(NODE, 9, Whole)]));
        }
    }

    #[test]
    fn returning_node_still_owes_its_confirmation() {
        let mut receipts = Receipts::default();
        receipts.add(Receipt::new(NODE, 1, Begun));
        receipts.add(Receipt::of_branch(SHORT_ID, 5, Gone));
        assert!(receipts.in_force(0).eq([Receipt::new(NODE, 5, Gone)]));

        receipts.note_attached([SHORT_ID].into_iter());
        assert!(receipts.in_force(0).eq([Receipt::new(NODE, 1, Begun)]));
    }

    #[test]
    fn full_table_forgets_the_earliest_frame_but_no_failure() {
        let mut receipts = Receipts::default();
        let failure = Receipt::new(NODE, 1, Behind);
        receipts.add(failure);
        for number in 1..=1_000 {
            assert!(receipts.add(Receipt::of_branch(number, number, Whole)));
        }

        assert!(!receipts.add(Receipt::of_branch(1, 1, Whole)));
        assert!(receipts.in_force(0).any(|receipt| receipt == failure));
        assert_eq!(receipts.unheard().count(), RECEIPTS_MAX);
        assert!(receipts.set_stable(999));
        assert_eq!(receipts.unheard().count(), 1);
    }
}
