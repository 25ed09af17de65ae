//! The replicas of static sites, whose upkeep does not grow with their number.
//!
//! Such a *holder* sends no frames, so it needs no tree. It registers at the site's root once.
//! One heartbeat to each root then renews all its registrations there, and shows that the root is
//! alive. If it is not, the holder announces itself, and the highest announcement wins.
//!
//! Released nodes know only trees. A holder that meets one joins the tree (`machine/holding.rs`).

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Bucket, Contact, NodeId, OverlayId, Time};

use super::{router::Router, wire::RouteMessage};
use crate::{
    apps::sync,
    config::CLAIM_TIMEOUT,
    ctx::Interest,
    timer::{Timer, backoff},
    view::AppState,
    wire::Message,
};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// Time for which a heartbeat renews its node's registrations.
const HEARTBEAT_LIFETIME: Duration = Duration::from_secs(5);
/// Time after which a heartbeat also carries the registration, for the node's position.
const POSITION_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which an unanswered request is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Announcements and registrations per second, which stay within the peers' rate limits.
const STEPS_PER_S: u32 = 64;
/// Pauses between two takeovers. Holders that cannot reach each other would alternate for ever.
const TAKEOVER_PAUSE_MIN: Duration = Duration::from_secs(2);
const TAKEOVER_PAUSE_MAX: Duration = Duration::from_secs(600);
/// Time for which a root stays without any replica.
const UNUSED_TIME: Duration = Duration::from_secs(10);

/// The sites that this node holds or roots outside a tree.
#[derive(Debug)]
pub(crate) struct HeldSites {
    /// Bounded by the directory.
    sites: BTreeMap<OverlayId, HeldSite>,
    /// The other nodes that root them.
    roots: BTreeMap<NodeId, RootWatch>,
    /// At a root: the last heartbeat of each registered node.
    heartbeats: BTreeMap<NodeId, Time>,
    steps: Bucket,
}

#[derive(Debug, Default)]
struct HeldSite {
    /// `None` while it is attached here; otherwise the last time at which it had a replica.
    used_at: Option<Time>,
    /// The root that this node follows or is, and its epoch.
    root: Option<(NodeId, u64)>,
    standing: Standing,
    asked_at: Time,
    registered_at: Time,
    /// Takeovers since another root last answered.
    takeovers: u32,
    next_takeover: Time,
}

/// What another root knows about this holder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Standing {
    #[default]
    Outdated,
    Sent,
    Confirmed,
    /// That node has answered that it is not the root.
    Rootless,
}

#[derive(Debug, Default)]
struct RootWatch {
    next_heartbeat: Time,
    /// The last heartbeat that has named the site with the longest wait.
    rotated_at: Time,
    /// The root counts as dead unless it answers by this time.
    deadline: Option<Time>,
}

impl HeldSites {
    pub(super) fn new() -> Self {
        Self {
            sites: BTreeMap::new(),
            roots: BTreeMap::new(),
            heartbeats: BTreeMap::new(),
            steps: Bucket::new(STEPS_PER_S, STEPS_PER_S / 2),
        }
    }

    pub(crate) fn contains(&self, overlay: OverlayId) -> bool {
        self.sites.contains_key(&overlay)
    }

    pub(crate) fn overlays(&self) -> Vec<OverlayId> {
        self.sites.keys().copied().collect()
    }

    pub(crate) fn is_rooted_at(&self, overlay: OverlayId, node: NodeId) -> bool {
        self.sites.get(&overlay).and_then(HeldSite::root) == Some(node)
    }

    pub(crate) fn state(&self, overlay: OverlayId, me: NodeId) -> Option<AppState> {
        let site = self.sites.get(&overlay)?;
        Some(match site.standing {
            _ if site.used_at.is_some() => AppState::Draining,
            _ if site.root() == Some(me) => AppState::Rooted,
            Standing::Confirmed => AppState::Joined,
            Standing::Outdated | Standing::Sent | Standing::Rootless => AppState::Joining,
        })
    }

    /// Returns whether this node has replaced another root.
    pub(super) fn has_taken_over(&self, overlay: OverlayId) -> bool {
        self.sites
            .get(&overlay)
            .is_some_and(|site| site.takeovers > 0)
    }

    /// Has all registrations repeated, because they contain this node's address.
    pub(crate) fn on_new_address(&mut self) {
        for site in self.sites.values_mut() {
            site.standing = Standing::Outdated;
        }
    }

    pub(super) fn has_heartbeat(&self, node: NodeId) -> bool {
        self.heartbeats.contains_key(&node)
    }

    pub(super) fn expire_heartbeats(&mut self, now: Time) {
        self.heartbeats
            .retain(|_, at| now.since(*at) < HEARTBEAT_LIFETIME);
    }
}

impl HeldSite {
    fn root(&self) -> Option<NodeId> {
        self.root.map(|(node, _)| node)
    }
}

impl Router<'_> {
    /// Records whether a holder of the site is attached here.
    pub(crate) fn set_holding(&mut self, now: Time, overlay: OverlayId, is_attached: bool) {
        let site = self.services.held.sites.entry(overlay).or_default();
        site.used_at = (!is_attached).then_some(now);

        if !is_attached {
            self.deregister(now, overlay);
        }
        self.review_site(now, overlay);
    }

    /// Forgets a site. A root that `withdraws` announces that.
    pub(crate) fn release_site(&mut self, overlay: OverlayId, withdraws: bool) {
        match self
            .services
            .held
            .sites
            .remove(&overlay)
            .and_then(|site| site.root)
        {
            Some((root, _)) if root != self.ctx.me.id => {
                self.ctx.unwant(root, overlay, Interest::Watch);
            }
            Some((_, epoch)) if withdraws => sync::spread_own_root(self.ctx, overlay, epoch, true),
            Some(_) | None => {}
        }
    }

    /// Has a changed registration sent as soon as the rate allows. Returns `false` unless this is a
    /// holder at another root.
    pub(super) fn defer_registration(&mut self, now: Time, overlay: OverlayId) -> bool {
        let site = self.services.held.sites.get_mut(&overlay);
        let Some(site) = site.filter(|site| site.root() != Some(self.ctx.me.id)) else {
            return false;
        };

        site.standing = Standing::Outdated;
        self.review_site(now, overlay);
        true
    }

    /// At a root: answers a holder's heartbeat.
    pub(crate) fn on_holder_heartbeat(&mut self, now: Time, from: NodeId, overlay: OverlayId) {
        let held = self.is_root(overlay);
        let route = self.services.routes.get_mut(&overlay);
        let is_listed = route.is_some_and(|route| route.make_lasting(now, from));
        if is_listed || self.services.held.has_heartbeat(from) {
            self.services.held.heartbeats.insert(from, now);
        }

        let answer = Message::Answer {
            overlay,
            held,
            former: None,
            listed: Some(is_listed),
        };
        self.ctx.send(from, answer);
    }

    /// Handles the root's answer. `listed` is `None` if it cannot be the root for this holder.
    pub(crate) fn on_root_answer(
        &mut self,
        now: Time,
        overlay: OverlayId,
        listed: Option<bool>,
    ) -> Option<()> {
        let site = self.services.held.sites.get_mut(&overlay)?;
        let root = site.root()?;
        let watch = self.services.held.roots.get_mut(&root)?;
        watch.next_heartbeat = watch.rotated_at + HEARTBEAT_INTERVAL;
        watch.deadline = None;

        let is_serving = self.services.replicas.contains_key(&overlay);
        let is_right = listed == Some(is_serving);
        match site.standing {
            _ if listed.is_none() => site.standing = Standing::Rootless,
            Standing::Sent if is_right => {
                site.standing = Standing::Confirmed;
                site.takeovers = 0;
            }
            // The root has taken this node for dead, and so has dropped the others too.
            Standing::Confirmed if !is_right => self.register_again_at(now, root),
            Standing::Rootless => site.standing = Standing::Outdated,
            Standing::Outdated | Standing::Sent | Standing::Confirmed => {}
        }
        Some(())
    }

    /// Repeats all registrations at `root`, which drops them with a connection.
    pub(super) fn register_again_at(&mut self, now: Time, root: NodeId) {
        let Some(watch) = self.services.held.roots.get_mut(&root) else {
            return;
        };

        watch.next_heartbeat = now;
        for site in self.services.held.sites.values_mut() {
            if site.root() == Some(root) {
                site.standing = Standing::Outdated;
            }
        }
        self.ctx.timers.set_earliest(Timer::Holders, now);
    }

    /// Gives a root that seems dead one more heartbeat.
    pub(crate) fn suspect_root(&mut self, now: Time, root: NodeId) {
        if let Some(watch) = self.services.held.roots.get_mut(&root) {
            let last_chance = now + REPEAT_INTERVAL;
            watch.next_heartbeat = now;
            watch.deadline = Some(watch.deadline.map_or(last_chance, |at| at.min(last_chance)));
        }
    }

    pub(crate) fn on_holders_timer(&mut self, now: Time) {
        // Those that have waited longest get the limited steps, and the heartbeats.
        let mut overlays = self.services.held.overlays();
        overlays.sort_by_cached_key(|overlay| self.services.held.sites[overlay].asked_at);

        let mut turns = BTreeMap::new();
        for overlay in overlays {
            if let Some(root) = self.review_site(now, overlay) {
                turns.entry(root.id).or_insert((overlay, root));
            }
        }

        self.services
            .held
            .roots
            .retain(|root, _| turns.contains_key(root));
        for (overlay, root) in turns.into_values() {
            self.take_turn(now, overlay, &root);
        }
    }

    /// Sends the heartbeat for `root`, if one is due.
    fn take_turn(&mut self, now: Time, overlay: OverlayId, root: &Contact) -> Option<()> {
        let watch = self.services.held.roots.get_mut(&root.id);
        watch
            .filter(|watch| watch.next_heartbeat <= now)?
            .rotated_at = now;
        self.send_heartbeat(now, overlay, root);

        let site = self.services.held.sites.get_mut(&overlay)?;
        if now.since(site.registered_at) >= POSITION_INTERVAL {
            site.registered_at = now;
            self.send_registration(now, overlay);
        }
        Some(())
    }

    /// Aligns a site with the announcement of its root. Returns the root, if that is another node.
    pub(crate) fn review_site(&mut self, now: Time, overlay: OverlayId) -> Option<Contact> {
        let site = self.services.held.sites.get(&overlay)?;
        self.ctx
            .timers
            .set_earliest(Timer::Holders, now + POLL_INTERVAL);

        let announced = self.ctx.directory.live_root(overlay);
        match announced.map(|known| (known.root.clone(), known.epoch)) {
            Some((root, epoch))
                if root.id == self.ctx.me.id && site.root == Some((root.id, epoch)) =>
            {
                self.review_own_root(now, overlay, &root);
            }
            _ if site.used_at.is_some() => self.release_site(overlay, false),
            Some((root, epoch)) if root.id != self.ctx.me.id => {
                return self.follow(now, overlay, root, epoch);
            }
            Some(_) | None => {
                if self.services.held.steps.take(now) {
                    self.take_root(now, overlay);
                }
            }
        }
        None
    }

    fn review_own_root(&mut self, now: Time, overlay: OverlayId, announced: &Contact) {
        let held = &mut self.services.held;
        let route = self.services.routes.get(&overlay);
        if let Some(used_at) = held
            .sites
            .get_mut(&overlay)
            .and_then(|site| site.used_at.as_mut())
        {
            if route.is_some_and(|route| route.replicas().next().is_some()) {
                *used_at = now;
            } else if now.since(*used_at) >= UNUSED_TIME && held.steps.take(now) {
                return self.release_site(overlay, true);
            }
        }

        if *announced != self.ctx.me && held.steps.take(now) {
            sync::spread_own_address(self.ctx, overlay);
        }
    }

    /// Registers at `root`, or replaces it. Returns it if it stays.
    fn follow(
        &mut self,
        now: Time,
        overlay: OverlayId,
        root: Contact,
        epoch: u64,
    ) -> Option<Contact> {
        let is_new = self.set_root(overlay, root.id, epoch);
        let held = &mut self.services.held;
        let site = held.sites.get_mut(&overlay)?;
        let watch = held.roots.entry(root.id).or_default();
        if is_new {
            *watch = RootWatch::default();
            self.ctx.want(&root, overlay, Interest::Watch);
        }

        let is_lost =
            site.standing == Standing::Rootless || watch.deadline.is_some_and(|at| at <= now);
        if is_lost && site.next_takeover <= now && held.steps.take(now) {
            self.take_root(now, overlay);
            return None;
        }

        let is_due = site.standing == Standing::Outdated
            || site.standing == Standing::Sent && now.since(site.asked_at) >= HEARTBEAT_INTERVAL;
        if is_due && self.ctx.is_connected(root.id) && held.steps.take(now) {
            site.standing = Standing::Sent;
            site.registered_at = now;
            if self.services.replicas.contains_key(&overlay) {
                self.send_registration(now, overlay);
            } else {
                self.send(root.id, overlay, RouteMessage::Serve(None));
            }
            self.send_heartbeat(now, overlay, &root);
        }
        Some(root)
    }

    pub(crate) fn take_root(&mut self, now: Time, overlay: OverlayId) {
        if let Some(site) = self.services.held.sites.get_mut(&overlay)
            && site.root.is_some()
        {
            site.next_takeover =
                now + backoff(TAKEOVER_PAUSE_MIN, TAKEOVER_PAUSE_MAX, site.takeovers);
            site.takeovers = site.takeovers.saturating_add(1);
        }

        let epoch = sync::outbid_root(self.ctx, overlay);
        self.set_root(overlay, self.ctx.me.id, epoch);
        self.send_registration(now, overlay);
    }

    /// Returns whether the root or its epoch has changed.
    fn set_root(&mut self, overlay: OverlayId, root: NodeId, epoch: u64) -> bool {
        let site = self.services.held.sites.get_mut(&overlay);
        let Some(site) = site.filter(|site| site.root != Some((root, epoch))) else {
            return false;
        };

        if let Some(former) = site.root().filter(|&former| former != root) {
            self.ctx.unwant(former, overlay, Interest::Watch);
        }
        site.root = Some((root, epoch));
        site.standing = Standing::Outdated;
        true
    }

    fn send_heartbeat(&mut self, now: Time, overlay: OverlayId, root: &Contact) {
        let watch = self.services.held.roots.entry(root.id).or_default();
        watch.next_heartbeat = now + REPEAT_INTERVAL;
        watch.deadline.get_or_insert(now + CLAIM_TIMEOUT);

        self.ctx.want(root, overlay, Interest::Watch);
        if let Some(site) = self.services.held.sites.get_mut(&overlay)
            && self.ctx.is_connected(root.id)
        {
            site.asked_at = now;
            let ask = Message::Ask {
                overlay,
                standby: false,
                edition: None,
                holder: true,
            };
            self.ctx.send(root.id, ask);
        }
    }
}
