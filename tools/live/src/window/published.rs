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
        let target_s = self.target_s();
        let render = || Playlist::live(&self.entries, self.next, target_s, ended);
        self.rendered.get_or_insert_with(render).clone()
    }

    pub(super) fn target_s(&self) -> u32 {
        let needed = self.entries.iter().map(Entry::target_s);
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
    fn long_segment_raises_the_target_only_while_listed() {
        let mut published = super::Published::new(0, 10);
        for (number, duration_ms, target_s) in [(0, 9_500, 10), (1, 900, 10), (2, 2_499, 2)] {
            let mut segment = info(number, b"");
            segment.duration_ms = duration_ms;
            published.push(&segment, false);
            published.drop_before(number.saturating_sub(1));
            assert_eq!(published.playlist(false).target_s, target_s);
        }
    }
}
