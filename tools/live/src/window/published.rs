//! The published part of a track. It grows at the new end, shrinks at the old end, and never
//! changes an entry.

use crate::{
    playlist::{Entry, Playlist},
    segment::SegmentInfo,
};

/// Maximum number of `EXT-X-DISCONTINUITY` tags before one segment.
const DISCONTINUITIES_MAX: u64 = 8;

/// The entries of a media playlist.
#[derive(Debug)]
pub(super) struct Published {
    entries: Vec<Entry>,
    /// Players do not get the entries before this number. Repairs still cover them.
    shown_from: u64,
    /// The number of the next entry.
    pub(super) next: u64,
    /// The newest entry, which may have left `entries`.
    last: Option<Entry>,
    /// The signed discontinuity sequence of the newest described entry.
    signed_sequence: u64,
    /// The encoder's target duration. The playlist's is higher while it lists a longer segment.
    target_s: u32,
    /// `None` after a change.
    rendered: Option<Playlist>,
}

impl Published {
    pub(super) fn new(first: u64, target_s: u32) -> Self {
        Self {
            entries: Vec::new(),
            shown_from: first,
            next: first,
            last: None,
            signed_sequence: 0,
            target_s,
            rendered: None,
        }
    }

    /// Appends the segment `next`, or a gap in its place.
    pub(super) fn push(&mut self, info: &SegmentInfo, is_gap: bool) {
        let mut entry = Entry::of(info);
        entry.is_gap |= is_gap;
        // Normally this yields the signed sequence. It differs only after the relay has listed
        // segments of two encoders that were on the air at once.
        if let Some(last) = &self.last {
            let signed = info.discontinuity_sequence;
            let ahead = signed.saturating_sub(last.discontinuity_sequence);
            let breaks = info.discontinuity || signed != self.signed_sequence;
            entry.discontinuities = u64::from(breaks) * ahead.clamp(1, DISCONTINUITIES_MAX);
            entry.discontinuity_sequence = last.discontinuity_sequence + entry.discontinuities;
        }
        self.target_s = info.track.target_s;
        self.signed_sequence = info.discontinuity_sequence;
        self.append(entry);
    }

    /// Appends a gap for a segment without a description, modelled on its predecessor.
    pub(super) fn push_unknown(&mut self, track: &str) {
        let last = self.last.as_ref().expect("the first entry has data");
        let extension = last.uri.rsplit('.').next().unwrap_or_default();
        self.append(Entry {
            number: self.next,
            uri: format!("{track}/{}-00000000.{extension}", self.next),
            wall_ms: last.end_ms(),
            discontinuities: 0,
            is_gap: true,
            ..last.clone()
        });
    }

    /// Removes the entries before the segment `first`.
    pub(super) fn drop_before(&mut self, first: u64) {
        let count = self.entries.partition_point(|entry| entry.number < first);
        if count > 0 {
            self.entries.drain(..count);
            self.rendered = None;
        }
    }

    /// Renders the playlist, unless it is unchanged.
    pub(super) fn playlist(&mut self, ended: bool) -> Playlist {
        self.rendered.take_if(|playlist| playlist.ended != ended);
        let playlist = self.rendered.take().unwrap_or_else(|| {
            self.shown_from = self.after_outlier().unwrap_or(self.shown_from);
            Playlist::live(self.shown(), self.next, self.target_s(), ended)
        });
        self.rendered.insert(playlist).clone()
    }

    /// Returns the number after a segment that keeps players far behind, once they have passed it.
    fn after_outlier(&self) -> Option<u64> {
        let mut tolerated_s = self.target_s.saturating_add((self.target_s / 2).max(1));
        let mut later_ms = 0;
        for entry in self.shown().iter().rev() {
            if entry.target_s() > tolerated_s && later_ms >= 3_000 * u64::from(entry.target_s()) {
                return Some(entry.number + 1);
            }
            tolerated_s = tolerated_s.max(entry.target_s());
            later_ms += u64::from(entry.duration_ms);
        }
        None
    }

    fn shown(&self) -> &[Entry] {
        let is_hidden = |entry: &Entry| entry.number < self.shown_from;
        &self.entries[self.entries.partition_point(is_hidden)..]
    }

    pub(super) fn target_s(&self) -> u32 {
        let needed = self.shown().iter().map(Entry::target_s);
        needed.fold(self.target_s.max(1), u32::max)
    }

    /// Returns the number of the oldest entry.
    pub(super) fn first(&self) -> u64 {
        self.entries.first().map_or(self.next, |entry| entry.number)
    }

    fn append(&mut self, entry: Entry) {
        assert_eq!(entry.number, self.next, "entries are consecutive");
        self.next += 1;
        self.last = Some(entry.clone());
        self.entries.push(entry);
        self.rendered = None;
    }
}

#[cfg(test)]
mod tests {
    use crate::segment::testing::info;

    #[test]
    fn outlier_leaves_the_playlist_after_three_of_its_durations() {
        for (long_s, later, expected) in [(12, 17, (0, 12)), (12, 18, (2, 2)), (3, 50, (0, 3))] {
            let mut published = super::Published::new(0, 10);
            for number in 0..2 + later {
                let mut segment = info(number, b"");
                segment.duration_ms = 1_000 * if number == 1 { long_s } else { 2 };
                published.push(&segment, false);
            }
            let playlist = published.playlist(false);
            assert_eq!((playlist.first, playlist.target_s), expected);
            assert_eq!(published.first(), 0);
            published.drop_before(2);
            assert_eq!(published.playlist(false).target_s, 2);
        }
    }
}
