//! The rules of the window, in virtual time.

use m3u8_rs::MediaPlaylist;

use super::*;
use crate::{
    frame::DATA_BYTES_MAX,
    segment::{
        FINAL_SERIAL, SegmentInfo,
        testing::{self, announcement, data, info, sign},
    },
};

mod joining;
mod random;
mod repair;
mod sources;

/// Three frames.
const LENGTH: usize = 150_000;

/// A window with a clock.
struct Relay {
    window: Window,
    now: Instant,
    snapshot: Snapshot,
}

/// A segment with its data.
#[derive(Clone)]
struct Sent(Segment, Bytes);

fn segment(number: u64) -> Sent {
    custom(number, number, |_| ())
}

fn custom(number: u64, seed: u64, change: impl FnOnce(&mut SegmentInfo)) -> Sent {
    let data = data(seed, LENGTH);
    let mut info = info(number, &data);
    change(&mut info);
    Sent(sign(info), data)
}

impl Sent {
    fn chunks(&self) -> Vec<Chunk> {
        let chunk = |(index, data)| Chunk {
            segment: Arc::clone(&self.0),
            index,
            data: self.1.slice_ref(data),
            init: None,
        };
        self.1
            .chunks(DATA_BYTES_MAX)
            .enumerate()
            .map(chunk)
            .collect()
    }
}

impl Relay {
    fn new(duration_s: u64, memory: u64) -> Self {
        let config = Config {
            duration: Duration::from_secs(duration_s),
            memory,
            is_recording: false,
        };
        let now = Instant::now();
        Self {
            window: Window::new(config, now),
            now,
            snapshot: Snapshot::default(),
        }
    }

    /// Returns a relay that has just received segment 0.
    fn live() -> Self {
        Self::new(300, 1 << 30).started()
    }

    fn started(mut self) -> Self {
        self.announce(0, 0, false);
        self.receive(&segment(0));
        self
    }

    fn wait(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        if let Some(snapshot) = self.window.advance(self.now) {
            self.snapshot = snapshot;
        }
    }

    fn announce(&mut self, first: u64, next: u64, ended: bool) {
        let listing = Listing::announcing(announcement(first, next, ended));
        self.window.handle_listing(&listing, Via::Frames, self.now);
        self.wait(0);
    }

    fn list(&mut self, segments: &[Sent]) {
        let listing = Listing {
            announcement: None,
            segments: segments.iter().map(|it| Arc::clone(&it.0)).collect(),
        };
        self.window.handle_listing(&listing, Via::Relay, self.now);
        self.wait(0);
    }

    fn frames(&mut self, chunks: &[Chunk]) {
        for chunk in chunks {
            self.window.handle_chunk(chunk, self.now);
        }
        self.wait(0);
    }

    fn receive(&mut self, sent: &Sent) {
        self.frames(&sent.chunks());
    }

    fn fetch(&mut self, Sent(info, data): &Sent) {
        self.window
            .handle_segment(info, data.clone(), Via::Relay, self.now);
        self.wait(0);
    }

    fn fail_all(&mut self) {
        for target in self.due() {
            self.window.handle_failure(&target, self.now);
        }
        self.wait(0);
    }

    fn due(&self) -> Vec<Target> {
        let wants = self.window.wants(self.now).into_iter();
        wants
            .filter(|it| it.due <= self.now)
            .map(|it| it.target)
            .collect()
    }

    fn due_numbers(&self) -> Vec<u64> {
        let number = |target| match target {
            Target::Segment(info) => Some(info.number),
            Target::Init(..) | Target::Newest | Target::Older(_) => None,
        };
        self.due().into_iter().filter_map(number).collect()
    }

    fn playlist(&self) -> Option<MediaPlaylist> {
        let playlist = self.snapshot.track("hi")?.playlist.as_ref()?;
        Some(m3u8_rs::parse_media_playlist_res(&playlist.text).unwrap())
    }

    /// Returns the listed numbers. A gap is negative.
    fn listed(&self) -> Vec<i64> {
        let playlist = self.playlist().unwrap_or_default();
        let first = i64::try_from(playlist.media_sequence).unwrap();
        let entries = (first..).zip(&playlist.segments);
        entries
            .map(|(number, it)| if is_gap(it) { -number } else { number })
            .collect()
    }

    fn serves(&self, Sent(info, data): &Sent) -> bool {
        let object = self.snapshot.object("hi", &info.file_name());
        object.is_some_and(|object| object.data == data)
    }
}

fn is_gap(segment: &m3u8_rs::MediaSegment) -> bool {
    segment.unknown_tags.iter().any(|it| it.tag == "X-GAP")
}

#[test]
fn renders_maps_discontinuities_gaps_and_the_end() {
    let mut relay = Relay::live();
    let fragment = custom(1, 1, |info| {
        (info.discontinuity, info.discontinuity_sequence) = (true, 1);
        (info.container, info.duration_ms) = (crate::segment::Container::Fmp4, 2_040);
        info.init = Some(Init::of(b"init"));
    });
    relay.receive(&fragment);
    assert_eq!(relay.listed(), [0], "the initialization segment is missing");
    relay.wait(700);
    assert!(matches!(relay.due()[..], [Target::Init(..)]));
    relay.window.handle_init(Bytes::from_static(b"forged"));
    relay.window.handle_init(Bytes::from_static(b"init"));
    let gap = sign(SegmentInfo {
        is_gap: true,
        discontinuity_sequence: 1,
        wall_ms: 1_800_000_004_040,
        ..info(2, &[])
    });
    relay.list(&[Sent(gap, Bytes::new())]);
    relay.announce(0, 3, true);
    let (first, init) = (segment(0).0.file_name(), Init::of(b"init").file_name());
    let expected = format!(
        "#EXTM3U\n#EXT-X-VERSION:6\n#EXT-X-TARGETDURATION:2\n\
         #EXT-X-SERVER-CONTROL:CAN-BLOCK-RELOAD=YES,HOLD-BACK=6.0\n\
         #EXT-X-MEDIA-SEQUENCE:0\n#EXT-X-DISCONTINUITY-SEQUENCE:0\n\
         #EXT-X-PROGRAM-DATE-TIME:2027-01-15T08:00:00.000Z\n#EXTINF:2.000,\nhi/{first}\n\
         #EXT-X-DISCONTINUITY\n#EXT-X-MAP:URI=\"hi/{init}\"\n\
         #EXT-X-PROGRAM-DATE-TIME:2027-01-15T08:00:02.000Z\n#EXTINF:2.040,\nhi/{}\n\
         #EXT-X-GAP\n#EXTINF:2.000,\nhi/2-af1349b9.ts\n#EXT-X-ENDLIST\n",
        fragment.0.file_name()
    );
    assert_eq!(
        relay.snapshot.tracks[0].playlist.as_ref().unwrap().text,
        expected
    );
    assert_eq!(relay.listed(), [0, 1, -2]);
    assert_eq!(relay.snapshot.object("hi", &init).unwrap().data, "init");
    assert_eq!(relay.snapshot.object("hi", "2-af1349b9.ts"), None);
}

#[test]
fn window_slides_whatever_the_wall_clock_shows() {
    let mut relay = Relay::new(10, 1 << 30).started();
    let jump = |info: &mut SegmentInfo| info.wall_ms = [0, u64::MAX][usize::from(info.number > 8)];
    let sent: Vec<_> = (1..12).map(|number| custom(number, number, jump)).collect();
    for sent in &sent {
        relay.wait(2_000);
        relay.receive(sent);
        assert_eq!(relay.due(), []);
    }
    assert_eq!(relay.listed(), [7, 8, 9, 10, 11]);
    assert!(
        relay.serves(&sent[4]),
        "players may still request segment 5"
    );
    assert!(!relay.serves(&sent[3]));
}

#[test]
fn memory_shrinks_the_window_and_counts_partial_segments() {
    let mut relay = Relay::new(300, 4 * LENGTH as u64).started();
    (1..4).for_each(|number| relay.receive(&segment(number)));
    assert!(!relay.window.is_cramped());
    relay.frames(&segment(4).chunks()[..1]);
    assert_eq!(relay.listed(), [1, 2, 3]);
    assert_eq!(relay.snapshot.counts.bytes, 4 * LENGTH as u64);
    assert!(relay.window.is_cramped() && !relay.serves(&segment(0)));
}

#[test]
fn segment_leaves_the_playlist_before_it_leaves_memory() {
    let mut relay = Relay::new(300, 6 * LENGTH as u64).started();
    (1..8).for_each(|number| relay.receive(&segment(number)));
    assert_eq!(relay.listed(), [3, 4, 5, 6, 7]);
    assert!(relay.serves(&segment(2)) && !relay.serves(&segment(1)));
}

#[test]
fn stream_continues_with_less_memory_than_a_segment() {
    let mut relay = Relay::new(300, 1).started();
    (1..6).for_each(|number| relay.receive(&segment(number)));
    assert_eq!(relay.listed(), [4, 5]);
}

#[test]
fn only_an_obeying_source_extends_the_teams_end() {
    let mut relay = Relay::live();
    for (next, ended) in [(1, true), (2, true), (3, false), (4, true)] {
        let mut new = Announcement::clone(&announcement(0, next, ended));
        new.serial += FINAL_SERIAL;
        let details = Arc::make_mut(new.details.insert(Arc::default()));
        details.programme.must_end = next < 4;
        let new = testing::signer().announcement(new).unwrap();
        relay.window.announce(&new, Via::Frames, relay.now);
    }
    (1..3).for_each(|number| relay.receive(&segment(number)));
    assert!(relay.playlist().unwrap().end_list && relay.listed() == [0, 1]);
}

#[test]
fn later_segment_revokes_the_end() {
    let mut relay = Relay::live();
    relay.announce(0, 2, true);
    assert!(!relay.playlist().unwrap().end_list, "segment 1 is missing");
    relay.receive(&segment(1));
    assert!(relay.playlist().unwrap().end_list);
    relay.announce(0, 1, false);
    assert!(relay.playlist().unwrap().end_list, "a replay has no effect");
    relay.receive(&segment(2));
    assert!(!relay.snapshot.ended && !relay.playlist().unwrap().end_list);
}
