//! Discovery: how a member finds the peers that are close to it.
//!
//! Landmarks and gossip provide an RTT estimate for every member that comes up. The view keeps the
//! most promising members, and a small budget of probes turns their estimates into measurements.

mod budget;
mod gossip;
mod landmarks;
mod pool;
mod probing;
mod sample;
mod triangle;
mod view;

use std::time::Duration;

use opus_core::{Backoff, Contact, NodeId, Rng, Time};
use opus_model::Position;

pub(crate) use self::view::{Candidate, FRESH_TICKS, KNOWN_TICKS, Ranked};
use self::{
    budget::ProbeBudget,
    landmarks::{LandmarkChooser, LandmarkVisits},
    pool::Pool,
    view::{View, ViewPeer},
};
use crate::{config, ctx::Ctx, local::Local, tree::TreeState, wire::TreePosition};

/// Size of each set in the view, in multiples of log2 of the overlay's size.
const VIEW_LOGS: usize = 3;
const VIEW_LOGS_OF_SPANNER: usize = 4;

/// Assumed size of the overlay until the root's count arrives.
const MEMBERS_ASSUMED: u32 = 256;

/// Pool size at landmarks and at the root. With a large sample, the roots of overlays on the same
/// nodes choose mostly the same landmarks.
const DIRECTORY_SIZE: usize = 512;

/// Pause after a reversal attempt towards a peer: 4 to 64 ticks.
const REVERSAL_PAUSE: Backoff = Backoff::new(
    config::TICK.saturating_mul(4),
    config::TICK.saturating_mul(64),
);

/// A member's knowledge of the other members.
#[derive(Debug)]
pub(crate) struct Discovery {
    view: View,
    pool: Pool,
    budget: ProbeBudget,
    chooser: LandmarkChooser,
    visits: LandmarkVisits,
    /// Position queries left in this tick.
    queries_left: u8,
}

impl Discovery {
    pub(crate) fn new(is_root: bool) -> Self {
        Self {
            view: View::default(),
            pool: Pool::new(pool_size(is_root)),
            budget: ProbeBudget::new(),
            chooser: LandmarkChooser::default(),
            visits: LandmarkVisits::default(),
            queries_left: 0,
        }
    }

    /// Expires and prunes the view, and returns its entries in ascending order of cost.
    pub(crate) fn on_tick(&mut self, cx: &mut Ctx<'_>, gossip_interval: u32) -> Vec<Ranked> {
        let now = cx.local.now;
        self.queries_left = config::QUERIES_PER_TICK;
        let age_ticks = config::VIEW_AGE_TICKS * gossip_interval;
        self.view.expire(now, config::TICK * age_ticks);
        self.pool.expire(now, config::POOL_AGE);
        self.prune(cx)
    }

    /// Adds `contact` to the view, or refreshes its entry.
    pub(crate) fn remember(&mut self, now: Time, contact: &Contact) {
        self.view.refresh(now, contact);
    }

    /// Adds `contact` to the random sample.
    pub(crate) fn add_to_pool(&mut self, local: &mut Local, contact: &Contact) {
        self.pool
            .insert(&mut local.rng, local.now, contact, (None, None));
    }

    /// Adds members that the node has introduced. If `near`, they are measured first.
    pub(crate) fn on_introduced(&mut self, local: &mut Local, contacts: &[Contact], near: bool) {
        let own_id = local.id;
        for contact in contacts.iter().filter(|contact| contact.id != own_id) {
            self.add_to_pool(local, contact);
            let peer = self.view.refresh(local.now, contact);
            peer.promising = near && local.rtts.get(contact.id).is_none();
        }
    }

    /// Adds the grandparent and the root to the view, as possible future parents.
    pub(crate) fn on_path_changed(&mut self, cx: &Ctx<'_>) {
        for contact in cx.tree.grandparent().into_iter().chain([cx.tree.root()]) {
            if contact.id != cx.local.id {
                self.view.refresh(cx.local.now, contact);
            }
        }
    }

    pub(crate) fn on_position(&mut self, local: &Local, from: NodeId, position: &TreePosition) {
        self.view.on_position(local, from, position);
    }

    pub(crate) fn on_coordinate(&mut self, id: NodeId, coordinate: Option<Position>) {
        if let Some(peer) = self.view.get_mut(id) {
            peer.position = coordinate.or(peer.position);
        }
    }

    /// Stores the price from the heartbeats of a parent that the member leaves. With an older
    /// price, the member would return at once, and then leave again.
    pub(crate) fn on_parent_left(&mut self, id: NodeId, price: crate::price::Price) {
        if let Some(peer) = self.view.get_mut(id) {
            peer.price = price;
        }
    }

    /// Excludes `id` from the candidates for `pause`.
    pub(crate) fn defer_offers(&mut self, now: Time, id: NodeId, pause: Duration) {
        if let Some(peer) = self.view.get_mut(id) {
            peer.next_offer = now + pause;
        }
    }

    /// Delays the next reversal attempt towards `id`, with exponential backoff.
    pub(crate) fn defer_reversals(&mut self, local: &Local, id: NodeId) {
        if let Some(peer) = self.view.get_mut(id) {
            peer.next_reversal = local.now + REVERSAL_PAUSE.nth(peer.reversals.into());
            peer.reversals = peer.reversals.saturating_add(1);
        }
    }

    /// Removes an unreachable peer. The root also removes it from the landmarks.
    pub(crate) fn forget(&mut self, cx: &mut Ctx<'_>, id: NodeId) {
        if cx.tree.is_root(cx.local) && cx.tree.landmarks().contains(id) {
            let others = cx
                .tree
                .landmarks()
                .contacts()
                .iter()
                .filter(|it| it.id != id);
            cx.tree.set_landmarks(others.cloned().collect());
        }
        if id != cx.tree.root().id {
            self.view.remove(id);
        }
        self.pool.remove(id);
    }

    /// Enlarges the pool of a member that has become the root.
    pub(crate) fn on_became_root(&mut self) {
        self.pool.resize(DIRECTORY_SIZE);
    }

    /// At the root: returns a new landmark set when the first choice or a replacement is due.
    pub(crate) fn choose_landmarks(&mut self, cx: &Ctx<'_>) -> Option<Vec<Contact>> {
        self.chooser.choose(cx, &self.pool)
    }

    /// Installs and measures a new landmark set.
    pub(crate) fn adopt_landmarks(&mut self, cx: &mut Ctx<'_>, contacts: Vec<Contact>) {
        if !cx.tree.landmarks().is_chosen() {
            self.visits.start(cx.local.now);
        }
        cx.tree.set_landmarks(contacts);
        let is_directory = cx.tree.is_root(cx.local) || cx.tree.landmarks().contains(cx.local.id);
        self.pool.resize(pool_size(is_directory));
        landmarks::measure(cx);
    }

    pub(crate) fn peer(&self, id: NodeId) -> Option<&ViewPeer> {
        self.view.get(id)
    }

    /// The contact of `id`, with an address hint if it is in the view.
    pub(crate) fn contact(&self, id: NodeId) -> Contact {
        self.peer(id)
            .map_or_else(|| Contact::bare(id), |peer| peer.contact.clone())
    }

    /// The tree delay that `id` last reported.
    pub(crate) fn reported_delay_us(&self, id: NodeId) -> Option<u32> {
        Some(self.peer(id)?.reported?.delay_us)
    }

    /// Whether `id` is in the view or the pool.
    pub(crate) fn knows(&self, id: NodeId) -> bool {
        self.peer(id).is_some() || self.pool.contains(id)
    }

    /// A random member from the pool.
    pub(crate) fn draw(&self, rng: &mut Rng) -> Option<&Contact> {
        self.pool.draw(rng)
    }

    /// The view in ascending order of cost.
    pub(crate) fn ranked(&self, cx: &Ctx<'_>) -> Vec<Ranked> {
        self.view.ranked(cx.local, cx.tree.vantage())
    }

    /// The measured members that could become the parent now.
    pub(crate) fn candidates(&self, cx: &Ctx<'_>) -> Vec<Candidate> {
        let (now, parent) = (cx.local.now, cx.tree.parent_id());
        self.view
            .iter()
            .filter(|&(id, peer)| {
                Some(id) != parent
                    && cx.tree.child(id).is_none()
                    && peer.next_offer <= now
                    && !cx
                        .tree
                        .avoided(now)
                        .any(|it| it.peer == id || peer.path.contains(&it.peer.folded()))
                    && !peer.is_unresponsive(now)
            })
            .filter_map(|(_, peer)| peer.candidate(cx.local))
            .collect()
    }

    /// Trims the view to its capacity, and returns the rest in ascending order of cost.
    fn prune(&mut self, cx: &mut Ctx<'_>) -> Vec<Ranked> {
        cx.tree.update_vantage(cx.local);
        let mut ranked = self.ranked(cx);
        let pinned: Vec<NodeId> = cx.tree.path().take(2).chain([cx.tree.root().id]).collect();
        self.view.prune(&ranked, view_capacity(cx.tree), &pinned);
        ranked.retain(|ranked| self.view.get(ranked.id).is_some());
        ranked
    }

    #[cfg(test)]
    pub(crate) fn state_len(&self) -> usize {
        self.view.iter().count() + self.pool.len()
    }
}

/// Capacity of each set in the view.
fn view_capacity(tree: &TreeState) -> usize {
    let members = match tree.members() {
        0 => MEMBERS_ASSUMED,
        members => members.max(2),
    };
    let log = (members - 1).ilog2() as usize + 1;
    let logs = if tree.is_spanner() {
        VIEW_LOGS_OF_SPANNER
    } else {
        VIEW_LOGS
    };
    (logs * log).clamp(config::VIEW_MIN, config::VIEW_MAX)
}

const fn pool_size(is_directory: bool) -> usize {
    if is_directory {
        DIRECTORY_SIZE
    } else {
        config::POOL_MAX
    }
}
