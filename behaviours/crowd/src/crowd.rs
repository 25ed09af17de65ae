//! [`Crowd`]: the machine's state, the driver's commands, and its timer.

mod downloads;
mod listed;
mod messages;
mod partners;
mod uploads;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};

use opus_core::{NodeId, Rng, Time};

use crate::{
    command::{CrowdStatus, Output, PartnerStatus, PieceId},
    flow::CrowdFlow,
    kind::Bulk,
    parity::ParityGroup,
    partner::Partner,
    rank::Rank,
    search::PartnerSearch,
    shedding::Shedding,
    uplink::CrowdUplink,
    wire::{Feeding, NUMBER_END, Standing},
};

/// Interval of the work on partnerships.
const UPKEEP_INTERVAL: Duration = Duration::from_millis(500);

/// One node's part in the crowd of one overlay. See the [crate documentation](crate).
///
/// After each call that takes `&mut self`, drain [`Crowd::poll_output`] and read
/// [`Crowd::poll_timeout`].
#[derive(Debug)]
pub struct Crowd {
    bulk: Bulk,
    rng: Rng,
    timers: CrowdTimers,
    outputs: VecDeque<Output>,
    me: NodeId,
    joined: Time,
    /// The standing that the partners were last told.
    standing: Standing,
    /// Whether the owner lets the node serve the pieces of others.
    lends: bool,
    /// Members that are partners whatever they deliver. Bounded by the driver.
    neighbours: BTreeSet<NodeId>,
    partners: BTreeMap<NodeId, Partner>,
    search: PartnerSearch,
    /// Bounded by the driver.
    flows: BTreeMap<u64, CrowdFlow>,
    uplink: CrowdUplink,
    /// The usual time of an answer, over all partners.
    latency: Duration,
    shedding: Shedding,
}

#[derive(Debug, Default)]
struct CrowdTimers {
    upkeep: Option<Time>,
    /// A request falls overdue, or a partner's pause ends.
    requests: Option<Time>,
    announce: Option<Time>,
    deals: Option<Time>,
    /// Earliest time of the next announcement.
    quiet_until: Time,
    rotate_at: Time,
    /// Until this time, a node with few partners expects to find more.
    settles_at: Option<Time>,
}

impl Crowd {
    /// Creates the crowd of node `me`, which joins at `now`. It accepts partners, but seeks none.
    pub fn new(now: Time, me: NodeId, bulk: Bulk, rng: Rng) -> Self {
        Self {
            bulk,
            rng,
            timers: CrowdTimers::default(),
            outputs: VecDeque::new(),
            me,
            joined: now,
            standing: Standing {
                serves: true,
                is_alone: true,
                is_stalled: false,
                feeding: Feeding::Fed,
                grade: CrowdUplink::IDLE.grade(),
            },
            lends: true,
            neighbours: BTreeSet::new(),
            partners: BTreeMap::new(),
            search: PartnerSearch::new(),
            flows: BTreeMap::new(),
            uplink: CrowdUplink::IDLE,
            latency: Duration::ZERO,
            shedding: Shedding::default(),
        }
    }

    /// Sets the rate at which this node can upload pieces, in bytes per second.
    pub fn set_rate(&mut self, bytes_per_s: u64) {
        self.uplink.set_rate(bytes_per_s);

        // The partners learn it with their next message.
        self.standing.grade = self.uplink.grade();
    }

    /// Sets whether the owner lets this node serve the pieces of other nodes. Initially it does.
    pub fn set_serving(&mut self, serves: bool) {
        if std::mem::replace(&mut self.lends, serves) != serves {
            self.review_company();
        }
    }

    /// Starts to carry `flow`, whose pieces node `source` publishes. Repeating this is harmless.
    ///
    /// A stream wants all pieces at first, and a file none.
    pub fn open_flow(&mut self, now: Time, flow: u64, source: NodeId) {
        if let Some(state) = self.flows.get_mut(&flow) {
            state.source = source;
        } else {
            self.flows
                .insert(flow, CrowdFlow::new(now, self.bulk, source));
            self.announce_to_all(flow);
        }
    }

    /// Stops carrying `flow`.
    pub fn close_flow(&mut self, flow: u64) {
        self.forget(flow, &(0..u64::MAX));
        self.withdraw_requests(flow, |_| true);
        self.flows.remove(&flow);
        for partner in self.partners.values_mut() {
            partner.announcements.remove(&flow);
            partner.outbox.notes.remove(&flow);
        }
    }

    /// Sets the range in which the node requests the pieces of `flow` that it lacks.
    pub fn want(&mut self, now: Time, flow: u64, mut wanted: Range<u64>) {
        wanted.end = wanted.end.min(NUMBER_END - 1);
        wanted.start = wanted.start.min(wanted.end);
        let Some(state) = self
            .flows
            .get_mut(&flow)
            .filter(|state| state.wanted != wanted)
        else {
            return;
        };

        let before = std::mem::replace(&mut state.wanted, wanted.clone());
        if before.start != wanted.start || before.is_empty() {
            state.advanced_at = now;
        }
        state.urgent.retain(|number| wanted.contains(number));
        let (source, is_file) = (state.source, self.bulk.is_file());
        self.withdraw_requests(flow, |number| !wanted.contains(&number));

        // Only the source deals, and needs to know that a file's range has opened.
        if is_file && (before.is_empty() || wanted.start < before.start) {
            self.announce_to(source, flow);
        }
        if is_file {
            self.request(now);
        }
    }

    /// States the size of each piece of `flow` by number. Such a flow has no order.
    pub fn set_sizes(&mut self, flow: u64, sizes: Vec<u32>) {
        if let Some(state) = self.flows.get_mut(&flow) {
            (state.listing.sizes, state.listing.is_unordered) = (sizes, true);
        }
    }

    /// Lets the early pieces of a listed `flow` go first.
    pub fn prefer_order(&mut self, flow: u64) {
        if let Some(state) = self.flows.get_mut(&flow) {
            state.listing.is_unordered = false;
        }
    }

    /// Requests `piece` before all others.
    pub fn hasten(&mut self, now: Time, piece: PieceId) {
        if let Some(state) = self.flows.get_mut(&piece.flow) {
            state.hasten(piece.number);
            self.request(now);
        }
    }

    /// Records that the node holds the parity of `group`, and can thus rebuild any one of these
    /// pieces. It then requests all but one of them.
    pub fn on_parity(&mut self, flow: u64, group: ParityGroup) {
        if let Some(state) = self.flows.get_mut(&flow) {
            state.parities.held.insert(group.parity, group);
        }
    }

    /// Records that the node has dropped these pieces.
    pub fn forget(&mut self, flow: u64, numbers: &Range<u64>) {
        if let Some(state) = self.flows.get_mut(&flow).filter(|_| !numbers.is_empty()) {
            state.forget(numbers);
            self.drop_uploads(|piece| piece.flow == flow && numbers.contains(&piece.number));
        }
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        let is_due = |at: &mut Time| *at <= now;
        if self.timers.upkeep.take_if(is_due).is_some() {
            self.tend_partners(now);
            self.review_shedding(now);
            self.expire_uploads(now);
            self.review_requests(now);
        } else if self.timers.requests.take_if(is_due).is_some() {
            self.review_requests(now);
        }

        if self.timers.deals.take_if(is_due).is_some() {
            self.review_deals(now);
        }
        if self.timers.announce.take_if(is_due).is_some() {
            self.announce(now);
        }
    }

    /// When to call [`Crowd::handle_timeout`] next.
    pub fn poll_timeout(&self) -> Option<Time> {
        let timers = &self.timers;
        let deadlines = [
            timers.upkeep,
            timers.requests,
            timers.announce,
            timers.deals,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// The next request to the driver.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When this node joined.
    pub const fn joined(&self) -> Time {
        self.joined
    }

    /// Whether `flow` is open.
    pub fn has_flow(&self, flow: u64) -> bool {
        self.flows.contains_key(&flow)
    }

    /// Whether `piece` is missing and in the wanted range.
    pub fn lacks(&self, piece: PieceId) -> bool {
        let state = self.flows.get(&piece.flow);
        state.is_some_and(|state| state.lacks(piece.number))
    }

    /// Whether `peer` was greeted or has greeted this node.
    pub fn is_partner(&self, peer: NodeId) -> bool {
        self.partners.contains_key(&peer)
    }

    /// Whether `peer` is a partner that has no other one to supply it.
    pub fn is_dependent(&self, peer: NodeId) -> bool {
        let standing = self
            .partners
            .get(&peer)
            .and_then(|partner| partner.standing);
        standing.is_some_and(|standing| standing.is_alone)
    }

    /// Whether any partner offers `piece`.
    pub fn is_offered(&self, piece: PieceId) -> bool {
        self.partners.values().any(|partner| partner.offers(piece))
    }

    /// The partners, and whether they shed this node.
    pub fn status(&self) -> CrowdStatus {
        let agreed = self
            .partners
            .iter()
            .filter(|(_, partner)| partner.standing.is_some());
        let partners = agreed.map(|(&peer, partner)| PartnerStatus {
            peer,
            received: partner.received,
            sent: partner.sent,
        });
        CrowdStatus {
            partners: partners.collect(),
            is_shed: self.shedding.is_shed(),
        }
    }

    /// Records that the node has given up on `count` pieces of a stream.
    pub fn on_missed(&mut self, count: u64) {
        self.shedding.on_missed(count);
    }

    /// Lets the node make way during an overload of a stream, and return afterwards.
    fn review_shedding(&mut self, now: Time) {
        if self.bulk.is_file() {
            return;
        }

        let (was_shed, was_assisting) = (self.shedding.is_shed(), self.shedding.is_assisting());
        let rank = Rank::among(self.me, self.standing, self.rivals());
        if !self.shedding.review(now, rank, &mut self.rng) {
            return;
        }

        // A node that returns must not request all that it has skipped.
        let has_returned = was_assisting && !self.shedding.is_assisting();
        let is_returning = self.shedding.feeding() == Feeding::Returning;
        for (&tag, flow) in &mut self.flows {
            if is_returning && !has_returned {
                continue;
            }
            let announcements = self.partners.values();
            let announcements = announcements.filter_map(|partner| partner.announcement(tag));
            let ends = announcements.map(|latest| latest.offers.span().end);
            flow.skip_offered(ends.filter(|_| has_returned).collect());
        }

        self.set_standing(Standing {
            feeding: self.shedding.feeding(),
            ..self.standing
        });
        if self.shedding.is_shed() != was_shed {
            self.outputs.push_back(Output::Shed(!was_shed));
        }
    }

    /// The partners that compete for pieces.
    fn rivals(&self) -> impl Iterator<Item = (NodeId, Standing)> {
        let members = self
            .partners
            .iter()
            .filter(|&(&peer, _)| !self.is_source(peer));
        members.filter_map(|(&peer, partner)| Some((peer, partner.standing?)))
    }

    /// An owner's policy does not restrict the node's own pieces.
    fn may_serve(&self, flow: &CrowdFlow, peer: NodeId) -> bool {
        self.serves(peer) || flow.source == self.me
    }

    /// Whether `peer` gets the pieces of other senders from this node. A sender that spares its
    /// line still serves a neighbour without another supplier.
    fn serves(&self, peer: NodeId) -> bool {
        let is_needed = || self.neighbours.contains(&peer) && self.is_dependent(peer);
        self.standing.serves || (self.lends && is_needed())
    }

    fn arm_upkeep(&mut self, now: Time) {
        self.timers.upkeep.get_or_insert(now + UPKEEP_INTERVAL);
    }
}

/// Moves `timer` to `at`, unless it is due earlier.
fn set_earliest(timer: &mut Option<Time>, at: Time) {
    *timer = Some(timer.map_or(at, |due| due.min(at)));
}
