//! Decides whether this `start` is the source or a standby. Pure: time is an input.
//!
//! A standby takes over when three things hold: the stream's next segment is overdue, its own
//! encoder has something to continue with, and the relays have nothing newer either. The second
//! keeps the roles when both encoders stall, and the third when only the standby's link is slow.
//!
//! A program that knows nothing of the stream starts a new event, which would replace a running
//! one. It therefore listens first, and that time counts only once its node could hear a source.
//!
//! Of two sources, the one that is behind yields. If both have sent the same number, the one with
//! the higher id yields, as relays prefer the lower. Exactly one of them therefore goes on.

use std::time::Duration;

use opus_core::NodeId;
use tokio::time::Instant;

#[cfg(test)]
mod tests;

/// Time to listen for a source when the event seems to have none. A source announces itself when a
/// member joins.
const LISTEN_TIME: Duration = Duration::from_millis(1_500);

/// Time after its start within which a node's former peers dial it again. They pause up to 8 s.
const RETURN_TIME: Duration = Duration::from_secs(10);

/// Delay for each waiting program with a lower id, so that only one of them takes over.
const STAGGER: Duration = Duration::from_secs(1);

/// Wait for more evidence if no relay exists that could confirm the silence of the source.
const DOUBT_TIME: Duration = Duration::from_secs(1);

/// The same if relays exist but none answers, which suggests that the fault is here. A working
/// source announces itself within this time.
const ISOLATION_TIME: Duration = Duration::from_secs(4);

/// The same if a relay reports a stream of which nothing arrives. The report may be false.
const CONTRADICTION_TIME: Duration = Duration::from_secs(30);

/// A source that was stopped for longer than this may have been replaced.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Time to read the frames that arrived during a pause. Also the interval between surveys.
const SETTLE_TIME: Duration = Duration::from_millis(300);

/// Interval at which a source checks that the relays follow its own numbers.
const AUDIT_INTERVAL: Duration = Duration::from_secs(5);

/// How far a stream has come. Later events rank higher.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) event: u64,
    /// The number after the newest segment of any quality.
    pub(crate) next: u64,
}

/// The newest part of the stream that this program knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Edge {
    pub(crate) position: Position,
    pub(crate) source: NodeId,
    /// The longest duration of the recent segments.
    pub(crate) duration: Duration,
    pub(crate) has_ended: bool,
}

/// What this program's encoder could add to the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Supply {
    Nothing,
    /// The encoder runs, and has no segment yet.
    Starting,
    /// A segment. A working source would have sent it by this time.
    Segment(Instant),
    /// The end of the event.
    End,
}

/// The inputs of a decision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Situation<'a> {
    /// This program's id in the application.
    pub(crate) me: NodeId,
    /// The other programs that may send.
    pub(crate) others: &'a [NodeId],
    pub(crate) edge: Option<Edge>,
    pub(crate) supply: Supply,
    /// Whether the node knew the event before this program started.
    pub(crate) is_known: bool,
}

/// The result of asking the local node and the relays. Their lists are part of the next edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Survey {
    pub(crate) node: NodeEvidence,
    pub(crate) relays: RelayEvidence,
    /// Whether the status of any relay shows a running stream.
    pub(crate) is_on_air: bool,
}

/// How far the local node has joined the event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeEvidence {
    /// It does not answer.
    Down,
    /// It has no peers. Without bootstrap addresses, it may be the first node of its network.
    Alone {
        uptime: Duration,
        has_bootstrap: bool,
    },
    /// It has peers, but no parent in the event's tree.
    Joining,
    Joined,
}

/// How far a survey has reached the relays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RelayEvidence {
    /// The event has no relays.
    Absent,
    /// No relay answered, or the lookup has not finished.
    Silent,
    Answered,
}

/// What the caller must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Start a survey, and pass its result to [`Takeover::handle_survey`].
    Survey,
    /// Start to send.
    TakeOver,
    /// Another program is the source.
    StandBy,
    /// The node has not joined, so a source may exist.
    AwaitNode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// Neither sends nor has heard a source.
    Listener,
    Standby,
    /// Sends, and has come this far.
    Source(Position),
}

#[derive(Clone, Copy, Debug)]
enum Inquiry {
    /// No survey runs, and the next may start at this time.
    Idle(Instant),
    /// A survey started at this time.
    Running(Instant),
    Done(Instant, Survey),
}

/// The role of one `start`.
#[derive(Debug)]
pub(crate) struct Takeover {
    role: Role,
    listening_since: Instant,
    /// Whether no survey has shown that a source would be heard, or the latest has not.
    is_deaf: bool,
    polled: Instant,
    /// The latest position of the stream, and when it was first seen.
    progress: Option<(Position, Instant)>,
    /// Whether the stream has advanced while this program watched.
    has_seen_progress: bool,
    inquiry: Inquiry,
    /// Since when surveys have found nothing new.
    doubt_since: Option<Instant>,
}

impl Takeover {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            role: Role::Listener,
            listening_since: now,
            is_deaf: true,
            polled: now,
            progress: None,
            has_seen_progress: false,
            inquiry: Inquiry::Idle(now),
            doubt_since: None,
        }
    }

    /// Notes the stream's position. Call it before each [`Takeover::poll`].
    pub(crate) fn handle_edge(&mut self, now: Instant, edge: Option<Edge>) {
        let Some(Edge { position, .. }) = edge else {
            return;
        };
        if self.progress.is_none_or(|(known, _)| position > known) {
            self.has_seen_progress |= self.progress.is_some();
            (self.progress, self.doubt_since) = (Some((position, now)), None);
        }
    }

    pub(crate) fn handle_survey(&mut self, survey: Survey) {
        if let Inquiry::Running(started) = self.inquiry {
            self.inquiry = Inquiry::Done(started, survey);
        }
    }

    /// Notes that this program has sent up to `position`.
    pub(crate) fn handle_sent(&mut self, position: Position) {
        if let Role::Source(own) = &mut self.role {
            *own = position.max(*own);
        }
    }

    /// Notes a frame with which `rival` has reached `position`.
    pub(crate) fn handle_rival(&mut self, me: NodeId, rival: NodeId, position: Position) {
        if let Role::Source(own) = self.role
            && rival != me
            && (position > own || (position == own && rival < me))
        {
            self.role = Role::Listener;
        }
    }

    /// Stops sending, because this program or its node did not run for a while. It continues if
    /// nobody has replaced it.
    pub(crate) fn handle_pause(&mut self, now: Instant) {
        if self.is_source() {
            self.role = Role::Listener;
        }
        (self.inquiry, self.doubt_since) = (Inquiry::Idle(now + SETTLE_TIME), None);
    }

    /// Call it after each input, and at least ten times per second.
    pub(crate) fn poll(&mut self, now: Instant, situation: &Situation<'_>) -> Option<Decision> {
        let pause = now - std::mem::replace(&mut self.polled, now);
        if pause > PAUSE_MAX && self.is_source() && !situation.others.is_empty() {
            self.handle_pause(now);
        }
        let foreign = situation.edge.filter(|edge| edge.source != situation.me);
        if let Role::Source(own) = self.role {
            if foreign.is_none_or(|edge| edge.position <= own) {
                return self.audit(now);
            }
            self.role = Role::Listener;
        }
        let is_alive =
            |edge: Edge| self.has_seen_progress || situation.others.contains(&edge.source);
        if self.role == Role::Listener && foreign.is_some_and(|it| !it.has_ended && is_alive(it)) {
            self.role = Role::Standby;
            return Some(Decision::StandBy);
        }
        self.contend(now, situation)
    }

    pub(crate) fn is_source(&self) -> bool {
        matches!(self.role, Role::Source(_))
    }

    /// When the stream's position last changed, or was first learned.
    pub(crate) fn progressed_at(&self) -> Option<Instant> {
        self.progress.map(|(_, at)| at)
    }

    /// Whether the stream has advanced since the program started.
    pub(crate) fn has_seen_progress(&self) -> bool {
        self.has_seen_progress
    }

    fn audit(&mut self, now: Instant) -> Option<Decision> {
        if let Inquiry::Done(..) = self.inquiry {
            self.inquiry = Inquiry::Idle(now + AUDIT_INTERVAL);
        }
        self.survey(now)
    }

    fn contend(&mut self, now: Instant, situation: &Situation<'_>) -> Option<Decision> {
        let due = self.due(situation).filter(|&due| due <= now);
        let must_join = self.is_deaf && situation.edge.is_none();
        let Inquiry::Done(started, survey) = self.inquiry else {
            return (must_join || due.is_some()).then(|| self.survey(now))?;
        };
        self.inquiry = Inquiry::Idle(now + SETTLE_TIME);
        self.is_deaf = !can_hear(survey, situation);
        if must_join || (self.is_deaf && situation.edge.is_none()) {
            (self.listening_since, self.doubt_since) = (started, None);
            return self.is_deaf.then_some(Decision::AwaitNode);
        }
        let is_current = due.is_some_and(|due| due <= started);
        let Some(patience) = patience(survey, situation).filter(|_| is_current) else {
            self.doubt_since = None;
            return None;
        };
        if now < *self.doubt_since.get_or_insert(now) + patience {
            return None;
        }
        self.role = Role::Source(situation.edge.map_or_default(|edge| edge.position));
        self.doubt_since = None;
        Some(Decision::TakeOver)
    }

    fn survey(&mut self, now: Instant) -> Option<Decision> {
        matches!(self.inquiry, Inquiry::Idle(from) if from <= now).then(|| {
            self.inquiry = Inquiry::Running(now);
            Decision::Survey
        })
    }

    /// When this program should replace the source. `None`: it has nothing to send.
    fn due(&self, situation: &Situation<'_>) -> Option<Instant> {
        let Situation {
            me,
            others,
            edge,
            supply,
            ..
        } = *situation;
        let source = edge.map(|edge| edge.source);
        let preceding = others.iter().filter(|&&id| id < me && Some(id) != source);
        let stagger = STAGGER * u32::try_from(preceding.count()).unwrap_or(u32::MAX);
        let listened = self.listening_since + LISTEN_TIME + stagger;
        let Some((edge, progressed_at)) = edge.zip(self.progressed_at()) else {
            return matches!(supply, Supply::Starting | Supply::Segment(_)).then_some(listened);
        };
        match supply {
            Supply::Nothing | Supply::Starting => None,
            // The stream's last source was this program, or its predecessor at the same node.
            Supply::Segment(_) if edge.source == me => Some(progressed_at),
            Supply::Segment(at) if edge.has_ended => Some(listened.max(at + stagger)),
            Supply::Segment(at) => {
                let overdue = progressed_at + edge.duration + tolerance(edge.duration);
                // A source that is still a member may only be short of processor time.
                let grace = edge.duration / 4 * u32::from(others.contains(&edge.source));
                Some(overdue.max(at) + grace + stagger)
            }
            Supply::End if edge.has_ended => None,
            Supply::End => Some(progressed_at + 2 * end_delay(edge.duration) + stagger),
        }
    }
}

/// Whether the announcements of a source would reach this program.
fn can_hear(survey: Survey, situation: &Situation<'_>) -> bool {
    match survey.node {
        NodeEvidence::Down | NodeEvidence::Joining => false,
        NodeEvidence::Joined => true,
        // Only a relay at the same node gives a source a purpose while its network is unreachable.
        NodeEvidence::Alone {
            uptime,
            has_bootstrap: true,
        } => survey.relays == RelayEvidence::Answered && uptime >= RETURN_TIME,
        NodeEvidence::Alone { uptime, .. } => !situation.is_known || uptime >= RETURN_TIME,
    }
}

/// For how long surveys must find nothing new before a takeover. `None`: for ever.
fn patience(survey: Survey, situation: &Situation<'_>) -> Option<Duration> {
    let own = situation.edge.filter(|edge| edge.source == situation.me);
    if survey.node == NodeEvidence::Down {
        // If no standby continues the stream, relays can still fetch it from here over HTTP.
        return own.map(|edge| edge.duration + DOUBT_TIME);
    }
    // Without an edge, a takeover starts a new event, which would replace a running one.
    let is_blind = situation.edge.is_none();
    Some(match survey.relays {
        _ if own.is_some() => Duration::ZERO,
        _ if is_blind && survey.is_on_air => CONTRADICTION_TIME,
        _ if is_blind && !situation.others.is_empty() => ISOLATION_TIME,
        RelayEvidence::Silent => ISOLATION_TIME,
        RelayEvidence::Absent if !is_blind => DOUBT_TIME,
        RelayEvidence::Absent | RelayEvidence::Answered => Duration::ZERO,
    })
}

/// The time by which a segment may be late before it is overdue.
pub(crate) fn tolerance(duration: Duration) -> Duration {
    duration / 4 + Duration::from_millis(200)
}

/// The time from the end of the source's playlists to the end of the event. ffmpeg ends them
/// whenever it is stopped, so a standby or a restarted encoder may still continue.
pub(crate) fn end_delay(duration: Duration) -> Duration {
    2 * duration + Duration::from_secs(2)
}
