//! The window: the recent segments of an event, their playlists, and the missing data.
//!
//! [`Window`] does no I/O, and its only time is the monotonic input `now`. The caller passes in
//! verified frames and fetched data, calls [`Window::advance`], and requests [`Window::wants`].
//!
//! - The node delivers frames in order. A segment is fetched only if the stream has *passed* it: a
//!   later frame has arrived, or the segment is from before the relay joined.
//! - While the node is down or has been *silent* for 8 s, lists and all segments are fetched.
//! - A joining relay offers a playlist when it has the whole window, or after 8 s.
//! - A playlist ends before a missing segment, and marks it as a gap after 8 s of requests.
//! - If two complete segments have the same number, the source with the lower node ID wins. A
//!   listed segment is never replaced.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;

use self::{
    assembly::Progress,
    slot::{Inits, Slot},
    sources::Sources,
    track::TrackWindow,
};
use crate::{
    frame::{self, Chunk, Listing},
    segment::{Announcement, Init, Segment, Signed, SourceInfo, TRACKS_MAX, Track},
};

mod assembly;
mod published;
mod slot;
mod snapshot;
mod sources;
#[cfg(test)]
mod tests;
mod track;
mod want;

pub(crate) use self::{
    snapshot::{Counts, Held, Snapshot, TrackView},
    want::{Target, Want},
};

/// Time without frames after which the relay stops relying on its node. A node waits for a missing
/// piece until the next one is 6 s old, and that one usually follows within 2 s.
const SILENCE: Duration = Duration::from_secs(8);

/// The size of a window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Config {
    pub duration: Duration,
    /// Maximum bytes. The newest two segments of each track stay even if they exceed it.
    pub memory: u64,
    /// Whether to keep fetching segments that are too old for the playlist.
    pub is_recording: bool,
}

/// The way by which something arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    Frames,
    /// Over HTTP from another relay.
    Relay,
    /// Over HTTP from the source.
    Source,
    /// This program is the source.
    Own,
}

/// The segments of the current event.
#[derive(Debug)]
pub(crate) struct Window {
    config: Config,
    started: Instant,
    event: Option<u64>,
    sources: Sources,
    tracks: Vec<TrackWindow>,
    inits: Inits,
    /// From when the node counts as silent. It does so until its first frame.
    silent_from: Instant,
    /// Whether this program has been the source.
    has_sent: bool,
    counts: Counts,
    /// Whether memory has limited the window's duration.
    is_cramped: bool,
    has_changed: bool,
}

impl Window {
    pub(crate) fn new(config: Config, now: Instant) -> Self {
        Self {
            config,
            started: now,
            event: None,
            sources: Sources::default(),
            tracks: Vec::new(),
            inits: Inits::new(),
            silent_from: now,
            has_sent: false,
            counts: Counts::default(),
            is_cramped: false,
            has_changed: false,
        }
    }

    pub(crate) fn handle_chunk(&mut self, chunk: &Chunk, now: Instant) {
        self.silent_from = now + SILENCE;
        self.describe(&chunk.segment, now);
        if let Some(data) = &chunk.init {
            self.handle_init(data.clone());
        }
        match self.slot(&chunk.segment).map(|slot| slot.add(chunk)) {
            Some(Progress::Complete(_)) => self.counts.segments.received += 1,
            Some(Progress::Damaged) => self.handle_rejected(),
            Some(Progress::Added | Progress::Repeated) | None => {}
        }

        let is_last = chunk.index + 1 >= frame::count(chunk.segment.length);
        self.pass(
            &chunk.segment,
            chunk.segment.number + u64::from(is_last),
            now,
        );
    }

    /// Notes that the connection to the node has failed.
    pub(crate) fn handle_node_down(&mut self, now: Instant) {
        self.silent_from = self.silent_from.min(now);
    }

    /// Stops waiting for the frames of all known segments.
    pub(crate) fn pass_all(&mut self, now: Instant) {
        for track in &mut self.tracks {
            track.pass(track.next(), now);
        }
    }

    /// Returns whether the list described a new segment.
    pub(crate) fn handle_listing(&mut self, listing: &Listing, via: Via, now: Instant) -> bool {
        if via == Via::Frames {
            self.silent_from = now + SILENCE;
        }

        let nexts = |window: &Self| window.tracks.iter().map(TrackWindow::next).collect();
        let before: Vec<u64> = nexts(self);
        if let Some(announcement) = &listing.announcement {
            self.announce(announcement, via, now);
        }
        let mut is_news = before != nexts(self);
        for info in &listing.segments {
            // An old list must not bring back a track that the source has removed.
            if self.sources.in_force().is_none() || self.track(&info.track.name).is_some() {
                is_news |= self.describe(info, now);
            }
        }
        is_news
    }

    /// Stores a whole segment. The caller has verified that `data` has its digest.
    pub(crate) fn handle_segment(&mut self, info: &Segment, data: Bytes, via: Via, now: Instant) {
        if via == Via::Own {
            self.describe(info, now);
            self.pass(info, info.number, now);
            (self.has_sent, self.silent_from) = (true, now + SILENCE);
        }
        if self.slot(info).is_some_and(|slot| slot.fill(info, data)) && via != Via::Own {
            self.counts.segments.fetched += 1;
            self.counts.segments.fetched_from_source += u64::from(via == Via::Source);
        }
    }

    /// Stores an initialization segment, if a described segment needs it.
    pub(crate) fn handle_init(&mut self, data: Bytes) {
        let init = Init::of(&data);
        if self.infos().any(|info| info.init == Some(init)) {
            self.inits.entry(init).or_insert(data);
        }
    }

    /// Notes that neither relays nor the source have delivered `target`.
    pub(crate) fn handle_failure(&mut self, target: &Target, now: Instant) {
        for slot in self.tracks.iter_mut().flat_map(TrackWindow::slots_mut) {
            slot.has_failed |= match target {
                Target::Segment(info) => slot.infos().any(|it| Arc::ptr_eq(it, info)),
                Target::Init(_, init) => slot.infos().any(|it| it.init == Some(*init)),
                Target::Older(_) => slot.info().is_none() && slot.due <= now,
                Target::Newest => false,
            };
        }
    }

    /// Counts an invalid frame or body.
    pub(crate) fn handle_rejected(&mut self) {
        self.counts.rejected += 1;
        self.has_changed = true;
    }

    /// Extends the playlists and drops old segments. Returns a snapshot if anything has changed.
    /// Call it after all inputs, and a few times per second.
    pub(crate) fn advance(&mut self, now: Instant) -> Option<Snapshot> {
        self.trim(now);
        let (ended, mut has_advanced) = (self.has_ended(), false);
        let is_silent = now >= self.silent_from;
        for track in &mut self.tracks {
            has_advanced |= track.advance(&self.inits, ended, is_silent, now);
        }
        if !std::mem::take(&mut self.has_changed) && !has_advanced {
            return None;
        }
        self.trim(now);
        let used: BTreeSet<_> = self.infos().filter_map(|info| info.init).collect();
        self.inits.retain(|init, _| used.contains(init));
        for track in &mut self.tracks {
            let counts = &mut self.counts.segments;
            counts.missing += std::mem::take(&mut track.gaps);
            counts.newest_gap = counts.newest_gap.max(track.newest_gap);
        }
        self.counts.bytes = self.bytes();
        let ended = self.has_ended();
        Some(Snapshot {
            event: self.event,
            announcement: self.sources.in_force().cloned(),
            details: self.sources.details(),
            programme: self.sources.programme.clone(),
            ended,
            source: self.source().map(|it| it.node),
            tracks: self.tracks.iter_mut().map(|it| it.view(ended)).collect(),
            counts: self.counts,
            list: OnceLock::new(),
        })
    }

    /// Returns the missing data, most urgent first: lists, then segments from the newest on.
    pub(crate) fn wants(&self, now: Instant) -> Vec<Want> {
        // A command has no window, and must not use up the source's ration for relays.
        let has_room = !self.config.duration.is_zero() || self.config.memory > 0;
        let tracks = self.tracks.iter().filter(|_| has_room);
        let is_silent = now >= self.silent_from;
        let mut data: Vec<_> = tracks
            .flat_map(|track| track.wants(&self.inits, is_silent))
            .collect();
        data.sort_by_key(|(age, _)| *age);

        let data = data.into_iter().map(|(_, want)| want);
        let lists = [Some(self.want_newest()), self.want_older(is_silent, now)];
        lists.into_iter().flatten().chain(data).collect()
    }

    /// Returns the source that most recently sent something new.
    pub(crate) fn source(&self) -> Option<&SourceInfo> {
        self.sources.current()
    }

    /// Whether the window has been shorter than its duration for lack of memory.
    pub(crate) fn is_cramped(&self) -> bool {
        self.is_cramped
    }

    fn want_newest(&self) -> Want {
        let is_announced = self.tracks.iter().all(|track| track.announced.is_some());
        Want {
            target: Target::Newest,
            due: if is_announced {
                self.silent_from
            } else {
                self.started
            },
            is_passed: false,
        }
    }

    /// Merges the lists that are due into the longest one.
    fn want_older(&self, is_silent: bool, now: Instant) -> Option<Want> {
        let unknown = self
            .tracks
            .iter()
            .flat_map(|track| track.unknown(is_silent));
        unknown
            .filter(|want| want.due <= now)
            .reduce(|merged, want| {
                let length = match (merged.target, want.target) {
                    (Target::Older(Some(most)), Target::Older(Some(length))) => {
                        Some(most.max(length))
                    }
                    _ => None,
                };
                Want {
                    target: Target::Older(length),
                    // The backoff of an old, failing request must not delay a new one.
                    due: merged.due.max(want.due),
                    is_passed: merged.is_passed || want.is_passed,
                }
            })
    }

    /// Notes that the stream has passed the segments before `next` in the track of `info`.
    fn pass(&mut self, info: &Segment, next: u64, now: Instant) {
        if self.event == Some(info.source.event)
            && let Some(track) = self.track(&info.track.name)
        {
            track.pass(next, now);
        }
    }

    fn announce(&mut self, announcement: &Arc<Signed<Announcement>>, via: Via, now: Instant) {
        if !self.enter(&announcement.source, now) {
            return;
        }
        self.has_changed |= self.sources.on_announcement(announcement);
        if self
            .sources
            .in_force()
            .is_none_or(|it| !Arc::ptr_eq(it, announcement))
        {
            return;
        }
        let mut old = std::mem::take(&mut self.tracks);
        for range in &announcement.tracks {
            let index = old.iter().position(|it| it.track.name == range.track.name);
            let new = || TrackWindow::new(Arc::clone(&range.track), now);
            let mut track = index.map_or_else(new, |index| old.swap_remove(index));
            track.track = Arc::clone(&range.track);
            track.announce(range.next);
            if range.first < range.next {
                let next = track.next();
                track.open(range.next - 1, now);
                track.open(range.first, now);
                if track.next() > next {
                    track.expect_next(now);
                }
            }
            if via == Via::Frames {
                track.pass(range.next, now);
            }
            self.tracks.push(track);
        }
    }

    /// Adds a description. Returns whether it is new.
    fn describe(&mut self, info: &Segment, now: Instant) -> bool {
        if !self.enter(&info.source, now) {
            return false;
        }
        let is_over = self.sources.is_over();
        let is_open = |track: &&mut TrackWindow| !is_over || Some(info.number) < track.announced;
        let Some(track) = self.open_track(&info.track, now).filter(is_open) else {
            return false;
        };
        let is_newest = info.number + 1 >= track.next();
        let slot = track.open(info.number, now);
        let is_new = slot.is_some_and(|slot| slot.describe(info));
        // A successor may repeat the segment during which its predecessor failed.
        let is_activity = is_newest && self.sources.on_segment(info);
        if let Some(track) = self.track(&info.track.name)
            && (is_activity || (is_new && is_newest))
        {
            track.expect_next(now);
        }
        self.has_changed |= is_new || is_activity;
        is_new
    }

    /// Follows a later event. Returns `false` for an earlier one.
    fn enter(&mut self, source: &SourceInfo, now: Instant) -> bool {
        if Some(source.event) > self.event {
            *self = Self {
                event: Some(source.event),
                counts: self.counts,
                silent_from: self.silent_from,
                has_changed: true,
                ..Self::new(self.config, now)
            };
        }
        self.event == Some(source.event)
    }

    fn trim(&mut self, now: Instant) {
        let duration_ms = u64::try_from(self.config.duration.as_millis()).unwrap_or(u64::MAX);
        for track in &mut self.tracks {
            track.trim(duration_ms, self.config.is_recording, self.has_sent, now);
        }
        let mut bytes = self.bytes();
        if bytes <= self.config.memory {
            return;
        }
        // The longest track gives way, so that all tracks cover the same time.
        let spans = self.tracks.iter_mut().map(|track| (track.span_ms(), track));
        let mut spans: Vec<_> = spans.collect();
        while bytes > self.config.memory && !spans.is_empty() {
            spans.sort_by_key(|(span_ms, _)| Reverse(*span_ms));
            let (span_ms, track) = &mut spans[0];
            self.is_cramped |= *span_ms <= duration_ms;
            if let Some((freed, ms)) = track.evict(now) {
                (bytes, *span_ms) = (bytes - freed, *span_ms - ms);
                self.has_changed = true;
            } else {
                spans.swap_remove(0);
            }
        }
    }

    fn has_ended(&self) -> bool {
        let continues = |track: &TrackWindow| track.held_next() > track.announced;
        let is_revoked = !self.sources.is_over() && self.tracks.iter().any(continues);
        self.sources.in_force().is_some_and(|it| it.ended) && !is_revoked
    }

    fn bytes(&self) -> u64 {
        let slots = self.tracks.iter().flat_map(TrackWindow::slots);
        let inits = self.inits.keys().map(|init| u64::from(init.length));
        slots.map(Slot::bytes).chain(inits).sum()
    }

    fn infos(&self) -> impl Iterator<Item = &Segment> {
        self.tracks
            .iter()
            .flat_map(TrackWindow::slots)
            .flat_map(Slot::infos)
    }

    fn open_track(&mut self, track: &Arc<Track>, now: Instant) -> Option<&mut TrackWindow> {
        if self.track(&track.name).is_none() && self.tracks.len() < TRACKS_MAX {
            self.tracks.push(TrackWindow::new(Arc::clone(track), now));
        }
        self.track(&track.name)
    }

    fn track(&mut self, name: &str) -> Option<&mut TrackWindow> {
        self.tracks.iter_mut().find(|it| it.track.name == name)
    }

    fn slot(&mut self, info: &Segment) -> Option<&mut Slot> {
        self.event.filter(|event| *event == info.source.event)?;
        self.track(&info.track.name)?.slot_mut(info.number)
    }
}
