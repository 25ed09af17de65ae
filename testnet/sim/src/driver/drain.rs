//! Delivers inputs and timeouts to a host and drains its outputs ("one mutation, then drain").

use std::time::Duration;

use opus_core::{Input, Lane, NodeId, Output, Time};

use super::{
    Driver, Host,
    state::{Index, Scheduled},
};
use crate::trace::TraceKind;

/// A timer that was due and has fired.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fired {
    reason: &'static str,
    /// Whether a timer is still due, which violates the host's contract.
    due_again: bool,
}

impl Fired {
    /// Fires the due timers of a host. Returns `None` if none is due.
    pub(super) fn of(host: &mut impl Host, now: Time) -> Option<Self> {
        let due = host.poll_timeout().filter(|deadline| deadline.at <= now)?;
        host.handle_timeout(now);
        Some(Self {
            reason: due.reason,
            due_again: host.poll_timeout().is_some_and(|next| next.at <= now),
        })
    }
}

impl<H: Host> Driver<H> {
    pub(super) fn on_timeout(&mut self, node: usize) {
        if self.nodes[node].armed != Some(self.now) {
            return;
        }
        self.nodes[node].armed = None;
        if !self.nodes[node].stalled {
            self.fire(node);
        }
    }

    /// Fires the timers of a host that are due, and arms the next.
    pub(super) fn fire(&mut self, node: usize) {
        let now = self.local_time(node);
        if let Some(fired) = self.host_mut(node).and_then(|host| Fired::of(host, now)) {
            self.on_fired(node, fired);
            self.drain(node);
        } else {
            self.arm(node);
        }
    }

    pub(super) fn on_fired(&mut self, node: usize, Fired { reason, due_again }: Fired) {
        self.trace_event(node, TraceKind::Timeout, None, reason.as_bytes());
        if due_again {
            let sentence = "after a due timeout the next one lies later";
            self.defect(node, sentence, format!("{reason} is due again"));
        }
    }

    pub(super) fn input(&mut self, node: usize, input: Input<H::Command, H::Message>) {
        let now = self.local_time(node);
        if let Some(host) = &mut self.nodes[node].host {
            host.handle(now, input);
        }
        self.drain(node);
    }

    /// Drains a host after a mutation and arms its timer. A stalled host keeps its outputs.
    pub(super) fn drain(&mut self, node: usize) {
        if self.nodes[node].stalled {
            return;
        }
        while let Some(output) = self.host_mut(node).and_then(Host::poll_output) {
            self.apply(node, output, None);
        }
        let woken = self.host_mut(node).and_then(Host::poll_wake);
        self.drain_frames(node, woken);
    }

    /// Carries out one output. `encoded` holds the bytes of its message, if they are known.
    pub(super) fn apply(
        &mut self,
        node: usize,
        output: Output<H::Message, H::Event>,
        encoded: Option<&[u8]>,
    ) {
        match output {
            Output::Send { to, message, lane } => match (self.index_of(to), lane) {
                (Some(to), Lane::Datagram) => self.send_datagram(node, to, message, encoded),
                (Some(to), Lane::Control | Lane::Bulk) => {
                    self.send_message(node, to, message, encoded);
                }
                (None, _) => {}
            },
            Output::Dial(peer) => self.on_dial(node, peer),
            Output::Release(peer) => self.on_release(node, peer),
            Output::Penalise(peer, offence) => {
                let faulty = self.index_of(peer).and_then(|it| self.faulty.get(&it));
                self.counts.penalties += u64::from(faulty.is_none());
                if self.trace.remembers() {
                    let text = format!("penalises {peer:?} for {offence:?}");
                    self.trace.remark(self.now, node, &text);
                }
            }
            Output::Event(event) if !(self.keeps_event)(&event) => {}
            Output::Event(event) => {
                let text = self.trace.remembers().then(|| H::note(&event));
                if let Some(text) = text.flatten() {
                    self.trace.remark(self.now, node, &text);
                }
                self.events.push_back((node, event));
            }
        }
    }

    /// Ends a drain: pulls the frames for `woken` and all further woken peers, and arms the timer.
    pub(super) fn drain_frames(&mut self, node: usize, mut woken: Option<NodeId>) {
        while let Some(peer) = woken {
            if let Some(peer) = self.index_of(peer) {
                self.pump(node, peer);
            }
            woken = self.host_mut(node).and_then(Host::poll_wake);
        }
        self.arm(node);
    }

    pub(super) fn arm(&mut self, node: usize) {
        let deadline = self.host(node).and_then(Host::poll_timeout);
        self.arm_for(node, deadline.map(|deadline| deadline.at));
    }

    /// Schedules a timeout for the host's next deadline, unless an earlier one is pending. The
    /// earlier timeout re-arms when it fires, so a deadline that moves with every message costs
    /// nothing.
    pub(super) fn arm_for(&mut self, node: usize, deadline: Option<Time>) {
        let state = &mut self.nodes[node];
        let Some(deadline) = deadline else {
            return;
        };
        // A deadline in the past fires at the next microsecond, so that a defect cannot spin.
        let soonest = self.now + Duration::from_micros(1);
        let at = state.clock.virtual_time_of(deadline).max(soonest);
        if state.armed.is_none_or(|armed| armed > at) {
            state.armed = Some(at);
            let node = Index::of(node);
            self.schedule(at, Scheduled::Timeout { node });
        }
    }

    /// Returns the node's local time, which differs from virtual time if its clock is skewed.
    pub fn local_time(&self, node: usize) -> Time {
        self.nodes[node].clock.read(self.now)
    }

    pub(super) fn host_mut(&mut self, node: usize) -> Option<&mut H> {
        self.nodes[node].host.as_deref_mut()
    }
}
