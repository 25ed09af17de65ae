//! Queries and reports on one link, and the window that they open.
//!
//! All are tops with the flow tag 0. All fields are little-endian.
//!
//! | frame | sequence number | payload |
//! |---|---|---|
//! | query | [`LineLink::QUERY`] | bytes written so far (u64) |
//! | report | [`LineLink::REPORT`] | that number; the least clock difference since (u32) |
//! | padding | [`LineLink::PADDING`] | zeros |
//!
//! A transport accepts megabytes at once. They would be stale on arrival, and would occupy the line
//! after the peer has found another parent. The window keeps them in the relay's queues instead.

use std::time::Duration;

use opus_core::Time;

use super::{
    link_window::{BACKLOG, LinkWindow},
    queueing::QueueingEstimator,
};

/// Interval between two queries on a busy link, and between two steps of the pace.
pub(crate) const INTERVAL: Duration = Duration::from_millis(100);
/// Payload of a query without padding, and of a report.
pub(crate) const QUERY_BYTES: usize = 8;
pub(crate) const REPORT_BYTES: usize = 12;

/// A query follows at least this many bytes, so that it adds at most 2 %.
const QUERIED_BYTES_MIN: u64 = 8 << 10;
/// Partners request less once answers take twice as long, so a full line shows no longer wait.
const HELD_UP_AFTER: Duration = Duration::from_millis(100);
/// At 5 % loss, one packet of a large window needs this many repairs.
const REPAIRS: u32 = 3;

/// Memory of the least delay. It outlasts most uploads of the line's other users (RFC 6817, 2.5).
const BASE_MEMORY: Duration = Duration::from_secs(300);
/// A report describes the line for this long.
const FRESH: Duration = Duration::from_millis(500);
/// A link without frames for this long can be a witness. An unanswered query is repeated after it.
const QUIET: Duration = Duration::from_secs(1);
/// A peer that has never answered counts as mute after queries for this long.
const MUTE_AFTER: Duration = Duration::from_secs(2);

/// A peer's answer to a query.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Report {
    /// The number in the query.
    pub(crate) acked: u64,
    /// Clock differences on the way to the peer and back, microseconds.
    pub(crate) there_us: u32,
    pub(crate) back_us: u32,
}

/// What QUIC has measured on the connection of a channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathCounts {
    /// All acknowledged bytes on the wire, also those of other protocols.
    pub acked_bytes: u64,
    /// Whether packets were lost lately.
    pub is_lossy: bool,
    /// Whether the path has a queue or heavy loss.
    pub is_strained: bool,
}

/// The sender's state of a link that crosses the line. Bytes include estimated packet headers.
#[derive(Debug)]
pub(crate) struct LineLink {
    written: u64,
    queried: u64,
    acked: u64,
    windows: Windows,
    written_at: Option<Time>,
    queried_at: Time,
    /// Whether a query must leave even without frames.
    pub(crate) wants_query: bool,
    first_contact: FirstContact,
    /// Present over QUIC.
    pub(crate) path: Option<LinkPath>,
    /// The wait in the transport, according to the last report.
    backlog: Duration,
    there: QueueingEstimator,
    round_trip: QueueingEstimator,
    /// Like `there`, without the guess about the first report. A wrong one would close the window.
    observed: QueueingEstimator,
    /// The queueing delay in the last report, and its arrival.
    reported: Option<(Duration, Time)>,
    /// Whether a report has arrived while the line had no queue, so that the least delay has none.
    pub(crate) has_base: bool,
}

/// All bytes in flight count against both.
#[derive(Debug)]
struct Windows {
    frames: LinkWindow,
    padding: LinkWindow,
}

/// The counts of the transport, and how far the estimate has used them.
#[derive(Debug, Default)]
pub(crate) struct LinkPath {
    pub(crate) counts: PathCounts,
    used_bytes: u64,
}

/// The queries that precede a peer's first report.
#[derive(Debug, Default)]
struct FirstContact {
    is_answered: bool,
    first_queried_at: Option<Time>,
    /// The line's queue when the last query left.
    line_at_query: Duration,
}

impl LineLink {
    /// The sequence numbers of these frames. Those of keepalives are overlay ids, which are hashes.
    pub(crate) const QUERY: u64 = u64::MAX;
    pub(crate) const REPORT: u64 = u64::MAX - 1;
    pub(crate) const PADDING: u64 = u64::MAX - 2;

    pub(crate) fn new() -> Self {
        Self {
            written: 0,
            queried: 0,
            acked: 0,
            windows: Windows {
                frames: LinkWindow::FRAMES,
                padding: LinkWindow::padding(0),
            },
            written_at: None,
            queried_at: Time::ZERO,
            wants_query: false,
            first_contact: FirstContact::default(),
            path: None,
            backlog: Duration::ZERO,
            there: QueueingEstimator::default(),
            round_trip: QueueingEstimator::default(),
            observed: QueueingEstimator::default(),
            reported: None,
            has_base: false,
        }
    }

    pub(crate) fn set_path(&mut self, now: Time, counts: PathCounts) {
        let used_bytes = match &self.path {
            Some(path) if self.carries_frames(now) && now - self.queried_at < QUIET + INTERVAL => {
                path.used_bytes
            }
            // These bytes belong to other protocols.
            Some(_) | None => counts.acked_bytes,
        };

        self.path = Some(LinkPath { counts, used_bytes });
    }

    /// Over QUIC: the bytes that have crossed the line since the last call. Reports lag behind lost
    /// packets, and also cover frames that were reset.
    pub(crate) fn take_carried(&mut self) -> Option<u64> {
        let path = self.path.as_mut()?;
        let before = std::mem::replace(&mut path.used_bytes, path.counts.acked_bytes);

        Some(path.used_bytes.saturating_sub(before))
    }

    /// Records a write of `bytes`, and returns their size on the wire.
    pub(crate) fn on_written(&mut self, now: Time, bytes: usize) -> u64 {
        let wire = (bytes + bytes / 20 + 40) as u64;
        self.written += wire;
        self.written_at = Some(now);
        wire
    }

    /// Prepares for a trial of a line that has carried `bytes_per_s`, but may have shrunk.
    pub(crate) fn start_padding(&mut self, bytes_per_s: u64) {
        let round_trip_us = u64::try_from(self.round_trip().as_micros()).expect("at most a second");
        let in_flight = bytes_per_s.saturating_mul(round_trip_us) / 1_000_000;
        self.windows.padding = LinkWindow::padding(2 * in_flight);
    }

    /// Bytes of padding that the next batch may hold. A query can only follow a whole batch.
    pub(crate) fn padding_room(&self) -> usize {
        let batch = usize::try_from(self.padding_spacing()).unwrap_or(usize::MAX);
        let room = self.windows.padding.room(self.written - self.acked);
        room.min(batch).min(self.room())
    }

    /// Asks for a query if one is due after `bytes` of padding, which are yet to be recorded.
    pub(crate) fn on_padding(&mut self, bytes: usize) {
        self.wants_query |= self.written - self.queried + bytes as u64 >= self.padding_spacing();
    }

    /// Whether a query must follow the frames written so far.
    pub(crate) fn is_query_due(&self, now: Time) -> bool {
        let bytes = self.written - self.queried;
        let is_time = bytes >= QUERIED_BYTES_MIN && now - self.queried_at >= INTERVAL;
        let is_large = bytes
            >= self
                .windows
                .frames
                .query_spacing()
                .max(4 * QUERIED_BYTES_MIN);
        self.wants_query || (!self.is_mute() && (is_time || is_large))
    }

    /// Records a query while the line queues for `line`, and returns its number.
    pub(crate) fn query(&mut self, now: Time, line: Duration) -> u64 {
        self.first_contact.line_at_query = line;
        self.queried = self.written;
        self.queried_at = now;
        self.wants_query = false;
        self.first_contact.first_queried_at.get_or_insert(now);
        self.written
    }

    /// Asks for a query if the last one is `interval` old. Returns whether it did.
    pub(crate) fn query_every(&mut self, now: Time, interval: Duration) -> bool {
        let interval = if self.answers() { interval } else { QUIET };
        let is_due = !self.wants_query && now - self.queried_at >= interval;
        self.wants_query |= is_due;
        is_due
    }

    /// Asks for a query if frames are unacknowledged: a broken stream may have lost the last one.
    pub(crate) fn repeats_query(&mut self, now: Time) -> bool {
        !self.is_drained() && self.query_every(now, QUIET)
    }

    /// Handles a report, while the line queues for `line`. Returns the newly acknowledged bytes.
    /// `is_ordered`: frames of a complete flow wait for the link.
    pub(crate) fn on_report(
        &mut self,
        now: Time,
        report: Report,
        line: Duration,
        is_ordered: bool,
    ) -> u64 {
        let round_trip_us = report.there_us.wrapping_add(report.back_us);
        if self.is_mute() {
            // These bytes have already counted as traffic without reports.
            self.queried = self.written;
            self.acked = self.written;
        }
        if !std::mem::replace(&mut self.first_contact.is_answered, true) {
            // The first report has passed the line's queue, which is no part of the path. A queue
            // that began or ended meanwhile may have missed it.
            let line_us = u32::try_from(line.min(self.first_contact.line_at_query).as_micros())
                .unwrap_or(0)
                .min(round_trip_us);
            self.there
                .queueing(now, report.there_us.wrapping_sub(line_us), BASE_MEMORY);
            self.round_trip
                .queueing(now, round_trip_us - line_us, BASE_MEMORY);
        }
        // Clock drift inflates only the first, and a queue on the way back only the second.
        let there = self.there.queueing(now, report.there_us, BASE_MEMORY);
        let queueing = there.min(self.round_trip.queueing(now, round_trip_us, BASE_MEMORY));
        self.reported = Some((queueing, now));

        let in_flight = self.written - self.acked;
        let acked = report.acked.clamp(self.acked, self.queried) - self.acked;
        self.acked += acked;
        let observed = self.observed.queueing(now, report.there_us, BASE_MEMORY);
        self.backlog = queueing.min(observed).saturating_sub(line);

        // Ordered frames also wait at the receiver, until all earlier packets are repaired.
        let repairs = if is_ordered {
            self.repair_time()
        } else {
            Duration::ZERO
        };

        let backlog = self.backlog.saturating_sub(repairs);
        self.windows.frames.adapt(acked, in_flight, backlog);
        self.windows.padding.adapt(acked, in_flight, backlog);
        self.wants_query |= self.room() == 0 && self.acked == self.queried;
        acked
    }

    /// Bytes that may be written now. A peer that has not answered has no window.
    pub(crate) fn room(&self) -> usize {
        if self.answers() {
            self.windows.frames.room(self.written - self.acked)
        } else {
            usize::MAX
        }
    }

    /// The queueing delay on the way to the peer, if a recent report states it.
    pub(crate) fn queueing(&self, now: Time) -> Option<Duration> {
        let (queueing, at) = self.reported?;
        (now - at <= FRESH).then_some(queueing)
    }

    /// The time that a control frame waits behind earlier frames. QUIC lets it overtake them.
    pub(crate) fn control_wait(&self) -> Duration {
        let waits = self.path.is_none() && !self.is_drained();
        let reported = self.reported.filter(|_| waits);
        reported.map_or(Duration::ZERO, |(queueing, _)| queueing)
    }

    /// Whether the last report shows frames that wait in the transport.
    pub(crate) fn has_backlog(&self) -> bool {
        self.backlog >= BACKLOG.0
    }

    /// Whether frames have waited in the transport for longer than a repair explains.
    pub(crate) fn is_held_up(&self, now: Time) -> bool {
        let silence = self.written_at.map_or(Duration::ZERO, |at| now - at);
        let wait = silence.saturating_sub(self.round_trip()).max(self.backlog);
        let is_late = wait > HELD_UP_AFTER + self.repair_time();
        self.answers() && !self.is_drained() && is_late
    }

    /// The least round trip.
    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip.least().into()).min(QUIET)
    }

    pub(crate) const fn answers(&self) -> bool {
        self.first_contact.is_answered
    }

    pub(crate) fn is_mute(&self) -> bool {
        let unanswered = self
            .first_contact
            .first_queried_at
            .filter(|_| !self.answers());
        unanswered.is_some_and(|first| self.queried_at - first >= MUTE_AFTER)
    }

    pub(crate) const fn is_drained(&self) -> bool {
        self.written - self.acked < QUERIED_BYTES_MIN
    }

    pub(crate) fn carries_frames(&self, now: Time) -> bool {
        !self.is_drained() || self.written_at.is_some_and(|at| now - at < QUIET)
    }

    /// Whether queries on this link wait behind no frames of their own.
    pub(crate) fn is_witness(&self, now: Time) -> bool {
        !self.carries_frames(now)
    }

    fn padding_spacing(&self) -> u64 {
        self.windows.padding.query_spacing().max(QUERIED_BYTES_MIN)
    }

    /// The longest usual wait for lost packets.
    fn repair_time(&self) -> Duration {
        let is_lossy = self.path.as_ref().is_some_and(|path| path.counts.is_lossy);
        u32::from(is_lossy) * REPAIRS * self.round_trip()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A link with a round trip of 100 ms, on which a piece has left at time zero.
    fn link_with_piece() -> LineLink {
        let mut link = LineLink::new();
        let report = Report {
            acked: 0,
            there_us: 50_000,
            back_us: 50_000,
        };
        link.on_report(Time::ZERO, report, Duration::ZERO, false);
        link.on_written(Time::ZERO, 60_000);
        link
    }

    #[test]
    fn unacknowledged_piece_is_held_up_after_its_round_trip() {
        let link = link_with_piece();
        assert!(!link.is_held_up(Time::from_millis(190)));
        assert!(link.is_held_up(Time::from_millis(210)));
    }

    #[test]
    fn padding_waits_for_bytes_that_leave_room_for_frames() {
        let mut link = link_with_piece();
        assert!(link.room() > 0 && link.padding_room() == 0);

        link.acked = link.written;
        assert_eq!(link.padding_room() as u64, QUERIED_BYTES_MIN);
    }

    #[test]
    fn repair_of_lost_packets_holds_nothing_up() {
        let mut link = link_with_piece();
        link.set_path(
            Time::ZERO,
            PathCounts {
                is_lossy: true,
                ..PathCounts::default()
            },
        );
        assert!(!link.is_held_up(Time::from_millis(490)));
    }
}
