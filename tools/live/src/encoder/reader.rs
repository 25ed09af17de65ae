//! Reads the segments of one track as the encoder lists them.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::{
    content::{container, is_cut},
    dates::{DateRange, select},
    follow::{FollowStep, Follower, duration},
    location::{IDLE_TIMEOUT, Location, ReadError},
    manifest::{ListedSegment, Manifest, MediaPlaylist, Resource},
    poll::{Poller, refusal},
    update::{Chunk, PlaylistState, Update, Updates},
};
use crate::{
    failure::Failure,
    segment::{Digest, INIT_BYTES_MAX, SEGMENT_BYTES_MAX},
};

/// Shortest wait for a listed segment that is missing or cut short. Longer segments get their own
/// duration, which players can still bridge.
const PATIENCE_MIN: Duration = Duration::from_secs(1);

/// A file that keeps its size for this time counts as written.
const SETTLE_TIME: Duration = Duration::from_millis(20);

/// The task that reads one media playlist.
#[derive(Debug)]
pub(super) struct TrackReader {
    name: String,
    poller: Poller,
    updates: Updates,
    follower: Follower,
    /// The run and number of the segment that is due, and when it was first attempted.
    attempt: Option<((u32, u64), Instant)>,
    /// Duration of the last attempt.
    attempt_time: Duration,
    /// A skipped segment had a discontinuity, which passes to the next one.
    owes_discontinuity: bool,
    /// Whether the playlist was ever seen without its end.
    was_live: bool,
    /// The track has delivered a segment, or was added to a running event.
    is_under_way: bool,
    progress: Option<PlaylistState>,
    /// The lowest target duration of this run. Some encoders raise it permanently after one long
    /// segment, whereas relays do so only while they list it.
    target_s: Option<u32>,
    sent_ranges: BTreeSet<DateRange>,
}

impl TrackReader {
    pub(super) fn new(name: String, poller: Poller, updates: Updates) -> Self {
        Self {
            name,
            is_under_way: poller.has_worked,
            poller,
            updates,
            follower: Follower::default(),
            attempt: None,
            attempt_time: Duration::ZERO,
            owes_discontinuity: false,
            was_live: false,
            progress: None,
            target_s: None,
            sent_ranges: BTreeSet::new(),
        }
    }

    /// Returns only if the track can never work.
    pub(super) async fn run(mut self) -> Failure {
        loop {
            let (manifest, base) = match self.poller.next().await {
                Ok(polled) => polled,
                Err(failure) => return failure,
            };
            let Manifest::Media(playlist) = &*manifest else {
                self.poller
                    .complain("it lists playlists instead of segments");
                continue;
            };
            if !self.was_live && playlist.has_ended {
                self.poller
                    .complain("it is left from an encoder that has ended (EXT-X-ENDLIST)");
                continue;
            }
            self.was_live = true;
            if let Err(failure) = self.catch_up(playlist, &base).await {
                return failure;
            }
        }
    }

    /// Reads the new segments of a playlist, up to the first one that needs more time.
    async fn catch_up(&mut self, playlist: &MediaPlaylist, base: &Location) -> Result<(), Failure> {
        let corrected = self
            .follower
            .renumbered(&playlist.entries)
            .map(|entries| MediaPlaylist {
                entries,
                ..playlist.clone()
            });
        let playlist = corrected.as_ref().unwrap_or(playlist);

        let (entries, run) = (&playlist.entries, self.follower.run());
        let listed_at = Instant::now();
        let mut is_complete = true;
        while is_complete && let Some(step) = self.follower.step(listed_at, entries) {
            match step {
                FollowStep::Compare(at) => {
                    let data = self.read(base, &entries[at].media, SEGMENT_BYTES_MAX).await;
                    self.follower
                        .compare(listed_at, &entries[at], data.ok().as_deref());
                }
                FollowStep::Read(at) => {
                    is_complete = self.attempt(playlist, at, base, listed_at).await?;
                }
            }
        }
        if self.follower.run() != run {
            tracing::warn!(track = self.name, "the encoder restarted its numbering");
            self.target_s = None;
        }
        if !entries.is_empty() {
            self.target_s = Some(playlist.target_s.min(self.target_s.unwrap_or(u32::MAX)));
        }
        let progress = PlaylistState {
            target_s: self.target_s.unwrap_or(playlist.target_s),
            has_ended: playlist.has_ended && is_complete,
        };
        if self.progress.replace(progress) != Some(progress) {
            self.updates
                .send(Update::Listed(self.name.clone(), progress))
                .await;
        }
        Ok(())
    }

    /// Delivers or skips the segment at index `at`. Returns false if it needs more time.
    async fn attempt(
        &mut self,
        playlist: &MediaPlaylist,
        at: usize,
        base: &Location,
        listed_at: Instant,
    ) -> Result<bool, Failure> {
        let (entry, later) = (&playlist.entries[at], &playlist.entries[at + 1..]);
        let key = (self.follower.run(), entry.sequence);
        let since = self
            .attempt
            .filter(|it| it.0 == key)
            .map_or(listed_at, |it| it.1);
        let is_repeated = self
            .attempt
            .replace((key, since))
            .is_some_and(|it| it.0 == key);
        let has_successor = !later.is_empty() || playlist.has_ended;
        // A later segment has taken as long to encode as this one would be awaited.
        let is_late = later.len() > 1 || since.elapsed() >= duration(entry).max(PATIENCE_MIN);
        let has_hung = is_repeated && self.attempt_time >= IDLE_TIMEOUT;
        let started = Instant::now();
        // While a second request hangs, good segments would leave the playlist.
        let read = if has_hung && is_late && has_successor {
            Err(ReadError::Unavailable("the request timed out".to_owned()))
        } else {
            self.read_segment(base, entry, is_late).await
        };
        self.attempt_time = started.elapsed();
        let error = match read {
            Ok((data, init)) => {
                let age = later.iter().map(duration).sum();
                self.deliver(
                    playlist,
                    entry,
                    data,
                    init,
                    since.checked_sub(age).unwrap_or(since),
                )
                .await;
                return Ok(true);
            }
            Err(error) => error,
        };
        let segment = base.join(&entry.media.uri).unwrap_or_else(|| base.clone());
        let is_too_large = matches!(error, ReadError::TooLarge(_));
        if is_too_large && !self.is_under_way {
            let help = "shorter segments, as with ffmpeg's -hls_time 2 and a key frame every 2 s";
            return Err(refusal(&segment, &error).help(help));
        }
        // The segment's token may have expired, so it gets a second attempt with a new playlist.
        if !(is_too_large || entry.is_gap || (is_late && has_successor && is_repeated)) {
            self.poller.renew();
            if is_late {
                self.poller
                    .complain(&format!("its segment {segment} is missing: {error}"));
            }
            return Ok(false);
        }
        // MediaMTX pads its first playlist with gaps.
        if self.is_under_way || !entry.is_gap {
            tracing::warn!(%segment, %error, "skipped a missing segment of the encoder");
        }
        // The track's viewers must not wait until its segments resume.
        if entry.is_gap && self.is_under_way && later.is_empty() {
            let empty = Bytes::new();
            self.deliver(playlist, entry, empty, None, since).await;
            return Ok(true);
        }
        self.owes_discontinuity |= entry.is_discontinuous;
        self.follower.skip(entry);
        Ok(true)
    }

    async fn deliver(
        &mut self,
        playlist: &MediaPlaylist,
        entry: &ListedSegment,
        data: Bytes,
        init: Option<Bytes>,
        end: Instant,
    ) {
        let (digest, now) = (Digest::of(&data), Instant::now());
        self.follower.take(now, entry, digest, data.len());
        self.is_under_way = true;
        self.poller.recover();
        // The newest segment also carries the ranges that are still to come.
        let dated = entry
            .date_ms
            .filter(|_| playlist.entries.last() != Some(entry));
        let end_ms = dated.map_or(u64::MAX, |it| it + u64::from(entry.duration_ms));
        let span = entry.date_ms.unwrap_or(0)..end_ms;
        let chunk = Chunk {
            run: self.follower.run(),
            sequence: entry.sequence,
            duration_ms: entry.duration_ms,
            is_discontinuous: std::mem::take(&mut self.owes_discontinuity) | entry.is_discontinuous,
            is_independent: playlist.is_independent,
            date_ms: entry.date_ms,
            ranges: select(&playlist.ranges, span, &mut self.sent_ranges),
            container: container(&entry.media.uri, &data),
            data,
            init,
            digest,
            end,
            arrived: now,
        };
        self.updates
            .send(Update::Chunk(self.name.clone(), chunk))
            .await;
    }

    /// Reads a segment and its initialization segment. The latter is read each time, because an
    /// encoder may replace it under the same name.
    async fn read_segment(
        &self,
        base: &Location,
        entry: &ListedSegment,
        accepts_cut: bool,
    ) -> Result<(Bytes, Option<Bytes>), ReadError> {
        let unavailable = |cause: &str| Err(ReadError::Unavailable(cause.to_owned()));
        if entry.is_gap {
            return unavailable("the encoder marked it as a gap");
        }
        let data = self.read(base, &entry.media, SEGMENT_BYTES_MAX).await?;
        let init = match &entry.map {
            Some(map) => Some(self.read(base, map, INIT_BYTES_MAX).await?),
            None => None,
        };
        if is_cut(&data) || init.as_deref().is_some_and(is_cut) {
            if !accepts_cut {
                return unavailable("it is incomplete");
            }
            tracing::warn!(
                track = self.name,
                entry.sequence,
                "the encoder's segment is cut short"
            );
        }
        Ok((data, init))
    }

    /// Reads a resource that is neither empty nor growing.
    async fn read(
        &self,
        base: &Location,
        resource: &Resource,
        bytes_max: u32,
    ) -> Result<Bytes, ReadError> {
        let unavailable = |cause: &str| ReadError::Unavailable(cause.to_owned());
        let location = base.join(&resource.uri);
        let location = location.ok_or_else(|| unavailable("its URI is not supported"))?;
        let loader = &self.poller.loader;
        let read = loader.read(&location, resource.range, bytes_max as usize);
        let data = read.await?.data;
        if data.is_empty() {
            return Err(unavailable("it is empty"));
        }
        if let (Location::File(path), None) = (&location, resource.range) {
            sleep(SETTLE_TIME).await;
            let metadata = tokio::fs::metadata(path).await;
            if metadata.is_ok_and(|it| it.len() != data.len() as u64) {
                return Err(unavailable("it is still being written"));
            }
        }
        Ok(data)
    }
}
