//! The loop of `start`: feeds the pure machines, and carries out their decisions.

use std::{sync::Arc, time::Duration};

use opus_core::NodeId;
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    link::Members,
    sender::{SendError, Sender},
    sequence::Sequencer,
    stream::{Stream, edge},
};
use crate::{
    encoder::Update,
    failure::Failure,
    frame::Listing,
    output,
    peers::{Peers, RelayState},
    programme::{NEXT_EVENT, Programme},
    segment::{Announcement, Details, FINAL_SERIAL, SourceInfo, Track, TrackRange},
    takeover::{
        Decision, Edge, NodeEvidence, Position, RelayEvidence, Situation, Supply, Survey, Takeover,
        end_delay,
    },
    window::Snapshot,
};

/// Maximum time between two decisions.
const TICK: Duration = Duration::from_millis(50);

/// Time for the other qualities of a segment to arrive, so that the small ones can go first.
const GATHER_TIME: Duration = Duration::from_millis(10);

/// Time between two announcements, and its minimum while members join.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(4);
const ANNOUNCE_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// Longest wait for the first list of relays.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A stream that has been silent for longer belongs to an earlier event, ms.
const SILENCE_MS_MAX: u64 = 6 * 3_600_000;

const ON_THE_AIR: &str = "is on the air";
const HAS_ENDED: &str = "has ended";
const AWAITS_NODE: &str =
    "may have a source; waiting until the node has joined. If this lasts: opus-node doctor";

/// The channels from the other tasks.
#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) updates: mpsc::Receiver<Update>,
    pub(super) rivals: mpsc::Receiver<(NodeId, Position)>,
    pub(super) members: watch::Receiver<Option<Members>>,
    pub(super) peers: watch::Receiver<Arc<Peers>>,
}

/// The settings of the loop.
#[derive(Debug)]
pub(super) struct Config {
    /// The event's name without the owner.
    pub(super) name: String,
    /// The lines that follow `on the air`.
    pub(super) invitation: String,
    /// The base URL of the origin.
    pub(super) url: String,
    pub(super) journal: Listing,
    /// Whether the node knew the event before this program started.
    pub(super) is_known: bool,
}

#[derive(Debug)]
pub(super) struct Air {
    config: Config,
    inputs: Inputs,
    sender: Sender,
    sequencer: Sequencer,
    takeover: Takeover,
    surveys: JoinSet<Survey>,
    /// `Some` while this program is the source.
    term: Option<Term>,
    /// The last event that this program knew before the team ended it.
    attended: Option<u64>,
    /// The commands that came before the event.
    prepared: Programme,
    /// Whether the encoder has ended during a break, and has not returned.
    is_encoder_resting: bool,
    /// The last line about the role.
    shown: &'static str,
}

/// The state of a source, from its takeover on.
#[derive(Debug)]
struct Term {
    source: Arc<SourceInfo>,
    serial: u64,
    programme: Programme,
    /// Since when the encoder has ended.
    ended_since: Option<Instant>,
    announced: Option<Announced>,
}

#[derive(Debug)]
struct Announced {
    at: Instant,
    joins: u64,
    tracks: Vec<Arc<Track>>,
    /// Tracks with a segment. Only their ranges tell a later relay where the stream begins.
    begun_tracks: usize,
    has_ended: bool,
    programme: Programme,
}

impl Air {
    pub(super) fn new(
        config: Config,
        inputs: Inputs,
        sender: Sender,
        sequencer: Sequencer,
    ) -> Self {
        Self {
            config,
            inputs,
            sender,
            sequencer,
            takeover: Takeover::new(Instant::now()),
            surveys: JoinSet::new(),
            term: None,
            attended: None,
            prepared: Programme::default(),
            is_encoder_resting: false,
            shown: "",
        }
    }

    /// Returns only if relays would reject the encoder's output.
    pub(super) async fn run(mut self) -> Failure {
        drop(self.inputs.members.wait_for(Option::is_some).await);
        self.takeover = Takeover::new(Instant::now());
        loop {
            let members = self.inputs.members.borrow().clone().unwrap_or_default();
            let edge = self.decide(&members);
            match self.send(&members, edge).await {
                Ok(true) => {}
                Ok(false) => self.wait().await,
                Err(SendError::NodeDown) => self.takeover.handle_pause(Instant::now()),
                Err(SendError::Invalid(invalid)) => return invalid.into(),
            }
        }
    }

    async fn wait(&mut self) {
        tokio::select! {
            Some(update) = self.inputs.updates.recv() => {
                self.sequencer.handle(update);
                sleep(GATHER_TIME).await;
            }
            Some(Ok(survey)) = self.surveys.join_next() => {
                if survey.node != NodeEvidence::Down {
                    self.sender.handle_node_up();
                }
                self.takeover.handle_survey(survey);
            }
            () = sleep(TICK) => {}
        }
    }

    /// Takes in all inputs, and changes the role if necessary. Returns the stream's edge.
    fn decide(&mut self, members: &Members) -> Option<Edge> {
        let now = Instant::now();
        let me = self.sender.link.id();
        let snapshot = self.sender.snapshot();
        while let Ok(update) = self.inputs.updates.try_recv() {
            self.sequencer.handle(update);
        }
        while let Ok((rival, position)) = self.inputs.rivals.try_recv() {
            self.takeover.handle_rival(me, rival, position);
        }
        let (edge, others) = (edge(&snapshot), &members.senders[..]);
        self.takeover.handle_edge(now, edge);
        let stream = Stream::of(&snapshot, &self.config.journal).unwrap_or_default();
        let seen = self.takeover.progressed_at().unwrap_or(now);
        let is_gone = edge.is_none_or(|it| it.has_ended || !others.contains(&it.source));
        let supply = self.sequencer.supply(now, &stream.tails, seen, is_gone);
        let supply = self.permitted(supply, &snapshot);
        match self.takeover.poll(
            now,
            &Situation {
                me,
                others,
                edge,
                supply,
                is_known: self.config.is_known,
            },
        ) {
            Some(Decision::Survey) => self.survey(),
            Some(Decision::StandBy) => self.show("has a source; standing by"),
            Some(Decision::AwaitNode) => self.show(AWAITS_NODE),
            Some(Decision::TakeOver) => {
                if edge.is_some_and(|it| it.source != me && !it.has_ended) {
                    let (silence, source_left) = (now - seen, is_gone);
                    tracing::warn!(
                        ?silence,
                        source_left,
                        "the next segment is overdue; taking over"
                    );
                }
                self.take_over(stream, seen);
            }
            None => {}
        }
        if self.term.take_if(|_| !self.takeover.is_source()).is_some() {
            tracing::warn!("stopped sending: another source is ahead, or this one was held up");
        }
        self.update_programme(&snapshot);
        edge
    }

    /// Adopts the commands that came here or in frames.
    fn update_programme(&mut self, snapshot: &Snapshot) {
        let cue = self.sender.take_cue();
        let Some(term) = &mut self.term else {
            let is_waiting = snapshot.announcement.is_none() || snapshot.ended;
            if let Some(cue) = cue.filter(|_| is_waiting && self.shown != HAS_ENDED)
                && let Some(cued) = programme_in(&cue, NEXT_EVENT)
            {
                self.prepared = self.prepared.merged(&cued);
                self.sender.acknowledge(&cue);
            }
            return;
        };
        let peers = self.inputs.peers.borrow();
        term.programme.is_relayed |= !peers.nodes.is_empty() || !peers.relays.is_empty();
        if let Some(cued) = cue.and_then(|it| programme_in(&it, term.source.event)) {
            term.programme = term.programme.merged(&cued);
        }
        if snapshot.event == Some(term.source.event) {
            term.programme = term.programme.merged(&snapshot.programme);
        }
    }

    /// The part of `supply` that the team's commands allow. After `end`, only a program that was
    /// started later may begin the next event.
    fn permitted(&mut self, supply: Supply, snapshot: &Snapshot) -> Supply {
        if !snapshot.is_over() {
            self.attended = snapshot.announcement.as_ref().map(|it| it.source.event);
        } else if self.attended == snapshot.event {
            self.show(HAS_ENDED);
            return Supply::Nothing;
        }
        self.is_encoder_resting |= snapshot.programme.pause().is_some();
        self.is_encoder_resting &= self.sequencer.has_ended();
        if supply == Supply::End && self.is_encoder_resting {
            return Supply::Nothing;
        }
        supply
    }

    fn survey(&mut self) {
        let (link, window) = (Arc::clone(&self.sender.link), self.sender.window.clone());
        let mut peers = self.inputs.peers.clone();
        self.surveys.abort_all();
        self.surveys.spawn(async move {
            let refresh = async {
                drop(timeout(RESOLVE_TIMEOUT, peers.wait_for(|it| it.is_resolved)).await);
                window.refresh().await
            };
            let (node, replies) = tokio::join!(link.node_evidence(), refresh);
            let peers = Arc::clone(&peers.borrow());
            let relays = match replies {
                0 if peers.is_resolved && peers.relays.is_empty() => RelayEvidence::Absent,
                0 => RelayEvidence::Silent,
                _ => RelayEvidence::Answered,
            };
            let is_on_air = peers
                .relays
                .iter()
                .any(|it| it.is_up && it.status.state == RelayState::Live);
            Survey {
                node,
                relays,
                is_on_air,
            }
        });
    }

    fn take_over(&mut self, mut stream: Stream, seen: Instant) {
        let unix_ms = self.sequencer.clock().unix_ms(Instant::now());
        let is_live = self.takeover.has_seen_progress() && !self.sender.snapshot().is_over();
        let is_old = unix_ms.saturating_sub(stream.end_ms()) > SILENCE_MS_MAX;
        if !is_live && (stream.has_ended || is_old) {
            stream = stream.succeeded(unix_ms);
        }
        let Stream {
            event,
            serial,
            tails,
            ..
        } = stream;
        self.sequencer.resume(tails, seen, is_live);
        self.takeover.handle_sent(Position { event, next: 0 });
        let (node, at) = (self.sender.link.id(), self.config.url.clone());
        let noted = programme_in(&self.config.journal, event).unwrap_or_default();
        self.term = Some(Term {
            source: Arc::new(SourceInfo { event, node, at }),
            serial,
            programme: noted.merged(&std::mem::take(&mut self.prepared)),
            ended_since: None,
            announced: None,
        });
    }

    /// As the source, sends an announcement if one is due, or else the next segment. Returns
    /// whether it has sent anything.
    async fn send(&mut self, members: &Members, edge: Option<Edge>) -> Result<bool, SendError> {
        let Some(source) = self.term.as_ref().map(|term| Arc::clone(&term.source)) else {
            return Ok(false);
        };
        if self.term.as_ref().is_some_and(|it| it.announced.is_none()) {
            // Most relays have these segments, so they bypass the node. The others fetch them.
            for copy in self.sequencer.missing(&self.sender.snapshot(), &source) {
                let info = self.sender.signer.segment(copy.info)?;
                self.sender.window.publish(info, copy.data, copy.init).await;
            }
        }
        if let Some(announcement) = self.announcement(members, edge) {
            let has_ended = announcement.ended;
            self.sender.announcement(announcement, members).await?;
            self.show(if has_ended { HAS_ENDED } else { ON_THE_AIR });
            return Ok(true);
        }
        if self.term.as_ref().is_some_and(|it| it.programme.must_end) {
            return Ok(false);
        }
        let batch = self.sequencer.next(&source);
        let has_sent = !batch.is_empty();
        for outgoing in batch {
            self.sender.segment(outgoing, members).await?;
        }
        let own = self::edge(&self.sender.snapshot()).filter(|it| it.source == source.node);
        if let Some(own) = own {
            self.takeover.handle_sent(own.position);
        }
        Ok(has_sent)
    }

    /// Returns the next announcement, if it is due.
    fn announcement(&mut self, members: &Members, edge: Option<Edge>) -> Option<Announcement> {
        let (now, snapshot, term) = (Instant::now(), self.sender.snapshot(), self.term.as_mut()?);
        let programme = &term.programme;
        let is_ending = self.sequencer.has_ended() && !self.is_encoder_resting;
        term.ended_since = is_ending.then(|| term.ended_since.unwrap_or(now));
        let delay = end_delay(edge.map_or(Duration::ZERO, |edge| edge.duration));
        let has_ended =
            programme.must_end || term.ended_since.is_some_and(|since| now - since >= delay);

        let window = Some(&*snapshot).filter(|it| it.event == Some(term.source.event));
        let oldest_of = |track: &Track| window?.track(&track.name)?.segments.first();
        let tracks: Vec<_> = self.sequencer.tracks().map(|(track, _)| track).collect();
        let begun_tracks = tracks.iter().filter_map(|track| oldest_of(track)).count();

        let joins = members.joins;
        let is_due = term.announced.as_ref().is_none_or(|last| {
            let interval = if last.joins == joins {
                ANNOUNCE_INTERVAL
            } else {
                ANNOUNCE_INTERVAL_MIN
            };
            now - last.at >= interval
                || last.tracks != tracks
                || last.begun_tracks < begun_tracks
                || last.has_ended != has_ended
                || last.programme != *programme
        });
        if !is_due || tracks.is_empty() {
            return None;
        }
        term.announced = Some(Announced {
            at: now,
            joins,
            tracks,
            begun_tracks,
            has_ended,
            programme: programme.clone(),
        });

        let in_force = window.and_then(|it| it.announcement.as_ref());
        term.serial = in_force.map_or(0, |it| it.serial).max(term.serial) + 1;
        if programme.must_end {
            term.serial = term.serial.max(FINAL_SERIAL);
        }
        let range = |(track, next): (Arc<Track>, Option<u64>)| {
            let next = next.unwrap_or(0);
            let first = oldest_of(&track).map_or(next, |held| held.info.number.min(next));
            TrackRange { track, first, next }
        };
        Some(Announcement {
            source: Arc::clone(&term.source),
            serial: term.serial,
            ended: has_ended,
            tracks: self.sequencer.tracks().map(range).collect(),
            details: Some(Arc::new(Details {
                layout: self.sequencer.layout(),
                programme: programme.clone(),
            })),
        })
    }

    /// Prints the state if it has changed.
    fn show(&mut self, state: &'static str) {
        if std::mem::replace(&mut self.shown, state) == state {
            return;
        }
        output::line(&format!("{} {state}", self.config.name));
        if state == ON_THE_AIR {
            output::line(&self.config.invitation);
        }
    }
}

fn programme_in(listing: &Listing, event: u64) -> Option<Programme> {
    let announcement = listing.announcement.as_ref()?;
    let details = announcement.details.as_ref()?;
    (announcement.source.event == event).then(|| details.programme.clone())
}
