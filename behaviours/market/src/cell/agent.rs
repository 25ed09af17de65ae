//! The agent of a cell: sells the slots of its members and places the buyers on nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{Input, Machine, NodeId, Output, OverlayId, pack::Few};

use super::{
    Event, Name, Trader,
    clock::CLOCK_OFF_MS,
    member::narrow,
    placement::{Distances, Placement, keeps_id},
    position::Standing,
    wire::{MemberOffer, Message, Tenants},
};
use crate::{
    Cell, Money, Pair,
    exchange::{
        Command, Event as Traded, Lead,
        wire::{COUNT_MAX, Slots},
    },
    ledger::{Head, Signer},
};

/// Time that a new agent waits for its members to report their leases. A member that reports later
/// adds its slots then, and its leases continue in the meantime.
const GATHER: Duration = Duration::from_secs(3);
/// Buffered offers from nodes that are not known as members yet. Overflow: the offer is dropped,
/// and the node repeats it within an epoch.
const EARLY_MAX: usize = 64;
/// Rounds after which marginal values are recomputed even without new input, because a reduced
/// floor share is only kept for a limited time.
const LOOK_AGAIN: u32 = 5;
/// Delay that batches the placement of simultaneous trades.
const SEAT: Duration = Duration::from_millis(100);

impl Trader {
    pub(super) fn on_standing(&mut self, standing: Standing) {
        self.looked = None;
        let before = std::mem::replace(&mut self.standing, standing);
        let leads = self.standing.agent == Some(self.me);
        if self.standing.agent != before.agent {
            self.questions.clear();
            self.offer_soon();
        } else if let Some((_, size)) = &mut self.cell {
            *size = self.standing.size;
        }
        if !leads && self.desk.is_some() {
            self.leave_legacy(&before);
            self.resign();
        } else if leads && self.desk.is_none() {
            self.desk = Some(Placement::default());
            self.predecessor = before.agent;
            self.timers.set(Name::Lead, self.now + GATHER);
            self.gather();
        } else if self.standing.mates != before.mates {
            self.part_with(&before.mates);
        }
        let mates = &self.standing.mates;
        let seated = |id: &NodeId| mates.binary_search(id).is_ok();
        let early = std::mem::take(&mut self.early);
        let (early, later) = early.into_iter().partition(|(id, _)| seated(id));
        self.early = later;
        let early: BTreeMap<NodeId, MemberOffer> = early;
        for (from, offer) in early {
            self.on_offer(from, &offer);
        }
        if self.standing.hub != before.hub {
            self.listed.clear();
            self.introduced.1.clear();
            self.asked.1 = None;
            self.idle = false;
            self.report_cell();
        }
        if self.standing.posts != before.posts {
            self.take_posts();
        }
    }

    /// Requests an offer from each member that has not sent one. Most members send it on their own
    /// when the agent changes, but they see no change if the agent lost its role only briefly.
    fn gather(&mut self) {
        let desk = self.desk.as_ref();
        let mates = self.standing.mates.iter().copied();
        let silent = mates.filter(|&mate| !desk.is_some_and(|desk| desk.knows(mate)));
        for mate in silent.collect::<Vec<_>>() {
            self.say(mate, Message::Gather);
        }
    }

    fn resign(&mut self) {
        self.desk = None;
        self.leads = false;
        self.sold.clear();
        self.listed.clear();
        self.vouched.clear();
        self.introduced.1.clear();
        self.asked = (None, None);
        self.early.clear();
        for name in [Name::Lead, Name::Seat, Name::Value, Name::Round] {
            self.timers.clear(name);
        }
        self.order(Command::Resign);
    }

    /// Removes departed members together with their slots and their demand.
    fn part_with(&mut self, before: &[NodeId]) {
        let gone = before.iter();
        let gone = gone.filter(|id| self.standing.mates.binary_search(id).is_err());
        let gone: Vec<_> = gone.copied().collect();
        // A member that never sent an offer may have crashed before this node became agent.
        let desk = self.desk.as_ref();
        let known = |ids: &[NodeId]| {
            let known = ids
                .iter()
                .filter(|&&id| desk.is_some_and(|desk| desk.knows(id)));
            known.count()
        };
        let (all, left) = (known(before), known(&gone));
        let mut lost: BTreeMap<Pair, u32> = BTreeMap::new();
        let mut users: BTreeMap<u64, f64> = BTreeMap::new();
        for id in gone {
            let of = self.desk.as_mut().map(|desk| desk.remove(id));
            let (tenants, wanted) = of.unwrap_or_default();
            for (pair, slots) in tenants {
                *lost.entry(pair).or_default() += slots;
            }
            for (app, slots) in wanted {
                *users.entry(app).or_default() += slots;
            }
        }
        self.part_with_users(&users);
        if !self.leads {
            return;
        }
        let count = |mates: usize| u32::try_from(mates).unwrap_or(u32::MAX);
        if !keeps_id(count(all - left), count(all)) {
            // The departed members form a cell too, and may keep the old ID.
            self.cell = None;
            if let Some(desk) = &mut self.desk {
                desk.invalidate_id();
            }
            return self.lead();
        }
        for (pair, slots) in lost {
            self.order(Command::Lost { pair, slots });
        }
        self.supply();
    }

    pub(super) fn on_offer(&mut self, from: NodeId, offer: &MemberOffer) {
        if self.standing.mates.binary_search(&from).is_err() {
            // The offer may arrive before the membership update.
            if self.early.len() < EARLY_MAX || self.early.contains_key(&from) {
                self.early.insert(from, offer.clone());
            }
            return;
        }
        let Some(desk) = &mut self.desk else { return };
        let new = !desk.knows(from);
        desk.on_offer(from, offer);
        if !self.leads {
            let mut awaited = self.standing.mates.iter();
            let gone = self.predecessor;
            if awaited.all(|&mate| desk.knows(mate) || Some(mate) == gone) {
                self.lead();
            }
            return;
        }
        if let Some((cell, _)) = self.cell.filter(|_| new) {
            desk.adopt(from, cell);
        }
        let tenants = desk.tenants(from);
        self.supply();
        if new {
            // A member that reports late, or comes from another cell, brings its tenants.
            for (pair, Slots(slots)) in tenants {
                self.order(Command::Found { pair, slots });
            }
        }
        // The member may also have missed the cell's ID.
        let heard = offer.cell.map(|(cell, _)| cell);
        if new || heard != self.cell.map(|(cell, _)| cell) {
            self.tell_tenants(from);
        }
        // Computing marginal values is expensive, so frequent offers trigger it at most once per
        // round.
        let at = (self.now + SEAT).max(self.valued + self.config.market.round);
        self.timers.set_earliest(Name::Value, at);
    }

    /// Starts trading from the leases that the members reported.
    pub(super) fn lead(&mut self) {
        self.timers.clear(Name::Lead);
        let (now_ms, own) = (self.clock_ms(), self.cell());
        let (Some(desk), Some(cluster)) = (&mut self.desk, self.standing.cell) else {
            return;
        };
        let named = desk.inherited_id(own);
        let inherits = named.is_some();
        let cell = named.unwrap_or_else(|| fresh_name(cluster.id, now_ms));
        let size = desk.adopt_all(cell);
        let book: Vec<_> = desk.book().into_iter().collect();
        // No holdings in other cells need recovery if the cell is new or has no neighbours.
        let knows = !inherits || self.standing.hub.is_none();
        let ours = book.iter().filter(|(pair, _)| pair.home() == cell);
        let held = ours.map(|&(pair, slots)| (pair, cell, slots)).collect();
        desk.settle(None);
        self.cell = Some((cell, size));
        self.leads = true;
        self.looked = None;
        // The exchange restarts without slots and without marginal values.
        self.supplied = None;
        for sold in self.sold.values_mut() {
            sold.revalue();
        }
        self.order(Command::Lead(Lead {
            cell,
            clock_ms: self.clock_ms(),
            book,
            held: knows.then_some(held),
        }));
        self.inherit(cell);
        // The exchange needs supply and demand before it publishes its first price.
        self.on_round();
        self.renew(true);
    }

    /// Updates the exchange with the prices of other cells and with local supply and demand.
    pub(super) fn on_round(&mut self) {
        if !self.leads {
            return;
        }
        self.timers
            .set(Name::Round, self.now + self.config.market.round);
        // A cell counts as alive while the hub lists it.
        let prices: Vec<_> = self.listed.values().map(|listed| listed.price).collect();
        for price in prices {
            self.order(Command::Heard(price));
        }
        self.supply();
        self.remember();
        let lasts = self.config.market.round * LOOK_AGAIN;
        let known = self.looked.filter(|&at| self.now.since(at) < lasts);
        if known.is_none() {
            self.tell_tables();
        }
        self.seat(true);
        let first = self.told_price == Money::ZERO && self.price > Money::ZERO;
        if first || self.clock_ms() / 1_000 % 10 == 5 {
            self.renew(first);
        }
    }

    /// Reports changes of the supply to the exchange.
    pub(super) fn supply(&mut self) {
        let Some(desk) = self.desk.as_ref().filter(|_| self.leads) else {
            return;
        };
        let supply = desk.supply(self.price);
        let limits = desk.limits(self.apps.keys());
        let known = self.supplied.replace((supply, limits.clone()));
        let (known, known_limits) = known.unzip();
        if known_limits.unwrap_or_default() != limits {
            self.order(Command::Limits(limits));
        }
        if known != Some(supply) {
            self.order(Command::Slots {
                slots: supply.slots.min(COUNT_MAX),
                reserve: supply.reserve,
            });
        }
    }

    pub(super) fn seat_soon(&mut self) {
        if self.leads {
            self.timers.set_earliest(Name::Seat, self.now + SEAT);
        }
    }

    /// Places the tenants on nodes and notifies the affected members. With `follow_demand`, slots
    /// may also move closer to their users.
    pub(super) fn seat(&mut self, follow_demand: bool) {
        let (home, apps) = (self.cell(), &self.apps);
        let cost = |app| {
            apps.get(&OverlayId(app))
                .map_or(0.0, |terms| narrow(terms.delay_cost))
        };
        let distances = Distances { home, cost: &cost };
        let Some(desk) = self.desk.as_mut().filter(|_| self.leads) else {
            return;
        };
        let version = self.market.book_changes();
        let (mut changed, mut lost) = (BTreeSet::new(), Vec::new());
        if !desk.is_settled(version) {
            let book = self.market.book().collect();
            changed = desk.place(&book, distances);
            lost = desk.unplaced(&book);
            desk.settle(lost.is_empty().then_some(version));
        }
        if follow_demand {
            changed.extend(desk.follow_demand(distances));
        }
        for node in changed {
            self.tell_tenants(node);
        }
        // A slot that fits on no node is lost. Its region is notified and buys another.
        for (pair, slots) in lost {
            self.order(Command::Lost { pair, slots });
        }
    }

    /// Seals a member's ledger for an epoch, provided that the epoch has just ended by the agent's
    /// clock.
    pub(super) fn on_close(&mut self, from: NodeId, epoch: u64, head: Head) {
        let seated = self.standing.mates.binary_search(&from).is_ok();
        // Without this tolerance, a member whose clock is slightly ahead would always be too early.
        let soon = self.clock_ms().saturating_add(CLOCK_OFF_MS) / self.epoch_ms() + 1;
        let ended = [self.epoch(), soon].contains(&epoch.saturating_add(1));
        if let Some(secret) = &self.config.secret
            && self.leads
            && seated
            && ended
        {
            let signer = Signer::new(secret, &self.config.network);
            let seal = signer.seal(&from, epoch, head);
            self.say(from, Message::Sealed(Box::new(seal)));
        }
    }

    /// Renews leases by sending each member its tenants again, once per epoch. Members without
    /// tenants receive the price once per minute, or now if `all` is set.
    fn renew(&mut self, all: bool) {
        self.gather();
        let all = all || self.epoch().is_multiple_of(6);
        if all {
            self.told_price = self.price;
        }
        let Some(desk) = &mut self.desk else { return };
        if let Some((cell, size)) = &mut self.cell {
            *size = desk.adopt_all(*cell);
        }
        let nodes = desk.nodes();
        let nodes: Vec<_> = nodes
            .filter(|&node| all || !desk.tenants(node).is_empty())
            .collect();
        for node in nodes {
            self.tell_tenants(node);
        }
    }

    fn tell_tenants(&mut self, node: NodeId) {
        let (Some(desk), Some((cell, size))) = (&self.desk, self.cell) else {
            return;
        };
        let tenants = Tenants {
            cell,
            size,
            free: Slots(desk.free()),
            price: self.price,
            assigned: Few(desk.tenants(node)),
            verdict: self.verdict,
            clock_ms: self.clock_ms(),
        };
        self.say(node, Message::Tenants(Box::new(tenants)));
    }

    pub(super) fn order(&mut self, command: Command) {
        self.trade(Input::Command(command));
    }

    pub(super) fn trade(&mut self, input: Input<Command, crate::exchange::Message>) {
        let heard = matches!(input, Input::Received { .. });
        self.market.handle(self.now, input);
        self.carry();
        if heard {
            self.seat_soon();
        }
    }

    /// Forwards the outputs of the exchange.
    pub(super) fn carry(&mut self) {
        while let Some(output) = self.market.poll_output() {
            match output {
                Output::Event(event) => self.on_traded(&event),
                Output::Send { to, message, lane } => {
                    self.introduce(to);
                    let message = Message::Trade(message);
                    self.outputs.push_back(Output::Send { to, message, lane });
                }
                Output::Dial(peer) => self.outputs.push_back(Output::Dial(peer)),
                Output::Release(peer) => self.outputs.push_back(Output::Release(peer)),
                Output::Penalise(peer, offence) => {
                    self.outputs.push_back(Output::Penalise(peer, offence));
                }
            }
        }
    }

    fn on_traded(&mut self, event: &Traded) {
        match event {
            Traded::Priced(price) => {
                let ask = price.quote.asks.last();
                if ask <= Money::MOST {
                    self.price = ask;
                }
                self.asked.0 = Some(*price);
                self.report_cell();
            }
            Traded::Moved(_) | Traded::Traded { .. } => self.seat_soon(),
            Traded::Mended { .. } => {
                // The slots may be in a cell that has no delay cost yet.
                self.looked = None;
                self.seat_soon();
            }
            Traded::Certified(certificate) => self.on_certified(certificate),
            &Traded::Unserved { pair, cell } => self.on_unserved(pair.app, cell),
            Traded::Silent(cell) => {
                self.tell(Event::Told(format!("{cell:?} stopped responding")));
            }
            Traded::Refused { id, reason } => {
                self.tell(Event::Told(format!(
                    "the exchange rejected the command for {id:x}: {reason}"
                )));
            }
        }
    }
}

/// Returns a cell ID that is unique with high probability. The cluster ID alone could repeat.
fn fresh_name(cluster: u64, now_ms: u64) -> Cell {
    let salt = now_ms.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    Cell(cluster ^ salt)
}
