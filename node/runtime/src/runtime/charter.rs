//! Passes the charter between the site, which spreads it, and the gatekeeper, which enforces it.
//! Also gives the site the guests, groups and names of the roster.

use std::sync::Arc;

use opus_core::NodeId;
use opus_member::RosterCommand;
use opus_site::{Command, DirectoryCommand};

use super::ctx::RuntimeCtx;

/// Gives the newer charter to the side that has the older one. Spreads and stores any change.
pub(super) fn sync(ctx: &mut RuntimeCtx) {
    let Some(gatekeeper) = ctx.gatekeeper.clone() else {
        return;
    };
    let name = gatekeeper.read().network().charter();
    let enforced = gatekeeper.read().version();
    match ctx.site().app(&name) {
        Ok(row) if row.app.spec.version == enforced => {}
        Ok(row) if row.app.spec.version > enforced => {
            gatekeeper.change(|it| it.learn(&row.app.signed.encode()));
        }
        Ok(_) | Err(_) => {
            let signed = gatekeeper.read().charter().map(<[u8]>::to_vec);
            if let Some(signed) = signed {
                ctx.site_command(Command::Directory(DirectoryCommand::RestoreSpec(signed)));
            }
        }
    }
    sync_roster(ctx);
    ctx.roster_command(RosterCommand::Spread);
    gatekeeper.flush_later();
}

/// Gives the site the roster's view, if that has changed.
pub(super) fn sync_roster(ctx: &mut RuntimeCtx) {
    let Some(gatekeeper) = ctx.gatekeeper.clone() else {
        return;
    };
    let revision = Some(gatekeeper.read().view_revision());
    if std::mem::replace(&mut ctx.roster_revision, revision) == revision {
        return;
    }

    let view = gatekeeper.read().view();
    if view != **ctx.site().roster() {
        ctx.site_command(Command::Directory(DirectoryCommand::Roster(view.into())));
        ctx.roster_view
            .send_replace(Arc::clone(ctx.site().roster()));
    }
}

/// Tells the site of a guest before its first message, even if only its certificate shows the mark.
pub(super) fn on_connected(ctx: &mut RuntimeCtx, peer: NodeId) {
    let gatekeeper = ctx.gatekeeper.as_ref();
    let is_guest = gatekeeper.is_some_and(|gatekeeper| gatekeeper.read().is_guest(peer));
    if is_guest && !ctx.site().roster().guests.contains(&peer) {
        ctx.roster_revision = None;
        sync_roster(ctx);
    }
}
