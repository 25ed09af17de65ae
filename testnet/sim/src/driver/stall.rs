//! Process pauses. A stalled node handles nothing, and its inputs are buffered in order.
//!
//! The machine stays up while the process is stopped. A dial to it completes when it resumes, or
//! fails after the dial timeout. If the pause reaches the silence timeout, the peers close their
//! connections, and the node sees this when it resumes.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::Time;

use super::{
    Driver, Host,
    state::{Index, Scheduled},
};

/// Maximum commands and messages buffered at a stalled node. Overflow: the newest is dropped and
/// counted. Connection events are always buffered, since there are few per connection.
pub const STALLED_MAX: usize = 4_096;

/// The order of work when a node resumes. Real event loops differ, so protocols must handle both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Wake {
    /// Buffered inputs first, then expired timers.
    #[default]
    InputsFirst,
    /// Expired timers first, then buffered inputs.
    TimersFirst,
}

/// All stalled nodes.
#[derive(Debug)]
pub(super) struct Stalls<C> {
    nodes: BTreeMap<usize, Stall<C>>,
    /// Number of pauses so far, which distinguishes successive pauses of one node.
    pauses: u32,
}

#[derive(Debug)]
struct Stall<C> {
    pause: u32,
    until: Time,
    wake: Wake,
    /// Buffered inputs in arrival order. See [`STALLED_MAX`].
    waiting: VecDeque<Deferred<C>>,
    /// Number of commands and messages in `waiting`.
    bounded: usize,
}

#[derive(Debug)]
enum Deferred<C> {
    Command(C),
    Happening(Scheduled),
}

impl<C> Default for Stalls<C> {
    fn default() -> Self {
        Self {
            nodes: BTreeMap::new(),
            pauses: 0,
        }
    }
}

impl<H: Host> Driver<H> {
    /// Stalls a running node. Up to [`STALLED_MAX`] inputs are buffered in order, and timers fire
    /// late. Returns false if the node is not running or is already stalled.
    pub fn pause(&mut self, node: usize, lasts: Duration, wake: Wake) -> bool {
        if !self.is_running(node) || self.nodes[node].stalled {
            return false;
        }
        self.nodes[node].stalled = true;
        self.stalls.pauses += 1;
        let (pause, until) = (self.stalls.pauses, self.now + lasts);
        let stall = Stall {
            pause,
            until,
            wake,
            waiting: VecDeque::new(),
            bounded: 0,
        };
        self.stalls.nodes.insert(node, stall);
        self.schedule(
            until,
            Scheduled::Resume {
                node: Index::of(node),
                pause,
            },
        );
        if lasts >= self.options.silence {
            self.watch_silence_of(node, |_, _, _| true);
        }
        true
    }

    /// Whether a node is stalled.
    pub fn is_paused(&self, node: usize) -> bool {
        self.nodes[node].stalled
    }

    /// Commands and messages that wait at a stalled node.
    pub fn waiting_at(&self, node: usize) -> usize {
        let stall = self.stalls.nodes.get(&node);
        stall.map_or(0, |stall| stall.bounded)
    }

    /// Returns the stalled node that blocks this event, if any.
    pub(super) fn stalled_for(&self, what: &Scheduled) -> Option<usize> {
        if self.stalls.nodes.is_empty() {
            return None;
        }
        let stalled = |node: Index| self.nodes[node.get()].stalled.then(|| node.get());
        match *what {
            Scheduled::Arrival { to: node, .. }
            | Scheduled::DialFailed { from: node, .. }
            | Scheduled::Closed { node, .. }
            | Scheduled::Idle { one: node, .. }
            | Scheduled::Redial { from: node, .. }
            | Scheduled::Writable { from: node, .. } => stalled(node),
            Scheduled::Dialled { from, to, .. } => stalled(from).or_else(|| stalled(to)),
            Scheduled::Punched { one, other, .. } => stalled(one).or_else(|| stalled(other)),
            // Timers are checked on resume, and a silence timeout also concerns the peer.
            Scheduled::Timeout { .. } | Scheduled::Silence { .. } | Scheduled::Resume { .. } => {
                None
            }
        }
    }

    /// Defers an event until `node` resumes.
    pub(super) fn defer(&mut self, node: usize, what: Scheduled) {
        if let Scheduled::Dialled {
            from,
            to,
            incarnations,
        } = what
            && !self.nodes[from.get()].stalled
        {
            let begun = self.now.0.saturating_sub(self.round_trip(from, to).0);
            let gives_up = Time(begun) + self.options.dial_timeout;
            if gives_up < self.stalls.nodes.get(&node).map_or(Time::ZERO, |s| s.until) {
                let incarnation = incarnations.0;
                let failed = Scheduled::DialFailed {
                    from,
                    to,
                    incarnation,
                };
                self.schedule(gives_up.max(self.now), failed);
                return;
            }
        }
        let arrival = if let Scheduled::Arrival { packet, .. } = what {
            Some(packet)
        } else {
            None
        };
        if let Some(packet) = arrival
            && !self.has_capacity(node)
        {
            self.counts.overflowed += 1;
            self.packets.discard(packet);
            return;
        }
        if let Some(stall) = self.stalls.nodes.get_mut(&node) {
            stall.bounded += usize::from(arrival.is_some());
            stall.waiting.push_back(Deferred::Happening(what));
        }
    }

    /// Defers a command. Returns false if it was dropped.
    pub(super) fn defer_command(&mut self, node: usize, command: H::Command) -> bool {
        if !self.has_capacity(node) {
            self.counts.overflowed += 1;
            return false;
        }
        if let Some(stall) = self.stalls.nodes.get_mut(&node) {
            stall.bounded += 1;
            stall.waiting.push_back(Deferred::Command(command));
        }
        true
    }

    /// Ends a pause and processes the buffered inputs.
    pub(super) fn on_resume(&mut self, node: usize, pause: u32) {
        let stall = self.stalls.nodes.get(&node);
        if stall.is_none_or(|stall| stall.pause != pause) {
            return;
        }
        let Some(stall) = self.stalls.nodes.remove(&node) else {
            return;
        };
        self.nodes[node].stalled = false;
        self.forget_silences();
        if stall.wake == Wake::TimersFirst {
            self.fire(node);
        }
        for waiting in stall.waiting {
            match waiting {
                Deferred::Command(command) => {
                    self.command(node, command);
                }
                Deferred::Happening(what) => self.dispatch(what),
            }
        }
        self.unblock(node);
        self.drain(node);
    }

    /// Drops the buffered inputs of a stalled node that crashed.
    pub(super) fn end_stall(&mut self, node: usize) {
        self.nodes[node].stalled = false;
        let Some(stall) = self.stalls.nodes.remove(&node) else {
            return;
        };
        for waiting in stall.waiting {
            match waiting {
                Deferred::Happening(Scheduled::Arrival { packet, .. }) => {
                    self.packets.discard(packet);
                }
                // The other end of this dial is still waiting, so let the dial run and fail.
                Deferred::Happening(what @ Scheduled::Dialled { .. }) => {
                    self.schedule(self.now, what);
                }
                Deferred::Happening(_) | Deferred::Command(_) => {}
            }
        }
    }

    fn has_capacity(&self, node: usize) -> bool {
        self.waiting_at(node) < STALLED_MAX
    }

    fn round_trip(&self, from: Index, to: Index) -> Time {
        let (from, to) = (from.get(), to.get());
        Time::ZERO + self.network.one_way(from, to) + self.network.one_way(to, from)
    }
}
