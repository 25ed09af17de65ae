//! `app.refresh`, and the check of `doctor` for updates that another machine has overruled.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use opus_core::{OverlayId, Time};
use opus_ipc::message::{Check, Code, Fault, refresh::Refreshed};
use opus_runtime::{Core, Stopped};
use opus_site::{DirectoryCommand, RefreshProgress};
use tokio::time::{Instant, sleep};

use super::{checks::bad, content, ctx::ServiceCtx};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The time for all replies, if some have arrived.
const STRAGGLER_TIME: Duration = Duration::from_secs(1);
/// Time in which a node without a bootstrap address finds its local network, or its earlier peers.
const DISCOVERY_TIME: Time = Time::from_secs(1);
const RETURN_TIME: Time = Time::from_secs(5);
const RETRY_MS: u64 = 200;

static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// Errors: the node belongs to a network, but no peer replies.
pub(super) async fn refresh(ctx: &ServiceCtx, app: &str) -> Result<Refreshed, Fault> {
    let progress = ask_peers(ctx, content::overlay(app)?).await?;

    let (has_bootstrap, had_peers) = ctx
        .handle
        .ask(|core| (core.has_bootstrap(), core.had_peers_before()))
        .await?;
    let patience = if had_peers {
        RETURN_TIME
    } else {
        DISCOVERY_TIME
    };
    let expects_peers = has_bootstrap || ctx.handle.clock().now() < patience;
    if progress.answered > 0 || progress.asked == 0 && !expects_peers {
        let mut refreshed = Refreshed::default();
        refreshed.isolated = progress.asked == 0 && had_peers;
        return Ok(refreshed);
    }

    let msg = format!("no other node answers, so the current version of {app} is unknown");
    Err(Fault::new(Code::Unavailable, msg)
        .retry_ms(RETRY_MS)
        .help("opus-node status"))
}

async fn ask_peers(ctx: &ServiceCtx, overlay: OverlayId) -> Result<RefreshProgress, Stopped> {
    let id = NEXT_ID.fetch_add(1, Relaxed);
    ctx.handle
        .ask(move |core| core.directory_command(DirectoryCommand::Refresh { id, overlay }))
        .await?;

    let started = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let progress = ctx
            .handle
            .ask(move |core| core.site().refresh_progress(id))
            .await?;
        let patience = if progress.answered > 0 {
            STRAGGLER_TIME
        } else {
            RefreshProgress::TIMEOUT
        };
        if progress.answered == progress.asked || started.elapsed() >= patience {
            return Ok(progress);
        }
    }
}

pub(super) fn check(core: &Core) -> Option<Check> {
    let winner = core.site().overruling_specs().next()?;
    let cause = format!(
        "version {} of {} was also deployed at another node, and that one is in force",
        winner.spec.version, winner.app
    );
    let fix = "repeat this node's update, with the next version".to_owned();
    Some(bad("updates", cause, fix))
}
