//! Edges come: offer and verdict. Edges live: news both ways.
//!
//! Both ends of a pair look for a way before there is an edge: the offering one in its own table,
//! the other with both. What the one end has and the other has not, each of them takes back when
//! it hears: news over no edge are answered with [`Words::Gone`].

use std::time::Duration;

use opus_core::{NodeId, OverlayId, Time};
use rand::RngExt;

use super::{
    Aim, LINKS_MAX, Link, Mesh, Pending, Voice,
    graph::{Rank, Reach},
    patience, rule,
    table::Ways,
    words::{Answer, Far, Mesh as Words, News, Offer, ROWS_MAX, Verdict},
};
use crate::{
    local::Local,
    wire::{Body, Message},
};

/// An offer is answered within three round trips and this, for a dial.
const PATIENCE: Duration = Duration::from_secs(1);
/// Who is not reached over the mesh is offered an edge for so long after it was measured. Later it
/// may be dead: if it is not, its own edges, or the tree's, bring it back.
const FRESH: Duration = Duration::from_secs(30);

/// Answers words of a mesh where there is none.
pub(crate) fn refuse(
    local: &mut Local,
    overlay: OverlayId,
    epoch: u32,
    from: NodeId,
    words: &Words,
) {
    let answer = match words {
        Words::Offer(offer) => Words::Verdict(Verdict {
            serial: offer.serial,
            answer: Answer::NotMember,
        }),
        Words::News(_) | Words::Ask(_) | Words::Drop(_) => Words::Gone,
        Words::Verdict(_) | Words::Way(_) | Words::Meet(_) | Words::Clear { .. } | Words::Gone => {
            return;
        }
    };
    let message = Message {
        overlay,
        epoch,
        body: Body::Mesh(Box::new(answer)),
    };
    local.send(from, message);
}

impl Mesh {
    /// Offers itself to the nearest measured member that lacks a way within the bound, if any.
    pub(super) fn add(&mut self, local: &mut Local, voice: Voice) -> bool {
        if self.offers == 0 || self.links.len() >= LINKS_MAX {
            return false;
        }
        let bar_us = self.bar_us(local);
        let k_milli = self.k_milli;
        let shape = self.table.shape();
        let reach = self.table.reach();
        let anchor = self.anchor.filter(|id| reach.us(id.folded()).is_none());
        let mut open: Vec<(u32, NodeId)> = self
            .known
            .iter()
            .filter(|(id, known)| {
                let alive = known.at + FRESH > local.now || reach.us(id.folded()).is_some();
                (anchor == Some(**id) || alive && known.rtt_us <= bar_us)
                    && known.fine != Some(shape)
                    && known.not_before <= local.now
                    && !self.links.contains_key(id)
                    && self.only.as_ref().is_none_or(|only| only.contains(id))
            })
            .map(|(&id, known)| (known.rtt_us, id))
            .collect();
        open.sort_unstable();
        let table = &mut self.table;
        let known = &mut self.known;
        let mut ways = Ways::default();
        let needed = open.into_iter().find(|&(rtt_us, id)| {
            let allowed_us = rule::allowed_us(k_milli, rtt_us);
            let fine = ways
                .us(table, id.folded(), rtt_us)
                .is_some_and(|us| us <= allowed_us)
                || table.has_way(id.folded(), rtt_us, allowed_us);
            if let Some(known) = known.get_mut(&id).filter(|_| fine) {
                known.fine = Some(shape);
            }
            !fine
        });
        let Some((rtt_us, target)) = needed else {
            return false;
        };
        self.offers -= 1;
        let (mut ball, mut marks) = (self.ball(target, rtt_us), self.marks.all());
        if self.links.is_empty() {
            ball.clear();
            marks.clear();
        }
        let serial = self.begin(local, Aim::Add, target, rtt_us);
        let offer = Offer {
            serial,
            rtt_us,
            ball,
            marks,
        };
        voice.say(local, target, Words::Offer(offer));
        true
    }

    pub(super) fn on_offer(
        &mut self,
        local: &mut Local,
        voice: Voice,
        from: NodeId,
        offer: &Offer,
    ) {
        // Own measurements are not lied about.
        let known = self.known.get(&from);
        let rtt_us = known.map_or(offer.rtt_us, |known| known.rtt_us);
        let allowed_us = rule::allowed_us(self.k_milli, rtt_us);
        let near_us = if offer.ball.is_empty() {
            // It has no edge, whatever the table says.
            None
        } else {
            self.way_to(from, rtt_us, &offer.ball)
        };
        let far_us = self.marks.way_us(&offer.marks);
        let way_us = near_us
            .into_iter()
            .chain(far_us.filter(|_| self.table.is_partial()));
        let answer = match way_us.min() {
            _ if self.links.contains_key(&from) => Answer::Accept,
            _ if !self.allows(from) => Answer::Full,
            Some(us) if us <= allowed_us => Answer::Detour(us),
            Some(_) | None if self.links.len() >= LINKS_MAX => Answer::Full,
            Some(_) | None => Answer::Accept,
        };
        if answer == Answer::Accept {
            // The other end knows of none, whatever is known here.
            let pinned = self.links.remove(&from).map(|link| link.pinned);
            self.link(local, voice, from, rtt_us);
            if let Some((link, pinned)) = self.links.get_mut(&from).zip(pinned) {
                link.pinned = pinned;
            }
        }
        let serial = offer.serial;
        voice.say(local, from, Words::Verdict(Verdict { serial, answer }));
    }

    pub(super) fn on_verdict(
        &mut self,
        local: &mut Local,
        voice: Voice,
        from: NodeId,
        verdict: Verdict,
    ) {
        let awaited =
            |p: &mut Pending| p.aim == Aim::Add && p.target == from && p.serial == verdict.serial;
        if self.pending.take_if(awaited).is_none() || !self.allows(from) {
            // Given up: the other end hears that there is no edge.
            if verdict.answer == Answer::Accept && !self.links.contains_key(&from) {
                voice.say(local, from, Words::Gone);
            }
            return;
        }
        let wait = match verdict.answer {
            Answer::Accept => None,
            Answer::Detour(_) => {
                let vain = self.known.get(&from).map_or(0, |known| known.vain);
                Some(patience(local, vain))
            }
            Answer::Full => Some(local.config.tick * local.rng.random_range(3..=6)),
            Answer::NotMember => Some(local.config.tick * 24),
        };
        let Some(known) = self.known.get_mut(&from) else {
            return;
        };
        match wait {
            None => {
                known.vain = 0;
                let rtt_us = known.rtt_us;
                self.link(local, voice, from, rtt_us);
            }
            Some(wait) => {
                known.vain += 1;
                known.not_before = local.now + wait;
            }
        }
        self.step(local, voice);
    }

    pub(super) fn on_news(&mut self, local: &mut Local, voice: Voice, from: NodeId, news: News) {
        let offered = self
            .pending
            .is_some_and(|p| p.aim == Aim::Add && p.target == from);
        let Some(link) = self.links.get_mut(&from) else {
            if !offered {
                voice.say(local, from, Words::Gone);
            }
            return;
        };
        link.heard = local.now;
        if news.heard < link.confirmed {
            // The other end has begun anew.
            link.told = news.heard;
        }
        link.confirmed = news.heard.min(link.told);
        if news.since <= link.learned {
            link.learned = link.learned.max(news.upto);
        }
        let edge_us = link.rtt_us;
        for mark in news.marks {
            self.marks.learn(local.now, edge_us, mark);
        }
        let mut fresh = false;
        for row in news.rows {
            fresh |= self.table.learn(local.now, from.folded(), row);
        }
        if fresh {
            voice.flush_soon(local);
        }
    }

    /// One thing under way from here on; gives its number.
    pub(super) fn begin(&mut self, local: &Local, aim: Aim, target: NodeId, us: u32) -> u32 {
        self.serial = self.serial.wrapping_add(1);
        self.pending = Some(Pending {
            aim,
            target,
            serial: self.serial,
            until: local.now + PATIENCE + 3 * Duration::from_micros(us.into()),
        });
        self.serial
    }

    /// All that is reached over edges that come before the pair with `peer`, `rtt_us` away, as far
    /// as a way to it may lead.
    pub(super) fn ball(&mut self, peer: NodeId, rtt_us: u32) -> Vec<Far> {
        let reach = self.reach_before(peer, rtt_us);
        let mut ball: Vec<Far> = reach.iter().map(|(id, us)| Far(id, us)).collect();
        ball.sort_unstable_by_key(|&Far(id, us)| (us, id));
        ball.truncate(ROWS_MAX);
        ball
    }

    /// Distances over edges that come before the pair with `peer`, `rtt_us` away, up to what is
    /// allowed for it.
    pub(super) fn reach_before(&mut self, peer: NodeId, rtt_us: u32) -> Reach {
        let allowed_us = rule::allowed_us(self.k_milli, rtt_us);
        let pair = Rank::of(rtt_us, self.me, peer.folded());
        self.table.reach_below(pair, allowed_us)
    }

    /// Length of the shortest way to `from` that both tables know; `ball` is that of `from`.
    fn way_to(&mut self, from: NodeId, rtt_us: u32, ball: &[Far]) -> Option<u32> {
        let reach = self.reach_before(from, rtt_us);
        let over = |&Far(id, us): &Far| Some(reach.us(id)?.saturating_add(us));
        let both = ball.iter().filter_map(over).min();
        both.into_iter().chain(reach.us(from.folded())).min()
    }

    pub(super) fn link(&mut self, local: &mut Local, voice: Voice, peer: NodeId, rtt_us: u32) {
        let now = local.now;
        let rest = local.config.tick;
        self.had_edges = true;
        self.links.entry(peer).or_insert_with(|| Link {
            rtt_us,
            heard: now,
            pinned: Time::ZERO,
            rests: now + rest,
            told: 0,
            confirmed: 0,
            told_at: now,
            marks_at: Time::ZERO,
            learned: 0,
        });
        local.hold(peer);
        self.publish(local, voice);
    }
}
