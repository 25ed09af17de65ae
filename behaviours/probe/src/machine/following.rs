//! Drives monitored links: probe pairs, frame outcomes, liveness and link state reports.

use std::{sync::Arc, time::Duration};

use opus_core::{Bucket, NodeId, Offence, Output, Time, pack::Few};
use rand::RngExt;

use super::{Probe, Timer};
use crate::{
    Event, Message, Refusal,
    command::{Estimate, Frames},
    follow::{MonitoredLink, ProbeReply, SPREAD, SharedClock},
    pairs::{Arrivals, clock_us},
    state::{LINKS_MAX, LinkState, LinkStates},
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
        self.followed.get(&peer)?.estimate(self.prior)
    }

    /// Current states of all monitored links, in ascending order of peer.
    pub fn link_states(&self, now: Time) -> LinkStates {
        let slot = self.shared_clock().settled_slot(now);
        let states = self.followed.iter().filter_map(|(&to, link)| {
            let estimate = link.estimate(self.prior)?;
            Some(LinkState {
                to,
                delay: estimate.rtt.halved(),
                planned: estimate.planned.into(),
                expected: estimate.expected.into(),
                slots: link.word(slot),
            })
        });
        LinkStates {
            slot,
            hints: self.hints.clone(),
            links: Few(states.collect()),
        }
    }

    pub(super) fn on_monitor(&mut self, now: Time, peer: NodeId) {
        if self.followed.contains_key(&peer) {
            return;
        }
        if self.followed.len() >= LINKS_MAX {
            self.refuse(0, Refusal::Busy);
            return;
        }
        let link = MonitoredLink::new(now, self.shared_clock(), self.spread());
        self.followed.insert(peer, Box::new(link));
        self.timers
            .set_earliest(Timer::Report, now + CHECK_INTERVAL);
        self.drive_link(now, peer);
    }

    pub(super) fn on_unmonitor(&mut self, peer: NodeId) {
        self.followed.remove(&peer);
        self.timers.clear(Timer::Monitor(peer));
        if self.followed.is_empty() {
            self.timers.clear(Timer::Report);
        }
    }

    /// Numbers slots by the corrected clock from now on.
    pub(super) fn on_clock(&mut self, now: Time, epoch: Duration) {
        Arc::make_mut(&mut self.config).epoch = epoch;
        let common = self.shared_clock();
        let peers: Vec<NodeId> = self.followed.keys().copied().collect();
        for peer in peers {
            let spread = self.spread();
            if let Some(link) = self.followed.get_mut(&peer) {
                link.renumber(now, common, spread);
            }
            self.drive_link(now, peer);
        }
    }

    pub(super) fn on_frames(&mut self, now: Time, peer: NodeId, frames: Frames) {
        let (common, prior) = (self.shared_clock(), self.prior);
        if let Some(link) = self.followed.get_mut(&peer) {
            link.on_frames(now, common, frames, prior);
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
        let Some(tries) = self.admit_link_probe(now, from) else {
            return;
        };
        let (newest, in_time) = tries.arrivals.record(now, number, sent_us, slack_us);
        let message = Message::Tried {
            newest,
            in_time,
            sent_us: clock_us(now),
        };
        self.send(from, message);
    }

    pub(super) fn on_link_probe_reply(&mut self, now: Time, from: NodeId, reply: ProbeReply) {
        let warm = self.warm(from);
        let common = self.shared_clock();
        let link = self.followed.get_mut(&from);
        if link.is_some_and(|link| link.on_reply(now, common, reply, warm)) {
            self.drive_link(now, from);
        } else {
            // A late or unsolicited reply.
            self.admit_link_probe(now, from);
        }
    }

    /// Takes a token for a probe or late reply of `from`, and penalises the peer if there is none.
    fn admit_link_probe(&mut self, now: Time, from: NodeId) -> Option<&mut ProbeReceiver> {
        let config = &self.config;
        let tries = self
            .connections
            .get_mut(&from)?
            .tries
            .get_or_insert_with(|| {
                Box::new(ProbeReceiver {
                    admitted: Bucket::new(config.tries_per_s, config.tries_burst),
                    arrivals: Arrivals::default(),
                })
            });
        if !tries.admitted.take(now) {
            let flood = Output::Penalise(from, Offence::Flood);
            self.outputs.push_back(flood);
            return None;
        }
        Some(tries)
    }

    /// Records any traffic from `peer`.
    pub(super) fn on_traffic(&mut self, now: Time, peer: NodeId) {
        if let Some(link) = self.followed.get_mut(&peer) {
            link.on_receive(now);
            self.drive_link(now, peer);
        }
    }

    /// Runs the due work of a monitored link and sets its timer.
    pub(super) fn drive_link(&mut self, now: Time, peer: NodeId) {
        if !self.followed.contains_key(&peer) {
            return;
        }
        let (common, spread) = (self.shared_clock(), self.spread());
        let connected = self.connections.contains_key(&peer);
        let Some(link) = self.followed.get_mut(&peer) else {
            return;
        };
        link.connected(connected);
        link.settle(now, common);
        let probes: Vec<u32> =
            std::iter::from_fn(|| link.next_probe(now, common, spread)).collect();
        let slack_us = u32::try_from(link.slack().as_micros()).unwrap_or(u32::MAX);
        let news = link.liveness_change(now);
        // All due work is done, so the next deadline must lie in the future.
        let next = link.next(now).max(now + Duration::from_micros(1));
        self.timers.set(Timer::Monitor(peer), next);
        if let Some(pulse) = news {
            let event = Event::Pulse { peer, pulse };
            self.outputs.push_back(Output::Event(event));
        }
        for number in probes.into_iter().filter(|_| connected) {
            let message = Message::Try {
                number,
                sent_us: clock_us(now),
                slack_us,
            };
            self.send(peer, message);
        }
    }

    /// Emits the link states if a report is due.
    pub(super) fn on_report_due(&mut self, now: Time) {
        let states = self.link_states(now);
        if self.telling.is_due(now, &states.links.0) {
            let event = Event::LinkStates(states);
            self.outputs.push_back(Output::Event(event));
        }
        if !self.followed.is_empty() {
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
