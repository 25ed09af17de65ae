//! Selects the server and the time for each repair. Time is an input.
//!
//! A *round* asks several relays one after another, and then the source. After a failed round, the
//! next one starts 0.5 s later, and the interval doubles up to 30 s.

use std::{collections::BTreeMap, time::Duration};

use opus_core::Rng;
use rand::{RngExt, seq::IndexedRandom};
use tokio::time::Instant;

use crate::{
    segment::Digest,
    tunnel::is_route,
    window::{Target, Want},
};

#[cfg(test)]
mod tests;

/// Maximum number of requests in flight. Lists come on top.
const RUNNING_MAX: usize = 10;

/// The part of them that may fetch old segments, and the maximum of these per server.
const BACKFILL_MAX: usize = 6;
const BACKFILL_PER_SERVER_MAX: usize = 3;

/// Relays per round for a segment at the live edge. Even if all hang, the round ends before the
/// playlist marks a gap.
const RELAYS_PER_ROUND_LIVE: usize = 3;

const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// A relay without frames gets its segments by polling, and must notice when they resume.
const RETRY_NEWEST_MAX: Duration = Duration::from_secs(2);

/// Maximum random delay before asking the source for a segment. If all relays have missed it, the
/// first one gets it, and the source refers the others to that relay.
const SOURCE_JITTER: Duration = Duration::from_millis(300);

/// Pause of requests for old segments after the source has refused one.
const SOURCE_PAUSE: Duration = Duration::from_secs(1);

/// Requests for the live edge of one track at the source. More would only share its line.
const LIVE_AT_SOURCE_MAX: usize = 2;

/// After this wait for the source, another relay may have fetched the segment.
const QUEUED_MAX: Duration = Duration::from_secs(1);

/// The servers that may be asked, as base URLs or routes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Servers {
    pub relays: Vec<String>,
    /// Whether the search for relays has finished. Until then, old segments are not requested from
    /// the source.
    pub is_resolved: bool,
    /// The ways to the source, the direct one first.
    pub source: Vec<String>,
}

/// One HTTP request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub target: Target,
    pub server: String,
    pub is_source: bool,
    pub is_live: bool,
    /// Earlier rounds with a timeout. Each gives the next request more time.
    pub timeouts: u32,
    /// False if the relay that the source has named is unreachable or slow.
    pub can_wait: bool,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FetchOutcome {
    /// The server sent something new.
    Useful,
    /// It does not have the target.
    Absent,
    /// It has no capacity now, and may name a relay that has the target.
    Busy(Option<String>),
    TimedOut,
    /// It is unreachable, or its reply is invalid.
    Failed,
}

/// An output of [`Schedule::poll`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FetchAction {
    Send(Request),
    /// A round has ended without success.
    Failed(Target),
}

/// The state of all repairs.
#[derive(Debug)]
pub(crate) struct Schedule {
    rng: Rng,
    repairs: BTreeMap<TargetKey, Repair>,
    running: Vec<(TargetKey, Request)>,
    /// Relays that have hung or failed: the count in a row, and until when they are avoided.
    penalties: BTreeMap<String, (u32, Instant)>,
    /// The relay that was last too slow for a segment. Its short replies end no penalty.
    slow: Option<String>,
    /// The relay whose list last had a new segment. It is the first choice for that segment.
    informant: Option<String>,
    /// The way by which the source last answered.
    source_way: Option<String>,
    /// Whether a segment at the live edge is overdue. Old ones then give way.
    is_behind: bool,
    source_paused_until: Option<Instant>,
    deadline: Option<Instant>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TargetKey {
    Newest,
    Older,
    Init(Digest),
    Segment(u64, Digest, String),
}

#[derive(Debug)]
struct Repair {
    due: Instant,
    not_before: Instant,
    rounds: u32,
    timeouts: u32,
    /// A relay that the source has named.
    referral: Option<String>,
    round: Round,
}

#[derive(Debug, Default)]
struct Round {
    asked: Vec<String>,
    stage: Stage,
    /// Since when it waits for other requests to the source.
    queued: Option<Instant>,
    /// Whether the source has named a relay, which will soon have the target.
    is_referred: bool,
    has_timed_out: bool,
    /// Whether a relay that may have the target could not deliver it.
    is_doubtful: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Relays,
    /// The random delay before the request to the source.
    Paused,
    AskedSource,
}

/// The next step of a repair.
enum NextServer {
    Relay(String),
    Source(String),
    Wait,
    EndRound,
}

impl Schedule {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            repairs: BTreeMap::new(),
            running: Vec::new(),
            penalties: BTreeMap::new(),
            slow: None,
            informant: None,
            source_way: None,
            is_behind: false,
            source_paused_until: None,
            deadline: None,
        }
    }

    /// Returns the requests to start now. `wants` are all current ones, most urgent first.
    pub(crate) fn poll(
        &mut self,
        wants: &[Want],
        servers: &Servers,
        now: Instant,
    ) -> Vec<FetchAction> {
        self.penalties
            .retain(|relay, (_, until)| now < *until || servers.relays.contains(relay));
        self.deadline = None;
        let mut segments = wants
            .iter()
            .filter(|it| matches!(it.target, Target::Segment(_)));
        self.is_behind = segments.any(|it| it.is_live && it.due <= now);
        let (mut old, mut actions) = (std::mem::take(&mut self.repairs), Vec::new());
        for want in wants {
            let key = TargetKey::of(&want.target);
            if self.repairs.contains_key(&key) {
                continue;
            }
            let is_running = self.running.iter().any(|(running, _)| *running == key);
            let mut repair = old.remove(&key).unwrap_or_else(|| Repair::new(want.due));
            if !is_running {
                repair.renew(want.due);
                actions.extend(self.act(want, &mut repair, servers, now));
            }
            if repair.not_before > now {
                self.deadline = self.deadline.into_iter().chain([repair.not_before]).min();
            }
            self.repairs.insert(key, repair);
        }
        actions
    }

    /// Takes the result of every request that [`Schedule::poll`] has returned.
    pub(crate) fn handle_outcome(
        &mut self,
        request: &Request,
        outcome: FetchOutcome,
        now: Instant,
    ) {
        let key = TargetKey::of(&request.target);
        self.running.retain(|(running, _)| *running != key);
        let server = &request.server;
        let is_segment = matches!(request.target, Target::Segment(_));
        if is_segment && !request.is_source && outcome == FetchOutcome::TimedOut {
            self.slow = Some(server.clone());
        }
        let has_failed = matches!(outcome, FetchOutcome::TimedOut | FetchOutcome::Failed);
        if has_failed {
            let count = self.penalties.get(server).map_or(0, |(count, _)| *count) + 1;
            let until = now + backoff(count + 1, RETRY_MAX);
            self.penalties.insert(server.clone(), (count, until));
        } else {
            if self.slow.as_ref() != Some(server) || is_segment && outcome == FetchOutcome::Useful {
                self.penalties.remove(server);
            }
            if request.is_source {
                self.source_way = Some(server.clone());
            }
        }
        if key == TargetKey::Newest && outcome == FetchOutcome::Useful {
            self.informant = Some(server.clone()).filter(|_| !request.is_source);
        }
        if request.is_source && !request.is_live && outcome == FetchOutcome::Busy(None) {
            self.source_paused_until = Some(now + SOURCE_PAUSE);
        }
        let Some(repair) = self.repairs.get_mut(&key) else {
            return;
        };
        repair.round.has_timed_out |= outcome == FetchOutcome::TimedOut;
        repair.round.is_doubtful |= !matches!(outcome, FetchOutcome::Useful | FetchOutcome::Absent);
        // A refusal usually means a dead source. A tunnel to it would delay the takeover.
        if request.is_source && has_failed && (repair.round.has_timed_out || repair.rounds > 1) {
            repair.round.stage = Stage::Paused;
        }
        if let FetchOutcome::Busy(referral) = outcome
            && request.is_source
        {
            repair.round.is_referred = referral.is_some();
            repair.referral = referral;
        }
    }

    /// Ends all backoffs.
    pub(crate) fn retry_now(&mut self) {
        for repair in self.repairs.values_mut() {
            (repair.not_before, repair.rounds) = (repair.due, 0);
        }
    }

    /// Returns up to `count` random relays, healthy ones first. Tunnels are the last resort.
    pub(crate) fn sample(&mut self, servers: &Servers, count: usize) -> Vec<String> {
        let shuffled = servers.relays.sample(&mut self.rng, servers.relays.len());
        let mut relays: Vec<_> = shuffled.cloned().collect();
        if !relays.iter().all(|it| is_route(it)) {
            relays.retain(|it| !is_route(it));
        }
        relays.sort_by_key(|relay| self.penalties.contains_key(relay));
        relays.truncate(count);
        relays
    }

    /// Returns when the next repair is due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn act(
        &mut self,
        want: &Want,
        repair: &mut Repair,
        servers: &Servers,
        now: Instant,
    ) -> Option<FetchAction> {
        if now < repair.not_before || !self.has_room(want) {
            return None;
        }
        let (server, is_source) = match self.step(want, repair, servers, now) {
            NextServer::Relay(relay) => (relay, false),
            NextServer::Source(source) => (source, true),
            NextServer::Wait => return None,
            NextServer::EndRound if want.is_live && repair.round.is_referred => {
                repair.end_round(&want.target, now);
                repair.not_before = now + RETRY_MIN;
                repair.rounds = 1;
                return None;
            }
            NextServer::EndRound => {
                repair.end_round(&want.target, now);
                return Some(FetchAction::Failed(want.target.clone()));
            }
        };
        repair.round.asked.push(server.clone());
        if is_source {
            repair.round.stage = Stage::AskedSource;
        }
        let request = Request {
            target: want.target.clone(),
            server,
            is_source,
            is_live: want.is_live,
            timeouts: repair.timeouts,
            can_wait: repair
                .referral
                .as_ref()
                .is_none_or(|it| !self.penalties.contains_key(it)),
        };
        self.running
            .push((TargetKey::of(&want.target), request.clone()));
        Some(FetchAction::Send(request))
    }

    fn has_room(&self, want: &Want) -> bool {
        let backfill = self.running.iter().filter(|(_, it)| !it.is_live).count();
        match want.target {
            Target::Newest | Target::Older(_) => true,
            Target::Segment(_) | Target::Init(..) => {
                let backfill_max = if self.is_behind { 2 } else { BACKFILL_MAX };
                self.running.len() < RUNNING_MAX && (want.is_live || backfill < backfill_max)
            }
        }
    }

    fn step(
        &mut self,
        want: &Want,
        repair: &mut Repair,
        servers: &Servers,
        now: Instant,
    ) -> NextServer {
        if let Some(relay) = repair
            .referral
            .clone()
            .filter(|it| !repair.round.asked.contains(it) && !self.is_avoided(it, now))
        {
            return NextServer::Relay(relay);
        }
        if repair.round.stage == Stage::AskedSource {
            return NextServer::EndRound;
        }
        if let Some(step) = self.pick_relay(want, repair, servers, now) {
            return step;
        }
        let ways = servers
            .source
            .iter()
            .filter(|it| !repair.round.asked.contains(it));
        let Some(source) = ways.min_by_key(|it| self.source_way.as_ref() != Some(it)) else {
            return NextServer::EndRound;
        };
        let is_data = matches!(want.target, Target::Segment(_) | Target::Init(..));
        let is_spared = if is_data {
            !want.is_live && repair.round.is_doubtful && repair.rounds < 2
        } else {
            // While the encoder is silent, all relays poll.
            want.target == Target::Newest
                && repair.rounds > 2
                && !repair.rounds.is_multiple_of(4)
                && !servers.relays.is_empty()
        };
        let is_early =
            !servers.is_resolved && (!want.is_live || want.target == Target::Older(None));
        let is_paused = self.source_paused_until.is_some_and(|until| now < until);
        let has_rivals = is_data && want.is_live && !servers.relays.is_empty();
        let is_occupied = if want.is_live {
            let at_source = self.running.iter().filter(|(_, it)| it.is_source);
            let same_track = at_source.filter(|(_, it)| match (&it.target, &want.target) {
                (Target::Segment(a), Target::Segment(b)) => a.track.name == b.track.name,
                _ => false,
            });
            same_track.count() >= LIVE_AT_SOURCE_MAX
        } else {
            is_paused || self.is_behind || self.backfill_at(source) > 0
        };
        let is_stale = repair.round.queued.is_some_and(|it| now - it > QUEUED_MAX);
        if is_spared {
            NextServer::EndRound
        } else if is_stale && !servers.relays.is_empty() {
            repair.rounds = repair.rounds.min(if want.is_live { 0 } else { 4 });
            repair.end_round(&want.target, now);
            NextServer::Wait
        } else if is_early || is_occupied {
            repair.round.queued.get_or_insert(now);
            NextServer::Wait
        } else if has_rivals && repair.round.stage == Stage::Relays {
            repair.round.stage = Stage::Paused;
            repair.not_before = now + SOURCE_JITTER.mul_f64(self.rng.random_range(0.01..1.0));
            NextServer::Wait
        } else {
            NextServer::Source(source.clone())
        }
    }

    /// Returns `None` if the round has asked enough relays.
    fn pick_relay(
        &mut self,
        want: &Want,
        repair: &Repair,
        servers: &Servers,
        now: Instant,
    ) -> Option<NextServer> {
        let relays_max = match want.target {
            Target::Newest => 1,
            Target::Older(_) | Target::Init(..) => RELAYS_PER_ROUND_LIVE,
            Target::Segment(_) if want.is_live => RELAYS_PER_ROUND_LIVE,
            Target::Segment(_) => usize::MAX,
        };
        if repair.round.asked.len() >= relays_max {
            return None;
        }
        let is_avoided = |relay: &String| self.is_avoided(relay, now);
        // If all are avoided, the fault was probably local. Later rounds try them anyway.
        let tries_all = repair.rounds > 0 && servers.relays.iter().all(is_avoided);
        let relays = servers
            .relays
            .iter()
            .filter(|relay| !repair.round.asked.contains(relay));
        let mut usable: Vec<_> = relays
            .filter(|relay| tries_all || !is_avoided(relay))
            .collect();
        // A tunnel takes time to open, and may burden a third node.
        let is_hurried = want.is_live && repair.rounds == 0 && !repair.round.asked.is_empty();
        if is_hurried || !usable.iter().all(|it| is_route(it)) {
            usable.retain(|it| !is_route(it));
        }
        let informant = usable
            .iter()
            .find(|relay| self.informant.as_ref() == Some(relay));
        if let Some(relay) = informant.filter(|_| want.is_live && repair.rounds == 0) {
            return Some(NextServer::Relay((*relay).clone()));
        }
        let least = usable.iter().map(|relay| self.backfill_at(relay)).min()?;
        if !want.is_live && least >= BACKFILL_PER_SERVER_MAX {
            return Some(NextServer::Wait);
        }
        let idle: Vec<_> = usable
            .into_iter()
            .filter(|it| self.backfill_at(it) == least)
            .collect();
        idle.choose(&mut self.rng)
            .map(|relay| NextServer::Relay((*relay).clone()))
    }

    fn is_avoided(&self, relay: &str, now: Instant) -> bool {
        self.penalties.get(relay).is_some_and(|(_, it)| now < *it)
    }

    fn backfill_at(&self, server: &str) -> usize {
        let requests = self.running.iter().map(|(_, request)| request);
        requests
            .filter(|it| !it.is_live && it.server == server)
            .count()
    }
}

impl TargetKey {
    fn of(target: &Target) -> Self {
        match target {
            Target::Newest => Self::Newest,
            Target::Older(_) => Self::Older,
            Target::Init(_, init) => Self::Init(init.digest),
            Target::Segment(it) => Self::Segment(it.number, it.digest, it.track.name.clone()),
        }
    }
}

impl Repair {
    fn new(due: Instant) -> Self {
        Self {
            due,
            not_before: due,
            rounds: 0,
            timeouts: 0,
            referral: None,
            round: Round::default(),
        }
    }

    /// Starts again if the need is a new one.
    fn renew(&mut self, due: Instant) {
        if due != self.due {
            *self = Self {
                timeouts: self.timeouts,
                ..Self::new(due)
            };
        }
    }

    fn end_round(&mut self, target: &Target, now: Instant) {
        let is_newest = *target == Target::Newest;
        let interval_max = if is_newest {
            RETRY_NEWEST_MAX
        } else {
            RETRY_MAX
        };
        self.not_before = now + backoff(self.rounds, interval_max);
        self.rounds = self.rounds.saturating_add(1);
        let has_timed_out = std::mem::take(&mut self.round).has_timed_out;
        self.timeouts = if has_timed_out {
            self.timeouts.saturating_add(1)
        } else {
            0
        };
    }
}

fn backoff(doublings: u32, max: Duration) -> Duration {
    (RETRY_MIN * (1 << doublings.min(8))).min(max)
}
