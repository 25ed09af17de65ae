//! Moves the holder of a site into the overlay's tree, for the sake of a component. A node never
//! has both a [held site](crate::routes) and a membership.

use opus_core::{OverlayId, Time};

use super::{Site, claims};
use crate::{
    membership::{Membership, Stage},
    routes::holders,
    wire::Message,
};

/// Answers whether this node is the root of a tree.
pub(super) fn on_inquiry(site: &mut Site, now: Time, overlay: OverlayId, inquiry: claims::Inquiry) {
    on_tree_needed(site, now, overlay);
    match site.memberships.rooted_mut(overlay) {
        Some(membership) => claims::answer(membership, &mut site.ctx, now, inquiry),
        None => site.ctx.send(
            inquiry.from,
            Message::Answer {
                overlay,
                held: false,
                former: None,
            },
        ),
    }
}

/// Handles a message that only a tree can answer. A quarter of the overlays stays free for
/// local programs.
pub(super) fn on_tree_needed(site: &mut Site, now: Time, overlay: OverlayId) {
    let has_room = site.memberships.len() < site.ctx.config.overlays_max * 3 / 4;
    if has_room && site.services.held.is_rooted_at(overlay, site.ctx.me.id) {
        move_into_tree(site, now, overlay);
    }
}

/// Does nothing unless the site is held here, and a membership is free.
pub(super) fn move_into_tree(site: &mut Site, now: Time, overlay: OverlayId) {
    if !site.services.held.contains(overlay) {
        return;
    }
    let holders = holders_of(site, overlay);
    let Some(first) = holders
        .first()
        .and_then(|&att| site.ctx.attachments.get(att))
    else {
        return holders::release_site(&mut site.router(), overlay, true);
    };

    let create = || Membership::new(overlay, first.app.clone(), site.ctx.config.members_max);
    let Some(membership) = site.memberships.get_or_insert_with(overlay, create) else {
        return;
    };
    for att in holders {
        membership
            .programs
            .add_sender(&mut site.ctx, att, Stage::Confirmed);
    }

    holders::release_site(&mut site.router(), overlay, false);
    if site.other_root(overlay).is_some() {
        site.rejoin(now, overlay);
    } else {
        site.become_root(now, overlay);
    }
    site.schedule_sweep(now);
}

pub(super) fn holders_of(site: &Site, overlay: OverlayId) -> Vec<u32> {
    let attachments = site.ctx.attachments.iter();
    attachments
        .filter(|(_, attachment)| attachment.overlay == overlay)
        .map(|(att, _)| att)
        .collect()
}
