//! `node.status` and `node.traffic`. The `status` command, the page and the metrics all render the
//! same value.

use opus_apps::AppRef;
use opus_ipc::message::{
    Code, Fault, NodeTraffic, Role, Status, Traffic, TrafficLine, UplinkStatus, Verdict,
    relay::RelayStatus,
};
use opus_runtime::{Core, limits::Limiter};

use super::{
    ctx::ServiceCtx,
    dicast,
    doctor::{self, DiskProbe},
};

pub(super) async fn status(
    ctx: &ServiceCtx,
    disk: &DiskProbe,
    role: Role,
) -> Result<Status, Fault> {
    let checks = doctor::quick(ctx, disk).await?;
    let failed = checks.iter().find(|check| !check.ok).cloned();
    let (process, limiter) = (ctx.process.clone(), ctx.process.limiter.as_ref());
    let (limits, resources) = limiter.map(|it| (it.limits(), it.resources())).unzip();
    let month = limiter.map_or(0, Limiter::month_bytes);
    let carry = process
        .settings
        .as_ref()
        .map(|it| it.current().carry.policy);
    let meter = ctx.handle.traffic().meter().clone();
    // A component is untrusted, so it does not see other applications.
    let sees_all = role != Role::Component;
    let membership = super::network::membership(&ctx.handle);
    let verdict = match failed {
        _ if membership == "expelled" => Verdict::Down,
        Some(_) => Verdict::Degraded,
        None => Verdict::Ok,
    };
    let read = move |core: &mut Core| {
        let (now, totals) = (core.now(), meter.totals());
        let activity = core.activity();
        let (apps, (up, down)) = (activity.apps(), activity.rates(now, totals));
        let traffic = Traffic {
            sent: totals.sent,
            received: totals.received,
            carried: apps.iter().map(|app| app.carried).sum(),
            up,
            down,
            month,
        };
        Status {
            peer_id: core.peer_id().to_string(),
            listen: core.addresses().iter().map(ToString::to_string).collect(),
            peers: core.peer_count() as u64,
            verdict,
            membership: Some(membership.to_owned()),
            cause: failed.as_ref().and_then(|check| check.cause.clone()),
            fix: failed.and_then(|check| check.fix),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            network: process.network,
            profile: process.profile,
            socket: process.socket.display().to_string(),
            pid: std::process::id(),
            uptime_ms: core.uptime_ms(),
            reach: core.reach().to_string(),
            draining: core.is_draining(),
            nodes: dicast::nodes(core),
            peers_relayed: Some(core.relayed_peer_count() as u64),
            carry: Some(carry.unwrap_or_default().name().to_owned()),
            page: process.page.get().cloned(),
            traffic: Some(traffic),
            limits,
            uplink: Some(uplink(core)),
            limited_by: core.slowed_by().map(str::to_owned),
            resources,
            apps: sees_all.then_some(apps),
            checks: sees_all.then_some(checks),
        }
    };
    Ok(ctx.handle.ask(read).await?)
}

pub(super) async fn relay(ctx: &ServiceCtx) -> Result<RelayStatus, Fault> {
    Ok(ctx
        .handle
        .ask(Core::relay_status)
        .await?
        .unwrap_or_default())
}

fn uplink(core: &Core) -> UplinkStatus {
    let line = core.line();
    let (state, age_s) = match (line.bytes_per_s, line.is_measured) {
        (0, _) => ("unknown", 0),
        (_, false) => ("at_least", line.age(core.now()).as_secs()),
        (_, true) => ("measured", line.age(core.now()).as_secs()),
    };
    UplinkStatus {
        bits_per_s: 8 * line.bytes_per_s,
        state: state.to_owned(),
        age_s,
    }
}

pub(super) async fn traffic(
    ctx: &ServiceCtx,
    params: NodeTraffic,
) -> Result<Vec<TrafficLine>, Fault> {
    let Some(limiter) = &ctx.process.limiter else {
        let msg = "this node runs inside another program, and records no traffic";
        return Err(Fault::new(Code::Unsupported, msg));
    };
    let mut lines = limiter.months().await;
    let current = lines.last().map(|line| line.month.clone());
    if let Some(app) = &params.app {
        lines.retain(|line| AppRef::refers_to(app, &line.app));
    }
    let add_receivers = move |core: &mut Core| {
        let activity = core.activity();
        for line in &mut lines {
            if Some(&line.month) == current.as_ref() {
                line.to = activity.receivers(&line.app);
            }
        }
        lines
    };
    Ok(ctx.handle.ask(add_receivers).await?)
}
