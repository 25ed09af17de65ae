//! The methods `app.deploy`, `update`, `retire`, `program`, `permit`, `list` and `show`.

use std::io;

use bytes::Bytes;
use opus_apps::{AppKind, Permit, SPEC_BYTES_MAX, SignedApp, Spec};
use opus_core::{OverlayId, codec};
use opus_fetch::{Digest, module::ITEM_BYTES_MAX};
use opus_ipc::{
    message::{
        AppLine, AppList, AppPermit, AppView, Code, Deployed, Edge, Empty, Fault, FlowLine,
        Kind as IpcKind, ProgramKept, Role,
    },
    serve::Conn,
};
use opus_overlay::Status;
use opus_relay::{FlowId, FlowStats, Forward};
use opus_runtime::{
    Core, Stopped,
    programs::{self, Programs},
};

use super::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
    market, plan,
};

/// Maximum number of lines in one `app.list` reply.
const LINES_MAX: usize = 256;

pub(super) async fn deploy(
    ctx: &ServiceCtx,
    signed: Vec<u8>,
    dry_run: bool,
) -> Result<Deployed, Fault> {
    let spec = signed.clone();
    let answer = ctx
        .handle
        .ask(move |core| core.deploy(signed, dry_run))
        .await?;
    let (app, version) = answer.await.map_err(|_| Stopped)?.map_err(refused)?;
    if !dry_run
        && let Some(specs) = &ctx.process.specs
        && let Ok(signed) = SignedApp::decode(&spec)
    {
        specs.deployed_here(*signed.owner(), &ctx.handle).await;
    }
    if !dry_run && let Some(gatekeeper) = ctx.handle.gatekeeper() {
        let app = app.clone();
        ctx.handle.ask(move |core| core.claim_name(&app)).await?;
        // `status` reports a failed write.
        drop(gatekeeper.flush().await);
    }

    Ok(Deployed {
        app: app.to_string(),
        version,
        quote: market::quote(ctx, &spec).await?,
    })
}

pub(super) async fn retire(
    ctx: &ServiceCtx,
    signed: Vec<u8>,
    dry_run: bool,
) -> Result<Deployed, Fault> {
    let spec = SignedApp::decode(&signed).ok();
    let spec = spec.and_then(|signed| Spec::from_cbor(signed.spec_bytes()).ok());
    if spec.is_some_and(|spec| !spec.retired) {
        let msg = "this signed spec does not retire its application";
        return Err(Fault::new(Code::BadRequest, msg).help("opus-node app retire --help"));
    }
    deploy(ctx, signed, dry_run).await
}

/// Stores a program that specs refer to, so that other nodes can fetch it.
pub(super) async fn program(ctx: &ServiceCtx, program: Vec<u8>) -> Result<ProgramKept, Fault> {
    if !programs::begins_as_wasm(&program) || program.len() > ITEM_BYTES_MAX {
        let msg = format!("no WebAssembly program of at most {ITEM_BYTES_MAX} bytes");
        return Err(Fault::new(Code::BadRequest, msg));
    }
    let program = Bytes::from(program);
    let digest = Digest::of(&program).0.to_vec();
    if let Some(dir) = &ctx.process.state {
        let (programs, program) = (Programs::below(dir), program.clone());
        let stored = tokio::task::spawn_blocking(move || programs.keep(&program)).await;
        stored
            .unwrap_or_else(|error| Err(io::Error::other(error)))
            .map_err(|error| {
                let msg = format!("cannot store the program: {error}");
                Fault::new(Code::Unavailable, msg)
                    .help("free some disk space, or: opus-node limit --disk SIZE")
            })?;
    }
    ctx.handle
        .ask(move |core| core.store_program(program))
        .await?;
    Ok(ProgramKept { digest })
}

/// Stores a permit for the caller. An admin's serves all users of the machine, unless it would let
/// them into a narrow audience.
pub(super) async fn permit(
    ctx: &ServiceCtx,
    conn: &Conn,
    params: AppPermit,
) -> Result<Empty, Fault> {
    let app = parse_app(&params.app)?;
    let permit = Permit::decode(&Permit::input_bytes(&params.permit));
    let permit = permit.map_err(|error| Fault::new(Code::BadRequest, error.to_string()))?;

    let verify = move |core: &mut Core| {
        let row = core.site().app(&app).map_err(refused)?;
        if !core.is_valid_permit(&row.app.app, &permit) {
            let msg = format!("the permit is not valid for {app} at this node");
            return Err(Fault::new(Code::Denied, msg));
        }
        Ok((permit, row.app.spec.users().is_narrow()))
    };
    let (permit, is_narrow) = ctx.handle.ask(verify).await??;

    let is_for_all = conn.peer.role == Role::Admin && !is_narrow;
    let uid = if is_for_all { None } else { conn.peer.uid };
    (ctx.process.permits).set_admin(uid, conn.peer.role == Role::Admin);
    ctx.process.permits.keep(uid, permit).await;
    Ok(Empty {})
}

pub(super) async fn list(ctx: &ServiceCtx, params: AppList) -> Result<Vec<AppLine>, Fault> {
    let max = params
        .max
        .and_then(|max| usize::try_from(max).ok())
        .unwrap_or(LINES_MAX);
    let read = |core: &mut Core| {
        let line = |row: opus_site::AppRow<'_>| AppLine {
            app: row.app.app.to_string(),
            kind: kind(row.app.spec.kind),
            version: row.app.spec.version,
            slots: f64::from(core.slots_of(row.app.overlay)),
            state: row.state.to_string(),
        };
        let is_visible = |row: &opus_site::AppRow<'_>| core.site().check_visible(row.app).is_ok();
        let rows = core.site().apps().filter(is_visible);
        rows.map(line).collect::<Vec<_>>()
    };
    let mut lines = ctx.handle.ask(read).await?;
    lines.sort_by(|a, b| a.app.cmp(&b.app));
    let after = params.after.unwrap_or_default();
    lines.retain(|line| line.app > after);
    lines.truncate(max.min(LINES_MAX));
    Ok(lines)
}

pub(super) async fn show(ctx: &ServiceCtx, app: &str) -> Result<AppView, Fault> {
    let app = parse_app(app)?;
    ctx.handle.ask(move |core| view(core, &app)).await?
}

fn view(core: &mut Core, app: &opus_apps::AppRef) -> Result<AppView, Fault> {
    core.use_name(app);
    let row = core.site().app(app).map_err(refused)?;
    core.site().check_visible(row.app).map_err(refused)?;

    let overlay = row.app.overlay;
    let mut bytes = row.app.signed.spec_bytes().to_vec();
    // The owner has not signed a retirement by the network's key.
    if core.site().roster().retired.contains(&overlay) {
        bytes = codec::encode(&row.app.spec);
    }
    let spec = codec::decode(&bytes, opus_ipc::wire::limits(SPEC_BYTES_MAX)).map_err(|error| {
        Fault::new(Code::Internal, format!("the spec does not decode: {error}"))
    })?;
    let status = core.overlay().status(overlay);
    let members = row.members.unwrap_or_else(|| usize::from(status.is_some()));
    let knob = status
        .as_ref()
        .map_or(row.app.spec.knob_milli(), |status| status.alpha_milli);
    Ok(AppView {
        app: row.app.app.to_string(),
        spec,
        members: members as u64,
        edges: status.as_ref().map_or_default(|status| edges(core, status)),
        rdp: status.as_ref().and_then(rdp).unwrap_or(1.0),
        cost: status
            .as_ref()
            .map_or(0.0, |status| status.sums.cost_us as f64 / 1e3),
        knob: f64::from(knob) / 1e3,
        flows: flows(core, overlay),
        plan: core
            .site()
            .plan(overlay)
            .map(|plan| plan::view(core.me(), row.app.spec.sla.reliability, &plan)),
    })
}

/// The counters of the overlay's flows at this node.
fn flows(core: &Core, overlay: OverlayId) -> Vec<FlowLine> {
    let line = |(id, stats): (FlowId, FlowStats)| FlowLine {
        src: opus_swarm::peer_id(&id.source).to_string(),
        flow: id.flow,
        offered: stats.offered,
        on_time: stats.on_time,
        late: stats.late,
        lost: stats.lost,
        refused: stats.refused,
        duplicates: stats.duplicates,
        repaired: stats.repaired,
        copies: stats.copies,
        p99_ms: stats
            .latency
            .quantile(0.99)
            .map(|p99| p99.as_secs_f64() * 1e3),
        availability: core.availability(id, &stats),
    };
    let all = core.data().inspect(Forward::flows);
    let ours = all.into_iter().filter(|(id, _)| id.overlay == overlay);
    ours.map(line).collect()
}

/// The edges at this node: to its parent, and to its children.
fn edges(core: &Core, status: &Status) -> Vec<Edge> {
    let name = |id| opus_swarm::peer_id(id).to_string();
    let me = core.me();
    let edge = |a, b, rtt_us: u32| Edge {
        a: name(a),
        b: name(b),
        delay_ms: f64::from(rtt_us) / 1e3,
        cost: f64::from(rtt_us) / 1e3,
    };
    let up = status
        .parent
        .iter()
        .map(|parent| edge(parent, &me, status.parent_edge.rtt_us));
    let down = status
        .children
        .iter()
        .map(|(child, rtt_us)| edge(&me, child, *rtt_us));
    up.chain(down).collect()
}

/// The relative delay penalty: the tree's maximum at the root, otherwise this node's own.
fn rdp(status: &Status) -> Option<f64> {
    if status.direct_us == Some(0) {
        return (status.sums.attached > 0).then(|| f64::from(status.sums.rdp_max_milli) / 1e3);
    }
    status
        .direct_us
        .map(|direct| f64::from(status.delay_us) / f64::from(direct))
}

fn kind(kind: AppKind) -> IpcKind {
    match kind {
        AppKind::Multicast => IpcKind::Multicast,
        AppKind::MultiSender => IpcKind::MultiSender,
        AppKind::Unicast => IpcKind::Unicast,
        AppKind::Service => IpcKind::Service,
    }
}
