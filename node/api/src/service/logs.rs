//! `app.logs`: the output of an application's component on this node, and at the node of
//! its deployment that of all hosted replicas.

use opus_ipc::{
    message::{AppLogs, Code, Fault, LogItem, LogLine},
    serve::{Over, Sink},
};
use opus_runtime::components::Log;

use super::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
};

pub(super) async fn stream(ctx: &ServiceCtx, params: &AppLogs, sink: Sink<LogItem>) {
    let log = match log_of(ctx, &params.app).await {
        Ok(log) => log,
        Err(fault) => return sink.err(fault),
    };
    // An error means that the client is gone.
    if let Ok(()) = send_lines(ctx, &log, params.follow != Some(false), &sink).await {
        sink.finish();
    }
}

async fn log_of(ctx: &ServiceCtx, app: &str) -> Result<std::sync::Arc<Log>, Fault> {
    let named = parse_app(app)?;
    let overlay = ctx.handle.ask(move |core| {
        core.use_name(&named);
        core.site().overlay_of(&named)
    });
    let overlay = overlay.await?.map_err(refused)?;
    if let Some(components) = &ctx.process.components
        && super::content::collect_logs(ctx, overlay).await?
    {
        return Ok(components.log_or_new(overlay));
    }
    let log = ctx
        .process
        .components
        .as_ref()
        .and_then(|components| components.log(overlay));
    log.ok_or_else(|| {
        let msg = format!("no component of {app} has run at this node since it started");
        Fault::new(Code::NotFound, msg).help("opus-node events -f")
    })
}

async fn send_lines(
    ctx: &ServiceCtx,
    log: &Log,
    follow: bool,
    sink: &Sink<LogItem>,
) -> Result<(), Over> {
    let mut more = log.watch();
    let mut from = 0;
    loop {
        let page = log.read(from);
        // Lines dropped before the first read do not count as lost.
        if page.lost > 0 && from > 0 {
            sink.send(&LogItem::Lost(page.lost)).await?;
        }
        for (at, line, node) in page.lines {
            let age = ctx.handle.clock().now() - at;
            let line = LogLine {
                at: opus_swarm::peer_id(&node.unwrap_or(ctx.handle.me())).to_string(),
                age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
                line,
            };
            sink.send(&LogItem::Line(line)).await?;
        }
        from = page.next;
        if !follow {
            return Ok(());
        }
        tokio::select! {
            // This cannot fail, because `log` keeps the sender alive.
            _ = more.wait_for(|next| *next > from) => {}
            () = sink.over() => return Err(Over),
        }
    }
}
