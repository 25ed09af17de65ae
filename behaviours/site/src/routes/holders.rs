//! The replicas of static sites, whose upkeep does not grow with their number.
//!
//! Such a *holder* sends no frames, so it needs no tree. It sends no heartbeats either: its entry
//! travels in the reports of `fetch`, and the driver passes them to the root's site manager.
//!
//! A holder asks its root whether it stays when it first follows it, when their connection closes,
//! and when a report goes unanswered. After a denial or silence, it announces itself as the root.

use std::time::Duration;

use opus_core::{Contact, NodeId, OverlayId, Time};

use super::{
    held::{RootDoubt, Standing},
    router::Router,
};
use crate::{apps::sync, config::CLAIM_TIMEOUT, ctx::Interest, timer::Timer, wire::Message};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which an unanswered request is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a root stays without any replica.
const UNUSED_TIME: Duration = Duration::from_secs(10);

/// Records whether a holder of the site is attached here.
pub(crate) fn set_holding(
    router: &mut Router<'_>,
    now: Time,
    overlay: OverlayId,
    is_attached: bool,
) {
    let site = router.services.held.sites.entry(overlay).or_default();
    site.used_at = (!is_attached).then_some(now);

    if !is_attached {
        router.deregister(now, overlay);
    }
    review_site(router, now, overlay);
}

/// Forgets a site. A root that `withdraws` announces that.
pub(crate) fn release_site(router: &mut Router<'_>, overlay: OverlayId, withdraws: bool) {
    let Some(site) = router.services.held.sites.remove(&overlay) else {
        return;
    };

    router.ctx.elections.leave(overlay);
    match site.root {
        Some((root, _)) if root != router.ctx.me.id => {
            router.ctx.unwant(root, overlay, Interest::Watch);
        }
        Some((_, epoch)) if withdraws => sync::spread_own_root(router.ctx, overlay, epoch, true),
        Some(_) | None => {}
    }
}

/// At a root: answers a holder whether this node is the root.
pub(crate) fn answer_holder(router: &mut Router<'_>, holder: NodeId, overlay: OverlayId) {
    let answer = Message::Answer {
        overlay,
        held: router.is_root(overlay),
        former: None,
    };
    router.ctx.send(holder, answer);
}

/// Handles the answer of a site's root, and whether it stays.
pub(crate) fn on_root_answer(
    router: &mut Router<'_>,
    root: NodeId,
    overlay: OverlayId,
    stays: bool,
) {
    let held = &mut router.services.held;
    held.doubts.remove(&root);
    let Some(site) = held.sites.get_mut(&overlay) else {
        return;
    };

    if stays {
        site.standing = Standing::Confirmed;
        router.ctx.elections.of(overlay).on_holder_accepted();
    } else {
        site.standing = Standing::Denied;
    }
}

/// Asks the root of a site, because it has left a report about it unanswered.
pub(crate) fn on_report_unanswered(
    router: &mut Router<'_>,
    now: Time,
    overlay: OverlayId,
    root: NodeId,
) {
    if router.services.held.is_rooted_at(overlay, root) {
        router.services.held.doubt(root, now + CLAIM_TIMEOUT);
        review_site(router, now, overlay);
    }
}

/// Gives a root that seems dead one more request.
pub(crate) fn suspect_root(router: &mut Router<'_>, now: Time, root: NodeId) {
    if let Some(doubt) = router.services.held.doubt(root, now + REPEAT_INTERVAL) {
        doubt.ask_at = now;
    }
}

pub(crate) fn on_holders_timer(router: &mut Router<'_>, now: Time) {
    // Those that have waited longest get the limited steps.
    let mut overlays = router.services.held.overlays();
    overlays.sort_by_cached_key(|overlay| router.services.held.sites[overlay].asked_at);
    for overlay in overlays {
        review_site(router, now, overlay);
    }
    router.services.held.forget_former_roots();
}

/// Aligns a site with the announcement of its root.
pub(crate) fn review_site(router: &mut Router<'_>, now: Time, overlay: OverlayId) {
    let Some(site) = router.services.held.sites.get(&overlay) else {
        return;
    };
    router
        .ctx
        .timers
        .set_earliest(Timer::Holders, now + POLL_INTERVAL);

    let announced = router.ctx.directory.live_root(overlay);
    match announced.map(|known| (known.root.clone(), known.epoch)) {
        Some((root, epoch))
            if root.id == router.ctx.me.id && site.root == Some((root.id, epoch)) =>
        {
            review_own_root(router, now, overlay, &root);
        }
        _ if site.used_at.is_some() => release_site(router, overlay, false),
        Some((root, epoch)) if root.id != router.ctx.me.id => {
            follow(router, now, overlay, &root, epoch);
        }
        Some(_) | None => {
            if router.services.held.steps.take(now) {
                take_root(router, now, overlay);
            }
        }
    }
}

fn review_own_root(router: &mut Router<'_>, now: Time, overlay: OverlayId, announced: &Contact) {
    let held = &mut router.services.held;
    let route = router.services.routes.get(&overlay);
    if let Some(used_at) = held
        .sites
        .get_mut(&overlay)
        .and_then(|site| site.used_at.as_mut())
    {
        if route.is_some_and(|route| route.replicas().next().is_some()) {
            *used_at = now;
        } else if now.since(*used_at) >= UNUSED_TIME && held.steps.take(now) {
            return release_site(router, overlay, true);
        }
    }

    if *announced != router.ctx.me && held.steps.take(now) {
        sync::spread_own_address(router.ctx, overlay);
    }
}

/// Asks `root` whether it stays if that is due, or replaces it.
fn follow(router: &mut Router<'_>, now: Time, overlay: OverlayId, root: &Contact, epoch: u64) {
    let is_new = set_root(router, overlay, root.id, epoch);
    let held = &mut router.services.held;
    if is_new {
        held.doubts
            .insert(root.id, RootDoubt::until(now + CLAIM_TIMEOUT));
        router.ctx.want(root, overlay, Interest::Watch);
    }
    let Some(site) = held.sites.get_mut(&overlay) else {
        return;
    };

    let doubt = held.doubts.get_mut(&root.id);
    let is_silent = doubt.as_ref().is_some_and(|doubt| doubt.deadline <= now);
    if is_silent && site.standing == Standing::Confirmed {
        site.standing = Standing::Unconfirmed;
    }
    let election = router.ctx.elections.get(overlay);
    let is_lost = is_silent || site.standing == Standing::Denied;
    if is_lost && election.may_holder_take_over(now) && held.steps.take(now) {
        return take_root(router, now, overlay);
    }

    // One request settles the doubt of all sites, but each site needs its own confirmation.
    let is_connected = router.ctx.is_connected(root.id);
    let is_due = match doubt {
        Some(doubt) if doubt.ask_at <= now => {
            doubt.ask_at = now + REPEAT_INTERVAL;
            true
        }
        Some(_) => false,
        None => {
            site.standing != Standing::Confirmed
                && now.since(site.asked_at) >= REPEAT_INTERVAL
                && held.steps.take(now)
        }
    };
    if !is_due {
        return;
    }

    router.ctx.want(root, overlay, Interest::Watch);
    if is_connected {
        site.asked_at = now;
        let ask = Message::Ask {
            overlay,
            standby: false,
            edition: None,
            holder: true,
        };
        router.ctx.send(root.id, ask);
    }
}

pub(crate) fn take_root(router: &mut Router<'_>, now: Time, overlay: OverlayId) {
    let site = router.services.held.sites.get(&overlay);
    if site.is_some_and(|site| site.root.is_some()) {
        router.ctx.elections.of(overlay).on_holder_took_over(now);
    }

    let epoch = sync::outbid_root(router.ctx, overlay);
    set_root(router, overlay, router.ctx.me.id, epoch);
    router.send_registration(now, overlay);
}

/// Returns whether the root or its epoch has changed.
fn set_root(router: &mut Router<'_>, overlay: OverlayId, root: NodeId, epoch: u64) -> bool {
    let site = router.services.held.sites.get_mut(&overlay);
    let Some(site) = site.filter(|site| site.root != Some((root, epoch))) else {
        return false;
    };

    if let Some(former) = site.root().filter(|&former| former != root) {
        router.ctx.unwant(former, overlay, Interest::Watch);
    }
    site.root = Some((root, epoch));
    site.standing = Standing::Unconfirmed;
    true
}
