//! Where the stream stands, according to the window or to the journal.

use std::time::Duration;

use super::sequence::{Tail, Tails};
use crate::{
    frame::Listing,
    segment::{Segment, TrackKind},
    takeover::{Edge, Position},
    window::{Snapshot, TrackView},
};

/// Segments over which the longest duration is taken. Scene cuts make durations vary.
const RECENT_SEGMENTS: usize = 5;

/// What a source needs to continue the stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Stream {
    pub(super) event: u64,
    /// The serial of the latest announcement.
    pub(super) serial: u64,
    pub(super) has_ended: bool,
    pub(super) tails: Tails,
}

impl Stream {
    /// Prefers the window, since the journal may have a segment that never reached a relay.
    pub(super) fn of(snapshot: &Snapshot, journal: &Listing) -> Option<Self> {
        let noted = journal.announcement.as_ref();
        if let Some(noted) = noted.filter(|it| Some(it.source.event) > snapshot.event) {
            return Some(Self {
                event: noted.source.event,
                // The predecessor may have sent one more.
                serial: noted.serial + 1,
                has_ended: noted.ended,
                tails: journal.segments.iter().map(named_tail).collect(),
            });
        }
        Some(Self {
            event: snapshot.event?,
            serial: snapshot.announcement.as_ref().map_or(0, |it| it.serial),
            has_ended: snapshot.ended,
            tails: snapshot
                .tracks
                .iter()
                .filter_map(last)
                .map(named_tail)
                .collect(),
        })
    }

    /// A new event that keeps only the numbers of this one.
    pub(super) fn succeeded(self, unix_ms: u64) -> Self {
        let numbers = |(name, Tail { next, .. })| {
            (
                name,
                Tail {
                    next,
                    ..Tail::default()
                },
            )
        };
        Self {
            event: unix_ms.max(self.event + 1),
            serial: 0,
            has_ended: false,
            tails: self.tails.into_iter().map(numbers).collect(),
        }
    }

    /// The end of the newest segment, Unix ms.
    pub(super) fn end_ms(&self) -> u64 {
        self.tails
            .values()
            .map(|tail| tail.end_ms)
            .max()
            .unwrap_or(0)
    }
}

/// The newest segment of any quality, even if it is incomplete.
pub(super) fn edge(snapshot: &Snapshot) -> Option<Edge> {
    let variants = || {
        snapshot
            .tracks
            .iter()
            .filter(|it| it.track.kind == TrackKind::Variant)
    };
    let newest = variants()
        .filter_map(|it| it.newest.as_ref())
        .max_by_key(|it| it.number);
    let announcer = snapshot.announcement.as_ref().map(|it| &it.source);
    let source = newest.map(|it| &it.source).or(announcer)?;
    let recent = variants().flat_map(|it| it.segments.iter().rev().take(RECENT_SEGMENTS));
    let durations = recent
        .map(|held| &held.info)
        .chain(newest)
        .map(|it| it.duration_ms);
    Some(Edge {
        position: Position {
            event: source.event,
            next: newest.map_or(0, |it| it.number + 1),
        },
        source: source.node,
        duration: Duration::from_millis(durations.max().unwrap_or(0).into()),
        has_ended: snapshot.ended,
    })
}

/// The segment to continue after. If the source died while it sent the newest one, that number is
/// used again, so that relays need not wait for it.
pub(super) fn last(view: &TrackView) -> Option<&Segment> {
    let newest = view.newest.as_ref()?;
    let complete = view.segments.last().map(|held| &held.info);
    complete
        .filter(|it| it.number + 1 >= newest.number)
        .or(Some(newest))
}

fn named_tail(segment: &Segment) -> (String, Tail) {
    (segment.track.name.clone(), Tail::after(segment))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::segment::testing::{announcement, info, sign};

    /// A window that has the segment `complete`, and knows of `newest`.
    fn snapshot(complete: u64, newest: u64) -> Snapshot {
        let mut view = TrackView::holding([(complete, Bytes::new())]);
        view.newest = Some(sign(info(newest, b"")));
        Snapshot {
            event: Some(10),
            tracks: vec![view],
            ..Snapshot::default()
        }
    }

    fn next(snapshot: &Snapshot, journal: &Listing) -> u64 {
        Stream::of(snapshot, journal).unwrap().tails["hi"].next
    }

    #[test]
    fn reuses_only_the_number_of_a_half_sent_segment() {
        let nexts = [7, 8, 9].map(|newest| next(&snapshot(7, newest), &Listing::default()));
        assert_eq!(nexts, [8, 8, 10]);
    }

    #[test]
    fn journal_counts_only_without_a_window() {
        let journal = Listing {
            announcement: Some(announcement(0, 21, false)),
            segments: vec![sign(info(20, b""))],
        };
        assert_eq!(next(&Snapshot::default(), &journal), 21);
        assert_eq!(next(&snapshot(19, 19), &journal), 20);
    }

    #[test]
    fn new_event_ranks_higher_even_if_the_clock_went_back() {
        let new = Stream::of(&snapshot(7, 7), &Listing::default())
            .unwrap()
            .succeeded(3);
        assert_eq!((new.event, new.tails["hi"].next, new.end_ms()), (11, 8, 0));
    }
}
