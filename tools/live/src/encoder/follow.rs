//! Follows the successive versions of one media playlist. Pure: time is an input.
//!
//! A *run* lasts from one start of the encoder to the next. Within a run, a sequence number always
//! means the same segment. A restarted encoder may reuse numbers, file names and even content, so
//! its playlist can look like one that is half written, or that comes from a stale cache.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::manifest::ListedSegment;
use crate::segment::Digest;

/// The part of the first playlist that is taken. A restarted source looks for its last segment
/// there. Long segments count as [`BACKLOG_SHARE_MS_MAX`], so at least twelve are taken.
const BACKLOG_MS: u32 = 12_000;
const BACKLOG_SHARE_MS_MAX: u32 = 1_000;

/// Segments to compare with later playlists. Overflow: the oldest is forgotten.
const HISTORY_MAX: usize = 256;

/// Time for which a cache may return an older playlist.
const STALE_MAX: Duration = Duration::from_secs(1);

/// The position in a media playlist.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// Number of restarts so far.
    run: u32,
    /// The next sequence number to take. `None` before the first playlist.
    next: Option<u64>,
    /// The highest first number of this run's playlists.
    first: u64,
    /// Each segment with the digest and length of its content.
    history: VecDeque<(ListedSegment, Digest, usize)>,
    /// When the last segment was taken or compared.
    checked_at: Option<Instant>,
    /// Since when the playlist has ended before known segments, and its last number at that time.
    behind: Option<(Instant, u64)>,
}

/// The next action for a playlist. Each holds the index of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FollowStep {
    /// Read the segment, then call [`Follower::take`] or [`Follower::skip`].
    Read(usize),
    /// Read this known segment again, then call [`Follower::compare`].
    Compare(usize),
}

impl Follower {
    pub(super) fn run(&self) -> u32 {
        self.run
    }

    /// Corrects the numbers of a playlist that drops old byte ranges but always starts at 0, as
    /// with ffmpeg's `single_file`. A range within a file identifies its segment.
    pub(super) fn renumbered(&self, entries: &[ListedSegment]) -> Option<Vec<ListedSegment>> {
        let has_slid = entries.first().is_some_and(|first| {
            first.sequence == 0 && first.media.range.is_some_and(|range| range.offset > 0)
        });
        let shift = self
            .history
            .iter()
            .rev()
            .filter(|_| has_slid)
            .find_map(|(known, ..)| {
                let listed = entries
                    .iter()
                    .rfind(|entry| entry.is_like(known) && entry.has_path_of(known))?;
                Some(known.sequence.saturating_sub(listed.sequence))
            })?;

        let shifted = |entry: &ListedSegment| ListedSegment {
            sequence: entry.sequence + shift,
            ..entry.clone()
        };
        (shift > 0).then(|| entries.iter().map(shifted).collect())
    }

    /// Returns `None` if the playlist has nothing new.
    pub(super) fn step(&mut self, now: Instant, entries: &[ListedSegment]) -> Option<FollowStep> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            // Everything that the encoder lists from now on is new.
            self.next.get_or_insert(0);
            return None;
        };
        let next = *self.next.get_or_insert_with(|| {
            let count = BACKLOG_MS / last.duration_ms.clamp(100, BACKLOG_SHARE_MS_MAX);
            (last.sequence + 1)
                .saturating_sub(count.into())
                .max(first.sequence)
        });
        let mut known = self
            .history
            .iter()
            .filter_map(|(old, ..)| Some((&entries[index_of(entries, old.sequence)?], old)));
        // Other paths may only have another session. The content decides.
        let has_moved = known
            .clone()
            .next_back()
            .is_some_and(|(new, old)| !new.has_path_of(old));
        let is_changed = known.any(|(new, old)| !new.is_like(old));
        if last.sequence < self.first || is_changed || (has_moved && last.sequence + 1 < next) {
            self.restart();
        } else if last.sequence + 1 < next {
            if self.behind.is_none() {
                self.behind = Some((now, last.sequence));
                return self.comparison(entries);
            }
            self.has_begun_again(now, first, last)
                .then(|| self.restart())?;
        } else {
            self.behind = None;
            if last.sequence >= next
                && (self.has_paused(now, last) || (has_moved && self.checked_at < Some(now)))
                && let Some(comparison) = self.comparison(entries)
            {
                return Some(comparison);
            }
        }
        self.first = self.first.max(first.sequence);
        index_of(entries, self.next?.max(first.sequence)).map(FollowStep::Read)
    }

    /// Moves past a segment that was read.
    pub(super) fn take(
        &mut self,
        now: Instant,
        entry: &ListedSegment,
        digest: Digest,
        length: usize,
    ) {
        if self.history.len() >= HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back((entry.clone(), digest, length));
        self.checked_at = Some(now);
        self.skip(entry);
    }

    /// Moves past a segment that cannot be read.
    pub(super) fn skip(&mut self, entry: &ListedSegment) {
        self.next = Some(entry.sequence + 1);
    }

    /// Starts a new run if a known segment has another content now. `None`: it was unreadable.
    pub(super) fn compare(&mut self, now: Instant, entry: &ListedSegment, data: Option<&[u8]>) {
        self.checked_at = Some(now);
        let known = self
            .history
            .iter()
            .find(|it| it.0.sequence == entry.sequence);
        // The segment may have been read before the encoder had written all of it.
        if let Some((&(_, digest, length), data)) = known.zip(data)
            && data.get(..length).map(Digest::of) != Some(digest)
        {
            self.restart();
        }
    }

    /// Whether a playlist that stays behind belongs to a new run. A half-written playlist does not
    /// grow at the pace of an encoder, and does not start earlier than its predecessors.
    fn has_begun_again(&self, now: Instant, first: &ListedSegment, last: &ListedSegment) -> bool {
        self.behind.is_some_and(|(since, last_then)| {
            let has_grown = last.sequence > last_then && now - since >= duration(last) / 2;
            has_grown || (first.sequence < self.first && now - since >= STALE_MAX)
        })
    }

    /// Whether there was time for a restart since the last segment.
    fn has_paused(&self, now: Instant, last: &ListedSegment) -> bool {
        self.checked_at
            .is_some_and(|at| now - at > duration(last) * 3 / 2)
    }

    /// The newest known segment that is still listed.
    fn comparison(&self, entries: &[ListedSegment]) -> Option<FollowStep> {
        let mut known = self.history.iter().rev();
        known.find_map(|(it, ..)| index_of(entries, it.sequence).map(FollowStep::Compare))
    }

    fn restart(&mut self) {
        *self = Self {
            run: self.run.wrapping_add(1),
            next: Some(0),
            ..Self::default()
        };
    }
}

pub(super) fn duration(entry: &ListedSegment) -> Duration {
    Duration::from_millis(entry.duration_ms.into())
}

fn index_of(entries: &[ListedSegment], sequence: u64) -> Option<usize> {
    let index = sequence.checked_sub(entries.first()?.sequence)?;
    usize::try_from(index).ok().filter(|&it| it < entries.len())
}

#[cfg(test)]
mod tests;
