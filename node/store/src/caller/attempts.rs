//! Sends one call to hosts until one answers.
//!
//! The next host is asked when one fails or is slow. A slow attempt goes on meanwhile, which is
//! safe because all attempts of a write have one id.

use std::{collections::BTreeMap, time::Duration};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use opus_core::NodeId;
use opus_ipc::message::{Code, Fault};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Caller, PATIENCE, short_name};
use crate::{
    environment::{StoreLane, lock},
    transport::request,
    wire::{Age, Answer, Ask, Reply, StoreCall},
};

/// Time after which the next host is asked as well.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// What a write adds for each byte of this node's waiting writes: two hops at 4 Mbit/s. They share
/// one line, where second attempts would delay them all.
const HEDGE_DELAY_PER_BYTE: Duration = Duration::from_micros(4);
/// Pause before a host that has failed is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct Answered {
    pub(super) answer: Answer,
    /// Whether no other attempt can have taken effect.
    pub(super) is_only_attempt: bool,
}

#[derive(Default)]
pub(super) struct Failures {
    /// The last fault of each host that has ended an attempt.
    pub(super) causes: BTreeMap<NodeId, Fault>,
    may_have_effect: bool,
}

impl Caller<'_> {
    pub(super) async fn attempt(
        &self,
        call: &StoreCall,
        hosts: &[NodeId],
    ) -> Result<Answered, Failures> {
        let is_write = matches!(call, StoreCall::Write(_));
        let bytes = if is_write {
            self.shared.queue.bytes()
        } else {
            0
        };
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let hedge_delay = HEDGE_DELAY + HEDGE_DELAY_PER_BYTE * bytes;

        // For each host, when it may be asked. `None` while its attempt runs.
        let mut ready_at = vec![Some(Instant::now()); hosts.len()];
        let mut next_at = Instant::now();
        let mut running = FuturesUnordered::new();
        let mut failures = Failures::default();

        loop {
            let now = Instant::now();
            if now >= self.deadline {
                failures.may_have_effect |= !running.is_empty();
                return Err(failures);
            }

            let ready = ready_at.iter().enumerate();
            let next = ready.filter_map(|(index, at)| Some(((*at)?, index))).min();
            let due_at = next.map_or(self.deadline, |(at, _)| at.max(next_at));
            if let Some((_, index)) = next.filter(|_| due_at <= now) {
                ready_at[index] = None;
                next_at = now + hedge_delay;
                running.push(
                    self.ask(hosts[index], call, hedge_delay > PATIENCE / 2)
                        .map(move |reply| (index, reply)),
                );
                continue;
            }

            let (index, reply) = tokio::select! {
                biased;
                Some(ended) = running.next() => ended,
                () = sleep_until(due_at.min(self.deadline)) => continue,
            };
            match reply {
                Ok(answer) => {
                    let is_only_attempt = running.is_empty() && !failures.may_have_effect;
                    return Ok(Answered {
                        answer,
                        is_only_attempt,
                    });
                }
                Err(fault) => {
                    failures.may_have_effect |= fault.code == Code::Deadline;
                    failures.causes.insert(hosts[index], fault);
                    next_at = Instant::now();
                    ready_at[index] = Some(next_at + RETRY_DELAY);
                }
            }
        }
    }

    /// `is_slow`: the next host would be asked too late, if this one is gone.
    fn ask(&self, host: NodeId, call: &StoreCall, is_slow: bool) -> BoxFuture<'_, Reply> {
        let env = &*self.stores.env;
        if host == env.me() {
            let turns = &self.stores.local_reads;
            return self
                .stores
                .attempt(host, self.store, call.clone(), turns)
                .boxed();
        }

        let ask = Ask::Call(self.permit.clone(), call.clone());
        let reply = request(env, self.store, host, StoreLane::Calls, &ask);
        let mut timing = Timing {
            caller: self,
            host,
            begun_at: Instant::now(),
            has_failed: false,
        };
        let reply = async move {
            tokio::select! {
                biased;
                reply = reply => reply,
                fault = self.await_silence(host), if is_slow => Err(fault),
            }
        };
        reply
            .inspect(move |reply| timing.end(reply.is_err()))
            .boxed()
    }

    /// Tells a host that is gone from one behind a full line, which still answers small requests.
    async fn await_silence(&self, host: NodeId) -> Fault {
        let ask = Ask::Call(self.permit.clone(), StoreCall::Position);
        loop {
            let reply = request(&*self.stores.env, self.store, host, StoreLane::Urgent, &ask);
            match reply.await {
                Err(fault) if fault.code == Code::Deadline => return fault,
                Ok(_) | Err(_) => sleep(HEDGE_DELAY / 2).await,
            }
        }
    }
}

impl Failures {
    pub(super) fn into_fault(self, call: &StoreCall) -> Fault {
        let is_write = matches!(call, StoreCall::Write(_));
        let is_local = matches!(
            call,
            StoreCall::Read {
                age: Age::Local,
                ..
            } | StoreCall::Range {
                age: Age::Local,
                ..
            }
        );
        let all_have =
            |code| !self.causes.is_empty() && self.causes.values().all(|fault| fault.code == code);
        let (code, summary) = if is_write && self.may_have_effect {
            (
                Code::Deadline,
                "no majority has confirmed the write, which may still take effect",
            )
        } else if all_have(Code::Denied) {
            (Code::Denied, "the hosts refuse this node")
        } else if self.causes.values().any(|fault| fault.code == Code::Busy) {
            (Code::Busy, "the hosts are busy")
        } else if is_local {
            (Code::Unavailable, "the host cannot read its copy")
        } else {
            (
                Code::Unavailable,
                "no majority of the store's hosts has answered",
            )
        };

        let causes = self.causes.iter();
        let causes = causes.map(|(host, fault)| format!("{}: {}", short_name(*host), fault.msg));
        let parts: Vec<String> = [summary.to_owned()].into_iter().chain(causes).collect();
        Fault::new(code, parts.join("; ")).help("opus-node status")
    }
}

/// Records the time of an attempt, also if another host has answered first.
struct Timing<'a> {
    caller: &'a Caller<'a>,
    host: NodeId,
    begun_at: Instant,
    has_failed: bool,
}

impl Timing<'_> {
    const fn end(&mut self, has_failed: bool) {
        self.has_failed = has_failed;
    }
}

impl Drop for Timing<'_> {
    fn drop(&mut self) {
        let sample = if self.has_failed {
            PATIENCE
        } else {
            self.begun_at.elapsed()
        };
        let mut delays = lock(&self.caller.shared.delays);

        // A host that was slow once gets another turn in the end.
        for delay in delays.values_mut() {
            *delay -= *delay / 256;
        }
        let delay = delays.entry(self.host).or_insert(sample);
        *delay = (*delay + sample) / 2;
    }
}
