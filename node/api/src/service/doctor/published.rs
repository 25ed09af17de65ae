//! The check of `doctor` for secret files in the live sites that were deployed at this node.

use std::path::Path;

use opus_apps::ContentKind;
use opus_config::state::CONTENT_DIR;
use opus_content::PieceDir;
use opus_core::OverlayId;
use opus_fetch::{Digest, HolderDuty};
use opus_ipc::message::Check;
use opus_runtime::{Core, Stopped};
use tokio::{sync::Semaphore, task::spawn_blocking};

use crate::service::{
    checks::{bad, good},
    ctx::ServiceCtx,
};

/// A search reads the start of every file, so further ones wait.
static SEARCHES: Semaphore = Semaphore::const_new(1);

struct LiveSite {
    name: String,
    overlay: OverlayId,
    manifest: Digest,
}

pub(super) async fn check(ctx: &ServiceCtx) -> Result<Option<Check>, Stopped> {
    let sites = ctx.handle.ask(own_sites).await?;
    let Some(state) = &ctx.process.state else {
        return Ok(None);
    };
    if sites.is_empty() {
        return Ok(None);
    }

    let content = state.path().join(CONTENT_DIR);
    let turn = SEARCHES.acquire().await;
    let search = spawn_blocking(move || {
        let check = search(&content, &sites);
        drop(turn);
        check
    });
    Ok(search.await.ok())
}

/// A volunteer cannot mend another owner's site, and must not be led to its secrets.
fn own_sites(core: &mut Core) -> Vec<LiveSite> {
    let own: Vec<_> = core.content().machine().own_reports().collect();
    own.into_iter()
        .filter(|(_, holder)| holder.duty == HolderDuty::Origin)
        .filter_map(|(overlay, _)| {
            let release = core.site().spec(overlay)?.content.as_ref()?.current;
            (release.kind == ContentKind::Site).then(|| LiveSite {
                name: core.name_of(overlay),
                overlay,
                manifest: Digest(release.manifest),
            })
        })
        .collect()
}

fn search(content: &Path, sites: &[LiveSite]) -> Check {
    let leaks = sites.iter().filter_map(|site| {
        let dir = PieceDir::of_app(content, site.overlay.0);
        let secrets = dir.secret_files(&dir.manifest(&site.manifest).ok()?);
        (!secrets.is_empty()).then(|| format!("{} publishes {secrets}", site.name))
    });
    let leaks: Vec<_> = leaks.collect();
    if leaks.is_empty() {
        return good("published");
    }

    let fix = "deploy the site without these files, and replace the secrets, which others may have";
    bad("published", leaks.join("; "), fix.to_owned())
}
