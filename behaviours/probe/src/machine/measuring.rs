//! Drives on-demand measurements from request to result.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{NodeId, Output, Time};

use super::{Probe, Timer};
use crate::{Config, Refusal, config, measure::Phase, path::Sample};

impl Probe {
    pub(super) fn on_measure(&mut self, now: Time, id: u64, targets: &[NodeId], age_max: Duration) {
        if targets.len() > Config::TARGETS_MAX {
            self.refuse(id, Refusal::TooManyTargets);
            return;
        }
        let targets: BTreeSet<NodeId> = targets.iter().copied().collect();
        let (known, unknown): (BTreeSet<NodeId>, BTreeSet<NodeId>) = targets
            .into_iter()
            .partition(|&peer| self.is_cached(now, peer, age_max));
        if let Err(refusal) = self.jobs.request(&self.config, id, &unknown) {
            self.refuse(id, refusal);
            return;
        }
        for peer in known {
            self.report(now, id, peer);
        }
        self.start_queued(now);
    }

    /// Whether the cache can answer a request for `peer`.
    pub(super) fn is_cached(&self, now: Time, peer: NodeId, age_max: Duration) -> bool {
        let Some(path) = self.paths.get(peer) else {
            return false;
        };
        let unreachable_for = config::UNREACHABLE_FOR.min(age_max);
        let unreachable = path
            .unreachable_at
            .is_some_and(|at| now.since(at) < unreachable_for);
        unreachable || (path.is_fresh(now, age_max) && path.stats(now).is_some())
    }

    /// The dial of a measurement succeeded.
    pub(super) fn on_job_connected(&mut self, now: Time, peer: NodeId) {
        let job = self.jobs.get_mut(peer);
        if job.is_some_and(|job| job.phase == Phase::Dialling) {
            self.ping(now, peer);
        }
    }

    /// The connection of a measurement closed.
    pub(super) fn on_job_disconnected(&mut self, now: Time, peer: NodeId) {
        let job = self.jobs.get_mut(peer);
        if job.is_some_and(|job| matches!(job.phase, Phase::Pinging(_))) {
            self.on_job_failure(now, peer);
        }
    }

    pub(super) fn on_dial_failed(&mut self, now: Time, peer: NodeId) {
        let job = self.jobs.get_mut(peer);
        if job.is_some_and(|job| job.phase == Phase::Dialling) {
            self.end(now, peer);
        }
    }

    pub(super) fn on_job_answered(&mut self, now: Time, peer: NodeId, counted: bool) {
        let Some(job) = self.jobs.get_mut(peer) else {
            return;
        };
        if counted {
            job.pings_left -= 1;
        }
        if job.pings_left == 0 {
            self.end(now, peer);
        } else if matches!(job.phase, Phase::Datagram(_)) {
            self.ping_by_datagram(now, peer);
        } else {
            self.ping(now, peer);
        }
    }

    /// Retries or ends the measurement of `peer` after a failed ping, dial or connection.
    pub(super) fn on_job_failure(&mut self, now: Time, peer: NodeId) {
        let Some(job) = self.jobs.get_mut(peer) else {
            return;
        };
        if matches!(job.phase, Phase::Datagram(_)) {
            self.on_datagram_timeout(now, peer);
            return;
        }
        let pinging = matches!(job.phase, Phase::Pinging(_));
        // A second dial would take as long as the first and is no more likely to succeed.
        let again = job.retries_left > 0 && job.phase != Phase::Dialling;
        job.retries_left = job.retries_left.saturating_sub(1);
        if pinging {
            self.paths.touch(now, peer).record(now, Sample::Lost);
        }
        if !again {
            self.end(now, peer);
        } else if self.connections.contains_key(&peer) {
            self.ping(now, peer);
        } else {
            self.dial(now, peer);
        }
    }

    pub(super) fn start_queued(&mut self, now: Time) {
        while let Some(peer) = self.jobs.start_next(now) {
            if self.may_use_datagrams(now, peer) {
                self.ping_by_datagram(now, peer);
            } else {
                self.connect_and_ping(now, peer);
            }
        }
        match self.jobs.next_start(now) {
            Some(at) => self.timers.set(Timer::Start, at),
            None => self.timers.clear(Timer::Start),
        }
    }

    /// Requests a connection to `peer`, and pings over it once it is open.
    pub(super) fn connect_and_ping(&mut self, now: Time, peer: NodeId) {
        if !self.watched.contains_key(&peer) {
            self.outputs.push_back(Output::Dial(peer));
        }
        if self.connections.contains_key(&peer) {
            self.ping(now, peer);
        } else {
            self.wait_for_dial(now, peer);
        }
    }

    fn dial(&mut self, now: Time, peer: NodeId) {
        self.outputs.push_back(Output::Dial(peer));
        self.wait_for_dial(now, peer);
    }

    fn wait_for_dial(&mut self, now: Time, peer: NodeId) {
        if let Some(job) = self.jobs.get_mut(peer) {
            job.phase = Phase::Dialling;
            self.timers
                .set(Timer::Job(peer), now + config::DIAL_TIMEOUT);
        }
    }

    pub(super) fn ping(&mut self, now: Time, peer: NodeId) {
        let flight = self.new_flight(now);
        if let Some(job) = self.jobs.get_mut(peer) {
            job.phase = Phase::Pinging(flight);
            self.timers
                .set(Timer::Job(peer), now + config::PING_TIMEOUT);
            self.send_ping(peer, flight);
        }
    }

    /// Ends the measurement of `peer` and reports the result to all waiting commands.
    pub(super) fn end(&mut self, now: Time, peer: NodeId) {
        self.timers.clear(Timer::Job(peer));
        let held = self.jobs.needs_connection(peer);
        let Some(job) = self.jobs.finish(peer) else {
            return;
        };
        if !job.answered {
            self.paths.touch(now, peer).unreachable_at = Some(now);
        }
        if held && !self.watched.contains_key(&peer) {
            self.outputs.push_back(Output::Release(peer));
        }
        for id in job.waiters {
            self.report(now, id, peer);
        }
    }
}
