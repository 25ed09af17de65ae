//! What all parts of the machine share: its clock, its outputs, whom it is connected to.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{Lane, NodeId, Output, Rng, Time, Timers};

use crate::{
    Cell,
    exchange::{Config, Event, wire::Message},
};

/// A connection that was asked for is kept so long after the last message.
const IDLE_ROUNDS: u32 = 30;

/// The year 2109. Others say what the clock is, and numbers that begin with it must find no end.
const CLOCK_MAX_MS: u64 = 1 << 42;

/// Names of the timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// An epoch ends.
    Epoch,
    /// A round begins.
    Round,
    /// An unanswered request is sent again, or given up.
    Call(u64),
}

/// Shared by all parts; most methods get it.
#[derive(Debug)]
pub(crate) struct Local {
    pub(crate) config: Config,
    pub(crate) rng: Rng,
    pub(crate) timers: Timers<Timer>,
    /// Drained after each mutation; holds what one mutation makes.
    pub(crate) outputs: VecDeque<Output<Message, Event>>,
    /// Messages to this node itself; empty between two mutations.
    pub(crate) own: VecDeque<Message>,
    /// Of the present input.
    pub(crate) now: Time,
    pub(crate) id: NodeId,
    /// Which cell this node is the agent of.
    pub(crate) cell: Cell,
    /// Whether it is.
    pub(crate) leads: bool,
    /// The shared clock, less our own, at the last `Lead`.
    clock_ahead: Duration,
    /// Connected peers, and whether this machine keeps them so. As many as the driver allows.
    links: BTreeMap<NodeId, Link>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    up: bool,
    /// We asked for it, and needed it last at this time.
    kept: Option<Time>,
}

impl Local {
    pub(crate) fn new(id: NodeId, config: Config, rng: Rng) -> Self {
        let timers = Timers::new(2 + 2 * config.calls_max);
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
            clock_ahead: Duration::ZERO,
            links: BTreeMap::new(),
        }
    }

    pub(crate) fn set_clock(&mut self, clock_ms: u64) {
        self.clock_ahead = Duration::from_millis(clock_ms).saturating_sub(self.now - Time::ZERO);
    }

    /// The shared clock.
    fn clock(&self) -> Duration {
        (self.now - Time::ZERO) + self.clock_ahead
    }

    /// Above the numbers of all that an earlier agent of the cell has said, and this node before it
    /// began anew: unless they said a thousand things each millisecond.
    pub(crate) fn first_number(&self) -> u64 {
        let ms = u64::try_from(self.clock().as_millis()).unwrap_or(u64::MAX);
        ms.min(CLOCK_MAX_MS) << 10 | 1
    }

    /// The number of the present round, equal at all agents but for its jitter.
    pub(crate) fn round(&self) -> u64 {
        let round = self.clock().as_micros() / self.config.round.as_micros().max(1);
        u64::try_from(round).unwrap_or(u64::MAX)
    }

    /// How long ago the present round began.
    pub(crate) fn since_round(&self) -> Duration {
        let round = self.config.round.as_micros().max(1);
        let micros = self.clock().as_micros() % round;
        Duration::from_micros(u64::try_from(micros).unwrap_or(0))
    }

    /// The number of the present epoch, from 1.
    pub(crate) fn epoch(&self) -> u64 {
        self.round() / self.config.epoch_rounds.max(1) + 1
    }

    /// When the present epoch ends: at the same moment everywhere.
    pub(crate) fn epoch_end(&self) -> Time {
        let rounds = self.config.epoch_rounds.max(1);
        let left = rounds - self.round() % rounds - 1;
        let left = u32::try_from(left).unwrap_or(0);
        self.next_round() + self.config.round * left
    }

    /// When the next round begins, without jitter.
    pub(crate) fn next_round(&self) -> Time {
        self.now + self.config.round.saturating_sub(self.since_round())
    }

    /// Sends, or dials: then whoever asks sends again once the peer is there.
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        if to == self.id {
            self.own.push_back(message);
            return;
        }
        let now = self.now;
        let link = self.links.entry(to).or_default();
        if link.up {
            link.kept = link.kept.map(|_| now);
            let lane = Lane::Control;
            self.outputs.push_back(Output::Send { to, message, lane });
        } else if link.kept.replace(now).is_none() {
            self.outputs.push_back(Output::Dial(to));
        }
    }

    pub(crate) fn on_connected(&mut self, peer: NodeId) {
        self.links.entry(peer).or_default().up = true;
    }

    /// The interest ends with the connection, and begins anew with the next message.
    pub(crate) fn on_gone(&mut self, peer: NodeId) {
        if let Some(link) = self.links.remove(&peer)
            && link.kept.is_some()
        {
            self.outputs.push_back(Output::Release(peer));
        }
    }

    /// Releases peers that nothing was sent to for rounds.
    pub(crate) fn release_idle(&mut self) {
        let idle = self.config.round * IDLE_ROUNDS;
        let now = self.now;
        let outputs = &mut self.outputs;
        self.links.retain(|&peer, link| {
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
