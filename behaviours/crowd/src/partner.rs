//! One partner: what it offers, what was requested in each direction, and how well it delivers.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{FlatMap, Time};

use crate::{
    command::PieceId,
    kind::{Bulk, PIECE_BYTES},
    window::Window,
    wire::{Announcement, Feeding, FlowNote, NUMBERS_MAX, Standing},
};

/// The round trip that is assumed until the partner has answered the greeting.
const RTT_ASSUMED: Duration = Duration::from_millis(100);
/// The first estimate of an answer's time beyond the round trip.
const SERVICE_ASSUMED: Duration = Duration::from_millis(100);
/// A partner's cost for each full piece that is requested from it, and for each failure.
const REQUEST_COST: Duration = Duration::from_millis(40);
const FAILURE_COST: Duration = Duration::from_millis(300);
/// See [`Supply::is_slow`].
const SLOW_AFTER: Duration = Duration::from_millis(700);
/// Failures that end a partnership. Each delivery forgives a tenth of them.
const FAILURES_MAX: f64 = 3.0;
/// Pause after a failure. Requests that fall overdue within it count as the same failure.
const FAILURE_PAUSE: Duration = Duration::from_millis(500);
/// Pause after a refusal. It grows with each further one, up to the given factor.
const REFUSAL_PAUSE: Duration = Duration::from_millis(200);
const REFUSALS_MAX: u32 = 4;
/// A refusal adds this to the partner's latency, up to the second value.
const REFUSAL_COST: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// A member with which this node exchanges pieces.
#[derive(Debug)]
pub(crate) struct Partner {
    pub(crate) since: Time,
    /// `None` until its first message.
    pub(crate) standing: Option<Standing>,
    /// The serial of the message that stated `standing`.
    pub(crate) heard_serial: u64,
    /// When it joined the overlay.
    pub(crate) joined: Time,
    /// Whether its link avoids this node's line.
    pub(crate) is_local: bool,
    pub(crate) rtt: Duration,
    /// The time that a request waits behind the pieces that this node sends to it.
    pub(crate) request_wait: Duration,
    /// Its latest announcement of each open flow, with the serial of that message.
    pub(crate) announcements: FlatMap<u64, (u64, Announcement)>,
    pub(crate) supply: Supply,
    /// Pieces that wait for its link, at most [`NUMBERS_MAX`]. Overflow: requests are refused.
    pub(crate) uploads: VecDeque<Upload>,
    pub(crate) outbox: PartnerOutbox,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    /// Bytes received from it, halved at each rotation.
    pub(crate) gave: u64,
}

/// A piece that waits for a partner's link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Upload {
    pub(crate) piece: PieceId,
    pub(crate) bytes: usize,
    pub(crate) expires: Time,
}

/// The content of the next message.
#[derive(Debug, Default)]
pub(crate) struct PartnerOutbox {
    pub(crate) serial: u64,
    /// Whether the driver knows that a message waits.
    pub(crate) is_due: bool,
    /// Announcements are empty here, and get their content when the message leaves.
    pub(crate) notes: BTreeMap<u64, FlowNote>,
}

/// This node's requests to a partner, and the record of its answers.
#[derive(Debug)]
pub(crate) struct Supply {
    /// In the order of sending, at most [`NUMBERS_MAX`].
    requests: Vec<Request>,
    window: Window,
    /// The usual time of an answer.
    pub(crate) latency: Duration,
    failures: f64,
    /// Refusals since its last piece.
    refusals: u32,
    paused_until: Time,
    failed_at: Option<Time>,
}

/// An open request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) piece: PieceId,
    bytes: usize,
    sent: Time,
    /// Whether other partners may be asked for the piece.
    pub(crate) is_overdue: bool,
}

impl Partner {
    pub(crate) fn new(now: Time, is_local: bool) -> Self {
        Self {
            since: now,
            standing: None,
            heard_serial: 0,
            joined: Time::ZERO,
            is_local,
            rtt: RTT_ASSUMED,
            request_wait: Duration::ZERO,
            announcements: FlatMap::new(),
            supply: Supply {
                requests: Vec::new(),
                window: Window::INITIAL,
                latency: RTT_ASSUMED + SERVICE_ASSUMED,
                failures: 0.0,
                refusals: 0,
                paused_until: Time::ZERO,
                failed_at: None,
            },
            uploads: VecDeque::new(),
            outbox: PartnerOutbox::default(),
            received: 0,
            sent: 0,
            gave: 0,
        }
    }

    /// Sets the round trip, and from it the first estimate of the latency.
    pub(crate) fn set_rtt(&mut self, rtt: Duration) {
        self.rtt = rtt;
        if self.received == 0 {
            self.supply.latency = rtt + SERVICE_ASSUMED;
        }
    }

    pub(crate) fn serves(&self) -> bool {
        self.standing.is_some_and(|standing| standing.serves)
    }

    pub(crate) fn grade(&self) -> u8 {
        self.standing.map_or(0, |standing| standing.grade)
    }

    /// Whether it was shed from a stream, and has only a few pieces.
    pub(crate) fn assists(&self) -> bool {
        self.standing
            .is_some_and(|standing| standing.feeding == Feeding::Assisting)
    }

    /// Whether it assists or returns.
    pub(crate) fn is_shed(&self) -> bool {
        self.standing.is_some_and(|standing| {
            matches!(standing.feeding, Feeding::Assisting | Feeding::Returning)
        })
    }

    /// Whether it cannot wait for pieces to reach it through other members.
    pub(crate) fn is_needy(&self) -> bool {
        self.standing
            .is_some_and(|standing| standing.is_alone || standing.is_stalled)
    }

    pub(crate) fn announcement(&self, flow: u64) -> Option<&Announcement> {
        self.announcements.get(&flow).map(|(_, latest)| latest)
    }

    pub(crate) fn offers(&self, piece: PieceId) -> bool {
        self.announcement(piece.flow)
            .is_some_and(|latest| latest.offers.contains(piece.number))
    }
}

impl PartnerOutbox {
    pub(crate) fn note(&mut self, flow: u64) -> &mut FlowNote {
        self.notes.entry(flow).or_insert_with(|| FlowNote {
            flow,
            ..FlowNote::default()
        })
    }
}

/// Adds `number` to a list of a note. Overflow: it is dropped, and its request times out.
pub(crate) fn push_number(list: &mut Vec<u64>, number: u64) {
    if list.len() < NUMBERS_MAX {
        list.push(number);
    }
}

impl Supply {
    /// Whether a piece of `bytes` may be requested at `now`.
    pub(crate) fn is_open(&self, now: Time, bytes: usize) -> bool {
        self.paused_until <= now && self.window.admits(bytes) && self.requests.len() < NUMBERS_MAX
    }

    /// The expected time of the next answer.
    pub(crate) fn cost(&self) -> Duration {
        let queued = self.window.used() as f64 / PIECE_BYTES as f64;
        self.latency + REQUEST_COST.mul_f64(queued) + FAILURE_COST.mul_f64(self.failures)
    }

    pub(crate) const fn window(&self) -> Window {
        self.window
    }

    /// Whether its offers make a piece less rare.
    pub(crate) fn is_reliable(&self) -> bool {
        self.failures < 1.0
    }

    /// Whether it has refused a request since its last piece.
    pub(crate) const fn is_refusing(&self) -> bool {
        self.refusals > 0
    }

    /// Whether a request has waited so long that an idle partner would probably be faster.
    pub(crate) fn is_slow(&self, now: Time) -> bool {
        let oldest = self.requests.first();
        oldest.is_some_and(|request| now.since(request.sent) >= SLOW_AFTER)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failures >= FAILURES_MAX
    }

    pub(crate) fn requests(&self) -> &[Request] {
        &self.requests
    }

    /// The end of a pause that lasts beyond `now`.
    pub(crate) fn resumes_at(&self, now: Time) -> Option<Time> {
        (self.paused_until > now).then_some(self.paused_until)
    }

    pub(crate) fn request(&mut self, now: Time, piece: PieceId, bytes: usize) {
        self.window.take(bytes);
        self.requests.push(Request {
            piece,
            bytes,
            sent: now,
            is_overdue: false,
        });
    }

    /// Records the arrival of `piece`. Returns the time that it took, if it was requested.
    pub(crate) fn on_answer(
        &mut self,
        now: Time,
        bulk: Bulk,
        piece: PieceId,
        prompt: Duration,
    ) -> Option<Duration> {
        let request = self.requests.iter().find(|open| open.piece == piece)?;
        let took = now.since(request.sent);
        self.window.adapt(bulk, request.bytes, took < prompt);
        self.withdraw(piece);

        self.latency = (3 * self.latency + took) / 4;
        self.failures *= 0.9;
        self.refusals = 0;
        Some(took)
    }

    /// Records a refusal, and returns its request. Several in one pause count once.
    pub(crate) fn on_refusal(&mut self, now: Time, bulk: Bulk, piece: PieceId) -> Option<Request> {
        let request = self.withdraw(piece)?;
        self.window.adapt(bulk, request.bytes, false);

        if self.paused_until <= now {
            self.refusals = (self.refusals + 1).min(REFUSALS_MAX);
            self.paused_until = now + REFUSAL_PAUSE * self.refusals;
            let (step, latency_max) = REFUSAL_COST;
            self.latency = self.latency.max((self.latency + step).min(latency_max));
        }
        Some(request)
    }

    /// Forgets the request for `piece`, and returns it.
    pub(crate) fn withdraw(&mut self, piece: PieceId) -> Option<Request> {
        let index = self.requests.iter().position(|open| open.piece == piece)?;
        let request = self.requests.remove(index);
        self.window.release(request.bytes);
        Some(request)
    }

    /// Marks the requests that are older than `timeout`, and returns their pieces.
    pub(crate) fn mark_overdue(&mut self, now: Time, timeout: Duration) -> Vec<PieceId> {
        let mut overdue = Vec::new();
        for request in &mut self.requests {
            if !request.is_overdue && request.sent + timeout <= now {
                request.is_overdue = true;
                overdue.push(request.piece);
            }
        }

        if !overdue.is_empty() {
            self.on_failure(now);
        }
        overdue
    }

    /// Lets other partners be asked for the newest piece among `offered`, without counting a
    /// failure. That piece is the least likely to be on its way.
    pub(crate) fn hand_over(&mut self, is_offered: impl Fn(PieceId) -> bool) -> Option<PieceId> {
        let mut newest_first = self.requests.iter_mut().rev();
        let request = newest_first.find(|open| !open.is_overdue && is_offered(open.piece))?;
        request.is_overdue = true;
        Some(request.piece)
    }

    /// The pieces of the requests that are older than `lifetime`.
    pub(crate) fn expired(&self, now: Time, lifetime: Duration) -> Vec<PieceId> {
        let old = self
            .requests
            .iter()
            .filter(|open| open.sent + lifetime <= now);
        old.map(|open| open.piece).collect()
    }

    /// When the oldest request that is still in time falls overdue.
    pub(crate) fn overdue_at(&self, timeout: Duration) -> Option<Time> {
        let oldest = self.requests.iter().find(|open| !open.is_overdue)?;
        Some(oldest.sent + timeout)
    }

    /// Records an overdue or useless answer. The pause grows for a partner that keeps failing.
    pub(crate) fn on_failure(&mut self, now: Time) {
        if self.failed_at.is_some_and(|at| now < at + FAILURE_PAUSE) {
            return;
        }

        self.failed_at = Some(now);
        self.failures = (self.failures + 1.0).min(2.0 * FAILURES_MAX);
        self.window.collapse();
        self.paused_until = now + FAILURE_PAUSE.mul_f64(self.failures);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn piece(number: u64) -> PieceId {
        PieceId { flow: 1, number }
    }

    #[test]
    fn requests_that_fall_overdue_together_are_one_failure() {
        let mut supply = Partner::new(Time::ZERO, false).supply;
        for round in 0..3 {
            assert!(!supply.has_failed());
            let now = Time::from_secs(10 * round);
            supply.request(now, piece(2 * round), PIECE_BYTES);
            supply.request(now, piece(2 * round + 1), PIECE_BYTES);

            assert_eq!(supply.overdue_at(TIMEOUT), Some(now + TIMEOUT));
            assert_eq!(supply.mark_overdue(now + TIMEOUT, TIMEOUT).len(), 2);
        }
        assert!(supply.has_failed());
    }

    #[test]
    fn refusal_pauses_the_partner_but_is_no_failure() {
        let mut supply = Partner::new(Time::ZERO, false).supply;
        supply.request(Time::ZERO, piece(1), PIECE_BYTES);

        assert!(
            supply
                .on_refusal(Time::ZERO, Bulk::File, piece(2))
                .is_none()
        );
        assert!(
            supply
                .on_refusal(Time::ZERO, Bulk::File, piece(1))
                .is_some()
        );
        assert!(!supply.is_open(Time::ZERO, PIECE_BYTES));
        assert!(supply.is_open(Time::ZERO + REFUSAL_PAUSE, PIECE_BYTES));
        assert!(supply.is_reliable());
    }
}
