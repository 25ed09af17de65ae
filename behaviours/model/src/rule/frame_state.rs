//! The standard rule for one frame, event by event.
//!
//! A [`FrameState`] holds the state that affects a frame's future: its holders, pending events,
//! past sends, and risks known to be up or down. Irrelevant history is erased, so that states with
//! the same future compare equal.

use super::compiled::CompiledPlan;
use crate::flow::Mode;

/// A source of random outcomes.
pub(super) trait Randomness {
    /// True with probability `chance`.
    fn happens(&mut self, chance: f64) -> bool;
}

/// The state of one frame in the network.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FrameState {
    /// One byte each: nodes, then links, then risks.
    marks: Vec<u8>,
    /// Sorted so that the next event is last.
    pending: Vec<Pending>,
}

/// Number and cost of sends.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Sent {
    pub(super) sends: f64,
    pub(super) cost: f64,
}

/// A scheduled event on a link.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Pending {
    at_ms: f64,
    event: Event,
    link: u32,
}

/// In the order in which they are handled at equal times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A copy reaches the head, or would.
    Arrival,
    /// An acknowledgement reaches the tail.
    Ack,
    /// The tail misses an acknowledgement.
    Timeout,
}

/// The node has the frame.
const HOLDS: u8 = 1;
/// The node will not send again.
const DONE: u8 = 2;

/// Sends over the link, in the two lowest bits.
const TRIES: u8 = 3;
/// The tail knows that the head holds the frame.
const KNOWN: u8 = 4;
/// The tail awaits an acknowledgement.
const AWAITED: u8 = 8;

const UP: u8 = 1;
const OUT: u8 = 2;

/// Maximum sends of a frame over one link.
const TRIES_MAX: u8 = 2;

impl FrameState {
    /// The source has the frame and sends it.
    pub(super) fn start(&mut self, stage: &CompiledPlan, sent: &mut Sent) {
        self.marks.clear();
        self.pending.clear();
        let marks = stage.nodes.len() + stage.links.len() + stage.risks.len();
        self.marks.resize(marks, 0);
        if stage.source == stage.destination {
            self.marks[stage.source] = HOLDS | DONE;
            return;
        }
        self.on_first_copy(stage, stage.source, 0.0, sent);
        self.settle(stage, stage.source);
    }

    /// The time of the next event, if any.
    pub(super) fn next_ms(&self) -> Option<f64> {
        self.pending.last().map(|next| next.at_ms)
    }

    /// Whether the frame reached its destination. It was then in time, because late copies are
    /// never sent.
    pub(super) fn is_delivered(&self, stage: &CompiledPlan) -> bool {
        self.marks[stage.destination] & HOLDS != 0
    }

    /// A hash of the state.
    pub(super) fn hash(&self) -> u64 {
        // FNV-1a over words. Collisions are harmless, because merging compares full states.
        let mix =
            |hash: u64, word: u64| (hash ^ word).wrapping_mul(0x0100_0000_01b3).rotate_left(29);
        let (words, rest) = self.marks.as_chunks::<8>();
        let hash = words.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &word| {
            mix(hash, u64::from_le_bytes(word))
        });
        let hash = rest
            .iter()
            .fold(hash, |hash, &byte| mix(hash, u64::from(byte)));
        self.pending.iter().fold(hash, |hash, next| {
            let event = u64::from(next.link) << 2 | next.event as u64;
            mix(mix(hash, next.at_ms.to_bits()), event)
        })
    }

    /// Handles the next event. Panics if there is none.
    pub(super) fn step(
        &mut self,
        stage: &CompiledPlan,
        fate: &mut impl Randomness,
        sent: &mut Sent,
    ) {
        let next = self.pending.pop().expect("the caller saw an event");
        let link = next.link as usize;
        let of = &stage.links[link];
        match next.event {
            Event::Arrival => self.on_arrival(stage, link, next.at_ms, fate, sent),
            Event::Ack => self.on_holder(stage, link),
            Event::Timeout => self.on_timeout(stage, link, next.at_ms, sent),
        }
        self.settle(stage, of.from);
        self.settle(stage, of.to);
    }

    fn on_arrival(
        &mut self,
        stage: &CompiledPlan,
        link: usize,
        at_ms: f64,
        fate: &mut impl Randomness,
        sent: &mut Sent,
    ) {
        let of = &stage.links[link];
        let mut parallel = of.parallel.iter();
        let is_awaited = parallel.any(|&link| *self.link(stage, link) & AWAITED != 0);
        let is_first = self.marks[of.to] & HOLDS == 0;
        let reveals_holder = !of.back.is_empty() && self.marks[of.to] & DONE == 0;
        if !(is_first || is_awaited || reveals_holder) {
            return;
        }
        if !self.passes(stage, &of.risks, of.loss, fate) {
            return;
        }
        if let Some(&back) = of.back.first() {
            self.on_holder(stage, back);
        }
        if is_first {
            if of.to == stage.destination {
                self.marks[of.to] |= HOLDS;
            } else {
                self.on_first_copy(stage, of.to, at_ms, sent);
            }
        }
        if is_awaited && self.passes(stage, &of.ack_risks, of.ack_loss, fate) {
            if of.parallel.len() == 1 {
                self.on_holder(stage, link);
            } else {
                let back_ms = of.round_trip_ms - of.delay_ms;
                self.push(at_ms + back_ms, Event::Ack, link);
            }
        }
    }

    /// Points 1 and 4 of the rule.
    fn on_first_copy(&mut self, stage: &CompiledPlan, node: usize, at_ms: f64, sent: &mut Sent) {
        self.marks[node] |= HOLDS;
        let of = &stage.nodes[node];
        if of.hot.is_empty() {
            if let Some(link) = self.usable(stage, node, at_ms) {
                self.send(stage, link, at_ms, sent);
            }
            return;
        }
        let mut first_timeout_ms = None;
        for &(link, mode) in &of.hot {
            if *self.link(stage, link) & KNOWN != 0 || !stage.fits(link, at_ms) {
                continue;
            }
            let waits = mode == Mode::Lazy
                && first_timeout_ms.is_some_and(|timeout| stage.fits(link, at_ms + timeout));
            if !waits {
                first_timeout_ms.get_or_insert(stage.links[link].timeout_ms);
                self.send(stage, link, at_ms, sent);
            }
        }
    }

    /// Point 3 of the rule.
    fn on_timeout(&mut self, stage: &CompiledPlan, link: usize, at_ms: f64, sent: &mut Sent) {
        let mark = self.link(stage, link);
        *mark &= !AWAITED;
        let again = *mark & TRIES < TRIES_MAX && stage.fits(link, at_ms);
        let other = self.usable(stage, stage.links[link].from, at_ms);
        if let Some(link) = other.or(again.then_some(link)) {
            self.send(stage, link, at_ms, sent);
        }
    }

    /// The first standby link of `node` that is untried, fits and leads to no known holder.
    fn usable(&mut self, stage: &CompiledPlan, node: usize, at_ms: f64) -> Option<usize> {
        let mut links = stage.nodes[node].standby.iter().flatten().copied();
        links
            .find(|&link| *self.link(stage, link) & (TRIES | KNOWN) == 0 && stage.fits(link, at_ms))
    }

    fn send(&mut self, stage: &CompiledPlan, link: usize, at_ms: f64, sent: &mut Sent) {
        let of = &stage.links[link];
        sent.sends += 1.0;
        sent.cost += of.cost;
        self.push(at_ms + of.delay_ms, Event::Arrival, link);
        *self.link(stage, link) += 1;
        let Some(standby) = &stage.nodes[of.from].standby else {
            return;
        };
        // Await the acknowledgement only if a timeout could trigger another send.
        let timeout_at_ms = at_ms + of.timeout_ms;
        let again = *self.link(stage, link) & TRIES < TRIES_MAX && stage.fits(link, timeout_at_ms);
        let mut others = standby.iter().copied();
        if again
            || others.any(|other| {
                *self.link(stage, other) & (TRIES | KNOWN) == 0 && stage.fits(other, timeout_at_ms)
            })
        {
            *self.link(stage, link) |= AWAITED;
            self.push(timeout_at_ms, Event::Timeout, link);
        }
    }

    /// The tail of `link` learns that the head holds the frame.
    fn on_holder(&mut self, stage: &CompiledPlan, link: usize) {
        for &link in &stage.links[link].parallel {
            let mark = self.link(stage, link);
            *mark |= KNOWN;
            if *mark & AWAITED != 0 {
                *mark &= !AWAITED;
                self.pending
                    .retain(|next| (next.event, next.link as usize) != (Event::Timeout, link));
            }
        }
    }

    fn passes(
        &mut self,
        stage: &CompiledPlan,
        risks: &[usize],
        loss: f64,
        fate: &mut impl Randomness,
    ) -> bool {
        for &risk in risks {
            let at = stage.nodes.len() + stage.links.len() + risk;
            if self.marks[at] == 0 {
                let is_out = fate.happens(stage.risks[risk].outage);
                self.marks[at] = if is_out { OUT } else { UP };
            }
            if self.marks[at] == OUT {
                return false;
            }
        }
        !fate.happens(loss)
    }

    fn push(&mut self, at_ms: f64, event: Event, link: usize) {
        let link = u32::try_from(link).expect("a plan has fewer links than 2^32");
        let next = Pending { at_ms, event, link };
        let before = |other: &Pending| {
            let order = other.at_ms.total_cmp(&at_ms);
            order
                .then((other.event, other.link).cmp(&(event, link)))
                .is_gt()
        };
        let place = self.pending.partition_point(before);
        self.pending.insert(place, next);
    }

    fn link(&mut self, stage: &CompiledPlan, link: usize) -> &mut u8 {
        &mut self.marks[stage.nodes.len() + link]
    }

    /// Erases state that only affected the sends of `node`, once it has made them all.
    fn settle(&mut self, stage: &CompiledPlan, node: usize) {
        let sends = |next: &Pending| stage.links[next.link as usize].from == node;
        if self.marks[node] != HOLDS || self.pending.iter().any(sends) {
            return;
        }
        self.marks[node] |= DONE;
        for &link in &stage.nodes[node].links {
            *self.link(stage, link) = 0;
            let of = &stage.links[link];
            for &risk in of.risks.iter().chain(&of.ack_risks) {
                let mut users = stage.risks[risk].users.iter();
                if users.all(|&user| self.marks[user] & DONE != 0) {
                    self.marks[stage.nodes.len() + stage.links.len() + risk] = 0;
                }
            }
        }
    }
}
