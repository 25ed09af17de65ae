//! Consequences of changed permits for attachments, roots, senders and replicas.

use opus_apps::AppKind;
use opus_core::{OverlayId, Time};

use super::Site;
use crate::{
    access::{Effect, RootReview},
    apps::sync,
    command::{Ending, Event},
    membership::{Membership, census, sealing},
    routes::holders,
    routes::{Offer, Offers, Serving},
};

/// Carries out the effects that the last input had on the permits.
pub(super) fn apply_effects(site: &mut Site, now: Time) {
    while let Some(effect) = site.ctx.access.poll() {
        match effect {
            Effect::Contact(contact) => site.ctx.emit(Event::Contact(contact)),
            Effect::Command(command) => site.ctx.emit(Event::Access(command)),
            Effect::Root { from, announcement } => site.on_announcement(now, from, &announcement),
            Effect::Changed(overlay) => review(site, now, overlay),
            Effect::Keys(from, message) => {
                let ctx = &mut site.ctx;
                match site.memberships.get_mut(message.overlay) {
                    Some(member) => member.sealing(ctx).on_message(ctx, from, message),
                    None => sealing::answer_without_membership(ctx, from, &message),
                }
            }
            Effect::Warn(msg) => site.ctx.log("warn", "peer", msg),
        }
    }
}

/// Removes the addresses and URLs of a private service, at which clients would bypass its node.
pub(super) fn published(site: &Site, overlay: OverlayId, mut serving: Serving) -> Serving {
    if site.is_private(overlay) {
        serving.ports.clear();
        serving.listing = None;
        let offers = serving.offers.iter();
        serving.offers = Offers::new(offers.map(|(index, it)| (index, Offer { url: None, ..*it })));
    }
    serving
}

fn review(site: &mut Site, now: Time, overlay: OverlayId) {
    let mut lapsed = site.ctx.access.lapsed(&site.ctx.directory, overlay);
    // Standby sources end first, or they would take over from the others.
    let programs = site.memberships.get(overlay).map(|it| &it.programs);
    lapsed.sort_by_key(|(att, _)| programs.is_none_or(|it| !it.standbys.contains(att)));
    for (att, why) in lapsed {
        site.end_attachment(now, att, Ending::Denied(why));
    }
    let is_holding_root = site.services.held.is_rooted_at(overlay, site.ctx.me.id);
    let is_rooted = is_holding_root || site.memberships.rooted(overlay).is_some();
    match site
        .ctx
        .access
        .review_root(&site.ctx.directory, overlay, is_rooted)
    {
        RootReview::Keep => {}
        RootReview::Forget => {
            site.withdraw(now, overlay);
            site.ctx.directory.forget_root(overlay);
            site.follow_root(now, overlay);
        }
        RootReview::Sign => sync::spread_own_address(&mut site.ctx, overlay),
        RootReview::Announce if is_holding_root => {
            holders::take_root(&mut site.router(), now, overlay);
        }
        RootReview::Announce => site.if_member(overlay, Membership::announce_root),
    }
    site.if_member(overlay, |membership, ctx| {
        if membership.is_rooted() {
            census::update(membership, ctx, now);
        }
        membership.configure_mesh(ctx);
        membership.review_seals(ctx);
    });
    // The node then reviews its replicas' clients, which may outlast the membership.
    let is_service = site
        .spec(overlay)
        .is_some_and(|spec| spec.kind == AppKind::Service);
    if site.memberships.get(overlay).is_some() || is_service {
        site.ctx.emit(Event::Members { overlay });
    }
    site.router().on_permits_changed(now, overlay);
}
