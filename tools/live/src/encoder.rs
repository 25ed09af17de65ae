//! Reads the tracks and segments of an HLS encoder, from files or over HTTP.
//!
//! Each track has a task of its own, so a late quality does not hold up the others. The encoder may
//! start late, pause, and restart. The playlists' dates only serve to place date ranges.

mod content;
mod cookies;
mod dates;
mod follow;
mod layout;
mod location;
mod manifest;
mod names;
mod poll;
mod reader;
#[cfg(test)]
mod tests;
mod update;
mod variables;

use std::{collections::BTreeMap, time::Duration};

use tokio::{
    sync::{mpsc, watch},
    task::{AbortHandle, JoinSet},
    time::sleep,
};

pub(crate) use self::{
    dates::Timeline,
    location::Location,
    update::{Chunk, PlaylistState, TrackSpec, Update},
};
use self::{
    layout::Lineup,
    poll::{Feed, Poller, refusal},
    reader::TrackReader,
    update::Updates,
};
use crate::{failure::Failure, segment::Declaration};

/// Interval between two checks for changed tracks.
const TRACKS_INTERVAL: Duration = Duration::from_millis(500);

/// Consecutive checks that a track must be absent from. The playlist may be half written.
const ABSENCES_MIN: u32 = 10;

/// Reads the encoder whose playlist is at `from`. Returns only if its output can never work.
pub(crate) async fn read(from: Location, updates: mpsc::Sender<Update>) -> Failure {
    let mut encoder = Encoder {
        template: Poller::new(&from),
        layout: Vec::new(),
        updates: Updates(updates),
        tracks: Vec::new(),
        readers: BTreeMap::new(),
        tasks: JoinSet::new(),
    };
    let mut poller = encoder.template.clone();
    let mut absences = 0;
    let mut previous = Lineup::default();
    // Consecutive reads with other URLs. A single one is only a new token.
    let mut moves = 0_u32;
    let mut is_confirming = false;
    loop {
        let has_sessions = moves >= 2 && absences == 0 && !is_confirming;
        let next = async {
            // A new session burdens the server, and may void the one in use.
            let renewals = has_sessions.then(|| poller.renewals.subscribe());
            if !encoder.tracks.is_empty() {
                sleep(TRACKS_INTERVAL).await;
            }
            if let Some(mut renewals) = renewals {
                _ = renewals.changed().await;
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
        let mut lineup = match Lineup::of(&manifest, &from, &base, &encoder.tracks) {
            Ok(lineup) => lineup,
            Err(cause) if encoder.tracks.is_empty() => return refusal(&from, &cause),
            Err(cause) => {
                poller.complain(&cause);
                continue;
            }
        };
        let earlier = std::mem::replace(&mut previous, lineup.clone());
        let has_moved = lineup.feeds().ne(earlier.feeds());
        moves = if has_moved { moves.min(1) + 1 } else { 0 };
        let is_new = |name: &String| !encoder.readers.contains_key(name);
        let has_new = lineup.tracks.iter().any(|it| is_new(&it.0.name));
        if matches!(base, Location::Http(_)) {
            // Only a second read shows whether a new name contains a session.
            is_confirming = has_new && !is_confirming;
            if is_confirming {
                continue;
            }
            lineup.number_tracks(|name| is_new(name) && !earlier.lists(name));
        }
        let is_complete = encoder.readers.keys().all(|name| lineup.lists(name));
        absences = if is_complete { 0 } else { absences + 1 };
        if is_complete || absences >= if has_new { 2 } else { ABSENCES_MIN } {
            encoder.set_tracks(lineup).await;
            encoder.template.has_worked = true;
        }
    }
}

#[derive(Debug)]
struct Encoder {
    /// All pollers are copies of it, and share its connections, cookies and schedule.
    template: Poller,
    updates: Updates,
    tracks: Vec<TrackSpec>,
    layout: Vec<Declaration>,
    /// The newest location of each track's playlist, and its task.
    readers: BTreeMap<String, (watch::Sender<Feed>, AbortHandle)>,
    tasks: JoinSet<Failure>,
}

impl Encoder {
    /// Starts and stops readers, so that each of `tracks` has one.
    async fn set_tracks(&mut self, Lineup { tracks, layout }: Lineup) {
        let specs: Vec<TrackSpec> = tracks.iter().map(|it| it.0.clone()).collect();
        self.readers.retain(|name, (_, task)| {
            let is_kept = specs.iter().any(|it| it.name == *name);
            if !is_kept {
                task.abort();
            }
            is_kept
        });
        if specs != self.tracks || layout != self.layout {
            self.tracks.clone_from(&specs);
            self.layout.clone_from(&layout);
            self.updates.send(Update::Tracks(specs, layout)).await;
        }
        for (TrackSpec { name, .. }, feed) in tracks {
            if let Some((offered, _)) = self.readers.get(&name) {
                offered.send_replace(feed);
                continue;
            }
            let offered = watch::Sender::new(feed);
            let mut poller = self.template.clone();
            poller.offered = offered.subscribe();
            poller.offered.mark_changed();
            let reader = TrackReader::new(name.clone(), poller, self.updates.clone());
            self.readers
                .insert(name, (offered, self.tasks.spawn(reader.run())));
        }
    }
}

/// Whether `bytes` are a valid playlist: the fuzz target of the parser.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn is_playlist(bytes: &[u8]) -> bool {
    let parse = |is_settled| manifest::parse(bytes, is_settled, variables::Definitions::default());
    parse(false).is_ok() | parse(true).is_ok()
}
