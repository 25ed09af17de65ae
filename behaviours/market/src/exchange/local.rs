//! State that all parts of the exchange share: clock, timers, outputs and connections.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{Lane, NodeId, Output, Rng, Time, Timers};

use crate::{
    Cell,
    exchange::{
        Config, Event, config,
        wire::{Message, RATES},
    },
};

/// Rounds for which a dialled connection is kept after the last message.
const IDLE_ROUNDS: u32 = 30;

/// The year 2109. The clock comes from peers, and the numbers derived from it must not overflow.
const CLOCK_MAX_MS: u64 = 1 << 42;

/// The rounds of an epoch in which a cell fixes its certificate prices. The first price arrives in
/// time even with long delays. With short delays, the last one reflects the final allotment.
pub(crate) const FIXING_ROUNDS: [u64; RATES] = [0, 4, 7];

/// Timers of the exchange. The order of the variants breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// An epoch ends.
    Epoch,
    /// A round begins.
    Round,
    /// An unanswered request is repeated or abandoned.
    Call(u64),
}

/// The shared state of the exchange.
#[derive(Debug)]
pub(crate) struct Local {
    pub(crate) config: Config,
    pub(crate) rng: Rng,
    pub(crate) timers: Timers<Timer>,
    /// Drained after each input, so it holds the outputs of one input.
    pub(crate) outputs: VecDeque<Output<Message, Event>>,
    /// Messages to this node itself. Empty between inputs.
    pub(crate) own: VecDeque<Message>,
    /// The time of the current input.
    pub(crate) now: Time,
    pub(crate) id: NodeId,
    /// The cell that this node is, or last was, the agent of.
    pub(crate) cell: Cell,
    /// Whether this node is the agent of `cell`.
    pub(crate) leads: bool,
    /// The last version of this cell's price or book. It is kept across terms, so that later ones
    /// are newer.
    pub(crate) version: u64,
    /// Offset of the shared clock from the local one at the last `Lead`.
    clock_ahead: Duration,
    /// Connected and dialled peers. The driver bounds their number.
    peers: BTreeMap<NodeId, PeerState>,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeerState {
    up: bool,
    /// If this machine dialled the peer: the time of last use.
    kept: Option<Time>,
}

impl Local {
    pub(crate) fn new(id: NodeId, config: Config, rng: Rng) -> Self {
        let timers = Timers::new(2 + 2 * config::CALLS_MAX);
        Self {
            config,
            rng,
            timers,
            outputs: VecDeque::new(),
            own: VecDeque::new(),
            now: Time::ZERO,
            id,
            cell: Cell::default(),
            leads: false,
            version: 0,
            clock_ahead: Duration::ZERO,
            peers: BTreeMap::new(),
        }
    }

    pub(crate) fn set_clock(&mut self, clock_ms: u64) {
        self.clock_ahead = Duration::from_millis(clock_ms).saturating_sub(self.now - Time::ZERO);
    }

    /// The shared clock.
    fn clock(&self) -> Duration {
        (self.now - Time::ZERO) + self.clock_ahead
    }

    /// The first request and version number of a term. It exceeds all numbers of earlier agents and
    /// terms, unless they used more than 1,024 per millisecond.
    pub(crate) fn first_number(&self) -> u64 {
        let ms = u64::try_from(self.clock().as_millis()).unwrap_or(u64::MAX);
        ms.min(CLOCK_MAX_MS) << 10 | 1
    }

    pub(crate) const fn next_version(&mut self) -> u64 {
        self.version += 1;
        self.version
    }

    /// The number of the current round. It is the same at all agents, apart from jitter.
    pub(crate) fn round(&self) -> u64 {
        let round = self.clock().as_micros() / self.config.round.as_micros().max(1);
        u64::try_from(round).unwrap_or(u64::MAX)
    }

    /// Time since the start of the current round.
    pub(crate) fn since_round(&self) -> Duration {
        let round = self.config.round.as_micros().max(1);
        let micros = self.clock().as_micros() % round;
        Duration::from_micros(u64::try_from(micros).unwrap_or(0))
    }

    /// The number of the current epoch, counted from 1.
    pub(crate) fn epoch(&self) -> u64 {
        self.round() / self.config.epoch_rounds.max(1) + 1
    }

    /// The end of the current epoch, which is the same at all agents.
    pub(crate) fn epoch_end(&self) -> Time {
        let rounds = self.config.epoch_rounds.max(1);
        let left = rounds - self.round() % rounds - 1;
        let left = u32::try_from(left).unwrap_or(0);
        self.next_round() + self.config.round * left
    }

    /// The start of the next round, without jitter.
    pub(crate) fn next_round(&self) -> Time {
        self.now + self.config.round.saturating_sub(self.since_round())
    }

    /// Sends a message, or drops it and dials the peer. Requests are repeated once the peer
    /// connects.
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        if to == self.id {
            self.own.push_back(message);
            return;
        }
        let now = self.now;
        let link = self.peers.entry(to).or_default();
        if link.up {
            link.kept = link.kept.map(|_| now);
            let lane = Lane::Control;
            self.outputs.push_back(Output::Send { to, message, lane });
        } else if link.kept.replace(now).is_none() {
            self.outputs.push_back(Output::Dial(to));
        }
    }

    pub(crate) fn on_connected(&mut self, peer: NodeId) {
        self.peers.entry(peer).or_default().up = true;
    }

    /// Releases a disconnected peer. The next message dials it again.
    pub(crate) fn on_disconnected(&mut self, peer: NodeId) {
        if let Some(link) = self.peers.remove(&peer)
            && link.kept.is_some()
        {
            self.outputs.push_back(Output::Release(peer));
        }
    }

    /// Releases peers that have been idle for [`IDLE_ROUNDS`].
    pub(crate) fn release_idle(&mut self) {
        let idle = self.config.round * IDLE_ROUNDS;
        let now = self.now;
        let outputs = &mut self.outputs;
        self.peers.retain(|&peer, link| {
            if link.kept.is_some_and(|kept| now - kept > idle) {
                link.kept = None;
                outputs.push_back(Output::Release(peer));
            }
            link.up || link.kept.is_some()
        });
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }
}
