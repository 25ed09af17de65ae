//! Drives monitored links: probe pairs, frame outcomes, liveness and link state reports.

use std::{sync::Arc, time::Duration};

use opus_core::{Bucket, NodeId, Offence, Output, Time};
use rand::RngExt;

use super::{Probe, Timer};
use crate::{
    Event, Message, Refusal,
    command::{Estimate, Frames},
    config,
    monitor::{
        link::{MonitoredLink, ProbeReply, SPREAD, SharedClock},
        pairs::{Arrivals, clock_us},
    },
    state::LinkStates,
};

/// Interval between checks of the link states, while any link is monitored.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Receiver state for a peer that monitors the link to this node.
#[derive(Clone, Debug)]
pub(super) struct ProbeReceiver {
    admitted: Bucket,
    arrivals: Arrivals,
}

impl Probe {
    /// Estimates for the monitored link to `peer`; `None` before its first reply.
    pub fn estimate(&self, peer: NodeId) -> Option<Estimate> {
        self.monitor.estimate(peer)
    }

    /// Current states of all monitored links, in ascending order of peer.
    pub fn link_states(&self, now: Time) -> LinkStates {
        self.monitor.link_states(now, self.shared_clock())
    }

    pub(super) fn on_monitor(&mut self, now: Time, peer: NodeId) {
        if self.monitor.contains(peer) {
            return;
        }
        if self.monitor.is_full() {
            self.refuse(0, Refusal::Busy);
            return;
        }
        let link = MonitoredLink::new(now, self.shared_clock(), self.spread());
        self.monitor.insert(peer, link);
        self.timers
            .set_earliest(Timer::Report, now + CHECK_INTERVAL);
        self.drive_link(now, peer);
    }

    pub(super) fn on_unmonitor(&mut self, peer: NodeId) {
        self.monitor.remove(peer);
        self.timers.clear(Timer::Monitor(peer));
        if self.monitor.is_empty() {
            self.timers.clear(Timer::Report);
        }
    }

    /// Numbers slots by the corrected clock from now on.
    pub(super) fn on_clock(&mut self, now: Time, epoch: Duration) {
        Arc::make_mut(&mut self.config).epoch = epoch;
        let clock = self.shared_clock();
        for peer in self.monitor.peers() {
            let spread = self.spread();
            if let Some(link) = self.monitor.get_mut(peer) {
                link.renumber(now, clock, spread);
            }
            self.drive_link(now, peer);
        }
    }

    pub(super) fn on_frames(&mut self, now: Time, peer: NodeId, frames: Frames) {
        let (clock, prior) = (self.shared_clock(), self.monitor.prior());
        if let Some(link) = self.monitor.get_mut(peer) {
            link.on_frames(now, clock, frames, prior);
            self.drive_link(now, peer);
        }
    }

    /// Answers a link probe.
    pub(super) fn on_link_probe(
        &mut self,
        now: Time,
        from: NodeId,
        number: u32,
        sent_us: u32,
        slack_us: u32,
    ) {
        let Some(receiver) = self.admit_link_probe(now, from) else {
            return;
        };
        let (newest, in_time) = receiver.arrivals.record(now, number, sent_us, slack_us);
        let message = Message::LinkProbeReply {
            newest,
            in_time,
            sent_us: clock_us(now),
        };
        self.send(from, message);
    }

    pub(super) fn on_link_probe_reply(&mut self, now: Time, from: NodeId, reply: ProbeReply) {
        let warm = self.warm(from);
        let clock = self.shared_clock();
        let link = self.monitor.get_mut(from);
        if link.is_some_and(|link| link.on_reply(now, clock, reply, warm)) {
            self.drive_link(now, from);
        } else {
            // A late or unsolicited reply.
            self.admit_link_probe(now, from);
        }
    }

    /// Takes a token for a probe or late reply of `from`, and penalises the peer if there is none.
    fn admit_link_probe(&mut self, now: Time, from: NodeId) -> Option<&mut ProbeReceiver> {
        let receiver = self
            .connections
            .get_mut(&from)?
            .probes
            .get_or_insert_with(|| {
                Box::new(ProbeReceiver {
                    admitted: Bucket::new(config::PROBES_PER_S, config::PROBES_BURST),
                    arrivals: Arrivals::default(),
                })
            });
        if !receiver.admitted.take(now) {
            let flood = Output::Penalise(from, Offence::Flood);
            self.outputs.push_back(flood);
            return None;
        }
        Some(receiver)
    }

    /// Records any traffic from `peer`.
    pub(super) fn on_traffic(&mut self, now: Time, peer: NodeId) {
        if let Some(link) = self.monitor.get_mut(peer) {
            link.on_receive(now);
            self.drive_link(now, peer);
        }
    }

    /// Runs the due work of a monitored link and sets its timer.
    pub(super) fn drive_link(&mut self, now: Time, peer: NodeId) {
        if !self.monitor.contains(peer) {
            return;
        }
        let (clock, spread) = (self.shared_clock(), self.spread());
        let connected = self.connections.contains_key(&peer);
        let Some(link) = self.monitor.get_mut(peer) else {
            return;
        };
        link.connected(connected);
        link.settle(now, clock);
        let probes: Vec<u32> = std::iter::from_fn(|| link.next_probe(now, clock, spread)).collect();
        let slack_us = u32::try_from(link.slack().as_micros()).unwrap_or(u32::MAX);
        let change = link.liveness_change(now);
        // All due work is done, so the next deadline must lie in the future.
        let next = link.next(now).max(now + Duration::from_micros(1));
        self.timers.set(Timer::Monitor(peer), next);
        if let Some(liveness) = change {
            let event = Event::Liveness { peer, liveness };
            self.outputs.push_back(Output::Event(event));
        }
        for number in probes.into_iter().filter(|_| connected) {
            let message = Message::LinkProbe {
                number,
                sent_us: clock_us(now),
                slack_us,
            };
            self.send(peer, message);
        }
    }

    /// Emits the link states if a report is due.
    pub(super) fn on_report_due(&mut self, now: Time) {
        for peer in self.monitor.peers() {
            if let Some(seconds) = self
                .monitor
                .get_mut(peer)
                .and_then(|link| link.poll_unanswered(now))
            {
                self.outputs
                    .push_back(Output::Event(Event::Unanswered { peer, seconds }));
            }
        }

        if let Some(states) = self.monitor.poll_report(now, self.shared_clock()) {
            let event = Event::LinkStates(states);
            self.outputs.push_back(Output::Event(event));
        }
        if !self.monitor.is_empty() {
            self.timers.set(Timer::Report, now + CHECK_INTERVAL);
        }
    }

    fn shared_clock(&self) -> SharedClock {
        SharedClock {
            epoch: self.config.epoch,
        }
    }

    fn spread(&mut self) -> Duration {
        SPREAD * self.rng.random_range(0..1_000) / 1_000
    }
}
