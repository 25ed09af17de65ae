//! The source's part: deals each piece, and watches for its echo.
//!
//! An *echo* is the announcement of a piece by several partners that did not get it from the
//! source. It proves that the first receiver has passed the piece on, whatever that one claims.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use opus_core::{Backoff, NodeId, Time};

use crate::{
    command::PieceId, kind::Bulk, parity::Holding, partner::Partner, ration::Ration, set::PieceSet,
    window::Window,
};

/// The echo time that is assumed at first.
const ECHO_ASSUMED: Duration = Duration::from_millis(600);
/// A piece is dealt again after one and a half usual echo times, plus this.
const ECHO_MARGIN: Duration = Duration::from_millis(200);
/// A partner whose piece of a file had no echo gets no further ones for this long.
const FILE_REST: Duration = Duration::from_secs(5);
/// A partner's echo time counts half after this time without a piece.
const ECHO_FADING: Duration = Duration::from_secs(30);
/// An echo time doubles with each missing echo.
const MISSED_ECHO: Backoff = Backoff::from_secs(0, 60);
/// Without any echo, the source's own line may be down. Repeats then leave this many pieces of the
/// ration for its return.
const OUTAGE_SPARE: usize = 3;
/// See [`crate::Standing::grade`].
const GRADES_PER_DOUBLING: u8 = 2;
/// A line of this grade, about 4 Mbit/s, passes a piece on soon enough for any crowd.
const GRADE_AMPLE: u8 = 38;
/// Each open piece adds this many echo times to a partner's cost, since parity replaces only one.
const OPEN_WEIGHT: u128 = 2;
/// A slow line costs this many echo times. It is still used if the faster ones withhold.
const SLOW_HANDICAP: u128 = 24;
const DEPARTED_MAX: usize = 256;
/// Differences between echo times below this are noise.
const ECHO_NOISE: Duration = Duration::from_millis(100);
/// The source of a file offers its pieces once it has dealt none for this long.
const IDLE_AFTER: Duration = Duration::from_millis(400);
/// A partner that announces a dealt piece of a file within this time gets more. One whose line is
/// too full for that would also be slow to pass them on.
const CONFIRMED_WITHIN: Duration = Duration::from_millis(550);
/// Maximum copies of a stream's piece that are dealt because of missing echoes.
const REPEATS_MAX: usize = 2;

/// The state of a flow at its source.
#[derive(Debug)]
pub(crate) struct Dealer {
    /// Pieces that wait for a partner. Bounded by the held pieces.
    pub(crate) undealt: BTreeMap<u64, Undealt>,
    /// Dealt pieces without an echo so far. Bounded by the held pieces.
    watched: BTreeMap<u64, Deal>,
    /// Of a stream: the pieces that are not offered yet, and when they were published.
    hidden: BTreeMap<u64, Time>,
    /// One entry for each partner that was dealt a piece.
    hands: BTreeMap<NodeId, Hand>,
    /// The records of former partners, at most [`DEPARTED_MAX`]. Overflow: the best is forgotten.
    departed: BTreeMap<NodeId, Hand>,
    usual_echo: Duration,
    echoed_at: Option<Time>,
    last_hand: NodeId,
    dealt_at: Option<Time>,
    /// Whether the last announcement withheld all pieces of a file.
    pub(crate) was_dealing: bool,
    pub(crate) ration: Ration,
}

/// A piece that waits for a partner.
#[derive(Clone, Debug, Default)]
pub(crate) struct Undealt {
    /// The number of copies that are due.
    pub(crate) copies: usize,
    /// The partners that have had it.
    pub(crate) given: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Deal {
    given: BTreeSet<NodeId>,
    latest: NodeId,
    at: Time,
    /// The echo time of `latest` then. Pieces that fail together thus double it only once.
    echo: Duration,
    /// Of a file: the bytes that occupy the window of `latest` until it announces the piece.
    unconfirmed_bytes: Option<usize>,
    repeats: usize,
    /// Whether its missing echo has been counted, and its repeat waits for the ration.
    is_owed: bool,
}

impl Deal {
    fn doubled_echo(&self, now: Time) -> Duration {
        MISSED_ECHO.after(self.echo.max(now.since(self.at)))
    }
}

/// The record of one partner as a first receiver.
#[derive(Debug)]
struct Hand {
    echo: Duration,
    dealt_at: Time,
    /// Only files use the rest and the window.
    rests_until: Time,
    window: Window,
}

impl Dealer {
    pub(crate) fn new() -> Self {
        Self {
            undealt: BTreeMap::new(),
            watched: BTreeMap::new(),
            hidden: BTreeMap::new(),
            hands: BTreeMap::new(),
            departed: BTreeMap::new(),
            usual_echo: ECHO_ASSUMED,
            echoed_at: None,
            last_hand: NodeId([0; 32]),
            dealt_at: None,
            was_dealing: false,
            ration: Ration::default(),
        }
    }

    pub(crate) fn publish(&mut self, now: Time, bulk: Bulk, number: u64, copies: usize) {
        let given = BTreeSet::new();
        self.undealt.insert(number, Undealt { copies, given });
        if bulk.is_file() {
            self.dealt_at.get_or_insert(now);
        } else {
            self.hidden.insert(number, now);
        }
    }

    pub(crate) fn forget(&mut self, numbers: &Range<u64>) {
        self.undealt.retain(|number, _| !numbers.contains(number));
        self.hidden.retain(|number, _| !numbers.contains(number));

        let gone: Vec<u64> = self
            .watched
            .range(numbers.clone())
            .map(|(&n, _)| n)
            .collect();
        for number in gone {
            self.stop_watching(number);
        }
    }

    pub(crate) fn on_partner_gone(&mut self, now: Time, peer: NodeId) {
        // A bad record outlasts the partnership, or a new greeting would clear it.
        self.departed.extend(self.hands.remove_entry(&peer));
        if self.departed.len() > DEPARTED_MAX
            && let Some(best) = self
                .departed
                .keys()
                .copied()
                .min_by_key(|&former| self.expected_echo(now, former))
        {
            self.departed.remove(&best);
        }

        for deal in self.watched.values_mut().filter(|deal| deal.latest == peer) {
            deal.unconfirmed_bytes = None;
        }
    }

    /// The next partner in turn for a piece of a file: one that wants it and can pass it on.
    pub(crate) fn hand_for_file(
        &self,
        now: Time,
        piece: PieceId,
        bytes: usize,
        partners: &BTreeMap<NodeId, Partner>,
    ) -> Option<NodeId> {
        let given = &self.undealt.get(&piece.number)?.given;
        let is_fit = |(peer, partner): &(&NodeId, &Partner)| {
            let spreads = partner.standing.is_some_and(|is| is.serves && !is.is_alone);
            let wants = partner.announcement(piece.flow).is_some_and(|latest| {
                latest.wanted.contains(&piece.number) && !latest.offers.contains(piece.number)
            });
            let is_ready = |hand: &Hand| hand.rests_until <= now && hand.window.admits(bytes);

            spreads && wants && !given.contains(peer) && self.hands.get(peer).is_none_or(is_ready)
        };
        self.next_in_turn(partners.iter().filter(is_fit).map(|(&peer, _)| peer))
    }

    /// The partner for a piece of a stream: the one whose echo should come first, behind its open
    /// pieces. Only relative times count, so pieces stay spread out even if all echoes are late.
    pub(crate) fn hand_for_stream(
        &self,
        now: Time,
        number: u64,
        partners: &BTreeMap<NodeId, Partner>,
    ) -> Option<NodeId> {
        let given = &self.undealt.get(&number)?.given;
        let free = partners.iter().filter(|(peer, _)| !given.contains(peer));
        let serving = free.clone().filter(|(_, partner)| partner.serves());

        let grade_min = grade_min(
            serving
                .clone()
                .map(|(_, partner)| partner.grade())
                .collect(),
        );
        let cost = |&peer: &NodeId| {
            let open = self
                .watched
                .values()
                .filter(|deal| deal.given.contains(&peer));
            let echo = self.expected_echo(now, peer) + ECHO_NOISE;
            let is_slow = partners[&peer].grade() < grade_min;
            let handicap = if is_slow { SLOW_HANDICAP } else { 1 };
            echo.as_micros() * (handicap + OPEN_WEIGHT * open.count() as u128)
        };

        serving.map(|(&peer, _)| peer).min_by_key(cost).or_else(|| {
            // Nobody passes pieces on, so the same members must get them all.
            let members = free.filter(|(_, partner)| partner.standing.is_some());
            members.map(|(&peer, _)| peer).min_by_key(NodeId::folded)
        })
    }

    /// Records that `peer` gets a copy of the undealt piece `number`.
    pub(crate) fn on_dealt(
        &mut self,
        now: Time,
        bulk: Bulk,
        number: u64,
        peer: NodeId,
        bytes: usize,
    ) {
        let Some(undealt) = self.undealt.get_mut(&number) else {
            return;
        };
        undealt.given.insert(peer);
        undealt.copies = undealt.copies.saturating_sub(1);
        let given = undealt.given.clone();
        if undealt.copies == 0 {
            self.undealt.remove(&number);
        }

        let earlier = self.stop_watching(number);
        let unconfirmed_bytes = bulk.is_file().then_some(bytes);
        let hand = self.hand(now, peer);
        hand.dealt_at = now;
        hand.window.take(unconfirmed_bytes.unwrap_or(0));

        let deal = Deal {
            given,
            latest: peer,
            at: now,
            echo: hand.echo,
            unconfirmed_bytes,
            repeats: earlier.map_or(0, |deal| deal.repeats),
            is_owed: false,
        };
        self.watched.insert(number, deal);
        (self.last_hand, self.dealt_at) = (peer, Some(now));
    }

    /// Records that a partner is ready for a piece of a file, but the line is not.
    pub(crate) const fn on_line_busy(&mut self, now: Time) {
        self.dealt_at = Some(now);
    }

    /// Whether piece `number` is on its way to `peer`.
    pub(crate) fn has_given(&self, number: u64, peer: NodeId) -> bool {
        let deal = self.watched.get(&number);
        deal.is_some_and(|deal| deal.latest == peer && deal.unconfirmed_bytes.is_some())
    }

    /// Frees the window of `peer` for the pieces of a file that it has announced.
    pub(crate) fn confirm(&mut self, now: Time, flow: u64, peer: NodeId, partner: &Partner) {
        let Some(hand) = self.hands.get_mut(&peer) else {
            return;
        };

        let prompt = CONFIRMED_WITHIN + 2 * partner.rtt;
        for (&number, deal) in &mut self.watched {
            if deal.latest == peer
                && partner.offers(PieceId { flow, number })
                && let Some(bytes) = deal.unconfirmed_bytes.take()
            {
                hand.window
                    .adapt(Bulk::File, bytes, now.since(deal.at) < prompt);
                hand.window.release(bytes);
                deal.at = now;
            }
        }
    }

    /// Looks for echoes, and makes pieces without one undealt again. Returns the pieces that may be
    /// offered from now on.
    pub(crate) fn review(
        &mut self,
        now: Time,
        bulk: Bulk,
        partners: &BTreeMap<NodeId, Partner>,
        has: impl Fn(&Partner, u64) -> Holding,
        bytes_of: impl Fn(u64) -> usize,
    ) -> Vec<u64> {
        let (mut revealed, mut silent) = (Vec::new(), Vec::new());
        for number in self.watched.keys().copied().collect::<Vec<_>>() {
            let deal = &self.watched[&number];
            let (peer, took) = (deal.latest, now.since(deal.at));
            if has_echo(&deal.given, partners, |partner| {
                has(partner, number) != Holding::Lacking
            }) {
                if deal.unconfirmed_bytes.is_some() && took < self.patience(bulk) {
                    continue;
                }
                let mut others = partners
                    .iter()
                    .filter(|(other, _)| !deal.given.contains(other));
                let is_proven = others.any(|(_, other)| has(other, number) == Holding::Received);
                self.on_echo(now, number, is_proven);
            } else if deal.is_owed || took >= self.patience(bulk) || !partners.contains_key(&peer) {
                silent.push(number);
            } else {
                continue;
            }
            revealed.extend(bulk.is_file().then_some(number));
        }
        for number in silent {
            self.on_silence(now, bulk, number, bytes_of(number));
        }

        let is_due = |_: &u64, published: &mut Time| *published + bulk.hidden() <= now;
        let due = self
            .hidden
            .iter_mut()
            .filter_map(|(n, at)| is_due(n, at).then_some(*n));
        revealed.extend(due);
        self.hidden.retain(|number, at| !is_due(number, at));
        revealed
    }

    /// Whether a review may have work.
    pub(crate) fn is_busy(&self) -> bool {
        !self.watched.is_empty() || !self.hidden.is_empty() || self.was_dealing
    }

    /// Whether the line is better spent on new pieces of a file than on requests.
    pub(crate) fn is_dealing(&self, now: Time) -> bool {
        !self.undealt.is_empty() && self.dealt_at.is_some_and(|at| now < at + IDLE_AFTER)
    }

    /// Removes the pieces from `offers` that should reach a partner through other members.
    pub(crate) fn hide(&self, now: Time, bulk: Bulk, is_needy: bool, offers: &mut PieceSet) {
        if !bulk.is_file() {
            let first = self.hidden.keys().next().copied().unwrap_or(u64::MAX);
            return offers.remove(&(first..u64::MAX));
        }
        if is_needy {
            return;
        }
        if self.is_dealing(now) {
            *offers = PieceSet::default();
        }
        for &number in self.watched.keys() {
            offers.remove(&(number..number + 1));
        }
    }

    /// Without `is_proven`, the members may all have done without the piece. If the echo is late
    /// too, its receiver seems to withhold, and would use up the parity of each further segment.
    fn on_echo(&mut self, now: Time, number: u64, is_proven: bool) {
        let Some(deal) = self.stop_watching(number).filter(|deal| !deal.is_owed) else {
            return;
        };
        let took = now.since(deal.at);
        self.echoed_at = Some(now);
        self.usual_echo = (15 * self.usual_echo + took) / 16;

        let Some(hand) = self.hands.get_mut(&deal.latest) else {
            return;
        };
        hand.echo = if is_proven || took <= self.usual_echo + ECHO_NOISE {
            // After an outage of the source all records are bad, and one echo must mend each.
            (3 * hand.echo.min(2 * self.usual_echo) + took) / 4
        } else {
            deal.doubled_echo(now)
        };
    }

    /// Rests the receiver of a piece without an echo, and deals the piece again if that may help.
    fn on_silence(&mut self, now: Time, bulk: Bulk, number: u64, bytes: usize) {
        let Some(mut deal) = self.stop_watching(number) else {
            return;
        };
        if !deal.is_owed {
            self.blame(now, &deal);
        }

        let is_useful = if deal.is_owed {
            now.since(deal.at) < bulk.hidden() * 3 / 2
        } else {
            bulk.is_file() || (deal.repeats < REPEATS_MAX && self.hidden.contains_key(&number))
        };
        if !is_useful || self.undealt.contains_key(&number) {
            return;
        }

        let is_line_up = self.echoed_at > Some(deal.at);
        let spare = if is_line_up { 0 } else { OUTAGE_SPARE };
        if !bulk.is_file() && !self.ration.spend(bytes, spare) {
            // No member has this piece, so it comes before their requests once the ration refills.
            if is_line_up {
                deal.is_owed = true;
                self.watched.insert(number, deal);
            }
            return;
        }

        let given = deal.given.clone();
        self.undealt.insert(number, Undealt { copies: 1, given });
        if !bulk.is_file() {
            (deal.repeats, deal.at, deal.is_owed) = (deal.repeats + 1, now, false);
            self.watched.insert(number, deal);
        }
    }

    /// Counts a missing echo against the receiver of `deal`.
    fn blame(&mut self, now: Time, deal: &Deal) {
        self.usual_echo = (15 * self.usual_echo + now.since(deal.at)) / 16;

        let hand = self.hands.get_mut(&deal.latest);
        if let Some(hand) = hand.or_else(|| self.departed.get_mut(&deal.latest)) {
            hand.echo = deal.doubled_echo(now);
            hand.rests_until = now + FILE_REST;
            hand.window.collapse();
        }
    }

    fn stop_watching(&mut self, number: u64) -> Option<Deal> {
        let mut deal = self.watched.remove(&number)?;
        let hand = self.hands.get_mut(&deal.latest);
        if let Some((hand, bytes)) = hand.zip(deal.unconfirmed_bytes.take()) {
            hand.window.release(bytes);
        }
        Some(deal)
    }

    fn patience(&self, bulk: Bulk) -> Duration {
        let patience = self.usual_echo * 3 / 2 + ECHO_MARGIN;
        if bulk.is_file() {
            patience.clamp(2 * bulk.hidden(), 4 * bulk.hidden())
        } else {
            patience.min(bulk.hidden())
        }
    }

    /// An untried partner counts as somewhat slow. A bad record fades to the same value while the
    /// partner gets no piece, so it is tried again with a single one.
    fn expected_echo(&self, now: Time, peer: NodeId) -> Duration {
        let untried = self.usual_echo * 5 / 4;
        let Some(hand) = self.hands.get(&peer).or_else(|| self.departed.get(&peer)) else {
            return untried;
        };

        let fading = 1.0 + now.since(hand.dealt_at).div_duration_f64(ECHO_FADING);
        hand.echo.div_f64(fading).max(untried).min(hand.echo)
    }

    fn hand(&mut self, now: Time, peer: NodeId) -> &mut Hand {
        let former = self.departed.remove(&peer);
        self.hands.entry(peer).or_insert(Hand {
            echo: former.map_or(self.usual_echo, |hand| hand.echo),
            dealt_at: now,
            rests_until: Time::ZERO,
            window: Window::INITIAL,
        })
    }

    fn next_in_turn(&self, peers: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        peers.min_by_key(|&peer| (peer <= self.last_hand, peer))
    }
}

/// The grade below which a line is slow: a piece that starts there is late for all members.
/// It is half the rate of the best fifth of the `grades`, which a few liars cannot raise.
fn grade_min(mut grades: Vec<u8>) -> u8 {
    grades.sort_unstable();
    let strong = grades.iter().rev().nth((grades.len() / 5).max(1));
    strong.map_or(0, |grade| {
        grade.saturating_sub(GRADES_PER_DOUBLING).min(GRADE_AMPLE)
    })
}

/// Whether a quarter of the other serving partners `has` a piece. Fewer could all be lying.
fn has_echo(
    given: &BTreeSet<NodeId>,
    partners: &BTreeMap<NodeId, Partner>,
    has: impl Fn(&Partner) -> bool,
) -> bool {
    let others = partners.iter();
    let others = others
        .filter(|(peer, partner)| partner.serves() && !partner.is_shed() && !given.contains(peer));
    let quorum = match others.clone().count() {
        count @ 0..=1 => count,
        2..=3 => 1,
        count => count.div_ceil(4).max(2),
    };
    others.filter(|(_, partner)| has(partner)).count() >= quorum
}

#[cfg(test)]
mod tests;
