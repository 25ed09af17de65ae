//! The files of a recording. Each one appears whole, by a rename.
//!
//! | file | content |
//! |---|---|
//! | `hi/120-3ce4c09e.ts` | a segment |
//! | `hi.m3u8` | the track's playlist; it has `EXT-X-ENDLIST` once the recording is finished |
//! | `hi.partial.m3u8` | until then, a copy with that tag, which is playable even after a crash |
//! | `index.m3u8` | the multivariant playlist, if the encoder has one |

use std::{
    collections::{BTreeMap, btree_map},
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
};

use super::journal::{Journal, has_content};
use crate::{
    playlist,
    segment::is_track_name,
    steering::multivariant,
    window::{Held, Snapshot},
};

/// A file that shows whether the recording's directory is writable.
const PROBE: &str = ".writing";

/// A failure to write the recording. The files that exist stay valid.
#[derive(Debug, thiserror::Error)]
#[error("cannot record in {}: {error}; {}", dir.display(), remedy(error))]
pub(super) struct WriteError {
    dir: PathBuf,
    error: io::Error,
}

/// A recording.
#[derive(Debug)]
pub(super) struct Archive {
    dir: PathBuf,
    /// The locked directory, once the recording is open.
    lock: Option<File>,
    tracks: BTreeMap<String, Recorded>,
    /// The written `index.m3u8`.
    index: Option<String>,
}

#[derive(Debug)]
struct Recorded {
    journal: Journal,
    /// Whether the written playlist has ended, or `None` if it is out of date.
    written: Option<bool>,
}

impl Archive {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            lock: None,
            tracks: BTreeMap::new(),
            index: None,
        }
    }

    /// Writes the new segments of `snapshot` and the playlists, which end if `ends` is set. After
    /// an error, a later call writes the rest.
    pub(super) fn update(&mut self, snapshot: &Snapshot, ends: bool) -> Result<(), WriteError> {
        let opened = self.open();
        let segments = opened.and_then(|()| self.write_segments(snapshot));
        // The playlists must list what has been written, even if a later segment failed.
        let playlists = self.write_playlists(snapshot, ends);
        let written = segments
            .and(playlists)
            .and_then(|()| self.write_index(snapshot));
        written.map_err(|error| WriteError {
            dir: self.dir.clone(),
            error,
        })
    }

    pub(super) fn segments(&self) -> u64 {
        self.tracks.values().map(|it| it.journal.len() as u64).sum()
    }

    pub(super) fn holes(&self, event: u64) -> u64 {
        self.tracks.values().map(|it| it.journal.holes(event)).sum()
    }

    /// Reads an earlier recording, and checks before the event that the directory is writable.
    fn open(&mut self) -> io::Result<()> {
        if self.lock.is_some() {
            return Ok(());
        }

        fs::create_dir_all(&self.dir)?;
        let lock = File::open(&self.dir)?;
        // A file system without locks can still hold a recording.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "another relay records there",
            ));
        }

        opus_keys::remove_unfinished(&self.dir);
        for name in fs::read_dir(&self.dir)? {
            let name = name?.file_name();
            let Some(name) = name.to_str().filter(|name| is_track_name(name)) else {
                continue;
            };

            opus_keys::remove_unfinished(&self.dir.join(name));
            if let Ok(journal) = Journal::open(&self.dir, name)
                && journal.len() > 0
            {
                let written = None;
                self.tracks
                    .insert(name.to_owned(), Recorded { journal, written });
            }
        }
        write(&self.dir, PROBE, b"\n")?;
        fs::remove_file(self.dir.join(PROBE))?;
        self.lock = Some(lock);
        Ok(())
    }

    fn write_segments(&mut self, snapshot: &Snapshot) -> io::Result<()> {
        let segments = snapshot.tracks.iter().flat_map(|view| &view.segments);
        let mut segments: Vec<_> = segments.filter(|held| !held.info.is_gap).collect();
        // If space runs out, all tracks end at about the same segment.
        segments.sort_by_key(|held| held.info.number);
        segments
            .into_iter()
            .try_for_each(|it| self.write_segment(it))
    }

    fn write_segment(&mut self, held: &Held) -> io::Result<()> {
        let (dir, info, track) = (&self.dir, &held.info, &held.info.track.name);
        let recorded = match self.tracks.entry(track.clone()) {
            btree_map::Entry::Occupied(known) => known.into_mut(),
            btree_map::Entry::Vacant(new) => new.insert(Recorded {
                journal: Journal::open(dir, track)?,
                written: None,
            }),
        };
        if recorded.journal.contains(info) {
            return Ok(());
        }
        fs::create_dir_all(dir.join(track))?;
        if let Some((init, data)) = info.init.zip(held.init.as_ref()) {
            let name = format!("{track}/{}", init.file_name());
            if !has_content(&dir.join(&name)) {
                write(dir, &name, data)?;
            }
        }
        write(dir, &format!("{track}/{}", info.file_name()), &held.data)?;
        recorded.journal.append(info)?;
        recorded.written = None;
        Ok(())
    }

    fn write_playlists(&mut self, snapshot: &Snapshot, ends: bool) -> io::Result<()> {
        let mut result = Ok(());
        for (name, recorded) in &mut self.tracks {
            // A track of an earlier run or event is finished, unless the source sends it again.
            let ends = ends || snapshot.track(name).is_none();
            if recorded.written != Some(ends) && recorded.journal.len() > 0 {
                let written = write_playlist(&self.dir, name, &recorded.journal, ends);
                recorded.written = written.is_ok().then_some(ends);
                result = result.and(written);
            }
        }
        result
    }

    fn write_index(&mut self, snapshot: &Snapshot) -> io::Result<()> {
        if snapshot
            .tracks
            .iter()
            .all(|it| it.track.attributes.is_empty())
        {
            return Ok(());
        }
        let index = multivariant("", snapshot, "", None);
        if self.index.as_ref() != Some(&index) {
            write(&self.dir, "index.m3u8", index.as_bytes())?;
            self.index = Some(index);
        }
        Ok(())
    }
}

fn write_playlist(dir: &Path, track: &str, journal: &Journal, ends: bool) -> io::Result<()> {
    let (name, partial) = (format!("{track}.m3u8"), format!("{track}.partial.m3u8"));
    let entries = journal.entries();
    let written = write(
        dir,
        &partial,
        playlist::recording(&entries, true).as_bytes(),
    );
    if ends {
        // On a full disk, the previous copy still ends the recording: a rename needs no space.
        let renamed = fs::rename(dir.join(partial), dir.join(name));
        written.and(renamed)
    } else {
        written.and_then(|()| write(dir, &name, playlist::recording(&entries, false).as_bytes()))
    }
}

fn write(dir: &Path, name: &str, data: &[u8]) -> io::Result<()> {
    opus_keys::replace_file(&dir.join(name), data, 0o666)
}

fn remedy(error: &io::Error) -> &'static str {
    let kind = error.kind();
    if kind == io::ErrorKind::StorageFull || kind == io::ErrorKind::QuotaExceeded {
        "the disk is full; free some space, and the recording resumes"
    } else if kind == io::ErrorKind::ResourceBusy {
        "give each relay its own directory"
    } else if kind == io::ErrorKind::FileTooLarge {
        "no space is left under the limit on file sizes; raise `ulimit -f` and restart the relay"
    } else {
        "make the directory of --keep writable, and the recording resumes"
    }
}
