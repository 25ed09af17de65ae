//! The pieces of one flow at this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use opus_core::{NodeId, Time};

use crate::{
    command::StoredPiece,
    dealer::Dealer,
    kind::{Bulk, PIECE_BYTES},
    parity::{Parities, ParityGroup},
    set::{PieceSet, SUMMARY_WORDS_MAX, mask},
    wire::NUMBER_END,
};

/// A newcomer is also offered the pieces of this time before it joined, since both ends only
/// estimate the ages of pieces.
const JOIN_SLACK: Duration = Duration::from_millis(500);
/// Maximum urgent pieces. Overflow: further ones wait for their turn.
const URGENT_MAX: usize = 32;
/// A smaller piece counts with this size in a window, which limits the number of requests.
const REQUEST_BYTES_MIN: usize = 4 << 10;

/// One flow: what this node has, wants and has requested.
#[derive(Debug)]
pub(crate) struct CrowdFlow {
    /// The node that publishes the pieces.
    pub(crate) source: NodeId,
    pub(crate) held: PieceSet,
    /// Held pieces before this one are not served.
    pub(crate) served_from: u64,
    /// The range in which missing pieces are requested.
    pub(crate) wanted: Range<u64>,
    /// Of a stream: pieces before this one passed while the node assisted, and are not requested.
    skipped_to: u64,
    /// When the start of `wanted` last moved, or the range was empty.
    pub(crate) advanced_at: Time,
    /// Pieces with a request that is still in time. Bounded by the partners' requests.
    pub(crate) requested: BTreeSet<u64>,
    /// Missing pieces that go before all others.
    pub(crate) urgent: BTreeSet<u64>,
    /// Pieces that became available since the last announcement. Drained by each announcement.
    pub(crate) news: Vec<u64>,
    pub(crate) listing: FlowListing,
    usual_bytes: usize,
    /// Of a stream: the held pieces.
    pub(crate) live: BTreeMap<u64, StoredPiece>,
    pub(crate) parities: Parities,
    /// Present at the source.
    pub(crate) dealer: Option<Box<Dealer>>,
}

/// What only a flow has whose driver knows its pieces beforehand.
#[derive(Debug, Default)]
pub(crate) struct FlowListing {
    /// The size of each piece by number.
    pub(crate) sizes: Vec<u32>,
    /// At the source: granted pieces, each with its receiver and the time at which it is offered
    /// again. Bounded by the held pieces.
    pub(crate) withheld: BTreeMap<u64, (NodeId, Time)>,
    /// Whether early pieces have no advantage.
    pub(crate) is_unordered: bool,
}

impl CrowdFlow {
    pub(crate) fn new(now: Time, bulk: Bulk, source: NodeId) -> Self {
        Self {
            source,
            held: PieceSet::default(),
            served_from: 0,
            wanted: if bulk.is_file() {
                0..0
            } else {
                0..NUMBER_END - 1
            },
            skipped_to: 0,
            advanced_at: now,
            requested: BTreeSet::new(),
            urgent: BTreeSet::new(),
            news: Vec::new(),
            listing: FlowListing::default(),
            usual_bytes: PIECE_BYTES,
            live: BTreeMap::new(),
            parities: Parities::default(),
            dealer: None,
        }
    }

    pub(crate) fn store(&mut self, bulk: Bulk, piece: StoredPiece) {
        let number = piece.id.number;
        self.usual_bytes = if self.held.is_empty() {
            piece.bytes
        } else {
            (7 * self.usual_bytes + piece.bytes) / 8
        };

        self.held.insert(number);
        self.requested.remove(&number);
        self.urgent.remove(&number);
        if !bulk.is_file() {
            self.live.insert(number, piece);
        }
    }

    pub(crate) fn forget(&mut self, numbers: &Range<u64>) {
        self.held.remove(numbers);
        self.live.retain(|number, _| !numbers.contains(number));
        self.parities
            .held
            .retain(|number, _| !numbers.contains(number));
        if let Some(dealer) = &mut self.dealer {
            dealer.forget(numbers);
        }
    }

    /// Skips the pieces before the median of `ends`, which a few liars cannot move.
    pub(crate) fn skip_offered(&mut self, mut ends: Vec<u64>) {
        ends.retain(|&end| end > 0);
        ends.sort_unstable();
        self.skipped_to = ends.get(ends.len() / 2).copied().unwrap_or(0);
    }

    pub(crate) fn hasten(&mut self, number: u64) {
        if self.urgent.len() < URGENT_MAX && self.lacks(number) {
            self.urgent.insert(number);
        }
    }

    /// Whether the driver has stated the sizes of all pieces.
    pub(crate) const fn is_listed(&self) -> bool {
        !self.listing.sizes.is_empty()
    }

    pub(crate) fn lacks(&self, number: u64) -> bool {
        self.wanted.contains(&number) && !self.held.contains(number)
    }

    /// Records the request for piece `number` from a partner that has `stated` these groups.
    pub(crate) fn on_requested(&mut self, number: u64, stated: &[ParityGroup]) {
        self.parities
            .expected
            .retain(|group| self.requested.contains(&group.parity));
        self.parities
            .expected
            .extend(stated.iter().find(|group| group.parity == number));
        self.requested.insert(number);
    }

    /// Whether piece `number` is needless once the open requests are answered. Its supplier has
    /// `stated` these groups.
    pub(crate) fn will_rebuild(&self, number: u64, stated: &[ParityGroup]) -> bool {
        let held = self.parities.group_of(number);
        let expected = self
            .parities
            .expected
            .iter()
            .filter(|group| self.requested.contains(&group.parity));
        let own = stated.iter().filter(|group| group.parity == number);

        let is_coming = |other| self.held.contains(other) || self.requested.contains(&other);
        expected
            .chain(&held)
            .chain(own)
            .any(|group| group.yields(number, is_coming))
    }

    /// Whether `offers` has a piece that is missing and wanted, be it requested or not.
    pub(crate) fn lacks_any(&self, bulk: Bulk, offers: &PieceSet) -> bool {
        let range = self.searched(bulk, offers);
        let missing = |index| offers.word(index) & mask(index, &range) & !self.held.word(index);
        (range.start / 64..range.end.div_ceil(64)).any(|index| missing(index) != 0)
    }

    /// Whether pieces are missing, and each of them has been requested.
    pub(crate) fn has_requested_all(&self) -> bool {
        let words = self.wanted.start / 64..self.wanted.end.div_ceil(64);
        let missing = words.map(|index| mask(index, &self.wanted) & !self.held.word(index));
        let mut counts = missing.map(|bits| bits.count_ones() as usize);
        let surplus = counts.try_fold(self.requested.len(), usize::checked_sub);

        !self.requested.is_empty() && surplus.is_some()
    }

    pub(crate) fn can_serve(&self, number: u64) -> bool {
        number >= self.served_from && self.held.contains(number)
    }

    /// The size of a piece, or else that of recent ones.
    pub(crate) fn bytes_of(&self, number: u64) -> usize {
        let listed = usize::try_from(number).ok();
        let listed = listed.and_then(|index| self.listing.sizes.get(index));
        let known = listed.map(|&bytes| bytes as usize);
        let known = known.or_else(|| Some(self.live.get(&number)?.bytes));
        known.unwrap_or(self.usual_bytes).max(REQUEST_BYTES_MIN)
    }

    pub(crate) fn usual_bytes(&self) -> usize {
        self.usual_bytes.max(REQUEST_BYTES_MIN)
    }

    /// The numbers among `offers` that are worth a search. A stream wants any later piece, so its
    /// search covers no more than an honest announcement.
    pub(crate) fn searched(&self, bulk: Bulk, offers: &PieceSet) -> Range<u64> {
        let span = offers.span();
        let end = span.end.min(self.wanted.end);
        let start = span.start.max(self.wanted.start).max(self.skipped_to);
        if bulk.is_file() {
            return start..end;
        }
        start.max(end.saturating_sub(64 * SUMMARY_WORDS_MAX as u64))..end
    }

    /// The pieces that a partner gets on request, if it has been a member since `joined`.
    pub(crate) fn offers(&self, now: Time, bulk: Bulk, joined: Time, is_needy: bool) -> PieceSet {
        let is_earlier = |piece: &&StoredPiece| piece.published + JOIN_SLACK < joined;
        let earlier = self.live.values().take_while(is_earlier).last();
        let first = earlier.map_or(0, |piece| piece.id.number + 1);

        let mut offers = self.held.clone();
        offers.remove(&(0..first.max(self.served_from)));
        if let Some(dealer) = &self.dealer {
            dealer.hide(now, bulk, is_needy, &mut offers);
        }
        offers
    }
}
