//! The state that the requests for one event share, and the status that follows from it.

use std::{
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{SystemTime, UNIX_EPOCH},
};

use opus_apps::PeerName;
use tokio::{
    sync::watch,
    time::{Duration, Instant, sleep},
};

use super::reachability::{Obstacle, Reachability};
use crate::{
    load::{FULL, Load},
    metrics::Totals,
    node::{Event, TOO_SLOW},
    peers::{
        Peers, RELAYS_MAX, Reach, RelayState, RelayStatus, StatusReader, StreamStatus, ViewerFacts,
        printable,
    },
    record,
    steering::Overflow,
    viewers::Viewers,
    window::Snapshot,
};

/// Time between two counts of the viewers, and between two verdicts on reachability.
const INTERVAL: Duration = Duration::from_secs(1);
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
    /// The port at which it listens.
    pub(super) port: u16,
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

/// The load of all rooms, with its clock.
#[derive(Debug)]
pub(super) struct SharedLoad {
    started: Instant,
    load: Mutex<Load>,
}

/// One event of a relay, as its requests see it.
#[derive(Debug)]
pub(super) struct RelaySite {
    pub(super) identity: Identity,
    pub(super) feeds: Feeds,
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
    reachability: Mutex<Reachability>,
    /// Its random key keeps viewers' addresses out of `load`.
    hasher: RandomState,
    load: Arc<SharedLoad>,
    viewers: Mutex<Viewers>,
    viewer_count: AtomicU64,
}

impl SharedLoad {
    pub(super) fn new(up: u64) -> Self {
        Self {
            started: Instant::now(),
            load: Mutex::new(Load::new(up)),
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Load> {
        lock(&self.load)
    }

    /// The part of the status that all rooms share, for a limit of `up` bit/s.
    pub(super) fn status(&self, up: u64) -> RelayStatus {
        let load = (self.lock().fraction().min(1.0) * 1e3).round();
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "0 to 1000"
        )]
        let free = up / 1_000 * (1_000 - load as u64);
        RelayStatus {
            load: load / 1e3,
            up,
            free,
            ..RelayStatus::default()
        }
    }
}

impl RelaySite {
    pub(super) fn new(
        identity: Identity,
        feeds: Feeds,
        load: Arc<SharedLoad>,
        reader: StatusReader,
    ) -> Self {
        Self {
            load,
            identity,
            feeds,
            reader,
            overflow: Overflow::default(),
            requests: AtomicU64::new(0),
            steered: AtomicUsize::new(0),
            redirects: AtomicU64::new(0),
            viewers_total: AtomicU64::new(0),
            reachability: Mutex::default(),
            hasher: RandomState::new(),
            viewers: Mutex::default(),
            viewer_count: AtomicU64::new(0),
        }
    }

    /// Keeps the number of viewers current, and logs tracks that stop.
    pub(super) async fn count_viewers(&self) -> ! {
        let mut logged = None;
        loop {
            sleep(INTERVAL).await;
            let count = lock(&self.viewers).count(self.load.now(), self.period());
            self.viewer_count.store(count, Relaxed);
            let stopped = stopped_tracks(&self.snapshot());
            if let Some(problem) = stopped.as_ref().filter(|_| stopped != logged) {
                tracing::warn!("{problem}");
            }
            logged = stopped;
        }
    }

    /// Keeps the verdict on reachability current, and logs its changes.
    pub(super) async fn watch_reachability(&self) -> ! {
        let Identity { url, port, .. } = &self.identity;
        loop {
            sleep(INTERVAL).await;
            let suspected = self.suspect().await;
            let mut state = lock(&self.reachability);
            let before = state.verdict;
            state.judge(self.load.now(), suspected);
            match (before, state.verdict) {
                (None | Some(Ok(())), Some(Err(it))) => {
                    tracing::warn!(url, "{}; it still helps other relays", it.advice(*port));
                }
                (Some(Err(_)), Some(Ok(()))) => tracing::info!("viewers can reach this relay"),
                _ => {}
            }
        }
    }

    /// The obstacle that would explain an absence of tests.
    async fn suspect(&self) -> Option<Obstacle> {
        let (peers, url) = (self.peers(), &self.identity.url);
        if Reach::of_url(url) < peers.widest {
            return Some(Obstacle::LocalAddress);
        }
        // With --acme, the authority has checked that the name leads here.
        if self.feeds.certificate.is_none() && self.reachable() != Some(true) {
            let status = self.reader.visit(url, Reach::Machine).await;
            if status.is_none_or(|it| it.node != self.identity.node) {
                return Some(Obstacle::WrongUrl);
            }
        }
        // In a large event, each program tests only a sample of the relays.
        let is_listed = peers.relays.len() + 1 < RELAYS_MAX;
        // A source that has vanished stays a member for a while.
        let is_live = state(&self.snapshot()) == RelayState::Live;
        let senders = self.feeds.senders.borrow();
        let mut testers = peers.nodes.iter().chain(senders.iter().filter(|_| is_live));
        (is_listed && testers.any(|it| peers.outside.contains(it))).then_some(Obstacle::Firewall)
    }

    /// Records a status request of a source or relay. `via` is the base URL that it tests.
    pub(super) fn on_test(&self, via: &str) {
        let (widest, own) = (self.peers().widest, &self.identity.url);
        // Others replace a local URL with the router's address, if that works.
        let is_for_viewers = via == own || Reach::of_url(via) > Reach::of_url(own);
        if is_for_viewers && Reach::of_url(via) >= widest {
            lock(&self.reachability).tested = Some(self.load.now());
        }
    }

    fn reachable(&self) -> Option<bool> {
        lock(&self.reachability).verdict.map(|it| it.is_ok())
    }

    pub(super) fn on_request(&self) {
        self.requests.fetch_add(1, Relaxed);
    }

    /// The duration of a segment.
    pub(super) fn period(&self) -> Duration {
        Duration::from_millis(stream_status(&self.snapshot()).segment_ms)
    }

    /// See [`Viewers::on_playlist`].
    pub(super) fn on_playlist(&self, session: Option<&str>, is_new: bool) {
        if is_new || session.is_some() {
            lock(&self.viewers).on_playlist(self.load.now(), session, is_new);
        }
    }

    /// Identifies a client for [`Load`].
    pub(super) fn client(&self, ip: IpAddr, session: Option<&str>) -> u64 {
        self.hasher.hash_one((ip, session))
    }

    /// Counts a new viewer with `rate` bit/s if the relay has room, or in any case if `is_forced`.
    /// Returns whether it did. One step, so that two viewers cannot share the last place.
    pub(super) fn admit(&self, client: u64, rate: u64, is_forced: bool) -> bool {
        let (mut load, now) = (self.load(), self.load.now());
        load.withdraw(now, client);
        let is_admitted = is_forced || load.fraction() <= FULL;
        if is_admitted {
            load.reserve(now, client, rate);
        }
        is_admitted
    }

    pub(super) fn load(&self) -> MutexGuard<'_, Load> {
        self.load.lock()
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
        let source = snapshot.source.map(|node| PeerName(node).to_string());
        let mut standby = feeds.senders.borrow().clone();
        if let Some(active) = standby.iter().position(|it| Some(it) == source.as_ref()) {
            standby.remove(active);
        }
        let recording = feeds.recording.as_ref().map(|it| it.borrow().clone());
        let certificate = feeds
            .certificate
            .as_ref()
            .and_then(|it| it.problem().as_deref().map(printable));
        let unrecorded = recording.iter().filter_map(record::Status::problem);
        let unrecorded = unrecorded.map(|error| format!("recording: {error}"));
        let obstacle = lock(&self.reachability).verdict.and_then(Result::err);
        let advice = obstacle.map(|it| it.advice(self.identity.port));
        let starved = snapshot.is_starved().then(|| TOO_SLOW.to_owned());
        let problems = unrecorded
            .chain(starved)
            .chain(stopped_tracks(&snapshot))
            .chain(certificate.clone().or(advice));
        RelayStatus {
            app: self.identity.event.to_string(),
            node: self.identity.node.clone(),
            url: format!("{}/{}", self.identity.url, self.identity.event.name),
            state: certificate.map_or_else(|| state(&snapshot), |_| RelayState::Waiting),
            viewers: self.viewer_count.load(Relaxed),
            audience: self.audience(),
            stream: stream_status(&snapshot),
            segments: snapshot.counts.segments,
            source,
            standby,
            recorded: recording.as_ref().map(|it| it.segments),
            problems: problems.map(|it| printable(&it)).collect(),
            ..self.load.status(self.identity.up)
        }
    }

    fn audience(&self) -> ViewerFacts {
        let peers = self.peers();
        let answering = || peers.relays.iter().filter(|it| it.is_up);
        let viewers = answering().map(|it| it.status.viewers);
        let mut viewers_total = viewers.fold(self.viewer_count.load(Relaxed), u64::saturating_add);
        // Dicast is seconds behind, so it counts only if some relays were not read.
        let is_unread = |node: &String| answering().all(|it| it.status.node != *node);
        if peers.relays.len() + 1 >= RELAYS_MAX || peers.nodes.iter().any(is_unread) {
            viewers_total = viewers_total.max(self.viewers_total.load(Relaxed));
        }
        let programme = &self.snapshot().programme;
        ViewerFacts {
            title: programme.title().map(str::to_owned),
            on_break: programme.pause().is_some(),
            viewers_total,
            reachable: self.reachable(),
        }
    }

    pub(super) fn totals(&self) -> Totals {
        let counts = self.snapshot().counts;
        Totals {
            requests: self.requests.load(Relaxed),
            redirects: self.redirects.load(Relaxed),
            relays: self.peers().relays.iter().filter(|it| it.is_up).count(),
            window_bytes: counts.bytes,
            rejected: counts.rejected,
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

/// Names the tracks that stand still while another has gained three segments. Subtitles may pause.
fn stopped_tracks(snapshot: &Snapshot) -> Option<String> {
    let tracks = || snapshot.tracks.iter();
    let third_newest = tracks().filter_map(|it| it.segments.iter().nth_back(2));
    let grown = third_newest.map(|it| it.arrived).max()?;
    let stopped = tracks().filter(|it| {
        let patience = STALLED_AFTER + Duration::from_secs(it.track.target_s.into());
        let is_late = it.overdue_at.is_some_and(|at| at + patience < grown);
        is_late && !it.track.attributes.contains("TYPE=SUBTITLES")
    });
    let names: Vec<_> = stopped.map(|it| it.track.name.as_str()).collect();
    let names = Some(names.join(", ")).filter(|it| !it.is_empty())?;
    Some(format!("track {names} stands still; check the encoder"))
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
pub(super) fn wall_ms(moment: Instant) -> Option<i128> {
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
