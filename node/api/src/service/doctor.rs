//! `node.doctor`: checks of the node, each with a cause and a remedy if it fails.

use std::time::Duration;

use opus_ipc::message::Check;
use opus_member::MachineState;
use opus_runtime::{
    Core, HealthProblem, Reachability, Stopped, admission::Gatekeeper, limits::Limiter, sys,
};
use opus_transport::task::PanicWatch;

pub(super) use self::files::DiskProbe;
use super::{
    checks::{bad, good},
    clock,
    ctx::ServiceCtx,
};
use crate::page::words::count;

mod capacity;
mod delivery;
mod files;
mod names;
mod overlays;
mod paths;
mod permits;
mod published;
mod reach;
mod replicas;
mod stores;
mod tunnels;
mod wires;

/// How long `doctor` reports a connection limit after it was reached.
const LIMIT_AGE_MAX: Duration = Duration::from_secs(600);

pub(super) async fn run(ctx: &ServiceCtx, disk: &DiskProbe) -> Result<Vec<Check>, Stopped> {
    let mut checks = quick(ctx, disk).await?;
    checks.extend(published::check(ctx).await?);
    Ok(checks)
}

/// The checks that are cheap enough for each `status`.
pub(super) async fn quick(ctx: &ServiceCtx, disk: &DiskProbe) -> Result<Vec<Check>, Stopped> {
    // `status` reports the first failure. Membership and limits explain many others.
    let mut checks = Vec::from_iter(ctx.handle.gatekeeper().map(super::network::check));
    checks.extend(ctx.process.limiter.iter().flat_map(Limiter::checks));
    let gatekeeper = ctx.handle.gatekeeper().cloned();
    checks.extend(
        ctx.handle
            .ask(move |core| network_checks(core, gatekeeper.as_ref()))
            .await?,
    );
    explain_joining(ctx, &mut checks);
    if let Some(node) = &ctx.stores
        && let Some(check) = Box::pin(stores::check(node)).await
    {
        // A lost host also shows as a gap in the tree, which says less.
        let before = checks.iter().position(|check| check.name == "tree");
        checks.insert(before.unwrap_or(checks.len()), check);
    }
    checks.extend(ctx.process.shares.as_ref().and_then(|it| it.check()));
    checks.extend(permits::check(ctx).await?);
    let gatekeeper = ctx.handle.gatekeeper().cloned();
    let lost = move |core: &mut Core| names::check(core.site(), gatekeeper.as_ref());
    checks.extend(ctx.handle.ask(lost).await?);
    let gateways = ctx.tunnels.gateways();
    checks.extend(gateways.borrow().iter().map(|it| it.check.clone()));
    let blocked = ctx
        .handle
        .ask(|core| core.paths().behind_full_relay())
        .await?;
    checks.extend(tunnels::check(&ctx.tunnels.paths(), blocked));
    checks.extend(Box::pin(reach::checks(ctx)).await);
    checks.push(ctx.slow_clients.check(ctx.handle.clock().now()));
    checks.extend(clock::check(ctx).await?);
    checks.extend(files::all(ctx, disk).await);
    checks.extend(
        ctx.process
            .warnings
            .iter()
            .map(|caution| bad(caution.name, caution.cause.clone(), caution.fix.clone())),
    );
    // Last, because they fail until a restart and would hide later problems.
    checks.push(panics_check());
    checks.extend(sys::missing_features().map(|(cause, fix)| Check {
        // Nothing on another system can be repaired, so it gets a note and can be healthy.
        ok: !sys::IS_LINUX,
        ..bad("platform", cause, fix)
    }));
    Ok(checks)
}

/// Adds to the membership check why the inviter is out of reach, since `status` shows one check.
fn explain_joining(ctx: &ServiceCtx, checks: &mut [Check]) {
    let membership = ctx.handle.gatekeeper().map(|it| it.read().membership());
    if membership == Some(opus_member::Membership::Joining)
        && let [first, others @ ..] = checks
        && let Some(peers) = others.iter().find(|it| it.name == "peers")
        && let (Some(cause), Some(why)) = (&mut first.cause, &peers.cause)
    {
        *cause = format!("{cause}: {why}");
        first.fix.clone_from(&peers.fix);
    }
}

fn panics_check() -> Check {
    let Some(panics) = PanicWatch::start().panics() else {
        return good("panics");
    };
    let fix = "restart the node, and report this defect of Opus with the log";
    bad("panics", panics.to_string(), fix.to_owned())
}

fn network_checks(core: &mut Core, gatekeeper: Option<&Gatekeeper>) -> Vec<Check> {
    let listening = core.listening();
    let ports = if listening.is_empty() {
        bad(
            "ports",
            "the node listens on no address".to_owned(),
            "give opus-node run a free --listen address".to_owned(),
        )
    } else {
        good("ports")
    };
    let peers = match core.health_problem() {
        Some(HealthProblem::Alone | HealthProblem::NoServer) if core.has_bootstrap() => {
            let (cause, fix) = core.explain_isolation();
            bad("peers", cause, fix)
        }
        Some(HealthProblem::Alone) => absent_members(core, gatekeeper),
        _ => good("peers"),
    };
    let tree = match core.health_problem() {
        Some(HealthProblem::Outside) => bad(
            "tree",
            "this node has not been a member of a cluster for 30 s".to_owned(),
            "wait a minute; if the problem persists, restart the node".to_owned(),
        ),
        Some(HealthProblem::Missing(missing, all)) => bad(
            "tree",
            format!("{missing} of {all} nodes are missing: the network may be split"),
            "wait for the partitions to merge; if the problem persists, restart this node"
                .to_owned(),
        ),
        Some(HealthProblem::Alone | HealthProblem::NoServer) | None => good("tree"),
    };
    let reach = if core.reach() == Reachability::No {
        bad(
            "reach",
            "other nodes cannot connect to this one, directly or through a relay".to_owned(),
            "forward port 4801 (TCP and UDP) in the router, or add a bootstrap address of a public \
             node that relays"
                .to_owned(),
        )
    } else {
        good("reach")
    };
    let limits = limits_check(core);
    let relay = core
        .relay_problem()
        .map(|problem| bad("relay", problem.cause, problem.fix));
    let twin = core
        .duplicate_identity()
        .map(|(cause, fix)| bad("unique", cause.to_owned(), fix.to_owned()));
    let mut checks = vec![
        twin.unwrap_or_else(|| good("unique")),
        ports,
        peers,
        // A missing relay also splits the tree.
        relay.unwrap_or_else(|| good("relay")),
        tree,
        reach,
        overlays::check(core),
        limits,
    ];
    // First, because it explains missing peers.
    checks.splice(..0, wires::check(core, gatekeeper));
    checks.extend(capacity::check(core));
    checks.extend([delivery::delivery(core), delivery::uplink(core)]);
    checks.extend(replicas::check(core));
    checks.extend(super::content::check(core));
    checks.extend(super::refresh::check(core));
    checks
}

/// The check `peers` of a node that is alone, and dials no other.
fn absent_members(core: &Core, gatekeeper: Option<&Gatekeeper>) -> Check {
    let (Some(gatekeeper), 0) = (gatekeeper, core.peer_count()) else {
        return good("peers");
    };
    let admission = gatekeeper.read();
    let others = admission.machines().into_iter().filter(|machine| {
        machine.node != core.me() && machine.state == MachineState::Member && !machine.is_forgotten
    });

    let cause = match others.count() as u64 {
        0 if admission.is_in_doubt(opus_config::wall_clock::since_1970().as_secs()) => {
            "no member has reached this server since it was set up again".to_owned()
        }
        0 => return good("peers"),
        others => format!(
            "this server is alone: none of its {} is connected",
            count(others, "member")
        ),
    };
    let fix = "if they run, check that port 4801 is open and that this machine has the address in \
               their codes; after a move, run `opus-node join CODE` at each with a new code";
    bad("peers", cause, fix.to_owned())
}

fn limits_check(core: &Core) -> Check {
    let reached = core.limit_reached(LIMIT_AGE_MAX);
    let reached = reached.and_then(|denied| Some((denied.limit()?, denied)));
    let dropped = core.data().events_dropped();
    if let Some(((ip, key), denied)) = reached {
        bad(
            "limits",
            format!("{denied}: others behind {ip} could not connect"),
            format!("raise {key} in the configuration, or deny that address"),
        )
    } else if dropped > 0 {
        bad(
            "limits",
            format!("{dropped} events of the data plane were dropped: the node is too busy"),
            "give the node more CPU time".to_owned(),
        )
    } else {
        good("limits")
    }
}
