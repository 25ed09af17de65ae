//! The forwarding rule for one frame at one node, as decisions over plain data.
//!
//! `opus_model::rule` defines the rule; this module implements its points 1, 3 and 4. It adds two
//! cases that the prediction omits, for outages that outlast a frame:
//!
//! - A link without a channel is not used.
//! - A link is *suspect* if its last sends all went unanswered or drew a `Cannot`. Frames for it
//!   also go over a standby link immediately. A node without a standby link sends `Cannot` itself,
//!   so that the upstream node reroutes.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

use super::delayed_acks::ACK_DELAY;
use crate::{install::Install, peer::PeerIndex};

/// A set of links of a part: bit i is link i.
pub(super) type Links = u32;

/// Consecutive unanswered sends that make a link suspect. With 3 % loss in each direction, a good
/// link is suspected once per 5,000 isolated frames, at the cost of one extra send.
const STRIKES: u8 = 3;
/// Maximum outstanding replies per link. Overflow: further sends are not tracked.
const AWAITED_MAX: usize = 65_536;
/// Extra time for a reply when the deadline permits. Timers on a busy machine fire milliseconds
/// late, which the timeout of a short link cannot absorb.
const LATENESS: Duration = Duration::from_millis(10);

/// One node's part of one plan.
#[derive(Debug)]
pub(super) struct PlanPart {
    pub(super) epoch: u64,
    /// End of its lease.
    pub(super) until: Time,
    /// Permitted senders, and whether each awaits acknowledgements.
    pub(super) inbound: Vec<(PeerIndex, bool)>,
    pub(super) outbound: Vec<PlanLink>,
    /// Links that carry first copies, in plan order, and whether they are lazy.
    primary: Vec<(usize, bool)>,
    pub(super) retransmits: bool,
    /// Whether the tree parent can skip frames of this plan.
    pub(super) serves: bool,
    standby: Vec<usize>,
    /// Links without a channel.
    pub(super) down: Links,
}

/// An outbound link of a plan.
#[derive(Debug)]
pub(super) struct PlanLink {
    pub(super) peer: PeerIndex,
    delay: Duration,
    pub(super) timeout: Duration,
    remaining: Duration,
    /// Outstanding replies, in one queue per [`AckMode`]. Each queue has a single timeout and is
    /// therefore sorted by deadline. Answered entries are skipped when they reach the front.
    pub(super) awaited: [VecDeque<Awaited>; AckMode::ALL.len()],
    /// Time of the last reply.
    replied_at: Time,
    /// Sequence number and bitmap of the last acknowledgement processed.
    noted: (u64, u64),
    strikes: u8,
    /// Highest sequence number that caused a strike.
    last_strike: u64,
}

/// Permitted delay of a frame's acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AckMode {
    /// The receiver must reply immediately.
    Immediate,
    /// The receiver may batch acknowledgements.
    Delayed,
    /// As `Delayed`, with an allowance for late timers.
    Relaxed,
    /// As `Relaxed`, with time for the transport to repair a lost packet.
    Patient,
}

impl AckMode {
    pub(super) const ALL: [Self; 4] =
        [Self::Immediate, Self::Delayed, Self::Relaxed, Self::Patient];

    /// The wait for a reply on a link with this `timeout`.
    fn wait(self, timeout: Duration) -> Duration {
        match self {
            Self::Immediate => timeout,
            Self::Delayed => timeout + ACK_DELAY,
            Self::Relaxed => timeout + ACK_DELAY + LATENESS,
            Self::Patient => timeout * 9 / 4 + ACK_DELAY + LATENESS,
        }
    }
}

/// A send whose reply is outstanding.
#[derive(Clone, Copy, Debug)]
pub(super) struct Awaited {
    /// Deadline of the reply.
    pub(super) due: Time,
    pub(super) seq: u64,
    /// Whether this is the second send over the link.
    pub(super) again: bool,
}

/// Links chosen for the first copy of a frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FirstSends {
    pub(super) sends: Links,
    /// Suspect links in `sends` that a standby link already covers.
    pub(super) covered: Links,
    /// Whether time remains but no link is known to work, so that the upstream node must reroute.
    pub(super) is_stuck: bool,
}

/// Preferred link for a retransmission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryPath {
    /// The same link, which has delivered later frames.
    Same,
    /// A standby link, because the first one did not reply.
    Other,
}

/// Per-link state of one frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FrameMarks {
    /// Links used at least once.
    pub(super) tried: Links,
    /// Links used twice, which is the limit.
    pub(super) twice: Links,
    /// Links whose neighbour has the frame or has sent `Cannot`.
    pub(super) holds: Links,
    /// Links with an outstanding reply.
    pub(super) awaited: Links,
    /// Links whose neighbour has sent `Cannot`.
    pub(super) refused: Links,
}

impl FrameMarks {
    /// Whether the reply to the first or second (`again`) send over `link` is outstanding.
    pub(super) fn awaits(&self, link: usize, again: bool) -> bool {
        self.awaited & bit(link) != 0 && (self.twice & bit(link) != 0) == again
    }

    /// Whether no neighbour remains that could forward the frame.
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

impl PlanPart {
    /// `inbound` and `outbound` are the indices of the neighbours in `install`, in its order.
    pub(super) fn new(
        install: &Install,
        until: Time,
        inbound: &[PeerIndex],
        outbound: &[PeerIndex],
    ) -> Self {
        let awaits = install.inbound.0.iter().map(|before| before.awaits);
        let us = |us: u32| Duration::from_micros(us.into());
        let links = install.outbound.0.iter().zip(outbound);
        Self {
            epoch: install.epoch,
            until,
            inbound: inbound.iter().copied().zip(awaits).collect(),
            outbound: links
                .map(|(link, &peer)| PlanLink {
                    peer,
                    delay: us(link.delay_us),
                    timeout: us(link.timeout_us),
                    remaining: us(link.remaining_us),
                    awaited: Default::default(),
                    replied_at: Time::ZERO,
                    noted: (0, 0),
                    strikes: 0,
                    last_strike: 0,
                })
                .collect(),
            primary: install
                .primary
                .0
                .iter()
                .map(|hot| (hot.link.into(), hot.lazy))
                .collect(),
            retransmits: install.retransmits,
            serves: install.serves,
            standby: install.standby.0.iter().map(|&link| link.into()).collect(),
            down: 0,
        }
    }

    /// Whether this node forwards frames under the plan.
    pub(super) fn relays(&self) -> bool {
        !(self.primary.is_empty() && self.standby.is_empty())
    }

    /// Stops forwarding. Replies to earlier frames are still accepted.
    pub(super) fn stop_relaying(&mut self) {
        self.primary.clear();
        self.standby.clear();
        self.retransmits = false;
    }

    /// The link to `peer`.
    pub(super) fn link_to(&self, peer: PeerIndex) -> Option<usize> {
        self.outbound.iter().position(|link| link.peer == peer)
    }

    /// Whether a copy sent over `link` at `at` can meet its deadline, assuming minimum delays.
    fn fits(&self, link: usize, at: Time, expires: Time) -> bool {
        let state = &self.outbound[link];
        at + state.delay + state.remaining <= expires
    }

    /// Whether a frame can wait for one repair by the transport, and still be sent again.
    pub(super) fn has_patience(&self, link: usize, at: Time, expires: Time) -> bool {
        self.fits(
            link,
            at + AckMode::Patient.wait(self.outbound[link].timeout),
            expires,
        )
    }

    /// Chooses the longest acknowledgement delay that costs no retransmission option. Every link
    /// that is in time after one plain timeout must still be in time after two extended ones.
    pub(super) fn ack_mode(&self, link: usize, at: Time, expires: Time) -> AckMode {
        let timeout = self.outbound[link].timeout;
        let can_be = |ack_mode: &AckMode| {
            let late = at + ack_mode.wait(timeout) * 2;
            let mut options = self.standby.iter().copied().chain([link]);
            options.all(|option| {
                !self.fits(option, at + timeout, expires) || self.fits(option, late, expires)
            })
        };
        let longer = [AckMode::Relaxed, AckMode::Delayed];
        longer
            .into_iter()
            .find(can_be)
            .unwrap_or(AckMode::Immediate)
    }

    /// Chooses the links for a first copy (points 1 and 4 of the rule).
    pub(super) fn first(&self, marks: &FrameMarks, at: Time, expires: Time) -> FirstSends {
        let mut marks = *marks;
        let (mut sends, mut suspects, mut covered): (Links, Links, Links) = (0, 0, 0);
        // Use one standby link per failed primary link, or one if there are no primary links.
        let mut missing = u32::from(self.primary.is_empty());
        let mut first_timeout = None;
        for &(link, lazy) in &self.primary {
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
                first_timeout.get_or_insert(self.outbound[link].timeout);
                sends |= bit(link);
                suspects |= Links::from(self.is_suspect(link)) << link;
            }
        }
        let is_degraded = missing > 0 || suspects != 0;
        marks.tried |= sends;
        let replacements = std::iter::repeat_n(0, missing as usize).chain(each(suspects).map(bit));
        for suspect in replacements {
            let Some(link) = self.usable(&marks, at, expires) else {
                break;
            };
            marks.tried |= bit(link);
            sends |= bit(link);
            covered |= suspect;
        }
        let has_healthy = each(sends).any(|link| !self.is_suspect(link));
        FirstSends {
            sends,
            covered,
            is_stuck: is_degraded && !self.outbound.is_empty() && !has_healthy,
        }
    }

    fn is_suspect(&self, link: usize) -> bool {
        self.outbound[link].strikes >= STRIKES
    }

    /// Primary links that a duplicate would take without suppression.
    pub(super) fn duplicate_links(&self, marks: &FrameMarks, at: Time, expires: Time) -> Links {
        let hot = self.primary.iter().map(|&(link, _)| link);
        let open = hot.filter(|&link| (marks.holds | self.down) & bit(link) == 0);
        let open = open.filter(|&link| self.fits(link, at, expires));
        open.fold(0, |links, link| links | bit(link))
    }

    /// Chooses the link for a retransmission after a send over `link` failed (point 3 of the rule).
    pub(super) fn retry_link(
        &self,
        (link, retry): (usize, RetryPath),
        marks: &FrameMarks,
        at: Time,
        expires: Time,
    ) -> Option<usize> {
        let closed = marks.twice | marks.holds | self.down;
        let again = closed & bit(link) == 0 && self.fits(link, at, expires);
        let again = again.then_some(link);
        match retry {
            RetryPath::Same => again.or_else(|| self.usable(marks, at, expires)),
            RetryPath::Other => self.usable(marks, at, expires).or(again),
        }
    }

    /// The first standby link that is untried, in time, and leads to a node without the frame.
    /// Suspect links come last.
    fn usable(&self, marks: &FrameMarks, at: Time, expires: Time) -> Option<usize> {
        let closed = marks.tried | marks.holds | self.down;
        let open = self
            .standby
            .iter()
            .copied()
            .filter(|&link| closed & bit(link) == 0);
        open.filter(|&link| self.fits(link, at, expires))
            .min_by_key(|&link| self.is_suspect(link))
    }
}

impl PlanLink {
    /// Starts awaiting the reply to `seq`, sent at `at`; `again` marks a second send. Returns its
    /// deadline, or `None` if too many replies are outstanding.
    pub(super) fn wait(
        &mut self,
        (seq, again): (u64, bool),
        at: Time,
        ack_mode: AckMode,
    ) -> Option<Time> {
        let due = at + ack_mode.wait(self.timeout);
        let awaited = &mut self.awaited[ack_mode as usize];
        let has_space = awaited.len() < AWAITED_MAX;
        has_space.then(|| {
            awaited.push_back(Awaited { due, seq, again });
            due
        })
    }

    /// Takes the next send whose reply is overdue at `now`.
    pub(super) fn pop_missing(&mut self, now: Time, ack_mode: AckMode) -> Option<Awaited> {
        let awaited = &mut self.awaited[ack_mode as usize];
        let is_due = awaited.front().is_some_and(|sent| sent.due <= now);
        is_due.then(|| awaited.pop_front()).flatten()
    }

    /// Bitmap of the 64 frames before `seq` that the last acknowledgement covered.
    pub(super) fn noted_before(&self, seq: u64) -> u64 {
        let (last, before) = self.noted;
        match u32::try_from(seq.saturating_sub(last)) {
            Ok(back @ 1..64) => before << back | 1 << (back - 1),
            Ok(64) => 1 << 63,
            Ok(_) | Err(_) => 0,
        }
    }

    /// Records an acknowledgement of `seq` with the bitmap `before`.
    pub(super) fn note(&mut self, seq: u64, before: u64) {
        self.noted = (seq, before);
    }

    /// Records a reply to `seq`. It clears the strikes unless the frame predates the last failure,
    /// because a delayed acknowledgement can arrive after the link has failed.
    pub(super) fn on_reply(&mut self, now: Time, seq: u64) {
        self.replied_at = now;
        if seq > self.last_strike {
            self.strikes = 0;
        }
    }

    /// Adds a strike because the neighbour cannot forward `seq`.
    pub(super) fn on_cannot(&mut self, seq: u64) {
        self.strikes = self.strikes.saturating_add(1);
        self.last_strike = self.last_strike.max(seq);
    }

    /// Records an overdue reply. It is a strike only if no reply has arrived since the send,
    /// because a working link can lose some frames of a burst.
    pub(super) fn on_missing(&mut self, sent: Awaited, ack_mode: AckMode) {
        if self.replied_at + ack_mode.wait(self.timeout) <= sent.due {
            self.on_cannot(sent.seq);
        }
    }
}
