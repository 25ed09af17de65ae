//! This node as a circuit relay: its quota, and the members that it turns away.

use std::time::Duration;

use libp2p::swarm::ListenError;
use opus_core::Time;
use opus_ipc::message::relay::RelayStatus;
use opus_site::{
    Carry, Lending, Restraint,
    circuits::{QuotaBound, RelayQuota},
    help::Refusal,
};
use opus_swarm::meter::Direction;
use opus_transport::net::RelayLoad;

use super::{ctx::RuntimeCtx, event_log::Level};

/// Time for which a refusal is reported. A refused member asks again within a minute.
const REPORT_TIME: Duration = Duration::from_secs(75);

/// The recent refusals of the relay.
#[derive(Debug, Default)]
pub(super) struct Relaying {
    carry: Carry,
    restraint: Restraint,
    /// As of the last poll.
    load: RelayLoad,
    /// The last refusal under the current quota.
    refused: Option<QuotaRefusal>,
    /// When a member last had too many circuits.
    overflowed_at: Option<Time>,
    /// Whether the log names the current problem.
    is_logged: bool,
}

#[derive(Clone, Copy, Debug)]
struct QuotaRefusal {
    at: Time,
    bound: QuotaBound,
}

/// A reason why members lack this relay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayProblem {
    pub cause: String,
    pub fix: String,
}

impl Relaying {
    pub(super) const fn set_policy(&mut self, policy: &Lending) {
        self.carry = policy.carry;
        self.restraint = policy.restraint;
    }

    /// Applies the owner's limits to the relay, and reads its load.
    pub(super) fn poll(&mut self, ctx: &mut RuntimeCtx, is_public: bool) {
        let up = ctx.guard.traffic().meter().rate(Direction::Up);
        let quota = RelayQuota::new(
            ctx.options.connections_max,
            up.map(|limit| limit.bytes_per_s),
        );
        let Some(relay) = ctx.behaviour().reach.relay_server.as_mut() else {
            return;
        };
        relay.set_quota(quota);

        let before = std::mem::replace(&mut self.load, relay.load());
        if quota.members > before.quota.members {
            self.refused = None;
        } else if self.load.refusals > before.refusals {
            self.refused = Some(QuotaRefusal {
                at: ctx.now(),
                bound: quota.bound,
            });
        }

        if self.load.overflows > before.overflows {
            self.overflowed_at = Some(ctx.now());
        }

        let problem = if is_public { self.problem(ctx) } else { None };
        let was_logged = std::mem::replace(&mut self.is_logged, problem.is_some());
        if !was_logged && let Some(RelayProblem { cause, fix }) = problem {
            ctx.log
                .record(Level::Warn, "limits", format!("{cause}; {fix}"));
        }
    }

    /// Records a peer that could not even connect, because all connections are in use.
    pub(super) fn on_incoming_failed(&mut self, ctx: &RuntimeCtx, error: &ListenError) {
        let established = ctx
            .swarm
            .network_info()
            .connection_counters()
            .num_established();
        if matches!(error, ListenError::Denied { .. }) && established >= ctx.options.connections_max
        {
            self.refused = Some(QuotaRefusal {
                at: ctx.now(),
                bound: QuotaBound::Connections,
            });
        }
    }

    /// The use and the room of a public node's relay.
    pub(super) fn status(&self, ctx: &RuntimeCtx) -> RelayStatus {
        let mut status = RelayStatus::default();
        status.other_relays = ctx.peers.relays().count() as u64;
        if self.closed_by(ctx).is_none() {
            status.members = self.load.members as u64;
            status.members_max = self.load.quota.members as u64;
            status.circuits = self.load.circuits as u64;
            status.circuits_max = self.load.quota.circuits as u64;
        }
        status
    }

    /// The reason why members lack a public node's relay, if they do.
    pub(super) fn problem(&self, ctx: &RuntimeCtx) -> Option<RelayProblem> {
        if let Some(RelayProblem { cause, fix }) = self.closed_by(ctx) {
            let homes = ctx.peers.homes();
            let is_needed = homes > 1 && ctx.peers.relays().next().is_none();
            let cause = format!("{homes} homes have no relay to reach each other, because {cause}");
            return is_needed.then_some(RelayProblem { cause, fix });
        }

        let is_recent = |at: Time| ctx.now().since(at) < REPORT_TIME;
        if let Some(refusal) = self.refused.filter(|refusal| is_recent(refusal.at)) {
            return Some(full(self.load, refusal.bound));
        }

        if self.overflowed_at.is_some_and(is_recent) {
            return Some(RelayProblem {
                cause: format!(
                    "this relay turns callers away from a member that has {} circuits",
                    RelayQuota::CIRCUITS_PER_PEER
                ),
                fix: "forward port 4801 at that member's router, or add a public node".to_owned(),
            });
        }

        let request = ctx
            .site()
            .turned_away()
            .filter(|request| is_recent(request.at))?;
        Some(without_room(&ctx.name_of(request.overlay), request.why))
    }

    /// The owner's setting that turns the relay off.
    fn closed_by(&self, ctx: &RuntimeCtx) -> Option<RelayProblem> {
        if !ctx.options.relay_server {
            return Some(RelayProblem {
                cause: "relay_server is off".to_owned(),
                fix: "set relay_server = true and restart, or add a public node".to_owned(),
            });
        }

        if self.restraint != Restraint::None {
            return Some(RelayProblem {
                cause: "the month's traffic or the memory is nearly used up".to_owned(),
                fix: "raise it with `opus-node limit --month SIZE` or `--memory SIZE`".to_owned(),
            });
        }

        (self.carry != Carry::All).then(|| RelayProblem {
            cause: format!("carry is {}", self.carry.name()),
            fix: "run `opus-node limit --carry all`, or add a public node".to_owned(),
        })
    }
}

fn full(load: RelayLoad, bound: QuotaBound) -> RelayProblem {
    let fix = match bound {
        QuotaBound::Upload => "raise limits.up with `opus-node limit --up RATE`",
        QuotaBound::Connections => {
            "raise limits.connections and run `opus-node reload` (unless you have set it, \
             `opus-node limit --memory SIZE` raises it)"
        }
    };

    RelayProblem {
        cause: format!(
            "this relay is full and turns members away: it has {} of {} members, and {} of {} \
             circuits",
            load.members, load.quota.members, load.circuits, load.quota.circuits
        ),
        fix: format!("{fix}, or add a public node"),
    }
}

fn without_room(app: &str, why: Refusal) -> RelayProblem {
    let fix = if why == Refusal::Full {
        "if the line is faster, run `opus-node limit --up RATE`; or add a public node"
    } else {
        "add a public node"
    };

    RelayProblem {
        cause: format!("this relay could not forward {app} to a home without another path: {why}"),
        fix: fix.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_relay_names_the_limit_that_bounds_it() {
        for (connections, command) in [(20, "limits.connections"), (2_048, "limit --up")] {
            let quota = RelayQuota::new(connections, Some(125_000));
            let load = RelayLoad {
                quota,
                members: quota.members,
                ..RelayLoad::default()
            };

            let problem = full(load, quota.bound);

            assert!(
                problem
                    .cause
                    .contains(&format!("{0} of {0} members", quota.members))
            );
            assert!(problem.fix.contains(command), "{problem:?}");
        }
    }
}
