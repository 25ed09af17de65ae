//! Playlists of encoders that pause, lag and restart.

use std::ops::Range;

use super::*;
use crate::encoder::manifest::{ByteRange, Resource};

/// Follows an encoder with segments of 2 s.
struct Trial {
    follower: Follower,
    now: Instant,
    prefix: &'static str,
    content: &'static str,
    /// Whether the segments are ranges of one file, and each playlist starts at number 0.
    is_single_file: bool,
}

impl Trial {
    /// Starts with a playlist that has been taken.
    fn after(numbers: Range<u64>) -> Self {
        let mut trial = Self {
            follower: Follower::default(),
            now: Instant::now(),
            prefix: "a",
            content: "a",
            is_single_file: false,
        };
        trial.list(0, numbers);
        trial
    }

    /// Shows a playlist after `ms`, and returns the run and number of each segment taken.
    fn list(&mut self, ms: u64, numbers: Range<u64>) -> Vec<(u32, u64)> {
        self.now += Duration::from_millis(ms);
        let entry = |sequence| ListedSegment {
            sequence,
            media: Resource {
                uri: format!("{}{sequence}.ts?token={ms}", self.prefix),
                range: None,
            },
            duration_ms: 2_000,
            ..ListedSegment::default()
        };
        let mut entries: Vec<ListedSegment> = numbers.map(entry).collect();
        for (number, entry) in (0..).zip(&mut entries).filter(|_| self.is_single_file) {
            entry.media = Resource {
                uri: "all.ts".to_owned(),
                range: Some(ByteRange {
                    offset: 100 * entry.sequence,
                    length: 100,
                }),
            };
            entry.sequence = number;
        }
        let entries = self.follower.renumbered(&entries).unwrap_or(entries);
        let data = self.content.as_bytes();
        let mut taken = Vec::new();
        while let Some(step) = self.follower.step(self.now, &entries) {
            match step {
                FollowStep::Compare(at) => {
                    self.follower.compare(self.now, &entries[at], Some(data));
                }
                FollowStep::Read(at) => {
                    self.follower
                        .take(self.now, &entries[at], Digest::of(data), data.len());
                    taken.push((self.follower.run(), entries[at].sequence));
                }
            }
        }
        taken
    }
}

#[test]
fn takes_each_segment_once_even_after_a_pause() {
    let mut trial = Trial::after(0..5);
    assert_eq!(trial.list(100, 0..5), []);
    assert_eq!(trial.list(2_000, 1..6), [(0, 5)]);
    trial.content = "a, and the rest of it";
    assert_eq!(trial.list(60_000, 3..8), [(0, 6), (0, 7)]);
    assert_eq!(trial.list(60_000, 40..41), [(0, 40)]);
}

#[test]
fn takes_only_the_end_of_a_long_first_playlist() {
    let mut trial = Trial::after(0..0);
    trial.follower = Follower::default();
    assert_eq!(trial.list(0, 0..1_000).len(), 12);
}

#[test]
fn half_written_or_stale_playlist_is_no_restart() {
    let mut trial = Trial::after(10..15);
    trial.list(2_000, 11..16);
    for (ms, numbers) in [
        (50, 10..15),
        (50, 11..16),
        (50, 0..0),
        (50, 11..12),
        (9_000, 11..12),
    ] {
        assert_eq!(trial.list(ms, numbers), []);
    }
    assert_eq!(trial.list(50, 12..17), [(0, 16)]);
}

#[test]
fn lower_numbers_start_a_run_but_other_paths_do_not() {
    let mut trial = Trial::after(10..15);
    assert_eq!(trial.list(500, 0..1), [(1, 0)]);
    trial.prefix = "b";
    assert_eq!(trial.list(500, 0..2), [(1, 1)]);
    (trial.prefix, trial.content) = ("c", "c");
    assert_eq!(trial.list(500, 0..3), [(2, 0), (2, 1), (2, 2)]);
}

#[test]
fn other_content_under_the_same_names_starts_a_run() {
    let mut trial = Trial::after(0..3);
    trial.content = "b";
    assert_eq!(trial.list(500, 0..1), [(1, 0)]);
    trial.content = "c";
    assert_eq!(trial.list(5_000, 0..2), [(2, 0), (2, 1)]);
}

#[test]
fn identical_restart_shows_when_the_playlist_grows() {
    let mut trial = Trial::after(0..4);
    assert_eq!(trial.list(500, 0..1), []);
    assert_eq!(trial.list(2_000, 0..2), [(1, 0), (1, 1)]);
}

#[test]
fn takes_each_range_of_a_single_file_once() {
    let mut trial = Trial::after(0..0);
    trial.is_single_file = true;
    assert_eq!(trial.list(0, 0..3).len(), 3);
    assert_eq!(trial.list(2_000, 1..4), [(0, 3)]);
    assert_eq!(trial.list(100, 1..4), []);
    assert_eq!(trial.list(4_000, 3..6), [(0, 4), (0, 5)]);
    assert_eq!(
        trial.list(2_000, 0..1),
        [(1, 0)],
        "the encoder has restarted"
    );
}
