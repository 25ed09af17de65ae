//! The state that a relay's requests share, and the status that follows from it.

use std::{
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{SystemTime, UNIX_EPOCH},
};

use tokio::{
    sync::watch,
    time::{Duration, Instant, sleep},
};

use super::listener::Options;
use crate::{
    load::{FULL, Load},
    node::Event,
    peers::{Peers, RelayState, RelayStatus, SegmentCounts, StatusReader, StreamStatus, printable},
    record,
    status::peer_id,
    steering::Overflow,
    viewers::Viewers,
    window::Snapshot,
};

/// Time between two samples of the upload.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Samples between two counts of the viewers.
const SAMPLES_PER_COUNT: u32 = 5;
/// A stream is stalled when a segment is overdue for this long. A takeover is faster.
const STALLED_AFTER: Duration = Duration::from_secs(3);
/// Segments over which the stream's rate is averaged.
const RECENT: usize = 5;

/// The fixed properties of a relay.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    pub(super) event: Event,
    /// Peer id of its node.
    pub(super) node: String,
    /// Base URL for viewers.
    pub(super) url: String,
    /// Maximum upload, bit/s.
    pub(super) up: u64,
}

/// The values that other tasks maintain.
#[derive(Debug)]
pub(super) struct Feeds {
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(super) recording: Option<watch::Receiver<record::Status>>,
    pub(super) peers: watch::Receiver<Arc<Peers>>,
    /// Peer ids of the nodes with a source or a standby.
    pub(super) senders: watch::Receiver<Vec<String>>,
    /// With `--acme`: the relay's certificate.
    pub(super) certificate: Option<opus_tls::Certificate>,
}

/// One relay, as its requests see it.
#[derive(Debug)]
pub(super) struct RelaySite {
    pub(super) identity: Identity,
    pub(super) feeds: Feeds,
    pub(super) options: Options,
    pub(super) reader: StatusReader,
    pub(super) overflow: Overflow,
    /// Requests so far.
    pub(super) requests: AtomicU64,
    /// Requests for the steering manifest so far.
    pub(super) steered: AtomicUsize,
    /// Viewers sent to other relays so far.
    pub(super) redirects: AtomicU64,
    /// Viewers of all relays, from dicast.
    pub(super) viewers_total: AtomicU64,
    started: Instant,
    /// Its random key keeps viewers' addresses out of `load`.
    hasher: RandomState,
    load: Mutex<Load>,
    viewers: Mutex<Viewers>,
    viewer_count: AtomicU64,
}

impl Identity {
    pub(super) fn page_url(&self) -> String {
        format!("{}/{}", self.url, self.event.name)
    }
}

impl RelaySite {
    pub(super) fn new(
        identity: Identity,
        feeds: Feeds,
        options: Options,
        reader: StatusReader,
    ) -> Self {
        Self {
            load: Mutex::new(Load::new(identity.up)),
            identity,
            feeds,
            options,
            reader,
            overflow: Overflow::default(),
            requests: AtomicU64::new(0),
            steered: AtomicUsize::new(0),
            redirects: AtomicU64::new(0),
            viewers_total: AtomicU64::new(0),
            started: Instant::now(),
            hasher: RandomState::new(),
            viewers: Mutex::default(),
            viewer_count: AtomicU64::new(0),
        }
    }

    /// Keeps the load and the number of viewers current.
    pub(super) async fn measure(&self) -> ! {
        loop {
            let period = Duration::from_millis(stream_status(&self.snapshot()).segment_ms);
            for _ in 0..SAMPLES_PER_COUNT {
                sleep(SAMPLE_INTERVAL).await;
                let sent = self.options.uplink.sent();
                self.load().sample(self.started.elapsed(), sent, period);
            }
            let count = lock(&self.viewers).count(self.started.elapsed(), period);
            self.viewer_count.store(count, Relaxed);
        }
    }

    /// See [`Viewers::on_playlist`].
    pub(super) fn on_playlist(&self, session: Option<&str>, is_new: bool) {
        if is_new || session.is_some() {
            lock(&self.viewers).on_playlist(self.started.elapsed(), session, is_new);
        }
    }

    /// Identifies a client for [`Load`].
    pub(super) fn client(&self, ip: IpAddr, session: Option<&str>) -> u64 {
        self.hasher.hash_one((ip, session))
    }

    /// Counts a new viewer with `rate` bit/s if the relay has room, or in any case if `is_forced`.
    /// Returns whether it did. One step, so that two viewers cannot share the last place.
    pub(super) fn admit(&self, client: u64, rate: u64, is_forced: bool) -> bool {
        let (mut load, now) = (self.load(), self.started.elapsed());
        load.withdraw(now, client);
        let is_admitted = is_forced || load.fraction() <= FULL;
        if is_admitted {
            load.reserve(now, client, rate);
        }
        is_admitted
    }

    pub(super) fn load(&self) -> MutexGuard<'_, Load> {
        lock(&self.load)
    }

    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.feeds.snapshots.borrow())
    }

    pub(super) fn peers(&self) -> Arc<Peers> {
        Arc::clone(&self.feeds.peers.borrow())
    }

    /// The current status.
    pub(super) fn status(&self) -> RelayStatus {
        let (snapshot, feeds) = (self.snapshot(), &self.feeds);
        let load = (self.load().fraction().min(1.0) * 1e3).round();
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "0 to 1000"
        )]
        let free = self.identity.up / 1_000 * (1_000 - load as u64);
        let source = snapshot.sources.first().map(|(it, _)| peer_id(it.node));
        let mut standby = feeds.senders.borrow().clone();
        if let Some(active) = standby.iter().position(|it| Some(it) == source.as_ref()) {
            standby.remove(active);
        }
        let recording = feeds.recording.as_ref().map(|it| it.borrow().clone());
        let certificate = feeds
            .certificate
            .as_ref()
            .and_then(|it| it.problem().as_deref().map(printable));
        let unrecorded = recording.iter().flat_map(|it| &it.error);
        let unrecorded = unrecorded.map(|error| format!("recording: {error}"));
        let problems = unrecorded.chain(certificate.clone());
        RelayStatus {
            app: self.identity.event.to_string(),
            node: self.identity.node.clone(),
            url: self.identity.page_url(),
            state: certificate.map_or_else(|| state(&snapshot), |_| RelayState::Waiting),
            viewers: self.viewer_count.load(Relaxed),
            load: load / 1e3,
            up: self.identity.up,
            free,
            stream: stream_status(&snapshot),
            segments: SegmentCounts {
                received: snapshot.counts.received,
                fetched: snapshot.counts.fetched,
                fetched_from_source: snapshot.counts.fetched_from_source,
                missing: snapshot.counts.missing,
            },
            source,
            standby,
            recorded: recording.as_ref().map(|it| it.segments),
            problems: problems.map(|it| printable(&it)).collect(),
        }
    }
}

fn state(snapshot: &Snapshot) -> RelayState {
    let tracks = || snapshot.tracks.iter();
    let is_late = |overdue: Instant| overdue.elapsed() > STALLED_AFTER;
    if snapshot.ended && tracks().any(|it| it.playlist.is_some()) {
        RelayState::Ended
    } else if tracks().all(|it| it.playlist.is_none()) {
        RelayState::Waiting
    } else if tracks().all(|it| it.overdue_at.is_some_and(is_late)) {
        RelayState::Stalled
    } else {
        RelayState::Live
    }
}

/// Describes the track with the highest rate. Without segments, their duration counts as 2 s.
fn stream_status(snapshot: &Snapshot) -> StreamStatus {
    let playlists = snapshot.tracks.iter().filter_map(|it| it.playlist.as_ref());
    let mut status = StreamStatus {
        newest: playlists.filter_map(|it| it.next.checked_sub(1)).max(),
        segment_ms: 2_000,
        rate: 0,
        delay_ms: None,
    };
    for track in &snapshot.tracks {
        let complete = track.segments.iter().rev().filter(|it| !it.info.is_gap);
        let recent: Vec<_> = complete.take(RECENT).collect();
        let bytes: u64 = recent.iter().map(|it| u64::from(it.info.length)).sum();
        let ms: u64 = recent.iter().map(|it| u64::from(it.info.duration_ms)).sum();
        let rate = (bytes * 8_000).checked_div(ms).unwrap_or(0);
        if let Some(newest) = recent.first().filter(|_| rate > status.rate) {
            let end = i128::from(newest.info.wall_ms) + i128::from(newest.info.duration_ms);
            status.rate = rate;
            status.segment_ms = ms / recent.len() as u64;
            status.delay_ms = wall_ms(newest.arrived).and_then(|it| (it - end).try_into().ok());
        }
    }
    status
}

/// The Unix time of a past moment, ms.
fn wall_ms(moment: Instant) -> Option<i128> {
    #[expect(
        clippy::disallowed_methods,
        reason = "segments carry the source's wall clock"
    )]
    let then = SystemTime::now().checked_sub(moment.elapsed())?;
    then.duration_since(UNIX_EPOCH)
        .ok()?
        .as_millis()
        .try_into()
        .ok()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder of this lock panics")
}
