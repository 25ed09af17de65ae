//! Chooses the connections of a session, and decides when to dial and when to give up.
//!
//! Both lanes prefer QUIC, where loss does not slow a download, and the urgent lane does not wait
//! for its repair. On a local path, the bulk lane prefers TCP, which costs less processor time.
//! A lane moves only once its new substream is open, which proves that the connection works.

use std::{collections::BTreeMap, time::Duration};

use opus_core::Time;

use crate::{
    connection::{Carrier, Connection},
    cut::Cut,
    detour::Detours,
    frame::Slot,
    path_age::{PathAge, Via},
    report::PathOutlook,
    session::{Session, Side},
    substream::SubstreamId,
};

/// Silence after which a lane has lost its path: two intervals between pings.
pub(crate) const SILENCE: Duration = Duration::from_secs(4);
/// Time for which a session then waits for a path.
const PATIENCE: Duration = Duration::from_secs(120);
/// The same for the first path, and for a session without clients.
const PATIENCE_UNUSED: Duration = Duration::from_secs(8);
/// Time in which a lane may move to another connection before the session counts as waiting.
pub(crate) const GRACE: Duration = Duration::from_secs(1);
/// Time after the end of a connection in which a refused dial means that the peer has stopped.
const REFUSAL_TIME: Duration = Duration::from_secs(15);
/// Minimum interval between two substreams for one slot on one connection.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// A request to the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathAction<Id> {
    /// Open a substream, and report success to [`Paths::on_opened`].
    Open(Slot, Connection<Id>),
    /// Dial the peer by all means. It repeats with each poll, so the driver limits the rate.
    Search,
    /// Close the connections to the peer and to its relays that do not answer a ping.
    Check,
    /// Dial the peer directly, and repeat the hole punching. This circuit is in use.
    Punch(Id),
    /// Become reachable through nearby circuit relays for a while, even as a public node. Repeats.
    Reserve,
    /// Dial the peer through a further circuit relay. Repeats.
    Detour,
    /// Close the circuits through lossy relays, if another one remains. Repeats.
    CloseLossy,
    /// Add a second direct connection, with this carrier.
    Add(Carrier),
}

/// The paths of one session.
#[derive(Debug)]
pub struct Paths<Id> {
    /// At the dialler: the connection of each lane, and when the lane moved there.
    lanes: [Option<(Connection<Id>, Time)>; 2],
    /// The substreams requested within [`RETRY_INTERVAL`].
    attempts: BTreeMap<(Slot, Id), Time>,
    outage: Option<Outage>,
    outlook: PathOutlook,
    detours: Detours<Id>,
    age: PathAge,
    /// When a lane loses its path, unless it is heard until then.
    silent_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Time,
    check_at: Time,
    /// Whether a direct connection has ended without falling silent, as when a process dies.
    is_abrupt: bool,
}

impl<Id> Default for Paths<Id> {
    fn default() -> Self {
        Self {
            lanes: [None, None],
            attempts: BTreeMap::new(),
            outage: None,
            outlook: PathOutlook::default(),
            detours: Detours::default(),
            age: PathAge::waiting_since(Time::ZERO),
            silent_at: Time::ZERO,
        }
    }
}

impl<Id: Copy + Ord> Paths<Id> {
    /// Decides from the current `connections`, and from the time of the last refused dial. Call it
    /// after [`Self::interval`], and after each `SessionTask::Paths`.
    pub fn poll(
        &mut self,
        now: Time,
        session: &mut Session,
        connections: &[Connection<Id>],
        refused_at: Option<Time>,
    ) -> Vec<PathAction<Id>> {
        session.tick(now);
        self.attempts
            .retain(|_, at| now.since(*at) < RETRY_INTERVAL);
        let mut actions = Vec::new();
        self.review_detour(now, session, connections, &mut actions);
        if session.side() == Side::Dialler {
            for lane in Slot::LANES {
                self.move_lane(now, session, lane, connections, &mut actions);
            }
        }
        let heard_at = session
            .heard_at(Slot::URGENT)
            .min(session.heard_at(Slot::BULK));
        let silence = now.since(heard_at);
        self.silent_at = heard_at + SILENCE;
        if silence >= SILENCE + PATIENCE {
            session.close(Cut::NoPath);
        } else if silence >= PATIENCE_UNUSED && (session.is_new() || !session.is_used()) {
            session.close(Cut::Unused);
        } else if Slot::LANES
            .iter()
            .all(|&lane| self.works(now, session, lane))
        {
            self.outage = None;
            actions.extend(self.improve(now, session, connections));
        } else {
            let outage = *self.outage.get_or_insert(Outage {
                since: now,
                check_at: now + SILENCE.saturating_sub(silence),
                is_abrupt: self.via() == Via::Direct && silence < SILENCE,
            });
            let refusals = outage.since..outage.since + REFUSAL_TIME;
            let is_refused = refused_at.is_some_and(|at| refusals.contains(&at));
            let is_lost = now.since(outage.since) >= GRACE || silence >= SILENCE;
            if is_lost && is_refused && outage.is_abrupt && connections.is_empty() {
                session.close(Cut::PeerStopped);
            } else if is_lost {
                self.search(now, session, connections, &mut actions);
            } else if connections.is_empty() && !session.is_new() {
                actions.push(PathAction::Search);
            }
        }
        actions
    }

    /// Attaches a requested substream, unless a better one has opened meanwhile.
    pub fn on_opened(
        &mut self,
        now: Time,
        session: &mut Session,
        slot: Slot,
        on: Connection<Id>,
    ) -> Option<SubstreamId> {
        if slot.is_lane() {
            if !self.prefers(now, session, slot, on) {
                return None;
            }
            self.lanes[slot.index()] = Some((on, now));
        } else if session.side() == Side::Dialler {
            self.detours.on_measured(now, on.id);
            return None;
        }
        let is_shared =
            self.connection(Slot::URGENT) == self.connection(Slot::BULK) && !on.carrier.is_quic();
        Some(session.attach(slot, is_shared))
    }

    /// Sets this node's measurements for the next poll.
    pub const fn set_outlook(&mut self, outlook: PathOutlook) {
        self.outlook = outlook;
    }

    pub const fn via(&self) -> Via {
        self.age.via()
    }

    /// The longest time until the next [`Self::poll`]. New connections cause no wake.
    pub fn interval(&self, now: Time) -> Duration {
        let changed_at = self.outage.map_or(self.age.since(), |outage| outage.since);
        let regular = Duration::from_millis(match self.outage {
            _ if now.since(changed_at) < 2 * GRACE => 25,
            Some(_) => 200,
            None if self.detours.is_measuring() => 200,
            None => 1_000,
        });
        if now < self.silent_at {
            return regular.min(self.silent_at.since(now));
        }
        regular
    }

    fn review_detour(
        &mut self,
        now: Time,
        session: &mut Session,
        connections: &[Connection<Id>],
        actions: &mut Vec<PathAction<Id>>,
    ) {
        if session.side() == Side::Listener {
            actions.extend(
                session
                    .peer_report()
                    .seeks_detour
                    .then_some(PathAction::Reserve),
            );
        } else if let Some(current) = self.connection(Slot::URGENT)
            && self.works(now, session, Slot::URGENT)
        {
            let measured = self
                .detours
                .poll(now, session, self.outlook, current, connections);
            actions.extend(
                measured
                    .into_iter()
                    .map(|on| PathAction::Open(Slot::QUERY, on)),
            );
            actions.extend(self.detours.is_seeking().then_some(PathAction::Detour));
        } else if session.is_attached(Slot::URGENT) {
            // The path is silent, which is a matter for `search`.
            self.detours = Detours::default();
        } else {
            self.detours.replace_closed(connections);
        }

        // A good spare circuit prevents a search, so the lanes must leave a lossy one without that.
        let circuits = connections
            .iter()
            .filter(|on| on.carrier == Carrier::Circuit);
        if circuits.count() > 1 && !self.outlook.has_line_queue {
            actions.push(PathAction::CloseLossy);
        }

        session.report(|report| {
            report.outlook = self.outlook;
            report.seeks_detour = self.detours.is_seeking();
        });
    }

    fn move_lane(
        &mut self,
        now: Time,
        session: &mut Session,
        lane: Slot,
        connections: &[Connection<Id>],
        actions: &mut Vec<PathAction<Id>>,
    ) {
        if let Some((current, _)) = &mut self.lanes[lane.index()] {
            match connections.iter().find(|other| other.id == current.id) {
                // A connection over QUIC can turn out to be local.
                Some(same) => current.carrier = same.carrier,
                None => session.clear_slot(lane),
            }
        }

        let mut better = connections.to_vec();
        better.retain(|&it| self.prefers(now, session, lane, it));
        better.sort_by_key(|&on| self.rank(lane, on));
        for on in better {
            // A worse connection gets its attempt only if the better one is slow to answer.
            if now.since(self.attempt(now, lane, on, actions)) < GRACE / 2 {
                break;
            }
        }
    }

    /// Both nodes search, because a node has no reservation just after its own outage.
    fn search(
        &mut self,
        now: Time,
        session: &Session,
        connections: &[Connection<Id>],
        actions: &mut Vec<PathAction<Id>>,
    ) {
        if !Slot::LANES
            .iter()
            .any(|&lane| self.works(now, session, lane))
        {
            self.age.set(now, Via::Waiting);
        }
        if !session.is_new() && session.is_used() {
            actions.push(PathAction::Reserve);
        }
        actions.push(PathAction::Search);
        if let Some(outage) = self.outage.as_mut().filter(|it| now >= it.check_at) {
            outage.check_at = now + SILENCE;
            actions.push(PathAction::Check);
        }
        if session.side() == Side::Listener {
            for &on in connections {
                self.attempt(now, Slot::QUERY, on, actions);
            }
        }
    }

    /// Updates the path of a working session, and asks for a better one from time to time.
    fn improve(
        &mut self,
        now: Time,
        session: &Session,
        connections: &[Connection<Id>],
    ) -> Option<PathAction<Id>> {
        let best = connections.iter().map(|it| it.carrier).min()?;
        let used = self.lanes.iter().flatten().map(|(it, _)| it.carrier).max();
        let is_relayed = used.unwrap_or(best) == Carrier::Circuit;
        let via = if is_relayed { Via::Relay } else { Via::Direct };
        self.age.set(now, via);
        // Each punch takes a new circuit, and a shared server has many idle sessions.
        if (is_relayed && !session.is_used()) || !self.age.poll_improvement(now) {
            return None;
        }
        let has_quic = connections.iter().any(|on| on.carrier.is_quic());
        match best {
            Carrier::Loopback | Carrier::Quic => None,
            Carrier::Tcp => (!has_quic).then_some(PathAction::Add(Carrier::Quic)),
            Carrier::LocalQuic => Some(PathAction::Add(Carrier::Tcp)),
            Carrier::Circuit => self
                .connection(Slot::URGENT)
                .map(|used| PathAction::Punch(used.id)),
        }
    }

    /// Requests a substream, unless that was done recently. Returns the time of the request.
    fn attempt(
        &mut self,
        now: Time,
        slot: Slot,
        on: Connection<Id>,
        actions: &mut Vec<PathAction<Id>>,
    ) -> Time {
        *self.attempts.entry((slot, on.id)).or_insert_with(|| {
            actions.push(PathAction::Open(slot, on));
            now
        })
    }

    fn prefers(&self, now: Time, session: &Session, lane: Slot, other: Connection<Id>) -> bool {
        match self.connection(lane) {
            Some(current) if self.works(now, session, lane) => {
                self.rank(lane, other) < self.rank(lane, current)
            }
            Some(current) if session.is_attached(lane) => other != current,
            Some(_) | None => true,
        }
    }

    fn works(&self, now: Time, session: &Session, lane: Slot) -> bool {
        let moved_at = self.lanes[lane.index()].map_or(Time::ZERO, |(_, at)| at);
        session.is_attached(lane) && now.since(session.heard_at(lane).max(moved_at)) < SILENCE
    }

    fn connection(&self, lane: Slot) -> Option<Connection<Id>> {
        self.lanes[lane.index()].map(|(connection, _)| connection)
    }

    /// The lowest rank is best.
    fn rank(&self, lane: Slot, on: Connection<Id>) -> u8 {
        match on.carrier {
            Carrier::Loopback => 0,
            Carrier::Circuit if self.detours.chosen() == Some(on.id) => 0,
            Carrier::Quic => 1,
            Carrier::LocalQuic if lane == Slot::URGENT => 1,
            Carrier::Tcp => 2,
            Carrier::LocalQuic => 3,
            Carrier::Circuit => 4,
        }
    }
}
