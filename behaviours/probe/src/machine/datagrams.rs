//! Measures unconnected peers with datagrams, and falls back to a dial.

use opus_core::{Lane, NodeId, Output, Time};
use opus_model::coordinate::Coordinate;

use super::{Probe, Timer};
use crate::{
    Message, config,
    measure::{Flight, Job, Phase},
    path::Sample,
};

impl Probe {
    /// Whether to start the measurement of `peer` with datagrams.
    pub(super) fn may_use_datagrams(&self, now: Time, peer: NodeId) -> bool {
        let path = self.paths.get(peer);
        self.config.datagram.enabled
            && !self.connections.contains_key(&peer)
            && self.backoff.is_allowed(now)
            && path.is_none_or(|path| path.no_datagrams_until <= now)
    }

    pub(super) fn ping_by_datagram(&mut self, now: Time, peer: NodeId) {
        let flight = self.new_flight(now);
        if let Some(job) = self.jobs.get_mut(peer) {
            job.phase = Phase::Datagram(flight);
            self.timers
                .set(Timer::Job(peer), now + self.config.datagram.timeout);
            let message = Message::DatagramPing {
                nonce: flight.nonce,
                coordinate: self.locator.coordinate().into(),
                rtt_us: self.locator.rtt_us(peer),
            };
            self.send_datagram(peer, message);
        }
    }

    /// Handles a datagram timeout: retries if the peer has replied before, and dials otherwise.
    ///
    /// Retrying before the dial would save one dial in fifty at 1 % loss, but detect crashed peers
    /// later.
    pub(super) fn on_datagram_timeout(&mut self, now: Time, peer: NodeId) {
        let Some(job) = self.jobs.get_mut(peer) else {
            return;
        };
        if !job.answered {
            job.datagrams_failed = true;
            self.connect_and_ping(now, peer);
            return;
        }
        let again = job.retries_left > 0;
        job.retries_left = job.retries_left.saturating_sub(1);
        self.paths.touch(now, peer).record(now, Sample::Lost);
        if again {
            self.ping_by_datagram(now, peer);
        } else {
            self.end(now, peer);
        }
    }

    /// Dials `peer` immediately because it has no datagram address. This does not count as a
    /// failure.
    pub(super) fn on_no_address(&mut self, now: Time, peer: NodeId) {
        let is_pending = |job: &mut Job| matches!(job.phase, Phase::Datagram(_)) && !job.answered;
        if self.jobs.get_mut(peer).is_some_and(is_pending) {
            self.connect_and_ping(now, peer);
        }
    }

    /// Suspends datagrams to a peer that replied only over a connection.
    pub(super) fn on_datagrams_blocked(&mut self, now: Time, peer: NodeId) {
        self.paths.touch(now, peer).no_datagrams_until = now + config::DATAGRAM_SUSPENSION;
        self.backoff.on_failure(now, config::DATAGRAM_SUSPENSION);
    }

    /// Answers a datagram ping.
    pub(super) fn on_datagram_ping(
        &mut self,
        now: Time,
        from: NodeId,
        nonce: u64,
        coordinate: Coordinate,
        rtt_us: u32,
    ) {
        if !(self.config.datagram.enabled && self.senders.admit(&self.config, now, from)) {
            return;
        }
        if rtt_us > 0 && self.senders.may_step(now, from) {
            self.move_coordinate(&coordinate, rtt_us);
        }
        if let Some(path) = self.paths.get_mut(from) {
            path.coordinate = Some(coordinate);
        }
        let message = Message::DatagramPong {
            nonce,
            coordinate: self.locator.coordinate().into(),
        };
        self.send_datagram(from, message);
    }

    /// Handles a datagram pong. Late ones are ignored.
    pub(super) fn on_datagram_pong(
        &mut self,
        now: Time,
        from: NodeId,
        nonce: u64,
        coordinate: Coordinate,
    ) {
        let Some(job) = self.jobs.get_mut(from) else {
            return;
        };
        let is_pending = |flight: &Flight| flight.nonce == nonce;
        if let Phase::Datagram(flight) = job.phase
            && is_pending(&flight)
        {
            job.answered = true;
            self.backoff.reset();
            self.record(now, from, flight, coordinate, true);
            self.on_job_answered(now, from, true);
        }
    }

    fn send_datagram(&mut self, to: NodeId, message: Message) {
        self.outputs.push_back(Output::Send {
            to,
            message,
            lane: Lane::Datagram,
        });
    }
}
