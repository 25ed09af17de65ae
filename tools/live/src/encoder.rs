//! Reads the tracks and segments of an HLS encoder, from files or over HTTP.
//!
//! Each track has a task of its own, so a late quality does not hold up the others. The encoder may
//! start late, pause, and restart. The wall clock and the playlists' dates play no part.

mod content;
mod follow;
mod location;
mod manifest;
mod names;
mod poll;
mod reader;
#[cfg(test)]
mod tests;
mod update;

use std::{collections::BTreeMap, time::Duration};

use tokio::{
    sync::mpsc,
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep},
};

use self::{
    location::Loader,
    manifest::{Manifest, Reference},
    names::track_names,
    poll::{Poller, refusal},
    reader::TrackReader,
    update::Updates,
};
pub(crate) use self::{
    location::Location,
    update::{Chunk, PlaylistState, TrackSpec, Update},
};
use crate::{failure::Failure, segment::TrackKind};

/// Interval between two reads of a media playlist. It adds to the viewers' delay.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between two checks for changed tracks.
const TRACKS_INTERVAL: Duration = Duration::from_millis(500);

/// Consecutive checks that a track must be absent from. The playlist may be half written.
const ABSENCES_MIN: u32 = 10;

/// Reads the encoder whose playlist is at `from`. Returns only if its output can never work.
pub(crate) async fn read(from: Location, updates: mpsc::Sender<Update>) -> Failure {
    let mut encoder = Encoder {
        loader: Loader::new(),
        epoch: Instant::now(),
        updates: Updates(updates),
        tracks: Vec::new(),
        readers: BTreeMap::new(),
        tasks: JoinSet::new(),
    };
    let mut poller = encoder.poller(from.clone());
    let mut absences = 0;
    loop {
        let next = async {
            if !encoder.tracks.is_empty() {
                sleep(TRACKS_INTERVAL).await;
            }
            poller.next().await
        };
        let (manifest, base) = tokio::select! {
            result = next => match result {
                Ok(playlist) => playlist,
                Err(failure) => return failure,
            },
            Some(Ok(failure)) = encoder.tasks.join_next() => return failure,
        };
        let tracks = match tracks_of(&manifest, &from, &base) {
            Ok(tracks) => tracks,
            Err(failure) if encoder.tracks.is_empty() => return failure,
            Err(failure) => {
                poller.complain(&failure.message);
                continue;
            }
        };
        let is_listed = |name: &String| tracks.iter().any(|(spec, _)| spec.name == *name);
        let is_complete = encoder.readers.keys().all(is_listed);
        let has_new = tracks
            .iter()
            .any(|it| !encoder.readers.contains_key(&it.0.name));
        absences = if is_complete { 0 } else { absences + 1 };
        if is_complete || absences >= if has_new { 2 } else { ABSENCES_MIN } {
            encoder.set_tracks(tracks).await;
        }
    }
}

#[derive(Debug)]
struct Encoder {
    loader: Loader,
    epoch: Instant,
    updates: Updates,
    tracks: Vec<TrackSpec>,
    /// The path of each track's playlist, and its task.
    readers: BTreeMap<String, (String, AbortHandle)>,
    tasks: JoinSet<Failure>,
}

impl Encoder {
    /// Starts and stops readers, so that each of `tracks` has one.
    async fn set_tracks(&mut self, tracks: Vec<(TrackSpec, Location)>) {
        let mut stopped = false;
        self.readers.retain(|name, (path, task)| {
            let is_kept = tracks
                .iter()
                .any(|it| it.0.name == *name && it.1.path() == *path);
            if !is_kept {
                task.abort();
                stopped = true;
            }
            is_kept
        });
        // A track whose playlist has moved starts anew, under the same name.
        if stopped {
            self.tracks.retain(|it| self.readers.contains_key(&it.name));
            self.updates.send(Update::Tracks(self.tracks.clone())).await;
        }
        let specs: Vec<TrackSpec> = tracks.iter().map(|it| it.0.clone()).collect();
        if specs != self.tracks {
            self.tracks.clone_from(&specs);
            self.updates.send(Update::Tracks(specs)).await;
        }
        for (TrackSpec { name, .. }, location) in tracks {
            if !self.readers.contains_key(&name) {
                let (path, poller) = (location.path(), self.poller(location));
                let (loader, updates) = (self.loader.clone(), self.updates.clone());
                let reader = TrackReader::new(name.clone(), poller, loader, updates);
                self.readers
                    .insert(name, (path, self.tasks.spawn(reader.run())));
            }
        }
    }

    fn poller(&self, location: Location) -> Poller {
        Poller::new(location, self.loader.clone(), self.epoch, POLL_INTERVAL)
    }
}

/// The tracks of the playlist at `from`, with their media playlists.
fn tracks_of(
    manifest: &Manifest,
    from: &Location,
    base: &Location,
) -> Result<Vec<(TrackSpec, Location)>, Failure> {
    let Manifest::Multivariant(references) = manifest else {
        // The directory may differ at the standby's encoder, so it is no part of the name.
        let path = from.path();
        let spec = TrackSpec {
            name: track_names(&[path.rsplit('/').next().unwrap_or_default()]).remove(0),
            kind: TrackKind::Variant,
            attributes: String::new(),
        };
        return Ok(vec![(spec, from.clone())]);
    };
    let uris: Vec<&str> = references.iter().map(|it| it.uri.as_str()).collect();
    let track = |(reference, name): (&Reference, String)| {
        let unsupported = || refusal(from, &format!("{:?} is not an HTTP URL", reference.uri));
        let spec = TrackSpec {
            name,
            kind: reference.kind,
            attributes: reference.attributes.clone(),
        };
        Ok((spec, base.join(&reference.uri).ok_or_else(unsupported)?))
    };
    references
        .iter()
        .zip(track_names(&uris))
        .map(track)
        .collect()
}

/// Whether `bytes` are a valid playlist: the fuzz target of the parser.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn is_playlist(bytes: &[u8]) -> bool {
    manifest::parse(bytes, false).is_ok() | manifest::parse(bytes, true).is_ok()
}
