//! The methods of the feature `content`, and the check of `doctor` for deployed content.

use std::time::Duration;

use opus_apps::overlay_of;
use opus_core::OverlayId;
use opus_fetch::{Digest, Holder, HolderDuty, Holding, manifest::PIECE_BYTES};
use opus_ipc::message::{
    Check, Code, ContentLine, ContentPut, ContentReport, ContentServing, ContentShow, ContentView,
    ContentWant, Empty, Fault,
};
use opus_runtime::{Core, Stopped, components::printable, hosting::StoreJob};
use tokio::{sync::oneshot, time::sleep};

use super::{
    checks::bad,
    ctx::ServiceCtx,
    faults::{parse_app, refused},
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Polls until the root counts as silent: 3 s.
const ROSTER_POLLS: u32 = 60;
/// Time for a replica's latest lines to be reported and requested.
const LOGS_DELAY: Duration = Duration::from_millis(1_200);
const VOLUNTEER_FIX: &str =
    "run opus-node limit --hosting all at another node, or deploy with fewer --copies";

pub(super) async fn put(ctx: &ServiceCtx, params: ContentPut) -> Result<Empty, Fault> {
    if params.pieces.iter().any(|it| it.len() > PIECE_BYTES) {
        return Err(Fault::new(
            Code::BadRequest,
            "a piece has more than 256 KiB",
        ));
    }
    let (reply, stored) = oneshot::channel();
    submit(
        ctx,
        StoreJob::Put(overlay(&params.app)?, params.pieces, reply),
    )
    .await?;
    stored.await.map_err(|_| Stopped)?.map_err(|error| {
        Fault::new(
            Code::Quota,
            format!("this node cannot store the content: {error}"),
        )
        .help("make room on the disk, or run opus-node limit --disk SIZE")
    })?;
    Ok(Empty {})
}

pub(super) async fn want(ctx: &ServiceCtx, params: ContentWant) -> Result<Empty, Fault> {
    let digest = params.piece.parse::<Digest>();
    let digest = digest.map_err(|error| Fault::new(Code::BadRequest, format!("piece: {error}")))?;
    if ctx
        .handle
        .hosting()
        .obtain(overlay(&params.app)?, digest)
        .await
    {
        return Ok(Empty {});
    }
    Err(Fault::new(Code::NotFound, "no holder has sent the piece"))
}

pub(super) fn report(ctx: &ServiceCtx, params: ContentReport) -> Result<ContentServing, Fault> {
    // A replica that drains keeps its release.
    let present = params.manifest.clone();
    let serving =
        ctx.handle
            .hosting()
            .on_report(ctx.handle.clock().now(), overlay(&params.app)?, params);
    Ok(ContentServing {
        manifest: serving.map_or(present, |it| it.to_string()),
    })
}

pub(super) async fn show(ctx: &ServiceCtx, params: ContentShow) -> Result<ContentView, Fault> {
    let Some(name) = params.app else {
        let lines = ctx.handle.ask(local_lines).await?;
        return Ok(ContentView {
            lines,
            settled: true,
        });
    };
    let named = parse_app(&name)?;
    let app = ctx
        .handle
        .ask(move |core| core.site().overlay_of(&named))
        .await?
        .map_err(refused)?;
    let asked = ctx.handle.clock().now();
    for _ in 0..ROSTER_POLLS {
        submit(ctx, StoreJob::Watch(app)).await?;
        sleep(POLL_INTERVAL).await;
        let view = ctx.handle.ask(move |core| {
            let (_, roster) = core
                .content()
                .machine()
                .holding(app)?
                .roster()
                .filter(|it| it.0 > asked)?
                .clone();
            let lines = roster
                .holders
                .iter()
                .filter_map(|it| line_of(core, app, it));
            Some(ContentView {
                lines: lines.collect(),
                settled: roster.is_settled,
            })
        });
        if let Some(view) = view.await? {
            return Ok(view);
        }
    }
    Ok(ContentView::default())
}

/// Waits for the replicas' latest lines. Returns `false` unless `app` was deployed at this node.
pub(super) async fn collect_logs(ctx: &ServiceCtx, app: OverlayId) -> Result<bool, Fault> {
    let duty = ctx
        .handle
        .ask(move |core| core.content().machine().holding(app).map(Holding::duty));
    let is_origin = duty.await? == Some(HolderDuty::Origin);
    if is_origin {
        submit(ctx, StoreJob::Watch(app)).await?;
        sleep(LOGS_DELAY).await;
    }
    Ok(is_origin)
}

/// Fails if a problem or a loss leaves an application that was deployed here with too few copies.
pub(super) fn check(core: &mut Core) -> Option<Check> {
    let own: Vec<_> = core.content().machine().own_reports().collect();
    own.into_iter()
        .filter(|it| it.1.duty == HolderDuty::Origin)
        .find_map(|(app, own)| {
            let copies = core.site().spec(app)?.wanted_copies();
            let roster = core.content().machine().holding(app)?.roster().cloned();
            let mut holders = roster.unwrap_or_default().1.holders;
            holders.retain(|it| it.duty != HolderDuty::Origin);
            let ready = holders
                .iter()
                .filter(|it| it.is_ready(own.manifest))
                .count();
            holders.extend((ready == 0).then_some(own));
            let has_lost = core.content().machine().holding(app)?.has_lost_copies();
            let mut lines = holders.iter().filter_map(|it| line_of(core, app, it));
            let app = core.name_of(app);
            let (why, fix) = match lines.find_map(|it| Some((it.node, it.problem?))) {
                Some((node, problem)) => (
                    format!("{node}: {problem}"),
                    format!("opus-node app show {app}"),
                ),
                None if has_lost && copies > 0 => (
                    "a holder has left, and no other node is willing".into(),
                    VOLUNTEER_FIX.into(),
                ),
                None => return None,
            };
            let cause = format!("{app} has {ready} of {copies} copies; {why}");
            (ready < copies.max(1)).then(|| bad("hosting", cause, fix))
        })
}

fn local_lines(core: &mut Core) -> Vec<ContentLine> {
    let mut own: Vec<_> = core.content().machine().own_reports().collect();
    own.retain(|(_, it)| it.duty < HolderDuty::Spare || it.state.problem.is_some());
    own.iter()
        .filter_map(|(app, holder)| line_of(core, *app, holder))
        .collect()
}

fn line_of(core: &Core, app: OverlayId, holder: &Holder) -> Option<ContentLine> {
    let release = core.site().spec(app)?.content.as_ref()?.current;
    let manifest = Digest(release.manifest);
    let role = match holder.duty {
        HolderDuty::Origin => "owner",
        HolderDuty::Copy | HolderDuty::Lease => "holder",
        HolderDuty::Spare => "spare",
        HolderDuty::Watcher => return None,
    };
    // Equal files share their pieces, and the manifest adds some.
    let bytes = if holder.state.is_whole {
        release.bytes
    } else {
        holder.bytes.min(release.bytes)
    };
    Some(ContentLine {
        app: core.name_of(app),
        node: opus_swarm::peer_id(&holder.contact.id).to_string(),
        role: role.to_owned(),
        ready: holder.is_ready(manifest),
        bytes: if holder.manifest == manifest {
            bytes
        } else {
            0
        },
        problem: holder.problem(manifest).map(printable),
        running: holder.state.is_running,
        requests_per_min: holder.state.rate,
        latency_us: holder.state.latency_us,
        requests: holder.state.requests,
        errors: holder.state.errors,
    })
}

pub(super) fn overlay(app: &str) -> Result<OverlayId, Fault> {
    let app = parse_app(app)?;
    let overlay = app.owner.map(|owner| overlay_of(&app.name, &owner));
    overlay.ok_or_else(|| Fault::new(Code::BadRequest, "app must be a whole name.owner"))
}

async fn submit(ctx: &ServiceCtx, job: StoreJob) -> Result<(), Fault> {
    let jobs = ctx.handle.hosting().jobs();
    let jobs =
        jobs.ok_or_else(|| Fault::new(Code::Unsupported, "this node has no data directory"))?;
    Ok(jobs.send(job).await.map_err(|_| Stopped)?)
}
