//! The task that fills the window from frames and HTTP requests, and publishes its snapshots.
//!
//! Relays and standbys run it alike. The active source runs it too, and adds its own segments.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use opus_core::Seed;
use opus_ipc::client::{Attachment, Client};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tracing::Instrument;

use crate::{
    failure::Failure,
    fetch::{
        Body, Feeding, FetchAction, FetchError, FetchOutcome, Fetcher, Request, Schedule, Servers,
    },
    frame::{Decoder, Frame, Listing},
    node,
    peers::{Peers, Reach, base_of},
    segment::{Announcement, Segment, Signed, Verifier},
    tunnel::{self, Tunnels},
    window::{self, Snapshot, Target, Via, Window},
};

/// Frames that may wait in the node, and again in the task's queue: 15 MB each.
const QUEUE_MAX: u32 = 256;

/// Maximum time between two calls of [`Window::advance`] and [`Schedule::poll`].
const TICK: Duration = Duration::from_millis(200);

/// [`Receiver::refresh`]: relays to ask, descriptions per track, and time to wait.
const REFRESH_RELAYS: usize = 3;
const REFRESH_LENGTH: u64 = 8;
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after which the source may be asked although the search for relays has not finished.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Settings of the task.
#[derive(Debug)]
pub(crate) struct Config {
    pub verifier: Verifier,
    pub window: Duration,
    /// Maximum size of the window in bytes.
    pub memory: u64,
    /// See [`window::Config::is_recording`].
    pub is_recording: bool,
    /// The base URL of this relay or source.
    pub own_url: Option<String>,
    pub peers: watch::Receiver<Arc<Peers>>,
    /// From [`crate::peers::http_client`].
    pub http: reqwest::Client,
    pub tunnels: Tunnels,
}

/// The inputs of the task. It ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Receiver {
    inputs: mpsc::Sender<Queued>,
}

/// Returns a channel with the snapshot of a relay that waits for the event.
pub(crate) fn channel() -> (watch::Sender<Arc<Snapshot>>, watch::Receiver<Arc<Snapshot>>) {
    watch::channel(Arc::default())
}

/// Starts the task.
pub(crate) fn spawn(config: Config, snapshots: watch::Sender<Arc<Snapshot>>) -> Receiver {
    let (inputs, queue) = mpsc::channel(QUEUE_MAX as usize);
    tokio::spawn(
        ReceiveTask::new(config, snapshots)
            .run(queue)
            .in_current_span(),
    );
    Receiver { inputs }
}

impl Receiver {
    /// Passes on the frames of `attachment`, also across restarts of the node. Returns only if the
    /// node refuses them, as for a retired application.
    pub(crate) async fn feed(&self, attachment: &Attachment) -> Failure {
        loop {
            let mut frames = attachment.frames(None, QUEUE_MAX);
            while let Some(frame) = frames.next().await {
                match frame {
                    Ok(frame) => self.frame(frame.data).await,
                    Err(error) if attachment.may_retry(&error).await => break,
                    Err(error) => return error.into(),
                }
            }
            sleep(node::RETRY_DELAY).await;
        }
    }

    /// Reports each outage of the node, so that requests need not wait for a long silence.
    pub(crate) async fn watch_node(&self, client: &Client) -> ! {
        loop {
            client.lost().await;
            drop(self.inputs.send(Queued::NodeDown).await);
            sleep(node::RETRY_DELAY).await;
        }
    }

    /// Adds a frame from the node.
    pub(crate) async fn frame(&self, frame: Bytes) {
        drop(self.inputs.send(Queued::Frame(frame)).await);
    }

    /// Adds a segment of this source. The snapshot has it on return.
    pub(crate) async fn publish(&self, segment: Segment, data: Bytes, init: Option<Bytes>) {
        self.command(Command::Publish(segment, data, init)).await;
    }

    /// Adds an announcement of this source. The snapshot has it on return.
    pub(crate) async fn announce(&self, announcement: Arc<Signed<Announcement>>) {
        self.command(Command::Announce(announcement)).await;
    }

    /// Requests the lists of up to three relays, and all missing segments without waiting for the
    /// node. Returns the number of replies within a second. The snapshot has the lists on return.
    pub(crate) async fn refresh(&self) -> usize {
        self.command(Command::Refresh).await
    }

    async fn command(&self, command: Command) -> usize {
        let (done, result) = oneshot::channel();
        drop(self.inputs.send(Queued::Command(command, done)).await);
        result.await.unwrap_or(0)
    }
}

type Done = oneshot::Sender<usize>;

#[derive(Debug)]
enum Queued {
    Frame(Bytes),
    NodeDown,
    Command(Command, Done),
}

#[derive(Debug)]
enum Command {
    Publish(Segment, Bytes, Option<Bytes>),
    Announce(Arc<Signed<Announcement>>),
    Refresh,
}

enum Finished {
    Fetch(Request, Result<Body, FetchError>),
    Refresh(Vec<Listing>, Done),
}

struct ReceiveTask {
    window: Window,
    decoder: Decoder,
    schedule: Schedule,
    feeding: Feeding,
    fetcher: Fetcher,
    peers: watch::Receiver<Arc<Peers>>,
    snapshots: watch::Sender<Arc<Snapshot>>,
    requests: JoinSet<Finished>,
    /// Replies to send once the snapshot is current.
    replies: Vec<(Done, usize)>,
    started: Instant,
    /// The counts that the log has reported.
    logged: window::Counts,
    has_logged_cramped: bool,
}

impl ReceiveTask {
    fn new(config: Config, snapshots: watch::Sender<Arc<Snapshot>>) -> Self {
        let started = Instant::now();
        let size = window::Config {
            duration: config.window,
            memory: config.memory,
            is_recording: config.is_recording,
        };
        // Relays only need to choose differently from each other.
        let identity = format!("{:?} {} {started:?}", config.own_url, std::process::id());
        Self {
            window: Window::new(size, started),
            decoder: Decoder::new(config.verifier.clone()),
            schedule: Schedule::new(Seed::new(0).derive(&identity, 0).rng()),
            feeding: Feeding::default(),
            fetcher: Fetcher {
                http: config.http,
                tunnels: Some(config.tunnels),
                verifier: config.verifier,
                own_url: config.own_url,
            },
            peers: config.peers,
            snapshots,
            requests: JoinSet::new(),
            replies: Vec::new(),
            started,
            logged: window::Counts::default(),
            has_logged_cramped: false,
        }
    }

    async fn run(mut self, mut queue: mpsc::Receiver<Queued>) {
        let mut inputs = Vec::new();
        loop {
            let now = Instant::now();
            self.publish(now);
            self.request(now);
            tokio::select! {
                // Queued frames may make a request unnecessary.
                biased;
                count = queue.recv_many(&mut inputs, QUEUE_MAX as usize) => {
                    if count == 0 {
                        return;
                    }
                    inputs.drain(..).for_each(|input| self.on_input(input));
                }
                Some(Ok(finished)) = self.requests.join_next() => self.on_finished(finished),
                () = sleep(TICK) => {}
            }
            // A flood of frames must not starve the requests.
            while let Some(Ok(finished)) = self.requests.try_join_next() {
                self.on_finished(finished);
            }
        }
    }

    fn on_input(&mut self, input: Queued) {
        let now = Instant::now();
        match input {
            Queued::Frame(bytes) => match self.decoder.decode(&bytes) {
                Ok(Frame::Data(chunk)) => self.window.handle_chunk(&chunk, now),
                Ok(Frame::List(listing)) => {
                    self.window.handle_listing(&listing, Via::Frames, now);
                }
                Err(error) => {
                    tracing::debug!(error = ?error.to_string(), "dropped an invalid frame");
                    self.window.handle_rejected();
                }
            },
            Queued::NodeDown => self.window.handle_node_down(now),
            Queued::Command(Command::Publish(segment, data, init), done) => {
                self.window.handle_segment(&segment, data, Via::Own, now);
                if let Some(init) = init {
                    self.window.handle_init(init);
                }
                self.replies.push((done, 0));
            }
            Queued::Command(Command::Announce(announcement), done) => {
                let listing = Listing::announcing(announcement);
                self.window.handle_listing(&listing, Via::Own, now);
                self.replies.push((done, 0));
            }
            Queued::Command(Command::Refresh, done) => self.refresh(done, now),
        }
    }

    fn refresh(&mut self, done: Done, now: Instant) {
        self.schedule.retry_now();
        let servers = self.servers(now);
        let relays = self.schedule.sample(&servers, REFRESH_RELAYS);
        let fetcher = self.fetcher.clone();
        self.requests.spawn(async move {
            let ask = async |server| {
                let request = Request {
                    target: Target::Older(Some(REFRESH_LENGTH)),
                    server,
                    is_source: false,
                    timeouts: 0,
                };
                match timeout(REFRESH_TIMEOUT, fetcher.fetch(&request)).await {
                    Ok(Ok(Body::List(listing))) => Some(listing),
                    _ => None,
                }
            };
            let listings = join_all(relays.into_iter().map(ask)).await;
            Finished::Refresh(listings.into_iter().flatten().collect(), done)
        });
    }

    fn on_finished(&mut self, finished: Finished) {
        let now = Instant::now();
        match finished {
            Finished::Refresh(listings, done) => {
                for listing in &listings {
                    self.window.handle_listing(listing, Via::Relay, now);
                }
                self.window.pass_all(now);
                self.replies.push((done, listings.len()));
            }
            Finished::Fetch(request, result) => {
                let outcome = match result {
                    Ok(body) => self.on_body(&request, body, now),
                    Err(error) => self.on_error(&request, error),
                };
                self.schedule.handle_outcome(&request, outcome, now);
            }
        }
    }

    fn on_body(&mut self, request: &Request, body: Body, now: Instant) -> FetchOutcome {
        let via = if request.is_source {
            Via::Source
        } else {
            Via::Relay
        };
        match (body, &request.target) {
            (Body::List(listing), _) => {
                if !self.window.handle_listing(&listing, via, now) {
                    return FetchOutcome::Absent;
                }
            }
            (Body::Data(data), Target::Segment(info)) => {
                let (track, number, server) = (&info.track.name, info.number, &request.server);
                tracing::debug!(track, number, server, "fetched a segment");
                self.window.handle_segment(info, data, via, now);
            }
            (Body::Data(data), _) => self.window.handle_init(data),
        }
        FetchOutcome::Useful
    }

    fn on_error(&mut self, request: &Request, error: FetchError) -> FetchOutcome {
        tracing::debug!(server = request.server, %error, "request failed");
        match error {
            FetchError::Absent => FetchOutcome::Absent,
            FetchError::Busy(referral) => FetchOutcome::Busy(referral.and_then(|it| self.vet(&it))),
            FetchError::TimedOut => FetchOutcome::TimedOut,
            FetchError::Connection | FetchError::Status(_) => FetchOutcome::Failed,
            FetchError::Invalid => {
                self.window.handle_rejected();
                FetchOutcome::Failed
            }
        }
    }

    fn publish(&mut self, now: Instant) {
        if let Some(snapshot) = self.window.advance(now) {
            let counts = snapshot.counts;
            let logged = std::mem::replace(&mut self.logged, counts);
            if counts.segments.missing > logged.segments.missing {
                let segments = counts.segments.missing - logged.segments.missing;
                tracing::warn!(
                    segments,
                    "skipped segments that the encoder lost or nobody delivered"
                );
            }
            if counts.rejected > 0 && logged.rejected == 0 {
                tracing::warn!("dropped data that is damaged or lacks the owner's signature");
            }
            self.snapshots.send_replace(Arc::new(snapshot));
        }
        if self.window.is_cramped() && !std::mem::replace(&mut self.has_logged_cramped, true) {
            tracing::warn!("the window is shorter than --window, because --memory is too small");
        }
        for (done, count) in self.replies.drain(..) {
            done.send(count).unwrap_or_default();
        }
    }

    fn request(&mut self, now: Instant) {
        self.feeding.observe(&self.peers.borrow().relays, now);

        let (wants, servers) = (self.window.wants(now), self.servers(now));
        for action in self.schedule.poll(&wants, &servers, now) {
            match action {
                FetchAction::Send(request) => {
                    let fetcher = self.fetcher.clone();
                    self.requests.spawn(async move {
                        let result = fetcher.fetch(&request).await;
                        Finished::Fetch(request, result)
                    });
                }
                FetchAction::Failed(target) => self.window.handle_failure(&target, now),
            }
        }
    }

    fn servers(&self, now: Instant) -> Servers {
        let peers = Arc::clone(&self.peers.borrow());
        let is_any_up = peers.relays.iter().any(|peer| peer.is_up);
        let relays = peers.relays.iter().filter(|peer| peer.is_up || !is_any_up);
        let is_direct = |node: &String| {
            peers
                .relays
                .iter()
                .any(|it| it.is_up && it.status.node == *node)
        };
        let hidden = peers
            .nodes
            .iter()
            .filter(|it| peers.is_resolved && !is_direct(it));
        let routes = hidden.map(|node| tunnel::to_relay(node));
        let source = self
            .window
            .source()
            .filter(|it| Some(&it.at) != self.fetcher.own_url.as_ref());
        let ways = source.map(|it| [self.vet(&it.at), Some(tunnel::to_source(it.node))]);
        Servers {
            relays: relays.map(|peer| peer.base.clone()).chain(routes).collect(),
            is_resolved: peers.is_resolved || now >= self.started + RESOLVE_TIMEOUT,
            source: ways.into_iter().flatten().flatten().collect(),
            are_relays_fed: self.feeding.are_relays_fed(now),
        }
    }

    /// Returns the base of a URL from another node, unless it is this program's own or leads into
    /// a network in which the node has no peers.
    fn vet(&self, url: &str) -> Option<String> {
        if tunnel::is_route(url) {
            return Some(url.to_owned());
        }
        let base = base_of(url, self.fetcher.verifier.name()).ok()?;
        let is_allowed = Reach::of_url(&base)? >= self.peers.borrow().reach;
        let own_url = self.fetcher.own_url.as_deref();
        (is_allowed && own_url != Some(url) && own_url != Some(&base)).then_some(base)
    }
}
