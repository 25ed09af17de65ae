//! Directed links with delay, loss and outages.
//!
//! Losses are drawn from a shuffled *deck*: exactly the link's loss rate of every 10,000 sends is
//! lost, in random order. Each send has the usual loss probability, but the total has almost no
//! variance. Forwarding effects therefore show up in fewer frames.

use std::time::Duration;

use opus_core::{Rng, Seed, Time};
use opus_model::Network;
use opus_net::{Risk, risk::Group};
use rand::{RngExt, seq::index};

/// Number of sends per deck.
const DECK: u32 = 10_000;

/// Mean outage duration. Plans assume that it is much longer than a frame's transit time.
pub(super) const OUTAGE: Duration = Duration::from_secs(10);

/// All directed links of a network and their risk groups.
#[derive(Debug)]
pub(super) struct DirectedLinks {
    nodes: usize,
    all: Vec<DirectedLink>,
    /// Link indices in a row-major matrix of (from, to).
    between: Vec<Option<usize>>,
    risks: Vec<Group>,
}

/// One direction of a link.
#[derive(Debug)]
pub(super) struct DirectedLink {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) delay: Duration,
    pub(super) deck: Deck,
    /// Indices into the network's risk groups.
    risks: Vec<usize>,
}

impl DirectedLinks {
    /// Builds the links. Of parallel links only the first is used, as in plans. `outage` is the
    /// mean outage duration.
    pub(super) fn new(network: &Network, outage: Duration, seed: Seed) -> Self {
        let nodes = network.nodes();
        let mut lines = Self {
            nodes,
            all: Vec::new(),
            between: vec![None; nodes * nodes],
            risks: Vec::new(),
        };
        let groups = network.groups().iter();
        let groups = groups.map(|&share| lines.add_risk(share, outage, seed));
        let groups: Vec<_> = groups.collect();
        for (number, link) in (0..).zip(network.links()) {
            let at = link.from * nodes + link.to;
            if lines.between[at].is_some() {
                continue;
            }
            let shared = link.groups.iter().filter_map(|&group| groups[group]);
            let mut risks: Vec<usize> = shared.collect();
            risks.extend(lines.add_risk(link.outage, outage, seed));
            lines.between[at] = Some(lines.all.len());
            lines.all.push(DirectedLink {
                from: link.from,
                to: link.to,
                delay: Duration::from_secs_f64(link.delay_ms / 1e3),
                deck: Deck::new(link.loss, seed.derive("loss", number).rng()),
                risks,
            });
        }
        lines
    }

    fn add_risk(&mut self, outage: f64, lasts: Duration, seed: Seed) -> Option<usize> {
        // A risk that never occurs needs no group.
        if outage <= 0.0 {
            return None;
        }
        let at = self.risks.len();
        let seed = seed.derive("risk", at as u64);
        let risk = Group::seeded(Risk { outage, lasts }, seed);
        self.risks
            .push(risk.expect("the outage fraction is below 1"));
        Some(at)
    }

    pub(super) fn between(&self, from: usize, to: usize) -> Option<usize> {
        self.between[from * self.nodes + to]
    }

    pub(super) fn get(&self, line: usize) -> &DirectedLink {
        &self.all[line]
    }

    pub(super) fn deck(&mut self, line: usize) -> &mut Deck {
        &mut self.all[line].deck
    }

    /// Drops all further traffic between two nodes.
    pub(super) fn cut(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            if let Some(line) = self.between(from, to) {
                let deck = self.deck(line);
                (deck.loss, deck.at) = (1.0, DECK);
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &DirectedLink> {
        self.all.iter()
    }

    /// Whether a send on `line` at `now` is lost. `now` must not decrease between calls.
    pub(super) fn loses(&mut self, line: usize, now: Time) -> bool {
        let line = &mut self.all[line];
        let mut risks = line.risks.iter();
        let is_out = risks.any(|&risk| self.risks[risk].out_until(now).is_some());
        // A send during an outage still consumes a card of the deck.
        line.deck.loses() || is_out
    }

    /// Returns the start of the link's next outage, or `None` during an outage. `now` must not
    /// decrease between calls.
    pub(super) fn works_until(&mut self, line: usize, now: Time) -> Option<Time> {
        let risks = self.all[line].risks.iter();
        let mut until = risks.map(|&risk| self.risks[risk].works_until(now));
        until.try_fold(Time::MAX, |all, one| Some(all.min(one?)))
    }
}

/// A shuffled sequence that decides which sends are lost.
#[derive(Debug)]
pub(super) struct Deck {
    loss: f64,
    rng: Rng,
    /// Sends consumed from the current deck.
    at: u32,
    /// Positions of the remaining losses, in descending order.
    lost: Vec<u32>,
}

impl Deck {
    /// Creates a deck with a loss rate between 0 and 1.
    pub(super) const fn new(loss: f64, rng: Rng) -> Self {
        Self {
            loss,
            rng,
            at: DECK,
            lost: Vec::new(),
        }
    }

    /// Whether the next send is lost.
    pub(super) fn loses(&mut self) -> bool {
        if self.ahead() == u64::MAX {
            return false;
        }
        let is_lost = self.lost.last() == Some(&self.at);
        if is_lost {
            self.lost.pop();
        }
        self.at += 1;
        is_lost
    }

    /// Returns the number of upcoming sends that are certain to succeed.
    pub(super) fn ahead(&mut self) -> u64 {
        if self.loss <= 0.0 {
            return u64::MAX;
        }
        if self.at == DECK {
            self.shuffle();
        }
        let next = self.lost.last().copied().unwrap_or(DECK);
        u64::from(next - self.at)
    }

    /// Skips successful sends, at most [`Self::ahead`].
    pub(super) fn skip(&mut self, sends: u64) {
        assert!(sends <= self.ahead(), "cannot skip a lost send");
        if self.loss > 0.0 {
            self.at += u32::try_from(sends).expect("at most a deck");
        }
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "between 0 and the deck"
    )]
    fn shuffle(&mut self) {
        let share = self.loss.min(1.0) * f64::from(DECK);
        // Round randomly, so that the mean loss rate is exact.
        let whole = share.floor();
        let more = self.rng.random::<f64>() < share - whole;
        let lost = whole as usize + usize::from(more);
        let lost = index::sample(&mut self.rng, DECK as usize, lost);
        self.lost.clear();
        self.lost.extend(lost.iter().map(|at| at as u32));
        self.lost.sort_unstable_by(|a, b| b.cmp(a));
        self.at = 0;
    }
}

#[cfg(test)]
mod tests {
    use opus_core::Seed;

    use super::*;

    #[test]
    fn deck_loses_the_exact_rate_in_random_order() {
        for loss in [0.0, 0.000_25, 0.03, 1.0] {
            let mut deck = Deck::new(loss, Seed::new(1).rng());
            let lost: Vec<bool> = (0..40 * DECK).map(|_| deck.loses()).collect();
            let sends = f64::from(40 * DECK);
            let share = lost.iter().filter(|&&lost| lost).count() as f64 / sends;
            // Each deck rounds once, so the tolerance is 4 sigma of 40 coin flips.
            assert!((share - loss).abs() <= 4.0 * 3.2 / sends, "{share}");
            let twice = lost.windows(2).filter(|two| two[0] && two[1]).count() as f64;
            let expected = loss * loss * sends;
            let by = 5.0 * expected.sqrt() + 1.0;
            assert!((twice - expected).abs() <= by, "{twice} of {expected}");
        }
    }

    #[test]
    fn skips_only_successful_sends() {
        let deck = || Deck::new(0.01, Seed::new(2).rng());
        let (mut one, mut other) = (deck(), deck());
        for _ in 0..2_000 {
            let ahead = other.ahead();
            other.skip(ahead);
            assert!((0..ahead).all(|_| !one.loses()));
            assert_eq!(one.loses(), other.loses());
        }
    }
}
