//! Schedules reachability tests, and keeps a verdict for each address family and transport.
//!
//! A *stranger* is a server that this node has not dialled over the tested transport. Some routers
//! admit every host but strangers, so strangers test first. If they fail, the success of another
//! server counts as a failure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use libp2p::{Multiaddr, PeerId};
use opus_core::Time;
use opus_transport::net::addr::Stack;

use super::reachability::{DialBacks, PeerBlocks, RESULT_AGE_MAX};

/// Interval between the tests of a closed stack, which cost this node only a request.
const CLOSED_INTERVAL: Duration = Duration::from_secs(75);
/// The same for QUIC at a server that this node has dialled over it. Each failure costs that server
/// 7 kB, and the tests over TCP notice an opened port.
const CLOSED_QUIC_INTERVAL: Duration = Duration::from_secs(480);
/// The same for an open stack. A test over QUIC costs each end 17 kB.
const OPEN_INTERVAL: Duration = Duration::from_secs(150);
/// Minimum interval between two tests of one stack by one server.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// The same after a test without a result, usually because the server was busy.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between any two tests by one server, which admits one a second.
const SERVER_INTERVAL: Duration = Duration::from_millis(2_500);
/// libp2p gives up a request after 30 s.
const TEST_TIMEOUT: Duration = Duration::from_secs(35);

/// A dial-back by one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReachTest {
    pub(super) server: PeerId,
    pub(super) stack: Stack,
    /// Address block of the server.
    pub(super) block: IpAddr,
    /// Whether this node is in the same block.
    pub(super) is_nearby: bool,
    pub(super) is_stranger: bool,
}

/// The tests and verdicts of all stacks.
#[derive(Debug, Default)]
pub(super) struct Stacks {
    states: BTreeMap<Stack, StackState>,
}

#[derive(Debug, Default)]
struct StackState {
    results: DialBacks,
    due_at: Time,
    running: Option<PeerId>,
    /// The last request to each server, for [`RESULT_AGE_MAX`].
    requests: BTreeMap<PeerId, SentRequest>,
    /// Expiry of the last success of a stranger.
    proven_until: Time,
    /// Expiry of the last failure of a stranger.
    doubted_until: Time,
}

#[derive(Debug)]
struct SentRequest {
    test: ReachTest,
    at: Time,
    repeat_at: Time,
    /// Consecutive requests without a result, including this one.
    unanswered: u32,
}

impl Stacks {
    /// The test to start now, if any.
    pub(super) fn next(&self, now: Time, possible: &[ReachTest]) -> Option<ReachTest> {
        let awaited = possible.iter().filter(|test| self.is_awaited(now, test));
        let waiting: BTreeSet<bool> = awaited.map(|test| test.stack.is_v6).collect();
        let ready = possible.iter().filter(|test| {
            self.is_due(now, test.stack)
                && self.is_available(now, test)
                && (test.is_stranger || !waiting.contains(&test.stack.is_v6))
        });
        let best = ready.min_by_key(|test| {
            let last = self.request(test).map(|it| it.at);
            (test.is_nearby, !test.is_stranger, test.stack, last)
        });
        best.copied()
    }

    pub(super) fn on_started(&mut self, now: Time, test: ReachTest) {
        let unanswered = self.request(&test).map_or(0, |it| it.unanswered) + 1;
        let request = SentRequest {
            test,
            at: now,
            repeat_at: now + RETRY_INTERVAL * unanswered.min(6),
            unanswered,
        };
        let state = self.states.entry(test.stack).or_default();
        state.running = Some(test.server);
        state.due_at = now + TEST_TIMEOUT;
        state.requests.retain(|_, it| now - it.at < RESULT_AGE_MAX);
        state.requests.insert(test.server, request);
    }

    /// Ends the test by `server`, and returns it.
    pub(super) fn on_ended(&mut self, now: Time, server: PeerId) -> Option<ReachTest> {
        let mut states = self.states.values_mut();
        let state = states.find(|it| it.running == Some(server) && now < it.due_at)?;
        state.running = None;
        state.due_at = now;
        state.requests.get(&server).map(|it| it.test)
    }

    /// Records the result of a test that has ended. `reached` is the address that worked, if any.
    pub(super) fn record(
        &mut self,
        now: Time,
        test: ReachTest,
        reached: Option<Multiaddr>,
        possible: &[ReachTest],
    ) {
        let is_doubted = self
            .family(test.stack.is_v6)
            .any(|it| now < it.doubted_until);
        let state = self.states.entry(test.stack).or_default();
        if let Some(request) = state.requests.get_mut(&test.server) {
            request.repeat_at = request.at + REPEAT_INTERVAL;
            request.unanswered = 0;
        }
        // This node may have dialled the server during the test.
        let was_dialled = possible.contains(&ReachTest {
            is_stranger: false,
            ..test
        });
        if test.is_stranger && reached.is_none() {
            state.doubted_until = now + RESULT_AGE_MAX;
        } else if test.is_stranger && was_dialled {
            return;
        } else if test.is_stranger {
            state.proven_until = now + RESULT_AGE_MAX;
        }
        let reached = reached.filter(|_| !is_doubted || now < state.proven_until);
        let blocks = blocks_of(possible, test.stack.is_v6);
        match state
            .results
            .record(now, test.server, test.block, reached, blocks)
        {
            Some(true) => state.due_at = now + OPEN_INTERVAL,
            Some(false) => {
                let is_costly = test.stack.is_udp && !test.is_stranger;
                state.due_at = now
                    + if is_costly {
                        CLOSED_QUIC_INTERVAL
                    } else {
                        CLOSED_INTERVAL
                    };
                state.proven_until = now;
            }
            None => {}
        }
    }

    /// Tests the closed stacks again, after a change that may have opened them.
    pub(super) fn retest(&mut self, now: Time) {
        for state in self.states.values_mut() {
            if state.running.is_none() && state.results.is_public(now) != Some(true) {
                state.due_at = now;
            }
        }
    }

    /// Restores the addresses that the previous run proved a few minutes ago.
    pub(super) fn restore(&mut self, now: Time, mut addresses: Vec<Multiaddr>) {
        for stack in Stack::ALL {
            let own = addresses.extract_if(.., |at| Stack::of(at) == Some(stack));
            let state = self.states.entry(stack).or_default();
            state.results.restore(now, own.collect());
        }
    }

    /// Discards the results for an IP address that this node has lost.
    pub(super) fn forget(&mut self, now: Time, lost: IpAddr) {
        for state in self.states.values_mut() {
            state.results.forget(lost);
        }
        self.retest(now);
    }

    /// The addresses at which servers reached the open stacks.
    pub(super) fn reached_at(&self, now: Time) -> impl Iterator<Item = &Multiaddr> {
        let results = self.states.values().map(|state| &state.results);
        let open = results.filter(move |it| it.is_public(now) == Some(true));
        open.flat_map(DialBacks::reached_at)
    }

    /// Whether other nodes can dial this one over any stack; `None` if unknown.
    pub(super) fn is_public(&self, now: Time) -> Option<bool> {
        self.states
            .values()
            .filter_map(|it| it.results.is_public(now))
            .max()
    }

    /// The same for IPv4 alone.
    pub(super) fn is_public_v4(&self, now: Time) -> Option<bool> {
        self.family(false)
            .filter_map(|it| it.results.is_public(now))
            .max()
    }

    pub(super) fn has_just_started(&self, now: Time) -> bool {
        let mut requests = self.states.values().flat_map(|it| it.requests.values());
        requests.any(|it| now - it.at < SERVER_INTERVAL)
    }

    /// One open transport suffices for a family. TCP is preferred, because its tests are cheaper.
    fn is_due(&self, now: Time, stack: Stack) -> bool {
        let proven = self.states.iter().find(|(other, it)| {
            other.is_v6 == stack.is_v6
                && now < it.proven_until
                && it.results.is_public(now) == Some(true)
        });
        proven.is_none_or(|(proven, _)| *proven == stack)
            && self.states.get(&stack).is_none_or(|it| now >= it.due_at)
    }

    fn is_available(&self, now: Time, test: &ReachTest) -> bool {
        let is_busy = self.states.values().any(|state| {
            let is_running = state.running == Some(test.server);
            let pause = if is_running {
                TEST_TIMEOUT
            } else {
                SERVER_INTERVAL
            };
            state
                .requests
                .get(&test.server)
                .is_some_and(|it| now - it.at < pause)
        });
        !is_busy && self.request(test).is_none_or(|it| now >= it.repeat_at)
    }

    /// Whether `test` would be the first result of a stranger in its family. A server that has
    /// refused twice delays no other.
    fn is_awaited(&self, now: Time, test: &ReachTest) -> bool {
        let mut family = self.family(test.stack.is_v6);
        test.is_stranger
            && family.all(|it| now >= it.proven_until.max(it.doubted_until))
            && self.request(test).is_none_or(|it| it.unanswered <= 2)
    }

    fn request(&self, test: &ReachTest) -> Option<&SentRequest> {
        self.states.get(&test.stack)?.requests.get(&test.server)
    }

    fn family(&self, is_v6: bool) -> impl Iterator<Item = &StackState> {
        let states = self.states.iter();
        states.filter_map(move |(stack, state)| (stack.is_v6 == is_v6).then_some(state))
    }
}

/// The address blocks of the servers that can test a family.
pub(super) fn blocks_of(possible: &[ReachTest], is_v6: bool) -> PeerBlocks {
    let mut tests = possible.iter().filter(|it| it.stack.is_v6 == is_v6);
    let others = tests.clone().filter(|it| !it.is_nearby).map(|it| it.block);
    PeerBlocks {
        other_blocks: others.collect::<BTreeSet<_>>().len(),
        own_block: tests.find(|it| it.is_nearby).map(|it| it.block),
    }
}

#[cfg(test)]
mod tests;
