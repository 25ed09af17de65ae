//! Checks of the cell's agent. A node subscribes at the root while its agent fails them.
//!
//! The agent must answer each subscription in time, with a replica that accepts tunnels. Clients of
//! DNS and `resolve` connect on their own, and report no failures. So while the node has lookups,
//! one listed replica, the *witness*, must also confirm that it serves.

use std::time::Duration;

use opus_apps::PeerName;
use opus_core::{NodeId, OverlayId, Time};

use super::{
    router::Router,
    wire::{Cursor, RouteMessage},
};
use crate::{ctx::Interest, timer::Timer};

/// Time for the agent's list. A first lookup waits 2 s, which leaves 1 s to reach the root.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the witness's reply, including a dial, and the minimum interval between requests.
const WITNESS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Lookups per second below which no witness is needed: 15 s after a single lookup.
const LOOKUPS_MIN: f32 = 1e-3;
/// The request to a witness: the empty page after the last node, which released nodes can decode.
pub(super) const WITNESS_CURSOR: Cursor = Cursor {
    after: Some(NodeId([u8::MAX; 32])),
};

impl Router<'_> {
    /// Requests a confirmation from a replica that the agent lists.
    pub(super) fn check_witness(&mut self, now: Time, overlay: OverlayId, lookups_per_s: f32) {
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        let root = self.ctx.directory.live_root(overlay).map(|it| it.root.id);
        let is_from_agent = root.is_some() && route.upstream.is_some() && route.upstream != root;
        if !is_from_agent || !route.has_cache() || lookups_per_s < LOOKUPS_MIN {
            return self.release_witness(overlay);
        }
        if now < route.witness_due || route.awaits_witness {
            return;
        }
        let me = self.ctx.me.id;
        let listed = route.replicas().map(|it| &it.contact);
        // The agent cannot vouch for its own list. The hash spreads the nodes over the replicas.
        let others = listed.filter(|it| Some(it.id) != route.upstream && it.id != me);
        let witness =
            others.max_by_key(|it| (self.ctx.is_connected(it.id), it.id.folded() ^ me.folded()));
        let Some(witness) = witness.cloned() else {
            return self.bypass(now, overlay, "lists no other node");
        };
        if let Some(former) = route
            .witness
            .replace(witness.id)
            .filter(|&it| it != witness.id)
        {
            self.ctx.unwant(former, overlay, Interest::Witness);
        }
        route.witness_due = now + WITNESS_TIMEOUT;
        route.awaits_witness = true;
        self.ctx
            .timers
            .set_earliest(Timer::Bypass, route.witness_due);
        self.ctx.want(&witness, overlay, Interest::Witness);
        if self.ctx.is_connected(witness.id) {
            self.ask_witness(witness.id, overlay);
        }
    }

    pub(super) fn ask_witness(&mut self, witness: NodeId, overlay: OverlayId) {
        let request = RouteMessage::Find {
            place: None,
            asks: 0.0,
            page: Some(WITNESS_CURSOR),
        };
        self.send(witness, overlay, request);
    }

    pub(super) fn release_witness(&mut self, overlay: OverlayId) {
        if let Some(route) = self.services.routes.get_mut(&overlay)
            && let Some(witness) = route.witness.take()
        {
            route.awaits_witness = false;
            self.ctx.unwant(witness, overlay, Interest::Witness);
        }
    }

    /// Bypasses the agent for each service whose list or witness is overdue.
    pub(crate) fn on_bypass_timer(&mut self, now: Time) {
        let mut failed = Vec::new();
        for (&overlay, route) in &mut self.services.routes {
            if route.list_due.take_if(|due| *due <= now).is_some() {
                failed.push((overlay, "sends no replica list"));
            }
            if route.awaits_witness && route.witness_due <= now {
                route.awaits_witness = false;
                failed.push((overlay, "lists a replica that does not answer"));
            }
            let witness_due = route.awaits_witness.then_some(route.witness_due);
            for due in route.list_due.into_iter().chain(witness_due) {
                self.ctx.timers.set_earliest(Timer::Bypass, due);
            }
        }
        for (overlay, why) in failed {
            self.bypass(now, overlay, why);
        }
    }

    pub(crate) fn on_unserved(&mut self, now: Time, overlay: OverlayId) {
        self.bypass(now, overlay, "lists no replica that accepts clients");
    }

    /// Subscribes at the root. `why` completes "the agent ...".
    pub(super) fn bypass(&mut self, now: Time, overlay: OverlayId, why: &str) {
        let time = self.ctx.config.cell.bypass_time;
        let route = self.services.routes.get_mut(&overlay);
        let Some(route) = route.filter(|it| now >= it.bypass_until && !time.is_zero()) else {
            return;
        };
        let root = self.ctx.directory.live_root(overlay);
        let is_agent = |&id: &NodeId| root.is_some_and(|it| it.root.id != id);
        let Some(agent) = route.upstream.filter(is_agent) else {
            return;
        };
        route.bypass_until = now + time;
        let name = self.ctx.directory.spec(overlay).map_or("", |it| &it.name);
        let msg = format!(
            "{name}: the agent {} {why}; subscribing at the root",
            PeerName(agent)
        );
        self.ctx.log("info", "overlay", msg);
        self.subscribe_upstream(now, overlay);
    }
}
