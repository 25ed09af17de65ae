//! Numbers and times across lost segments, restarts and takeovers.

use bytes::Bytes;

use super::*;
use crate::{
    encoder::{PlaylistState, TrackSpec},
    frame::Listing,
    segment::{
        Container, Digest, TrackKind,
        testing::{announcement, sign, source},
    },
    window::{self, Via, Window},
};

const NOON_MS: u64 = 1_800_000_000_000;
const SECOND: Duration = Duration::from_secs(1);

/// A source whose encoder writes segments of 1 s. Longer track names have larger segments.
struct Team {
    sequencer: Sequencer,
    now: Instant,
    /// Distinguishes the content of encoders.
    encoder: &'static str,
    run: u32,
    sent: Vec<SegmentInfo>,
}

impl Team {
    fn new(encoder: &'static str, tracks: &[&str], unix_ms: u64) -> Self {
        let now = Instant::now();
        let mut sequencer = Sequencer::new(Clock { unix_ms, at: now });
        let spec = |name: &&str| TrackSpec {
            name: (*name).to_owned(),
            kind: if *name == "audio" {
                TrackKind::Rendition
            } else {
                TrackKind::Variant
            },
            attributes: String::new(),
        };
        sequencer.handle(Update::Tracks(tracks.iter().map(spec).collect(), vec![]));
        for name in tracks {
            let progress = PlaylistState {
                target_s: 1,
                has_ended: false,
            };
            sequencer.handle(Update::Listed((*name).to_owned(), progress));
        }
        Self {
            sequencer,
            now,
            encoder,
            run: 0,
            sent: Vec::new(),
        }
    }

    /// Writes one segment of each of `tracks` per second.
    fn write(&mut self, tracks: &[&str], sequences: impl IntoIterator<Item = u64>) {
        for sequence in sequences {
            self.now += SECOND;
            for track in tracks {
                self.add(track, sequence);
            }
        }
    }

    fn add(&mut self, track: &str, sequence: u64) {
        let data = Bytes::from(format!("{} {} {track} {sequence}", self.encoder, self.run));
        let chunk = Chunk {
            run: self.run,
            sequence,
            duration_ms: 1_000,
            is_discontinuous: false,
            is_independent: false,
            date_ms: None,
            ranges: Vec::new(),
            container: Container::Ts,
            digest: Digest::of(&data),
            data,
            init: None,
            end: self.now,
            arrived: self.now,
        };
        self.sequencer
            .handle(Update::Chunk(track.to_owned(), chunk));
    }

    /// Sends what is ready, as `lo:7=3` for the encoder's 3, `lo:7|3` after a break, `lo:7-` a gap.
    fn send(&mut self) -> String {
        let mut words = Vec::new();
        while let batch @ [_, ..] = &self.sequencer.next(&source(1))[..] {
            for Outgoing { info, data, .. } in batch {
                let sequence = str::from_utf8(data).unwrap().rsplit(' ').next().unwrap();
                let mark =
                    [['=', '|'][usize::from(info.discontinuity)], '-'][usize::from(info.is_gap)];
                words.push(format!(
                    "{}:{}{mark}{sequence}",
                    info.track.name, info.number
                ));
                self.sent.push(info.clone());
            }
        }
        words.join(" ")
    }

    fn tails(&self) -> Tails {
        self.sent
            .iter()
            .map(|info| (info.track.name.clone(), Tail::after(info)))
            .collect()
    }

    /// A source that has sent the encoder's 10 and 11 as 0 and 1.
    fn on_the_air(tracks: &[&str]) -> Self {
        let mut team = Self::new("a", tracks, NOON_MS);
        team.write(tracks, 10..12);
        team.send();
        team
    }
}

const BOTH: &[&str] = &["high", "lo"];

#[test]
fn starts_with_recent_segments_and_small_ones_first() {
    let mut team = Team::new("a", BOTH, NOON_MS);
    team.write(BOTH, 10..30);
    assert!(
        team.send()
            .starts_with("lo:0=18 high:0=18 lo:1=19 high:1=19")
    );
    assert_eq!(team.sent[23].wall_ms, NOON_MS + 19_000);
}

#[test]
fn late_quality_holds_up_nothing_and_keeps_its_numbers() {
    let mut team = Team::on_the_air(BOTH);
    team.write(&["lo"], 12..14);
    assert_eq!(team.send(), "lo:2=12 lo:3=13");
    team.add("high", 13);
    assert_eq!(team.send(), "high:2- high:3=13");
    team.write(&["lo"], 14..24);
    team.send();
    team.add("high", 23);
    assert!(team.send().ends_with("high:11- high:12- high:13=23"));
}

#[test]
fn qualities_with_their_own_numbering_align_by_time() {
    let mut team = Team::new("a", BOTH, NOON_MS);
    for sequence in 0..2 {
        team.write(&["lo"], [sequence]);
        team.add("high", 500 + sequence);
    }
    assert_eq!(team.send(), "lo:0=0 high:0=500 lo:1=1 high:1=501");
}

#[test]
fn restarted_encoder_continues_aligned_after_a_discontinuity() {
    let mut team = Team::on_the_air(BOTH);
    team.write(&["lo"], [12]);
    team.send();
    (team.run, team.now) = (1, team.now + 30 * SECOND);
    team.write(&["high"], [0]);
    assert_eq!(team.send(), "high:2- high:3|0");
    team.add("lo", 0);
    assert_eq!(team.send(), "lo:3|0");
    for info in &team.sent[team.sent.len() - 2..] {
        assert_eq!(info.discontinuity_sequence, 1);
        assert_eq!(info.wall_ms, NOON_MS + 33_000);
    }
}

#[test]
fn track_that_missed_a_restart_regains_the_discontinuity_sequence() {
    let mut team = Team::on_the_air(&["lo", "audio"]);
    for (run, track) in [(1, "lo"), (2, "lo"), (2, "audio")] {
        team.run = run;
        team.write(&[track], [0]);
        team.send();
    }
    assert_eq!(team.tails()["lo"].discontinuity_sequence, 2);
    assert_eq!(team.tails()["audio"].discontinuity_sequence, 2);
}

#[test]
fn jump_of_the_numbering_is_a_break() {
    let mut team = Team::on_the_air(BOTH);
    team.write(BOTH, [u64::MAX - 1]);
    assert_eq!(team.send(), format!("lo:2|{0} high:2|{0}", u64::MAX - 1));
}

#[test]
fn standby_continues_after_the_same_digest_despite_its_clock() {
    let mut source = Team::on_the_air(BOTH);
    source.write(&["lo"], [12]);
    source.send();
    let mut standby = Team::new("a", BOTH, NOON_MS + 3_600_000);
    standby.write(BOTH, 8..14);
    standby
        .sequencer
        .resume(source.tails(), standby.now - SECOND, false);
    assert_eq!(standby.send(), "high:2=12 lo:3=13 high:3=13");
    assert_eq!(standby.sent[2].wall_ms, NOON_MS + 3_000);
}

#[test]
fn standby_with_another_encoder_starts_at_its_newest_segment() {
    let source = Team::on_the_air(BOTH);
    let mut standby = Team::new("b", BOTH, 5);
    standby.write(BOTH, 40..45);
    standby
        .sequencer
        .resume(source.tails(), standby.now - SECOND, true);
    assert_eq!(standby.send(), "lo:2|44 high:2|44");
    assert_eq!(standby.sent[1].wall_ms, NOON_MS + 2_000);
}

#[test]
fn audio_with_more_segments_keeps_its_own_count() {
    let mut team = Team::on_the_air(&["lo", "audio"]);
    team.write(&["audio"], 12..30);
    team.send();
    team.run = 1;
    team.write(&["lo", "audio"], [0]);
    assert_eq!(team.send(), "lo:2|0 audio:20|0");
}

#[test]
fn supply_needs_a_segment_that_the_stream_lacks() {
    let tails = Team::on_the_air(BOTH).tails();
    for encoder in ["a", "b"] {
        let mut standby = Team::new(encoder, BOTH, NOON_MS);
        standby.write(BOTH, 10..12);
        let seen = standby.now;
        let supply = |team: &Team| team.sequencer.supply(team.now, &tails, seen, false);
        standby.now += 30 * SECOND;
        assert_eq!(supply(&standby), Supply::Starting);
        standby.write(BOTH, [12]);
        assert_eq!(
            supply(&standby),
            Supply::Segment(standby.now + tolerance(SECOND))
        );
    }
}

#[test]
fn times_that_are_ahead_return_to_the_clock() {
    let mut team = Team::on_the_air(&["lo"]);
    team.now -= SECOND / 2;
    team.write(&["lo"], 12..20);
    team.send();
    assert!(team.sent.is_sorted_by(|a, b| a.wall_ms + 800 < b.wall_ms));
    assert_eq!(team.tails()["lo"].end_ms, NOON_MS + 9_500);
}

#[test]
fn successor_restores_missing_segments_since_the_last_break() {
    for (breaks, restored) in [(0, &[4, 2, 1][..]), (1, &[4])] {
        let mut team = Team::new("a", &["hi"], NOON_MS);
        team.write(&["hi"], 10..16);
        team.send();
        let config = window::Config {
            duration: 60 * SECOND,
            memory: u64::MAX,
            is_recording: false,
        };
        let mut window = Window::new(config, team.now);
        let listing = Listing::announcing(announcement(1, 6, false));
        window.handle_listing(&listing, Via::Frames, team.now);
        for info in &mut team.sent {
            info.discontinuity_sequence = breaks;
        }
        for held in [3, 5].map(|it| sign(team.sent[it].clone())) {
            window.handle_segment(&held, Bytes::new(), Via::Own, team.now);
        }
        let snapshot = window.advance(team.now).unwrap();
        let copies = team.sequencer.missing(&snapshot, &source(1));
        let originals = restored.iter().map(|&it| &team.sent[it]);
        assert!(copies.iter().map(|it| &it.info).eq(originals), "{copies:?}");
    }
}
