//! The standard rule for one frame at one node, as decisions over plain data.
//!
//! `opus_model::rule` says the rule and what comes of it; here are its points 1, 3 and 4. Two
//! things are added that the prediction leaves out, for links that are out longer than a frame
//! lives: a link without channel is not sent on, and one whose last sends all went unanswered, or
//! were answered by *cannot*, is *suspect*. A frame that would go over such a link goes over a
//! standby link too, at once; a node that has none says *cannot* itself, so that the next one
//! upstream does.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

use super::answers;
use crate::{install::Install, peer::PeerIndex};

/// A set of links of a part: bit i is link i.
pub(super) type Links = u32;

/// Sends in a row without any answer that make a link suspect. 3: with 3 % loss each way a good
/// link is suspected once in 5,000 lone frames, and then costs one send.
const STRIKES: u8 = 3;
/// Sends of a link that await an answer at most. Overflow: a further one is not awaited.
const AWAITED_MAX: usize = 65_536;
/// Where there is time an answer may be this much later than its plan says. Timers of a busy
/// machine fire milliseconds late, and on short links nothing else would cover that.
const LATENESS: Duration = Duration::from_millis(10);

/// One node's part of one plan.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) epoch: u64,
    /// Its lease.
    pub(super) until: Time,
    /// Who may send, and whether it awaits acknowledgements.
    pub(super) before: Vec<(PeerIndex, bool)>,
    pub(super) after: Vec<Link>,
    /// Links that carry first copies, in plan order, and whether they are lazy.
    hot: Vec<(usize, bool)>,
    pub(super) mends: bool,
    /// The parent in the tree need send none of its frames.
    pub(super) serves: bool,
    standby: Vec<usize>,
    /// Links without a channel.
    pub(super) down: Links,
}

/// A link to a neighbour.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) peer: PeerIndex,
    delay: Duration,
    pub(super) timeout: Duration,
    remaining: Duration,
    /// When an answer is missing, and of which frame, by [`Patience`]. Each in the order of time,
    /// for all wait equally long; those answered are skipped when they come to the front.
    pub(super) awaited: [VecDeque<Awaited>; Patience::ALL.len()],
    /// Last answer.
    answered: Time,
    /// The last frame acknowledged, and which of the 64 before it were noted then.
    noted: (u64, u64),
    strikes: u8,
    /// The last frame that gave one.
    struck: u64,
}

/// How long the answer to a frame can wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Patience {
    /// It is to come at once.
    Urgent,
    /// It can be one for several frames.
    Patient,
    /// And come late.
    Lenient,
}

impl Patience {
    pub(super) const ALL: [Self; 3] = [Self::Urgent, Self::Patient, Self::Lenient];

    /// How much longer than the link's timeout it is waited for.
    fn more(self) -> Duration {
        match self {
            Self::Urgent => Duration::ZERO,
            Self::Patient => answers::DELAY,
            Self::Lenient => answers::DELAY + LATENESS,
        }
    }
}

/// A send whose answer is awaited.
#[derive(Clone, Copy, Debug)]
pub(super) struct Awaited {
    /// The answer is missing then.
    pub(super) due: Time,
    pub(super) seq: u64,
    /// The second one over its link.
    pub(super) again: bool,
}

/// Where the first copy of a frame goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct First {
    pub(super) sends: Links,
    /// Suspect links among them for which a standby link stands in already.
    pub(super) covered: Links,
    /// There would be time, but no link that is known to work: it is for others to do something.
    pub(super) is_stuck: bool,
}

/// Which way a frame goes first that is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// The link works: it brought later frames.
    Same,
    /// Nothing came of it.
    Other,
}

/// What a node knows of one frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Marks {
    /// Sent once at least.
    pub(super) tried: Links,
    /// Sent twice: no more.
    pub(super) twice: Links,
    /// The neighbour holds the frame, or can do nothing with it.
    pub(super) holds: Links,
    /// An answer is awaited.
    pub(super) awaited: Links,
    /// The neighbour has said that it can do nothing with the frame.
    pub(super) refused: Links,
}

impl Marks {
    /// Whether the answer to the first send over `link`, or to the second, is awaited.
    pub(super) fn awaits(&self, link: usize, again: bool) -> bool {
        self.awaited & bit(link) != 0 && (self.twice & bit(link) != 0) == again
    }

    /// Whether nobody is left who may bring the frame on.
    pub(super) fn is_lost(&self) -> bool {
        self.awaited == 0 && self.tried & self.holds & !self.refused == 0
    }
}

pub(super) const fn bit(link: usize) -> Links {
    1 << link
}

/// The links in a set, ascending.
pub(super) fn each(mut links: Links) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let link = links.trailing_zeros();
        links &= links.wrapping_sub(1);
        (link < Links::BITS).then_some(link as usize)
    })
}

impl Part {
    /// `before` and `after`: the neighbours that `install` names, in its order.
    pub(super) fn new(
        install: &Install,
        until: Time,
        before: &[PeerIndex],
        after: &[PeerIndex],
    ) -> Self {
        let awaits = install.before.0.iter().map(|before| before.awaits);
        let us = |us: u32| Duration::from_micros(us.into());
        let links = install.after.0.iter().zip(after);
        Self {
            epoch: install.epoch,
            until,
            before: before.iter().copied().zip(awaits).collect(),
            after: links
                .map(|(link, &peer)| Link {
                    peer,
                    delay: us(link.delay_us),
                    timeout: us(link.timeout_us),
                    remaining: us(link.remaining_us),
                    awaited: Default::default(),
                    answered: Time::ZERO,
                    noted: (0, 0),
                    strikes: 0,
                    struck: 0,
                })
                .collect(),
            hot: install
                .hot
                .0
                .iter()
                .map(|hot| (hot.link.into(), hot.lazy))
                .collect(),
            mends: install.mends,
            serves: install.serves,
            standby: install.standby.0.iter().map(|&link| link.into()).collect(),
            down: 0,
        }
    }

    /// Whether frames go on from this node.
    pub(super) fn relays(&self) -> bool {
        !(self.hot.is_empty() && self.standby.is_empty())
    }

    /// No frame goes on from this node. Answers to earlier frames are still accepted.
    pub(super) fn stop_relaying(&mut self) {
        self.hot.clear();
        self.standby.clear();
        self.mends = false;
    }

    /// The link to `peer`.
    pub(super) fn link_to(&self, peer: PeerIndex) -> Option<usize> {
        self.after.iter().position(|link| link.peer == peer)
    }

    /// Whether a copy sent over `link` at `at` can still be in time, by least delays.
    fn fits(&self, link: usize, at: Time, expires: Time) -> bool {
        let of = &self.after[link];
        at + of.delay + of.remaining <= expires
    }

    /// How long the answer to a frame sent over `link` at `at` can wait: even if it is missing
    /// twice in a row, whatever can be tried after the first time fits.
    pub(super) fn patience(&self, link: usize, at: Time, expires: Time) -> Patience {
        let timeout = self.after[link].timeout;
        let can_be = |patience: &Patience| {
            let late = at + (timeout + patience.more()) * 2;
            let mut ways = self.standby.iter().copied().chain([link]);
            ways.all(|way| !self.fits(way, at + timeout, expires) || self.fits(way, late, expires))
        };
        let longer = [Patience::Lenient, Patience::Patient];
        longer.into_iter().find(can_be).unwrap_or(Patience::Urgent)
    }

    /// Points 1 and 4 of the rule.
    pub(super) fn first(&self, marks: &Marks, at: Time, expires: Time) -> First {
        let mut marks = *marks;
        let (mut sends, mut suspects, mut covered): (Links, Links, Links) = (0, 0, 0);
        // A standby link stands in for each that does not work; without hot links one does anyway.
        let mut missing = u32::from(self.hot.is_empty());
        let mut first_timeout = None;
        for &(link, lazy) in &self.hot {
            if marks.holds & bit(link) != 0 || !self.fits(link, at, expires) {
                continue;
            }
            if self.down & bit(link) != 0 {
                missing += 1;
                continue;
            }
            let waits =
                lazy && first_timeout.is_some_and(|timeout| self.fits(link, at + timeout, expires));
            if !waits {
                first_timeout.get_or_insert(self.after[link].timeout);
                sends |= bit(link);
                suspects |= Links::from(self.is_suspect(link)) << link;
            }
        }
        let is_unsure = missing > 0 || suspects != 0;
        marks.tried |= sends;
        let stand_ins = std::iter::repeat_n(0, missing as usize).chain(each(suspects).map(bit));
        for suspect in stand_ins {
            let Some(link) = self.usable(&marks, at, expires) else {
                break;
            };
            marks.tried |= bit(link);
            sends |= bit(link);
            covered |= suspect;
        }
        let is_sure = each(sends).any(|link| !self.is_suspect(link));
        First {
            sends,
            covered,
            is_stuck: is_unsure && !self.after.is_empty() && !is_sure,
        }
    }

    fn is_suspect(&self, link: usize) -> bool {
        self.after[link].strikes >= STRIKES
    }

    /// Hot links over which a further copy would go if copies were not suppressed.
    pub(super) fn further(&self, marks: &Marks, at: Time, expires: Time) -> Links {
        let hot = self.hot.iter().map(|&(link, _)| link);
        let open = hot.filter(|&link| (marks.holds | self.down) & bit(link) == 0);
        let open = open.filter(|&link| self.fits(link, at, expires));
        open.fold(0, |links, link| links | bit(link))
    }

    /// Point 3: where a frame goes whose send over `link` was not answered, or was lost.
    pub(super) fn instead(
        &self,
        (link, way): (usize, Way),
        marks: &Marks,
        at: Time,
        expires: Time,
    ) -> Option<usize> {
        let closed = marks.twice | marks.holds | self.down;
        let again = closed & bit(link) == 0 && self.fits(link, at, expires);
        let again = again.then_some(link);
        match way {
            Way::Same => again.or_else(|| self.usable(marks, at, expires)),
            Way::Other => self.usable(marks, at, expires).or(again),
        }
    }

    /// The first standby link that is untried, fits and leads to no known holder.
    fn usable(&self, marks: &Marks, at: Time, expires: Time) -> Option<usize> {
        let closed = marks.tried | marks.holds | self.down;
        let mut open = self
            .standby
            .iter()
            .copied()
            .filter(|&link| closed & bit(link) == 0);
        open.find(|&link| self.fits(link, at, expires))
    }
}

impl Link {
    /// Awaits an answer for `seq`, sent at `at`, `again` if for the second time. Returns until
    /// when; `None` if too many are awaited.
    pub(super) fn wait(
        &mut self,
        (seq, again): (u64, bool),
        at: Time,
        patience: Patience,
    ) -> Option<Time> {
        let due = at + self.timeout + patience.more();
        let awaited = &mut self.awaited[patience as usize];
        let has_room = awaited.len() < AWAITED_MAX;
        has_room.then(|| {
            awaited.push_back(Awaited { due, seq, again });
            due
        })
    }

    /// Takes the next frame whose answer is missing at `now`.
    pub(super) fn pop_missing(&mut self, now: Time, patience: Patience) -> Option<Awaited> {
        let awaited = &mut self.awaited[patience as usize];
        let is_due = awaited.front().is_some_and(|sent| sent.due <= now);
        is_due.then(|| awaited.pop_front()).flatten()
    }

    /// Which of the 64 frames before `seq` were noted with the last acknowledgement.
    pub(super) fn noted_before(&self, seq: u64) -> u64 {
        let (last, before) = self.noted;
        match u32::try_from(seq.saturating_sub(last)) {
            Ok(back @ 1..64) => before << back | 1 << (back - 1),
            Ok(64) => 1 << 63,
            Ok(_) | Err(_) => 0,
        }
    }

    /// `seq` is acknowledged, and of the 64 before it those in `before`.
    pub(super) fn note(&mut self, seq: u64, before: u64) {
        self.noted = (seq, before);
    }

    /// `seq` is acknowledged. It speaks for the link unless it was sent before one that failed: an
    /// acknowledgement that waited for others comes late.
    pub(super) fn on_answer(&mut self, now: Time, seq: u64) {
        self.answered = now;
        if seq > self.struck {
            self.strikes = 0;
        }
    }

    /// The neighbour can do nothing with `seq`.
    pub(super) fn on_cannot(&mut self, seq: u64) {
        self.strikes = self.strikes.saturating_add(1);
        self.struck = self.struck.max(seq);
    }

    /// The answer to a send is missing. It speaks against the link only if none has come since: of
    /// many frames at once some may be lost.
    pub(super) fn on_missing(&mut self, sent: Awaited, patience: Patience) {
        if self.answered + self.timeout + patience.more() <= sent.due {
            self.on_cannot(sent.seq);
        }
    }
}
