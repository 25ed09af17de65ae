//! The replicas of static sites, whose upkeep does not grow with their number.
//!
//! Such a *holder* sends no frames, so it needs no tree. It registers at the site's root once.
//! One heartbeat to each root then renews all its registrations there, and shows that the root is
//! alive. If it is not, the holder announces itself, and the highest announcement wins.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Contact, NodeId, OverlayId, Time};

use super::{
    held::{RootWatch, Standing},
    router::Router,
    wire::RouteMessage,
};
use crate::{
    apps::sync,
    config::CLAIM_TIMEOUT,
    ctx::Interest,
    timer::{Timer, backoff},
    wire::Message,
};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// Time after which one site registers again, with the node's position.
const POSITION_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which an unanswered request is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Pauses between two takeovers. Holders that cannot reach each other would alternate for ever.
const TAKEOVER_PAUSE_MIN: Duration = Duration::from_secs(2);
const TAKEOVER_PAUSE_MAX: Duration = Duration::from_secs(600);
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
    match router
        .services
        .held
        .sites
        .remove(&overlay)
        .and_then(|site| site.root)
    {
        Some((root, _)) if root != router.ctx.me.id => {
            router.ctx.unwant(root, overlay, Interest::Watch);
        }
        Some((_, epoch)) if withdraws => sync::spread_own_root(router.ctx, overlay, epoch, true),
        Some(_) | None => {}
    }
}

/// Has a changed registration sent as soon as the rate allows. Returns `false` unless this is a
/// holder at another root.
pub(super) fn defer_registration(router: &mut Router<'_>, now: Time, overlay: OverlayId) -> bool {
    let site = router.services.held.sites.get_mut(&overlay);
    let Some(site) = site.filter(|site| site.root() != Some(router.ctx.me.id)) else {
        return false;
    };

    site.standing = Standing::Outdated;
    review_site(router, now, overlay);
    true
}

/// At a root: answers a holder's heartbeat.
pub(crate) fn on_holder_heartbeat(
    router: &mut Router<'_>,
    now: Time,
    from: NodeId,
    overlay: OverlayId,
) {
    let held = router.is_root(overlay);
    let route = router.services.routes.get_mut(&overlay);
    let is_listed = route.is_some_and(|route| route.make_lasting(now, from));
    if is_listed || router.services.held.has_heartbeat(from) {
        router.services.held.heartbeats.insert(from, now);
    }

    let answer = Message::Answer {
        overlay,
        held,
        former: None,
        listed: is_listed,
    };
    router.ctx.send(from, answer);
}

/// Handles the root's answer. `listed` is `None` if it cannot be the root for this holder.
pub(crate) fn on_root_answer(
    router: &mut Router<'_>,
    now: Time,
    overlay: OverlayId,
    listed: Option<bool>,
) -> Option<()> {
    let site = router.services.held.sites.get_mut(&overlay)?;
    let root = site.root()?;
    let watch = router.services.held.roots.get_mut(&root)?;
    watch.next_heartbeat = watch.rotated_at + HEARTBEAT_INTERVAL;
    watch.deadline = None;

    let is_serving = router.services.replicas.contains_key(&overlay);
    let is_right = listed == Some(is_serving);
    match site.standing {
        _ if listed.is_none() => site.standing = Standing::Rootless,
        Standing::Sent if is_right => {
            site.standing = Standing::Confirmed;
            site.takeovers = 0;
        }
        // The root has taken this node for dead, and so has dropped the others too.
        Standing::Confirmed if !is_right => router.register_again_at(now, root),
        Standing::Rootless => site.standing = Standing::Outdated,
        Standing::Outdated | Standing::Sent | Standing::Confirmed => {}
    }
    Some(())
}

/// Gives a root that seems dead one more heartbeat.
pub(crate) fn suspect_root(router: &mut Router<'_>, now: Time, root: NodeId) {
    if let Some(watch) = router.services.held.roots.get_mut(&root) {
        let last_chance = now + REPEAT_INTERVAL;
        watch.next_heartbeat = now;
        watch.deadline = Some(watch.deadline.map_or(last_chance, |at| at.min(last_chance)));
    }
}

pub(crate) fn on_holders_timer(router: &mut Router<'_>, now: Time) {
    // Those that have waited longest get the limited steps, and the heartbeats.
    let mut overlays = router.services.held.overlays();
    overlays.sort_by_cached_key(|overlay| router.services.held.sites[overlay].asked_at);

    let mut turns = BTreeMap::new();
    for overlay in overlays {
        if let Some(root) = review_site(router, now, overlay) {
            turns.entry(root.id).or_insert((overlay, root));
        }
    }

    router
        .services
        .held
        .roots
        .retain(|root, _| turns.contains_key(root));
    for (overlay, root) in turns.into_values() {
        take_turn(router, now, overlay, &root);
    }
}

/// Sends the heartbeat for `root`, if one is due.
fn take_turn(router: &mut Router<'_>, now: Time, overlay: OverlayId, root: &Contact) -> Option<()> {
    let watch = router.services.held.roots.get_mut(&root.id);
    let watch = watch.filter(|watch| watch.next_heartbeat <= now)?;
    watch.rotated_at = now;

    let site = router.services.held.sites.get_mut(&overlay)?;
    if site.standing == Standing::Confirmed && now.since(watch.registered_at) >= POSITION_INTERVAL {
        site.standing = Standing::Outdated;
    }
    send_heartbeat(router, now, overlay, root);
    Some(())
}

/// Aligns a site with the announcement of its root. Returns the root, if that is another node.
pub(crate) fn review_site(
    router: &mut Router<'_>,
    now: Time,
    overlay: OverlayId,
) -> Option<Contact> {
    let site = router.services.held.sites.get(&overlay)?;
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
            return follow(router, now, overlay, root, epoch);
        }
        Some(_) | None => {
            if router.services.held.steps.take(now) {
                take_root(router, now, overlay);
            }
        }
    }
    None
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

/// Registers at `root`, or replaces it. Returns it if it stays.
fn follow(
    router: &mut Router<'_>,
    now: Time,
    overlay: OverlayId,
    root: Contact,
    epoch: u64,
) -> Option<Contact> {
    let is_new = set_root(router, overlay, root.id, epoch);
    let held = &mut router.services.held;
    let site = held.sites.get_mut(&overlay)?;
    let watch = held.roots.entry(root.id).or_default();
    if is_new {
        *watch = RootWatch::default();
        router.ctx.want(&root, overlay, Interest::Watch);
    }

    let is_lost = site.standing == Standing::Rootless || watch.deadline.is_some_and(|at| at <= now);
    if is_lost && site.next_takeover <= now && held.steps.take(now) {
        take_root(router, now, overlay);
        return None;
    }

    let is_due = site.standing == Standing::Outdated
        || site.standing == Standing::Sent && now.since(site.asked_at) >= HEARTBEAT_INTERVAL;
    if is_due && router.ctx.is_connected(root.id) && held.steps.take(now) {
        site.standing = Standing::Sent;
        watch.registered_at = now;
        if router.services.replicas.contains_key(&overlay) {
            router.send_registration(now, overlay);
        } else {
            router.send(root.id, overlay, RouteMessage::Serve(None));
        }
        send_heartbeat(router, now, overlay, &root);
    }
    Some(root)
}

pub(crate) fn take_root(router: &mut Router<'_>, now: Time, overlay: OverlayId) {
    if let Some(site) = router.services.held.sites.get_mut(&overlay)
        && site.root.is_some()
    {
        site.next_takeover = now + backoff(TAKEOVER_PAUSE_MIN, TAKEOVER_PAUSE_MAX, site.takeovers);
        site.takeovers = site.takeovers.saturating_add(1);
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
    site.standing = Standing::Outdated;
    true
}

fn send_heartbeat(router: &mut Router<'_>, now: Time, overlay: OverlayId, root: &Contact) {
    let watch = router.services.held.roots.entry(root.id).or_default();
    watch.next_heartbeat = now + REPEAT_INTERVAL;
    watch.deadline.get_or_insert(now + CLAIM_TIMEOUT);

    router.ctx.want(root, overlay, Interest::Watch);
    if let Some(site) = router.services.held.sites.get_mut(&overlay)
        && router.ctx.is_connected(root.id)
    {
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
