//! Claims the short names of the applications that are deployed at this node.

use std::collections::BTreeSet;

use opus_apps::AppRef;
use opus_config::wall_clock::since_1970;
use opus_member::Membership;

use super::{charter, ctx::RuntimeCtx};

/// Claims the name of `app`, if that is free in a closed network.
pub(super) fn claim_if_free(ctx: &mut RuntimeCtx, app: &AppRef) {
    charter::sync_roster(ctx);
    let is_live = ctx.site().app(app).is_ok_and(|row| !row.app.spec.retired);
    if let Some(owner) = app.owner
        && is_live
        && ctx.site().check_claim(&app.name, &owner).is_ok()
    {
        claim(ctx, &app.name, owner);
    }
}

/// Once in a network: claims the names of the applications of `owners`, also against unclaimed
/// namesakes. Returns `false` while this node is no member.
pub(super) fn claim_deployed(ctx: &mut RuntimeCtx, owners: &BTreeSet<[u8; 32]>) -> bool {
    let Some(gatekeeper) = ctx.gatekeeper.clone() else {
        return true;
    };
    if gatekeeper.read().membership() != Membership::Member {
        return false;
    }
    if !gatekeeper.change(opus_member::Admission::take_first_claims) {
        return true;
    }

    charter::sync_roster(ctx);
    let apps = ctx.site().apps().map(|row| row.app);
    let own = apps.filter(|app| !app.spec.retired && owners.contains(app.signed.owner()));
    let own = own.map(|app| (app.spec.name.clone(), *app.signed.owner()));
    for (name, owner) in own.collect::<Vec<_>>() {
        let roster = ctx.site().roster();
        if roster.check_claim(&name, &owner, ctx.me, false).is_ok() {
            claim(ctx, &name, owner);
        }
    }
    true
}

fn claim(ctx: &mut RuntimeCtx, name: &str, owner: [u8; 32]) {
    let names = &ctx.site().roster().names;
    let record = names.get(name).copied().unwrap_or_default();
    if let Some(gatekeeper) = &ctx.gatekeeper
        && record.owner.is_none()
    {
        let now_s = since_1970().as_secs();
        gatekeeper.change(|admission| admission.claim(now_s, name, owner, record));
        charter::sync(ctx);
    }
}
