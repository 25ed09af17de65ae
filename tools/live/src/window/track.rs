//! The window of one track: a slot for each number, and the playlist over them.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    published::Published,
    slot::{Inits, Slot},
    snapshot::TrackView,
    want::{Target, Want},
};
use crate::{
    segment::{SegmentInfo, Track},
    takeover::tolerance,
};

/// Maximum number of segments: nine hours at 2 s each. Older ones are dropped.
const SLOTS_MAX: u64 = 16_384;

/// Segments that stay available after they have left the playlist, for players that have just
/// loaded it.
const GRACE_SLOTS: u64 = 2;

/// Segments that a player needs to start.
const LISTED_MIN: u64 = 3;

/// Time for overtaken frames to arrive. An announcement may also come over HTTP.
const REORDER_TIME: Duration = Duration::from_millis(700);

/// Segments by which another server's list may be ahead: the node's wait of 6 s, at 1 s each.
const LIST_MARGIN: u64 = 8;

/// A joining relay offers an incomplete window after this time.
const JOIN_PATIENCE: Duration = Duration::from_secs(8);

/// It waits until this time if the rest will have arrived by then, because a playlist cannot grow
/// at its old end.
const JOIN_PATIENCE_MAX: Duration = Duration::from_secs(13);

/// A playlist that is further behind than this and than the window starts again at the live edge.
const BACKLOG_MS_MIN: u64 = 30_000;

/// Age up to which segments are repaired after an outage, even if the window is shorter.
const RESERVE_MS: u64 = 600_000;

/// The segments `first..next()` of a track.
#[derive(Debug)]
pub(super) struct TrackWindow {
    pub(super) track: Arc<Track>,
    first: u64,
    slots: VecDeque<Slot>,
    /// `None` while the relay joins.
    published: Option<Published>,
    /// When joining began.
    joined: Instant,
    /// The announced `next`, once an announcement has named the track.
    pub(super) announced: Option<u64>,
    /// The node will deliver no segment before this number.
    passed: u64,
    /// When the next segment is overdue. Only the status and the source's ration depend on it.
    overdue_at: Instant,
    /// Number of segments that the playlist has skipped.
    pub(super) gaps: u64,
    pub(super) newest_gap: Option<u64>,
}

impl TrackWindow {
    pub(super) fn new(track: Arc<Track>, now: Instant) -> Self {
        let mut window = Self {
            track,
            first: 0,
            slots: VecDeque::new(),
            published: None,
            joined: now,
            announced: None,
            passed: 0,
            overdue_at: now,
            gaps: 0,
            newest_gap: None,
        };
        window.expect_next(now);
        window
    }

    /// Returns the slot of `number`, and creates all slots up to it. Returns `None` for a number
    /// that is too old.
    pub(super) fn open(&mut self, number: u64, now: Instant) -> Option<&mut Slot> {
        if self.slots.is_empty() || number >= self.next() + SLOTS_MAX {
            self.slots.clear();
            (self.first, self.published, self.joined) = (number, None, now);
        }
        while self.next() <= number {
            self.slots.push_back(Slot::new(now));
        }
        let oldest = self.next().saturating_sub(SLOTS_MAX);
        while self.first > number.max(oldest) && self.published.is_none() {
            self.slots.push_front(Slot::new(now));
            self.first -= 1;
        }
        self.drop_before(oldest, now);
        self.slot_mut(number)
    }

    /// Notes that the stream has passed the segments before `next`.
    pub(super) fn pass(&mut self, next: u64, now: Instant) {
        let next = next.min(self.next());
        for number in self.passed.max(self.first)..next {
            if let Some(slot) = self.slot_mut(number) {
                slot.due = now + REORDER_TIME;
            }
        }
        self.passed = self.passed.max(next);
    }

    /// Notes the announced `next`. The first one marks the window from before the relay joined.
    pub(super) fn announce(&mut self, next: u64) {
        if self.announced.replace(next).is_none() {
            self.passed = self.passed.max(next);
        }
    }

    /// Notes that the newest segment has appeared.
    pub(super) fn expect_next(&mut self, now: Instant) {
        let recent = self.slots.iter().rev().take(5).filter_map(Slot::info);
        let longest_ms = recent.map(|info| u64::from(info.duration_ms)).max();
        let duration = Duration::from_millis(longest_ms.unwrap_or(self.target_ms()));
        self.overdue_at = now + duration + tolerance(duration);
    }

    /// Holds the complete segments, and extends the playlist. Returns whether anything changed.
    pub(super) fn advance(
        &mut self,
        inits: &Inits,
        ended: bool,
        is_silent: bool,
        now: Instant,
    ) -> bool {
        let mut has_changed = false;
        for slot in &mut self.slots {
            has_changed |= slot.settle(inits, now);
        }
        let end = self.announced.filter(|_| ended).max(self.held_next());
        for number in self.first..end.unwrap_or(0).min(self.fetched_next(is_silent)) {
            self.slot_mut(number)
                .into_iter()
                .for_each(|slot| slot.block(now));
        }
        if self.published.is_none() {
            let first = self.join(now);
            self.published = first.map(|first| Published::new(first, self.target_s()));
            let next = self.joined_next(first);
            while self.published_next() < next {
                self.publish_next();
            }
            has_changed |= first.is_some();
        }
        while self.is_next_ready(now) {
            self.publish_next();
            has_changed = true;
        }
        has_changed
    }

    /// Drops the segments that are older than `window_ms`. For [`RESERVE_MS`], a source retains
    /// them outside the playlist, and a relay retains those that its recording lacks.
    pub(super) fn trim(
        &mut self,
        window_ms: u64,
        is_recording: bool,
        is_source: bool,
        now: Instant,
    ) {
        // RFC 8216, 6.2.2: a live playlist lasts at least three target durations.
        let listed_s = self.published.as_ref().map_or(0, Published::target_s);
        let window_ms = window_ms.max(3_000 * u64::from(listed_s.max(self.target_s())));
        let Some(next) = self.published_next() else {
            return self.drop_before(self.start_of(window_ms, self.next()), now);
        };
        let backlog_ms = BACKLOG_MS_MIN.max(RESERVE_MS * u64::from(is_recording));
        let backlog_start = self.start_of(window_ms.max(backlog_ms), self.next());
        if next < backlog_start {
            return self.drop_before(self.start_of(window_ms, self.next()), now);
        }
        let start = self.start_of(window_ms, next);
        let expired = start.saturating_sub(GRACE_SLOTS);
        let kept = (self.start_of(RESERVE_MS, next)..expired).find(|number| {
            is_source || is_recording && self.slot(*number).is_some_and(|it| it.is_unrecorded(now))
        });
        self.drop_before(kept.unwrap_or(expired), now);
        let Some(published) = &mut self.published else {
            return;
        };
        published.drop_before(start);
        let listed = published.first();
        while !is_recording && self.first < listed && self.slots[0].held.is_none() {
            self.drop_before(self.first + 1, now);
        }
    }

    /// Drops the oldest segment, and returns its bytes and its duration in ms. The newest two
    /// always stay: one for viewers, and one that is arriving.
    pub(super) fn evict(&mut self, now: Instant) -> Option<(u64, u64)> {
        let oldest = self.slots.front().filter(|_| self.slots.len() > 2)?;
        let size = (oldest.bytes(), self.duration_ms(oldest));
        self.drop_before(self.first + 1, now);
        // The next one to go leaves the playlist now, so that players that have just loaded the
        // playlist still find its first segment.
        if let Some(published) = &mut self.published {
            let latest = published.next.saturating_sub(LISTED_MIN);
            published.drop_before(latest.min(self.first + 1));
        }
        Some(size)
    }

    pub(super) fn slot_mut(&mut self, number: u64) -> Option<&mut Slot> {
        let index = usize::try_from(number.checked_sub(self.first)?).ok()?;
        self.slots.get_mut(index)
    }

    pub(super) fn slots_mut(&mut self) -> impl Iterator<Item = &mut Slot> {
        self.slots.iter_mut()
    }

    pub(super) fn view(&mut self, ended: bool) -> TrackView {
        let end = self.announced.filter(|_| ended);
        let playlist = self.published.as_mut().map(|published| {
            let has_ended = end.is_some_and(|end| published.next >= end);
            published.playlist(has_ended)
        });
        let segments: Vec<_> = self.slots().filter_map(|it| it.held.clone()).collect();
        let peak = segments.iter().map(|held| bits_per_s(&held.info)).max();
        TrackView {
            track: Arc::clone(&self.track),
            playlist,
            newest: self.slots.iter().rev().find_map(Slot::info).cloned(),
            overdue_at: (!ended).then_some(self.overdue_at),
            pending: self.slots.len() - segments.len(),
            peak_bits_per_s: peak.unwrap_or(0),
            segments,
        }
    }

    pub(super) fn next(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    /// Returns the number after the newest complete segment.
    pub(super) fn held_next(&self) -> Option<u64> {
        let index = self.slots.iter().rposition(|slot| slot.held.is_some())?;
        Some(self.first + index as u64 + 1)
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = &Slot> {
        self.slots.iter()
    }

    /// Returns the duration of all slots in ms.
    pub(super) fn span_ms(&self) -> u64 {
        self.slots().map(|slot| self.duration_ms(slot)).sum()
    }

    /// Returns the missing data that the node will not deliver, each with its age in segments.
    pub(super) fn wants<'a>(
        &'a self,
        inits: &'a Inits,
        is_silent: bool,
    ) -> impl Iterator<Item = (u64, Want)> {
        let slots = (self.first..self.fetched_next(is_silent)).zip(&self.slots);
        slots.flat_map(move |(number, slot)| {
            let want = move |target| (self.next() - number, self.want(number, slot, target));
            slot.targets(inits).map(want)
        })
    }

    /// Returns a list for each such slot without a description. A joining relay wants all of it.
    pub(super) fn unknown(&self, is_silent: bool) -> impl Iterator<Item = Want> {
        let slots = (self.first..self.fetched_next(is_silent)).zip(&self.slots);
        let unknown = slots.filter(|(_, slot)| slot.info().is_none());
        unknown.map(|(number, slot)| {
            let length = self
                .published
                .is_some()
                .then(|| self.next() - number + LIST_MARGIN);
            self.want(number, slot, Target::Older(length))
        })
    }

    fn want(&self, number: u64, slot: &Slot, target: Target) -> Want {
        Want {
            target,
            due: slot.due,
            is_passed: number < self.passed,
        }
    }

    /// Returns the number from which segments are left to the node.
    fn fetched_next(&self, is_silent: bool) -> u64 {
        if is_silent { self.next() } else { self.passed }
    }

    /// Returns the first number of the playlist, once a joining relay should offer it.
    fn join(&self, now: Instant) -> Option<u64> {
        self.announced?;
        let held_next = self.held_next()?;
        let older = self.slots.iter().rev().skip(1);
        let absent: Vec<_> = older.filter(|slot| slot.held.is_none()).collect();
        if absent.is_empty() {
            return Some(self.first);
        }
        let held_count = self.slots().filter(|slot| slot.held.is_some()).count();
        let untried = absent.iter().filter(|slot| !slot.has_failed).count();
        let elapsed = now - self.joined;
        let expected = elapsed.mul_f64(1.0 + untried as f64 / held_count as f64);
        if elapsed < JOIN_PATIENCE || (untried > 0 && expected < JOIN_PATIENCE_MAX) {
            return None;
        }
        // A few lost segments become gaps. If many are absent, the playlist starts after them.
        let are_few = absent.len() <= held_count / 8;
        let slots = (self.first..held_next)
            .rev()
            .filter_map(|it| Some((it, self.slot(it)?)));
        let run = slots.take_while(|(_, it)| it.held.is_some() || (are_few && it.has_failed));
        let held = run.filter(|(_, slot)| slot.held.is_some());
        held.last().map(|(number, _)| number)
    }

    /// Returns the end of the first playlist, if that starts at `first`. It leaves out the newest
    /// missing segments, which may still arrive.
    fn joined_next(&self, first: Option<u64>) -> Option<u64> {
        let (first, held_next) = (first?, self.held_next()?);
        let is_old = |number: &u64| {
            let slot = self.slot(*number);
            slot.is_some_and(|slot| slot.held.is_some() || number + 3 < held_next)
        };
        Some(
            (first..held_next)
                .find(|it| !is_old(it))
                .unwrap_or(held_next),
        )
    }

    fn is_next_ready(&self, now: Instant) -> bool {
        let Some((next, slot)) = self
            .published_next()
            .and_then(|it| Some((it, self.slot(it)?)))
        else {
            return false;
        };
        let Some(held) = &slot.held else {
            return slot.is_lost(now);
        };
        // With two sources, the preferred one gets the time until its segment is overdue.
        let previous = next
            .checked_sub(1)
            .and_then(|it| self.slot(it)?.held.as_ref());
        previous.is_none_or(|previous| {
            let duration = Duration::from_millis(previous.info.duration_ms.into());
            previous.info.source.node >= held.info.source.node
                || now >= previous.arrived + duration + duration / 4
                || next + 1 < self.next()
        })
    }

    fn publish_next(&mut self) {
        let published = self.published.as_mut().expect("the relay has joined");
        let index = usize::try_from(published.next - self.first).expect("slots are few");
        let slot = &mut self.slots[index];
        match slot.info() {
            Some(info) => published.push(info, slot.held.is_none()),
            None => published.push_unknown(&self.track.name),
        }
        if slot.held.as_ref().is_none_or(|held| held.info.is_gap) {
            self.gaps += 1;
            self.newest_gap = Some(published.next - 1);
        }
        if slot.held.is_some() {
            slot.finalize();
        }
    }

    /// Drops older slots. If the playlist had not reached them, the relay joins again.
    fn drop_before(&mut self, first: u64, now: Instant) {
        while self.first < first && self.slots.pop_front().is_some() {
            self.first += 1;
        }
        if let Some(behind) = self.published.take_if(|published| published.next < first) {
            self.gaps += first - behind.next;
            self.newest_gap = Some(first - 1);
            self.joined = now;
        }
        if let Some(published) = &mut self.published {
            published.drop_before(first);
        }
    }

    /// Returns the first number of the shortest run that ends before `next` and lasts `ms`.
    fn start_of(&self, ms: u64, next: u64) -> u64 {
        let (mut start, mut total_ms) = (next, 0);
        while total_ms < ms
            && let Some(slot) = start.checked_sub(1).and_then(|number| self.slot(number))
        {
            total_ms += self.duration_ms(slot);
            start -= 1;
        }
        start
    }

    fn slot(&self, number: u64) -> Option<&Slot> {
        let index = usize::try_from(number.checked_sub(self.first)?).ok()?;
        self.slots.get(index)
    }

    fn published_next(&self) -> Option<u64> {
        self.published.as_ref().map(|published| published.next)
    }

    fn duration_ms(&self, slot: &Slot) -> u64 {
        slot.info()
            .map_or(self.target_ms(), |info| info.duration_ms.into())
    }

    fn target_s(&self) -> u32 {
        self.track.target_s.max(1)
    }

    fn target_ms(&self) -> u64 {
        u64::from(self.target_s()) * 1_000
    }
}

fn bits_per_s(info: &SegmentInfo) -> u64 {
    u64::from(info.length) * 8_000 / u64::from(info.duration_ms.max(1))
}
