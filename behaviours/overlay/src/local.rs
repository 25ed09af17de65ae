//! State shared by all memberships of a node: identity, measurements, connections and outputs.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use opus_core::{
    Contact, Hint, HomeRouter, Lane, NodeId, Offence, Output, OverlayId, Rng, Time, Timers,
};
use opus_model::Position;
use rand::RngExt;

use crate::{
    Config, Event, config,
    connections::{Connections, SendOutcome},
    price::LocalPrices,
    punches::PunchPurpose,
    rtt::RttCache,
    wire::{Body, Message},
};

/// Maximum number of targets in one [`Event::Measure`]. Overflow: requested again in a later tick.
const TARGETS_MAX: usize = 64;

/// Timers of all overlays. The order of the variants breaks ties between equal deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Releases expired holds and resets the message counters.
    Sweep,
    /// Runs gossip, probes and at most one parent switch.
    Tick(OverlayId),
    /// Sends heartbeats and closes silent edges.
    Heartbeat(OverlayId),
    /// Abandons the pending parent switch.
    Switch(OverlayId),
    /// Continues the search for a parent.
    Search(OverlayId),
    /// Sends changed link-state rows to the spanner neighbours.
    Mesh(OverlayId),
    /// Compares the member's progress with other members' progress.
    Starvation(OverlayId),
}

/// State shared by all memberships.
#[derive(Debug)]
pub(crate) struct Local {
    pub(crate) config: Config,
    pub(crate) rng: Rng,
    pub(crate) timers: Timers<Timer>,
    /// Drained after each mutation.
    pub(crate) outputs: VecDeque<Output<Message, Event>>,
    /// Time of the current input.
    pub(crate) now: Time,
    pub(crate) id: NodeId,
    pub(crate) hint: Hint,
    pub(crate) position: Option<Position>,
    pub(crate) rtts: RttCache,
    pub(crate) connections: Connections,
    pub(crate) prices: LocalPrices,
    /// Overlays in which this node is a helper; at most `Config::overlays_max`. Overflow: the
    /// overlay is not marked, so parents have no extra slot for this node.
    pub(crate) helped: BTreeSet<OverlayId>,
    /// Number of memberships that share the node's probe budget.
    pub(crate) overlays: usize,
    probes: ProbeBatch,
    /// Messages of each connected peer since the last sweep.
    received: BTreeMap<NodeId, u32>,
}

/// The measurement requests of the current mutation.
#[derive(Debug, Default)]
struct ProbeBatch {
    /// Peers for which a cached result suffices.
    targets: Vec<Contact>,
    /// Peers to measure although their RTT is known.
    repeats: Vec<Contact>,
    /// Requests since the start, in all overlays. Wraps around.
    total: u32,
}

impl Local {
    pub(crate) fn new(id: NodeId, config: Config, rng: Rng) -> Self {
        let timers = Timers::new(1 + 6 * config.overlays_max);
        Self {
            rng,
            timers,
            outputs: VecDeque::new(),
            now: Time::ZERO,
            id,
            hint: Hint::default(),
            position: None,
            rtts: RttCache::new(config::RTTS_MAX),
            connections: Connections::new(config::HOLDS_MAX),
            prices: LocalPrices::default(),
            helped: BTreeSet::new(),
            overlays: 0,
            probes: ProbeBatch::default(),
            received: BTreeMap::new(),
            config,
        }
    }

    /// Sends a message, and dials the peer first if necessary.
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        self.timers
            .set_earliest(Timer::Sweep, self.now + config::TICK);
        let until = self.now + config::HOLD;
        match self.connections.send(to, message, until) {
            SendOutcome::Now(message) => self.output(to, message),
            SendOutcome::Later(true) => self.outputs.push_back(Output::Dial(to)),
            SendOutcome::Later(false) => {}
        }
    }

    /// Keeps `peer` connected for the hold time, and beyond that while there is an edge to it.
    pub(crate) fn hold(&mut self, peer: NodeId) {
        self.timers
            .set_earliest(Timer::Sweep, self.now + config::TICK);
        let until = self.now + config::HOLD;
        if self.connections.hold(peer, until) {
            self.outputs.push_back(Output::Dial(peer));
        }
    }

    /// Counts a message. Returns `false` if `from` has exceeded its limit since the last sweep.
    pub(crate) fn admit(&mut self, from: NodeId) -> bool {
        let at = self.now + config::TICK;
        self.timers.set_earliest(Timer::Sweep, at);
        let count = self.received.entry(from).or_default();
        *count = count.saturating_add(1);
        if *count == config::MESSAGES_PER_TICK_MAX + 1 {
            let penalty = Output::Penalise(from, Offence::Flood);
            self.outputs.push_back(penalty);
        }
        *count <= config::MESSAGES_PER_TICK_MAX
    }

    /// Releases the peers whose hold has expired, and resets the message counters.
    pub(crate) fn sweep(&mut self, needed: impl Fn(NodeId) -> bool) {
        for peer in self.connections.sweep(self.now, needed) {
            self.outputs.push_back(Output::Release(peer));
        }
        self.received.clear();
        if !self.connections.idle() {
            self.timers.set(Timer::Sweep, self.now + config::TICK);
        }
    }

    /// Requests a measurement of `contact`, unless one is in progress or has recently failed.
    pub(crate) fn measure(&mut self, requester: OverlayId, contact: &Contact) {
        if self.may_reach(requester, contact, PunchPurpose::Explore) {
            self.measure_granted(requester, contact);
        }
    }

    /// Like [`Self::measure`], after [`Self::may_reach`] has agreed.
    pub(crate) fn measure_granted(&mut self, requester: OverlayId, contact: &Contact) {
        let wanted = self.probes.targets.len() < TARGETS_MAX
            && contact.id != self.id
            && self.rtts.begin_request(self.now, contact.id, requester);
        if wanted {
            self.probes.total = self.probes.total.wrapping_add(1);
            self.probes.targets.push(contact.clone());
        }
    }

    /// Whether a message to `contact` would take a circuit and a hole punch first.
    pub(crate) fn needs_punch(&self, contact: &Contact) -> bool {
        contact.is_behind_router() && !self.connections.connected(contact.id)
    }

    /// Differences in delay that this node treats as noise.
    pub(crate) fn jitter_us(&self) -> u32 {
        self.hint.router().map_or(0, |_| config::HOME_JITTER_US)
    }

    /// Whether `contact` may be dialled now. A punch that this takes counts as begun.
    pub(crate) fn may_reach(
        &mut self,
        requester: OverlayId,
        contact: &Contact,
        purpose: PunchPurpose,
    ) -> bool {
        if !self.needs_punch(contact) {
            return true;
        }

        let routers = [self.hint.router(), contact.hint.router()];
        let is_long_shot =
            routers[0].is_some() && routers.contains(&Some(HomeRouter::ChangesPorts));
        let purpose = if is_long_shot && purpose == PunchPurpose::Explore {
            PunchPurpose::LongShot
        } else {
            purpose
        };

        let is_granted = self
            .connections
            .punches
            .begin(self.now, requester, contact, purpose);
        if is_granted {
            self.rtts.mark_reachable(contact.id);
        }
        is_granted
    }

    /// Like [`Self::measure`], but bypasses cached results. The minimum of several measurements is
    /// closer to the true RTT.
    pub(crate) fn measure_again(&mut self, requester: OverlayId, contact: &Contact) {
        if self.probes.repeats.len() < TARGETS_MAX
            && self.may_reach(requester, contact, PunchPurpose::Explore)
            && self.rtts.begin_request(self.now, contact.id, requester)
        {
            self.probes.total = self.probes.total.wrapping_add(1);
            self.probes.repeats.push(contact.clone());
        }
    }

    /// The RTT to `peer`, if it is recent enough to base a decision on.
    pub(crate) fn rtt(&self, peer: NodeId) -> Option<u32> {
        self.rtts.fresh(self.now, peer, config::RTT_AGE)
    }

    /// Number of measurements requested since the start. Wraps around.
    pub(crate) const fn probes_requested(&self) -> u32 {
        self.probes.total
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    /// Ends the mutation by emitting its measurement requests in batches.
    pub(crate) fn flush(&mut self) {
        let targets = std::mem::take(&mut self.probes.targets);
        let repeats = std::mem::take(&mut self.probes.repeats);
        for (targets, age_max) in [(targets, config::RTT_AGE), (repeats, Duration::ZERO)] {
            if !targets.is_empty() {
                self.event(Event::Measure { targets, age_max });
            }
        }
    }

    pub(crate) fn on_connected(&mut self, peer: NodeId) {
        self.rtts.mark_reachable(peer);
        for message in self.connections.on_connected(peer) {
            self.output(peer, message);
        }
    }

    /// Ends the hold on a disconnected peer. The next message starts a new hold.
    pub(crate) fn on_disconnected(&mut self, peer: NodeId) {
        if self.connections.on_disconnected(peer) {
            self.outputs.push_back(Output::Release(peer));
        }
    }

    /// Adds ±20 % of jitter to `period`, so that the timers of different nodes do not synchronise.
    pub(crate) fn jittered(&mut self, period: Duration) -> Duration {
        let permille = self.rng.random_range(800..=1_200);
        period * permille / 1_000
    }

    fn output(&mut self, to: NodeId, message: Message) {
        let lane = match message.body {
            Body::Gossip(_) => Lane::Bulk,
            Body::Offer(_)
            | Body::Claim(_)
            | Body::Verdict(_)
            | Body::Flip(_)
            | Body::Beat(_)
            | Body::Leave(_)
            | Body::Mesh(_) => Lane::Control,
        };
        self.outputs.push_back(Output::Send { to, message, lane });
    }
}

#[cfg(test)]
impl Local {
    pub(crate) fn state_len(&self) -> usize {
        self.rtts.state_len()
            + self.connections.state_len()
            + self.received.len()
            + self.probes.targets.len()
            + self.probes.repeats.len()
    }
}
