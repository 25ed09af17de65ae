//! One node's state of one service: its replicas and its subscribers.

use std::time::Duration;

use opus_core::{BoundedMap, NodeId, Time};
use opus_model::Position;

use super::{
    balance::balance,
    bypass::AgentChecks,
    estimate::DemandEstimate,
    replica::{REPLICAS_MAX, Replica, fitting, weigh},
    sample::{Requester, sample},
    wire::Page,
};

/// Maximum number of subscribers. Overflow: a further one gets replies, but no pushed updates.
const SUBSCRIBERS_MAX: usize = 1_024;
/// Maximum number of replicas in the root's table. Overflow: a further one gets no clients.
const TABLE_MAX: usize = 4_096;
/// Time without a refresh after which a replica or a subscriber expires.
const EXPIRY: Duration = Duration::from_secs(7);
/// Time after the last local lookup for which this node stays subscribed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum updates pushed per refresh interval. Later changes wait, so that a flapping replica
/// cannot overload the root.
const PUSHES_MAX: u8 = 4;
/// Maximum dial-back requests forwarded per refresh interval, in total and for one subscriber.
const DIAL_BACKS_MAX: u8 = 32;
const DIAL_BACKS_PER_SUBSCRIBER: u8 = 4;
/// Maximum pages requested per refresh interval: a quarter of the messages that the root accepts.
const PAGES_MAX: u8 = 128;
/// Relative change of the demand estimate from which subscribers are updated.
const NEED_TOLERANCE: f32 = 0.05;

/// A service that this node roots, subscribes to, or has subscribers for.
#[derive(Debug)]
pub(crate) struct ServiceRoute {
    /// The time of the latest local subscription, and its lookups per second.
    local: Option<(Time, f32)>,
    subscribers: BoundedMap<NodeId, Subscriber>,
    /// At the root: the registered replicas.
    table: BoundedMap<NodeId, RegisteredReplica>,
    /// When the first replica in `table` registered.
    table_started: Time,
    /// The list last received from upstream, and when. A new root keeps it for a while.
    cache: Vec<Replica>,
    cached_at: Time,
    pushes_left: u8,
    /// Whether an update is waiting for the next refresh.
    push_deferred: bool,
    dial_backs_left: u8,
    pages_left: u8,
    /// The agent or root at which this node has subscribed.
    pub(super) upstream: Option<NodeId>,
    /// The root, while a connection to it is kept for the subscription.
    pub(super) dialled: Option<NodeId>,
    pub(super) agent: AgentChecks,
    /// Slots needed for one lookup per second.
    need: f32,
    /// At the root: the estimate from which `need` is updated.
    estimate: DemandEstimate,
}

#[derive(Clone, Copy, Debug)]
struct Subscriber {
    position: Option<Position>,
    lookups_per_s: f32,
    refreshed: Time,
    dial_backs_left: u8,
}

#[derive(Clone, Debug)]
struct RegisteredReplica {
    replica: Replica,
    requests_per_s: Option<f32>,
    refreshed: Time,
}

impl ServiceRoute {
    pub(super) fn new(now: Time) -> Self {
        Self {
            local: None,
            subscribers: BoundedMap::new(SUBSCRIBERS_MAX),
            table: BoundedMap::new(TABLE_MAX),
            table_started: now,
            cache: Vec::new(),
            cached_at: now,
            pushes_left: PUSHES_MAX,
            push_deferred: false,
            dial_backs_left: DIAL_BACKS_MAX,
            pages_left: PAGES_MAX,
            upstream: None,
            dialled: None,
            agent: AgentChecks::default(),
            need: DemandEstimate::default().need(),
            estimate: DemandEstimate::default(),
        }
    }

    /// Records the lookup rate of local clients. Returns whether the subscription is new.
    pub(super) fn subscribe_local(&mut self, now: Time, lookups_per_s: f32) -> bool {
        self.local.replace((now, lookups_per_s)).is_none()
    }

    /// Adds or refreshes a subscriber.
    pub(super) fn subscribe(
        &mut self,
        now: Time,
        id: NodeId,
        position: Option<Position>,
        lookups_per_s: f32,
    ) {
        let known = self.subscribers.get(&id);
        let dial_backs_left = known.map_or(DIAL_BACKS_PER_SUBSCRIBER, |it| it.dial_backs_left);
        let subscriber = Subscriber {
            position,
            lookups_per_s,
            refreshed: now,
            dial_backs_left,
        };
        self.subscribers.insert(id, subscriber).ok();
    }

    pub(super) fn unsubscribe(&mut self, id: NodeId) {
        self.subscribers.remove(&id);
    }

    /// At the root: adds or refreshes a replica. Returns whether subscribers need an update.
    pub(super) fn register(
        &mut self,
        now: Time,
        mut replica: Replica,
        requests_per_s: Option<f32>,
    ) -> bool {
        let id = replica.contact.id;
        let before = self.table.get(&id).map(|it| &it.replica);
        let cached = self.cache.iter().find(|it| it.contact.id == id);
        // Only the root sets the pull, and a new root continues from its predecessor's value. A new
        // replica starts at the lowest pull, because a pull rises faster than a queue drains.
        let pulls = self.table.values().map(|it| it.replica.pull());
        let lowest = || pulls.fold(1.0, f32::min);
        replica.set_pull(before.or(cached).map_or_else(lowest, Replica::pull));
        let has_changed = before.is_none_or(|before| before.differs(&replica));
        if self.table.is_empty() {
            self.table_started = now;
        }
        let entry = RegisteredReplica {
            replica,
            requests_per_s,
            refreshed: now,
        };
        let is_stored = self.table.insert(id, entry).is_ok();
        self.remove_cached(id);
        has_changed && is_stored
    }

    /// At the root: whether the table has this replica's signed statement, and so has verified it.
    pub(super) fn has_verified(&self, replica: &Replica) -> bool {
        let known = self.table.get(&replica.contact.id).map(|it| &it.replica);
        known.is_some_and(|known| {
            known.proof == replica.proof && known.statement() == replica.statement()
        })
    }

    /// At the root: removes the replicas whose nodes fail `keep`. Returns whether it removed any.
    pub(super) fn retain_registered(&mut self, keep: impl Fn(NodeId) -> bool) -> bool {
        let before = self.table.len();
        self.table.retain(|&node, _| keep(node));
        self.table.len() < before
    }

    pub(super) const fn unsubscribe_local(&mut self) {
        self.local = None;
    }

    /// At the root: removes a replica. Returns whether it was registered.
    pub(super) fn deregister(&mut self, id: NodeId) -> bool {
        self.table.remove(&id).is_some()
    }

    /// Stores a list from upstream, unless this node has its own table. Returns whether anything
    /// changed.
    ///
    /// A new root does not know all replicas yet, so a list that is not `settled` is merged with
    /// the cache.
    pub(super) fn update_cache(
        &mut self,
        now: Time,
        mut replicas: Vec<Replica>,
        need: f32,
        settled: bool,
    ) -> bool {
        if !self.table.is_empty() {
            return false;
        }
        if !settled {
            let mut missing = std::mem::take(&mut self.cache);
            missing.retain(|known| replicas.iter().all(|it| it.contact.id != known.contact.id));
            replicas.extend(missing);
            replicas.truncate(REPLICAS_MAX);
        }
        let has_changed = self.cache != replicas || (self.need - need).abs() > f32::EPSILON;
        (self.cache, self.need, self.cached_at) = (replicas, need, now);
        has_changed
    }

    /// Removes a node's replica from the cache. Returns whether it was there.
    pub(super) fn remove_cached(&mut self, id: NodeId) -> bool {
        let before = self.cache.len();
        self.cache.retain(|it| it.contact.id != id);
        self.cache.len() < before
    }

    /// Keeps only the replicas whose nodes pass `keep`. Returns whether it removed any.
    pub(super) fn retain(&mut self, keep: impl Fn(NodeId) -> bool) -> bool {
        let before = self.table.len() + self.cache.len();
        self.table.retain(|&node, _| keep(node));
        self.cache.retain(|it| keep(it.contact.id));
        self.table.len() + self.cache.len() < before
    }

    /// Clears a cache that is at least `age_max` old. Returns whether it removed any replica.
    pub(super) fn expire_cache(&mut self, now: Time, age_max: Duration) -> bool {
        let is_stale = !self.cache.is_empty() && now.since(self.cached_at) >= age_max;
        if is_stale {
            self.cache.clear();
        }
        is_stale
    }

    /// Expires entries and refills the rate limits. A root also balances the load and updates its
    /// estimate. Returns whether subscribers need an update.
    pub(super) fn refresh(&mut self, now: Time, is_root: bool, settled: bool) -> bool {
        self.local = self.local.filter(|&(at, _)| now.since(at) < IDLE_TIMEOUT);
        self.subscribers
            .retain(|_, it| now.since(it.refreshed) < EXPIRY);
        let mut has_changed = std::mem::take(&mut self.push_deferred);
        (self.pushes_left, self.dial_backs_left) = (PUSHES_MAX, DIAL_BACKS_MAX);
        self.pages_left = PAGES_MAX;
        for (_, subscriber) in &mut self.subscribers {
            subscriber.dial_backs_left = DIAL_BACKS_PER_SUBSCRIBER;
        }
        // A former root drops its table silently, and leaves the updates to its successor.
        let before = self.table.len();
        self.table
            .retain(|_, it| is_root && now.since(it.refreshed) < EXPIRY);
        if !is_root {
            return has_changed;
        }
        has_changed |= self.table.len() != before;
        if settled {
            has_changed |= !std::mem::take(&mut self.cache).is_empty();
            let replicas = self
                .table
                .values()
                .map(|it| (&it.replica, it.requests_per_s));
            self.estimate.learn(self.lookups_per_s(), replicas);
        }
        balance(
            self.table
                .iter_mut()
                .map(|(_, it)| &mut it.replica)
                .collect(),
        );
        let need = self.estimate.need();
        if (need - self.need).abs() > NEED_TOLERANCE * self.need {
            self.need = need;
            has_changed = true;
        }
        has_changed
    }

    /// Charges one push to the rate limit. Returns `false` if it must wait for the next refresh.
    pub(super) fn take_push(&mut self) -> bool {
        self.push_deferred = !take_one(&mut self.pushes_left);
        !self.push_deferred
    }

    /// Charges a dial-back request to the service's rate limit. Returns whether it is allowed.
    pub(super) fn take_dial_back(&mut self) -> bool {
        take_one(&mut self.dial_backs_left)
    }

    /// Charges a dial-back request to a subscriber's rate limit. Returns whether it is allowed.
    pub(super) fn take_dial_back_of(&mut self, subscriber: NodeId) -> bool {
        let subscriber = self.subscribers.get_mut(&subscriber);
        subscriber.is_some_and(|it| take_one(&mut it.dial_backs_left))
    }

    /// Charges a request for a page to the rate limit. Returns whether it is allowed.
    pub(super) fn take_page(&mut self) -> bool {
        take_one(&mut self.pages_left)
    }

    /// Returns the lookups per second of the local clients and all subscribers.
    pub(crate) fn lookups_per_s(&self) -> f32 {
        let others: f32 = self.subscribers.values().map(|it| it.lookups_per_s).sum();
        others + self.local.map_or(0.0, |(_, lookups_per_s)| lookups_per_s)
    }

    /// Returns the replicas for the clients of `requester`, at most [`REPLICAS_MAX`].
    pub(super) fn best(&self, now: Time, requester: Requester) -> Vec<Replica> {
        let mut all: Vec<&Replica> = self.replicas().collect();
        if all.iter().any(|replica| !replica.offers.is_empty()) {
            if !self.table.is_empty() {
                return sample(now, &all, requester);
            }
            all.truncate(fitting(all.iter().copied()));
        }
        if all.len() <= REPLICAS_MAX {
            return all.into_iter().cloned().collect();
        }
        let weights = weigh(all.iter().copied(), requester.position, u32::MAX);
        let mut ranked: Vec<_> = weights.into_iter().zip(all).collect();
        ranked.sort_by(|(one, a), (other, b)| {
            let heavier = other.total_cmp(one);
            heavier.then_with(|| a.contact.id.cmp(&b.contact.id))
        });
        let ranked = ranked.into_iter().take(REPLICAS_MAX);
        ranked.map(|(_, replica)| replica.clone()).collect()
    }

    /// At the root: returns the entries that follow the node `after`, as many as fit in a list.
    pub(super) fn page(&self, after: Option<NodeId>) -> (Vec<Replica>, Page) {
        let rest = self.replicas().filter(|it| Some(it.contact.id) > after);
        let mut rest: Vec<&Replica> = rest.collect();
        rest.sort_by_key(|replica| replica.contact.id);
        let (listed, more) = rest.split_at(fitting(rest.iter().copied()));
        let last = listed.last().map(|replica| replica.contact.id);
        let next = last.filter(|_| !more.is_empty());
        (
            listed.iter().copied().cloned().collect(),
            Page { after, next },
        )
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.table.values().map(|it| &it.replica).chain(&self.cache)
    }

    /// Returns the subscribers with their positions.
    pub(crate) fn subscribers(&self) -> impl Iterator<Item = (NodeId, Option<Position>)> {
        self.subscribers.iter().map(|(&id, it)| (id, it.position))
    }

    pub(super) const fn need(&self) -> f32 {
        self.need
    }

    pub(super) const fn table_started(&self) -> Time {
        self.table_started
    }

    pub(super) fn is_registered(&self, id: NodeId) -> bool {
        self.table.contains_key(&id)
    }

    pub(super) fn has_cache(&self) -> bool {
        !self.cache.is_empty()
    }

    pub(super) const fn has_local_clients(&self) -> bool {
        self.local.is_some()
    }

    /// Returns whether local clients or subscribers need the replica list.
    pub(super) fn is_wanted(&self) -> bool {
        self.has_local_clients() || !self.subscribers.is_empty()
    }

    /// Returns whether the route exists only for the sake of other nodes' clients.
    pub(super) fn is_evictable(&self) -> bool {
        !self.has_local_clients() && self.table.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_wanted() && self.table.is_empty()
    }
}

/// Decrements a budget, and returns `false` if it is exhausted.
fn take_one(left: &mut u8) -> bool {
    let is_allowed = *left > 0;
    *left = left.saturating_sub(1);
    is_allowed
}
