//! Selects the server and the time for each request. Time is an input.
//!
//! A *round* asks up to three relays for one target, then the source, and then the relay that the
//! source names. After a failed round, the next one starts 0.5 s later, and the interval doubles.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Backoff, Rng};
use rand::seq::SliceRandom;
use tokio::time::Instant;

use crate::{
    segment::Digest,
    tunnel::is_route,
    window::{Target, Want},
};

#[cfg(test)]
mod tests;

/// Maximum number of concurrent rounds for data, which share their lines with the nodes. Further
/// targets wait. Lists come on top.
const ROUNDS_MAX: usize = 4;

/// Even if all of them hang, a round reaches the source before the playlist marks a gap.
const RELAYS_PER_ROUND: usize = 3;

const RETRY: Backoff = Backoff::from_millis(500, 8_000);

/// Interval of requests for the newest descriptions. It adds to the viewers' delay.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which a relay that has hung or failed is not asked.
const AVOID_TIME: Duration = Duration::from_secs(10);

/// Pause after the source has refused data. Refusals cost its line too.
const SOURCE_PAUSE: Duration = Duration::from_millis(200);

/// The servers that may be asked, as base URLs or routes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Servers {
    pub relays: Vec<String>,
    /// Whether the search for relays has finished. Until then, the source is not asked.
    pub is_resolved: bool,
    /// The ways to the source, the direct one first.
    pub source: Vec<String>,
    /// Whether other relays get the stream from their nodes. A relay without frames may then have
    /// been shed, and must not take the stream from the source.
    pub are_relays_fed: bool,
}

/// One HTTP request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub target: Target,
    pub server: String,
    pub is_source: bool,
    /// Earlier rounds with a timeout. Each gives the next request more time.
    pub timeouts: u32,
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
    /// One for each target that is due.
    repairs: BTreeMap<TargetKey, Repair>,
    running: BTreeMap<TargetKey, Request>,
    /// Servers that have hung or failed, and until when they are avoided.
    avoided: BTreeMap<String, Instant>,
    /// The way to the source that has failed last.
    failed_way: Option<String>,
    source_paused_until: Option<Instant>,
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
    /// The [`Want::due`] that the counts belong to.
    due: Instant,
    not_before: Instant,
    failures: u32,
    timeouts: u32,
    /// The relay that the source has named.
    referral: Option<String>,
    round: Option<Round>,
}

#[derive(Debug, Default)]
struct Round {
    relays: Vec<String>,
    has_asked_source: bool,
    has_timed_out: bool,
}

/// The next step of a round.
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
            running: BTreeMap::new(),
            avoided: BTreeMap::new(),
            failed_way: None,
            source_paused_until: None,
        }
    }

    /// Returns the requests to start now. `wants` are all current ones, most urgent first. Call it
    /// after each outcome, and a few times per second.
    pub(crate) fn poll(
        &mut self,
        wants: &[Want],
        servers: &Servers,
        now: Instant,
    ) -> Vec<FetchAction> {
        self.avoided.retain(|_, until| now < *until);
        self.source_paused_until.take_if(|until| now >= *until);

        let mut known = std::mem::take(&mut self.repairs);
        let mut queue = Vec::new();
        for want in wants.iter().filter(|want| want.due <= now) {
            let key = TargetKey::of(&want.target);
            if self.repairs.contains_key(&key) {
                continue;
            }
            let mut repair = known.remove(&key).unwrap_or_else(|| Repair::new(want.due));
            if repair.due != want.due {
                (repair.due, repair.not_before, repair.failures) = (want.due, now, 0);
            }
            if now >= repair.not_before && !self.running.contains_key(&key) {
                queue.push((repair.failures, want));
            }
            self.repairs.insert(key, repair);
        }

        // Segments that no server has must not keep older ones waiting.
        queue.sort_by_key(|(failures, _)| *failures);
        let mut rounds = self.data_rounds();
        let mut actions = Vec::new();
        for (_, want) in queue {
            let key = TargetKey::of(&want.target);
            if key.is_data() && self.repairs[&key].round.is_none() {
                if rounds >= ROUNDS_MAX {
                    continue;
                }
                rounds += 1;
            }
            actions.extend(self.act(key, want, servers, now));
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
        self.running.remove(&key);

        let has_failed = matches!(outcome, FetchOutcome::TimedOut | FetchOutcome::Failed);
        if has_failed && request.is_source {
            self.failed_way = Some(request.server.clone());
        } else if has_failed {
            self.avoided
                .insert(request.server.clone(), now + AVOID_TIME);
        }

        let Some(repair) = self.repairs.get_mut(&key) else {
            return;
        };
        match outcome {
            FetchOutcome::Useful if key == TargetKey::Newest => repair.end_round(&key, now),
            FetchOutcome::Busy(referral) if request.is_source && key.is_data() => {
                repair.referral = referral;
                self.source_paused_until = Some(now + SOURCE_PAUSE);
            }
            FetchOutcome::TimedOut => repair.round.get_or_insert_default().has_timed_out = true,
            FetchOutcome::Useful
            | FetchOutcome::Absent
            | FetchOutcome::Busy(_)
            | FetchOutcome::Failed => {}
        }
    }

    /// Ends all backoffs.
    pub(crate) fn retry_now(&mut self) {
        for repair in self.repairs.values_mut() {
            (repair.not_before, repair.failures) = (repair.due, 0);
        }
    }

    /// Returns up to `count` random relays, healthy ones first. Tunnels are the last resort.
    pub(crate) fn sample(&mut self, servers: &Servers, count: usize) -> Vec<String> {
        let mut relays = self.ranked(servers);
        if !relays.iter().all(|relay| is_route(relay)) {
            relays.retain(|relay| !is_route(relay));
        }
        relays.into_iter().take(count).cloned().collect()
    }

    /// Includes requests whose target has arrived by another way.
    fn data_rounds(&self) -> usize {
        let is_open = |key: &TargetKey| {
            let repair = self.repairs.get(key);
            repair.is_some_and(|repair| repair.round.is_some())
        };
        let open = self.repairs.keys().filter(|key| is_open(key));
        let obsolete = self.running.keys().filter(|key| !is_open(key));
        open.chain(obsolete).filter(|key| key.is_data()).count()
    }

    fn act(
        &mut self,
        key: TargetKey,
        want: &Want,
        servers: &Servers,
        now: Instant,
    ) -> Option<FetchAction> {
        let next = self.next_server(&key, want, servers);
        let repair = self.repairs.get_mut(&key)?;
        let round = repair.round.get_or_insert_default();
        let (server, is_source) = match next {
            NextServer::Relay(relay) => {
                round.relays.push(relay.clone());
                (relay, false)
            }
            NextServer::Source(way) => {
                round.has_asked_source = true;
                (way, true)
            }
            NextServer::Wait => return None,
            NextServer::EndRound => {
                repair.end_round(&key, now);
                return Some(FetchAction::Failed(want.target.clone()));
            }
        };

        let request = Request {
            target: want.target.clone(),
            server,
            is_source,
            timeouts: repair.timeouts,
        };
        self.running.insert(key, request.clone());
        Some(FetchAction::Send(request))
    }

    fn next_server(&mut self, key: &TargetKey, want: &Want, servers: &Servers) -> NextServer {
        let relays = self.ranked(servers);
        let (repair, fresh) = (&self.repairs[key], Round::default());
        let round = repair.round.as_ref().unwrap_or(&fresh);
        let is_new = |relay: &&String| !round.relays.contains(relay);
        let is_healthy = |relay: &&String| !self.avoided.contains_key(*relay);

        if let Some(relay) = repair.referral.as_ref().filter(is_new).filter(is_healthy) {
            return NextServer::Relay(relay.clone());
        }
        if round.has_asked_source {
            return NextServer::EndRound;
        }

        // Every relay has the newest descriptions, unless none has.
        let relays_max = if *key == TargetKey::Newest {
            1
        } else {
            RELAYS_PER_ROUND
        };
        // If all are avoided, the fault was probably local.
        let tries_all = repair.failures > 0 && !relays.iter().any(is_healthy);
        let mut untried = relays.into_iter().filter(is_new);
        if round.relays.len() < relays_max
            && let Some(relay) = untried.find(|relay| tries_all || is_healthy(relay))
        {
            return NextServer::Relay(relay.clone());
        }

        if !servers.is_resolved {
            return NextServer::Wait;
        }
        let has_failed = |way: &&String| self.failed_way.as_ref() == Some(way);
        match servers.source.iter().min_by_key(has_failed) {
            None => NextServer::EndRound,
            Some(_) if servers.are_relays_fed && !want.is_passed => NextServer::EndRound,
            Some(_) if key.is_data() && !self.is_source_free() => NextServer::Wait,
            Some(way) => NextServer::Source(way.clone()),
        }
    }

    /// Returns the relays in random order, but avoided ones last. Tunnels come before those: they
    /// take time to open, and may burden a third node.
    fn ranked<'a>(&mut self, servers: &'a Servers) -> Vec<&'a String> {
        let mut relays: Vec<_> = servers.relays.iter().collect();
        relays.shuffle(&mut self.rng);
        relays.sort_by_key(|relay| (self.avoided.contains_key(*relay), is_route(relay)));
        relays
    }

    /// One download at a time leaves room for the stream on the source's line.
    fn is_source_free(&self) -> bool {
        let mut running = self.running.iter();
        self.source_paused_until.is_none()
            && !running.any(|(key, request)| key.is_data() && request.is_source)
    }
}

impl TargetKey {
    fn of(target: &Target) -> Self {
        match target {
            Target::Newest => Self::Newest,
            Target::Older(_) => Self::Older,
            Target::Init(_, init) => Self::Init(init.digest),
            Target::Segment(info) => {
                Self::Segment(info.number, info.digest, info.track.name.clone())
            }
        }
    }

    fn is_data(&self) -> bool {
        matches!(self, Self::Init(_) | Self::Segment(..))
    }
}

impl Repair {
    fn new(due: Instant) -> Self {
        Self {
            due,
            not_before: due,
            failures: 0,
            timeouts: 0,
            referral: None,
            round: None,
        }
    }

    fn end_round(&mut self, key: &TargetKey, now: Instant) {
        let pause = if *key == TargetKey::Newest {
            POLL_INTERVAL
        } else {
            RETRY.nth(self.failures)
        };
        self.not_before = now + pause;
        self.failures = self.failures.saturating_add(1);

        let has_timed_out = self.round.take().is_some_and(|round| round.has_timed_out);
        self.timeouts = if has_timed_out {
            self.timeouts.saturating_add(1)
        } else {
            0
        };
    }
}
