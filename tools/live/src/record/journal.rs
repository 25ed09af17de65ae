//! The list of a track's recorded segments, from which a restarted relay continues.
//!
//! It is a file with one JSON object per line. Lines are only appended, and a line that a crash or
//! a full disk has cut is ignored.

use std::{
    collections::BTreeMap,
    fs::OpenOptions,
    io::{self, Write},
    path::{Path, PathBuf},
};

use opus_text::file;
use serde::{Deserialize, Serialize};

use crate::{playlist::Entry, segment::SegmentInfo};

/// The file's name in the track's directory.
const FILE_NAME: &str = ".journal";

/// The recorded segments of one track.
#[derive(Debug)]
pub(super) struct Journal {
    path: PathBuf,
    /// By event and number.
    lines: BTreeMap<(u64, u64), Line>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Line {
    event: u64,
    entry: Entry,
}

/// Recordings of version 0.1.0 were not synced, so a power cut may have left empty files.
pub(super) fn has_content(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|file| file.is_file() && file.len() > 0)
}

impl Journal {
    /// Reads the journal of `track` in the recording at `dir`, if there is one. Omits segments
    /// whose files are missing or empty.
    pub(super) fn open(dir: &Path, track: &str) -> io::Result<Self> {
        let path = dir.join(track).join(FILE_NAME);
        let bytes = match file::read(&path, file::TABLE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        let lines = bytes.split(|byte| *byte == b'\n');
        let lines = lines.filter_map(|line| serde_json::from_slice::<Line>(line).ok());
        let present = lines.filter(|line| has_content(&dir.join(&line.entry.uri)));
        let lines = present.map(|line| ((line.event, line.entry.number), line));
        Ok(Self {
            lines: lines.collect(),
            path,
        })
    }

    /// Adds a segment whose file has been written. It replaces another one with its number.
    pub(super) fn append(&mut self, info: &SegmentInfo) -> io::Result<()> {
        let line = Line {
            event: info.source.event,
            entry: Entry::of(info),
        };
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.path)?;
        // The line break comes first, to end a line that was cut.
        file.write_all(format!("\n{}", serde_json::to_string(&line)?).as_bytes())?;
        self.lines.insert((line.event, info.number), line);
        Ok(())
    }

    pub(super) fn contains(&self, info: &SegmentInfo) -> bool {
        let line = self.lines.get(&(info.source.event, info.number));
        line.is_some_and(|line| line.entry.uri.ends_with(&info.file_name()))
    }

    /// Returns the number of segments that are absent between the recorded ones of `event`.
    pub(super) fn holes(&self, event: u64) -> u64 {
        let numbers = self
            .lines
            .range((event, 0)..=(event, u64::MAX))
            .map(|((_, number), _)| number);
        numbers
            .clone()
            .zip(numbers.skip(1))
            .map(|(before, after)| after - before - 1)
            .sum()
    }

    pub(super) fn len(&self) -> usize {
        self.lines.len()
    }

    /// Returns the entries of the playlist. A discontinuity replaces missing segments, because
    /// ffmpeg does not know `EXT-X-GAP`.
    pub(super) fn entries(&self) -> Vec<Entry> {
        let mut previous: Option<&Line> = None;
        let entries = self.lines.values().map(|line| {
            let entry = &line.entry;
            let breaks = previous.replace(line).is_some_and(|before| {
                (before.event, before.entry.number + 1) != (line.event, entry.number)
                    || before.entry.discontinuity_sequence != entry.discontinuity_sequence
                    || entry.discontinuities > 0
            });
            Entry {
                discontinuities: breaks.into(),
                ..entry.clone()
            }
        });
        entries.collect()
    }
}
