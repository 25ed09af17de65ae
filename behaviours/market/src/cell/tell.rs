//! Distribution of prices and certificates through the hubs.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{NodeId, pack::Few};

use super::{
    Name, Trader, Verdict,
    hub::{self, Hub},
    wire::{Among, Board, CertificateSums, ClusterReport, Demand, Listed, Message},
};
use crate::{
    Money,
    exchange::{
        Certificate, Command,
        wire::{Price, RATES, Slots},
    },
};

/// Delay that batches price updates.
const SOON: Duration = Duration::from_millis(50);
/// Time that a hub waits for late sums.
const LATE: Duration = Duration::from_secs(1);

/// Maximum number of cells whose agents are remembered.
const VOUCHED_MAX: usize = 256;

impl Trader {
    /// Reports this cell's price to the hub if it has changed significantly.
    pub(super) fn report_cell(&mut self) {
        let (Some(price), Some(hub)) = (self.asked.0, self.standing.hub) else {
            return;
        };
        let news = self.asked.1.is_none_or(|before| is_news(&before, &price));
        if self.leads && news && (hub == self.me || self.is_connected(hub)) {
            let is_new = self.asked.1.is_none() && self.listed.is_empty();
            self.asked.1 = Some(price);
            let rest = ClusterReport {
                is_new,
                ..ClusterReport::default()
            };
            self.report(hub, rest);
        }
    }

    fn report(&mut self, hub: NodeId, rest: ClusterReport) {
        let supply = self.desk.as_ref().map(|desk| desk.supply(self.price));
        let listed = self.asked.1.map(|price| Listed {
            price,
            place: self.standing.place,
            near: true,
            slots: Slots(supply.unwrap_or_default().slots),
            silent: 0,
        });
        let report = ClusterReport {
            level: 1,
            cells: Few(listed.into_iter().collect()),
            ..rest
        };
        self.say(hub, Message::Report(Box::new(report)));
    }

    /// Sends this cell's price to an agent before trading with it, unless a hub already does.
    pub(super) fn introduce(&mut self, to: NodeId) {
        let epoch = self.epoch();
        if self.introduced.0 != epoch {
            self.introduced = (epoch, BTreeSet::new());
        }
        let Some(price) = self.asked.0.filter(|_| to != self.me) else {
            return;
        };
        if !self.introduced.1.insert(to) {
            return;
        }
        let mut cells = self.listed.values();
        if !cells.any(|listed| listed.near && listed.price.agent == to) {
            self.say(to, Message::Introduce(price));
        }
    }

    /// Accepts an introduction. An agent may represent one cell per epoch, and no cell that the hub
    /// lists with another agent.
    pub(super) fn on_introduced(&mut self, price: &Price) {
        let (agent, cell, epoch) = (price.agent, price.cell, self.epoch());
        let listed = self.listed.get(&cell);
        if self.desk.is_none() || listed.is_some_and(|listed| listed.price.agent != agent) {
            return;
        }
        self.met.retain(|_, (_, met)| *met == epoch);
        let full = self.met.len() >= self.config.peers_max;
        let known = self.met.get(&agent);
        if known.map_or(!full, |&(of, _)| of == cell) {
            self.met.insert(agent, (cell, epoch));
            self.order(Command::Heard(*price));
        }
    }

    /// Reports this cell's part of the epoch's certificate.
    pub(super) fn on_certified(&mut self, certificate: &Certificate) {
        let mut bounds = [0.0; RATES];
        for (bound, &micros) in bounds.iter_mut().zip(&certificate.bounds) {
            *bound = opus_model::money::value(micros);
        }
        let sums = CertificateSums {
            epoch: certificate.epoch,
            utility: opus_model::money::value(certificate.utility),
            bounds,
            cells: 1,
            of: 1,
        };
        let demand = self.desk.iter().flat_map(super::Placement::demand);
        let demand = demand.map(|(app, slots)| Demand {
            app,
            slots: super::member::narrow(slots),
        });
        let demand = hub::total_demand(demand);
        let spent = self.spent();
        let idle = sums.is_idle() && self.idle;
        self.idle = sums.is_idle();
        match self.standing.hub {
            // The hub keeps using the last idle report.
            Some(_) if idle && spent.is_empty() => {}
            Some(hub) => {
                let rest = ClusterReport {
                    sums: Some(sums),
                    demand: Few(demand),
                    spent: Few(spent),
                    ..ClusterReport::default()
                };
                self.report(hub, rest);
            }
            None => {
                let before = self.affordable.iter().map(|(&app, &slots)| (app, slots));
                let affordable = self.fitting(&spent, &before.collect::<Vec<_>>());
                self.on_verdict(verdict(&sums), &hub::whole_ranges(&demand), &affordable);
                self.forget_replicas();
            }
        }
    }

    fn on_verdict(
        &mut self,
        verdict: Verdict,
        demand: &[(u64, Among)],
        affordable: &[(u64, Slots)],
    ) {
        self.verdict = Some(verdict);
        self.looked = None;
        self.demand_ranges = demand.iter().copied().collect();
        self.on_fits(affordable);
    }

    /// Creates and removes hubs to match this node's agent roles in dicast.
    pub(super) fn take_posts(&mut self) {
        let posts = self.standing.posts.clone();
        let levels: Vec<_> = posts.iter().map(|post| post.level).collect();
        self.hubs.retain(|level, _| levels.contains(level));
        for level in 2..=opus_core::LEVELS_MAX {
            if !levels.contains(&level) {
                self.timers.clear(Name::Board(level));
                self.timers.clear(Name::Sum(level));
            }
        }
        for post in posts {
            let hub = self.hubs.entry(post.level);
            let hub = hub.or_insert_with(|| Hub::new(post.level));
            if hub.set_children(&post.seats) && post.hub.is_none() {
                hub.redistribute_shares();
            }
            self.board_soon(post.level);
        }
    }

    fn above(&self, level: u8) -> Option<NodeId> {
        let post = self.standing.posts.iter().find(|post| post.level == level);
        post.and_then(|post| post.hub)
    }

    /// Handles a report from a child cluster.
    pub(super) fn on_report(&mut self, from: NodeId, report: ClusterReport) {
        let level = report.level.saturating_add(1);
        let Some(hub) = self.hubs.get_mut(&level).filter(|hub| hub.knows(from)) else {
            return;
        };
        let epoch = report.sums.map(|sums| sums.epoch);
        hub.on_report(from, report);
        let whole = epoch.is_some_and(|epoch| hub.is_summed(epoch));
        if whole {
            self.sum_up(level);
        } else if epoch.is_some() {
            self.timers.set_earliest(Name::Sum(level), self.now + LATE);
        }
        self.board_soon(level);
    }

    /// Adds up an epoch once all sums have arrived or the wait has timed out.
    pub(super) fn sum_up(&mut self, level: u8) {
        self.timers.clear(Name::Sum(level));
        let ended = self.epoch().saturating_sub(1);
        let above = self.above(level);
        let Some(hub) = self.hubs.get_mut(&level) else {
            return;
        };
        let sums = hub.sums(ended);
        if sums.cells == 0 {
            return;
        }
        hub.record_outages(ended);
        let spent = hub.spent_below();
        if let Some(above) = above {
            let report = ClusterReport {
                level,
                is_new: false,
                cells: Few(hub.cheapest()),
                sums: Some(sums),
                demand: Few(hub.demand_below()),
                spent: Few(spent),
            };
            self.say(above, Message::Report(Box::new(report)));
        } else {
            let (before, placed) = (hub.affordable.clone(), hub.replicas.clone());
            // Late sums trigger a second pass. Keep the results that were already distributed.
            let again = hub
                .verdict
                .is_some_and(|verdict| verdict.epoch == sums.epoch);
            let (affordable, replicas) = if again {
                (before, placed)
            } else {
                (self.fitting(&spent, &before), self.place_replicas(level))
            };
            if let Some(hub) = self.hubs.get_mut(&level) {
                hub.set_results(verdict(&sums), affordable, replicas);
            }
        }
        self.board_soon(level);
    }

    pub(super) fn board_soon(&mut self, level: u8) {
        if self.hubs.contains_key(&level) {
            self.timers
                .set_earliest(Name::Board(level), self.now + SOON);
        }
    }

    /// Sends changes to the children, and the cheapest cells to the parent hub.
    pub(super) fn tell_below(&mut self, level: u8) {
        let Some(mut hub) = self.hubs.remove(&level) else {
            return;
        };
        let boards = hub.boards(|id| id == self.me || self.is_connected(id));
        let above = self.above(level);
        let is_new = hub.is_new();
        let news = above.and_then(|above| Some((above, hub.cheapest_if_changed()?)));
        self.hubs.insert(level, hub);
        for (to, mut board) in boards {
            board.clock_ms = self.clock_ms();
            self.say(to, Message::Board(Box::new(board)));
        }
        if let Some((above, cells)) = news {
            let report = ClusterReport {
                level,
                is_new,
                cells: Few(cells),
                ..ClusterReport::default()
            };
            self.say(above, Message::Report(Box::new(report)));
        }
    }

    /// Handles a board from a parent hub.
    pub(super) fn on_board(&mut self, from: NodeId, board: &Board) {
        let told = self.standing.hub == Some(from)
            || self.above(board.level.saturating_sub(1)) == Some(from);
        if told && from != self.me {
            self.set_clock(board.clock_ms);
        }
        if board.level == 2 && self.standing.hub == Some(from) {
            // Marginal values depend on distances, but not on prices.
            if hub::apply_board(&mut self.listed, board) {
                self.looked = None;
            }
            if board.fresh {
                // The hub is new and needs a full report.
                self.asked.1 = None;
                self.idle = false;
                self.report_cell();
            }
            if let Some(verdict) = board.verdict {
                self.on_verdict(verdict, &board.demand.0, &board.affordable.0);
                self.on_replicas(&board.replicas.0);
            }
            for agent in &board.ended.0 {
                let cells = self.vouched.iter().filter(|(_, speaks)| *speaks == agent);
                for cell in cells.map(|(&cell, _)| cell).collect::<Vec<_>>() {
                    self.order(Command::Missing { cell });
                }
            }
            for listed in &board.cells.0 {
                self.vouched.insert(listed.price.cell, listed.price.agent);
                self.order(Command::Heard(listed.price));
            }
            if self.vouched.len() > VOUCHED_MAX {
                let listed = &self.listed;
                self.vouched.retain(|cell, _| listed.contains_key(cell));
            }
            return;
        }
        let level = board.level.saturating_sub(1);
        if self.above(level) == Some(from)
            && let Some(hub) = self.hubs.get_mut(&level)
        {
            hub.on_board(board);
            self.board_soon(level);
        }
    }
}

fn verdict(sums: &CertificateSums) -> Verdict {
    let bound = sums.bounds.into_iter().fold(f64::INFINITY, f64::min);
    Verdict {
        epoch: sums.epoch,
        utility: sums.utility,
        bound,
        cells: sums.cells,
        of: sums.of,
    }
}

/// Returns whether a price change is worth reporting: an ask moved by 1%, the reserve changed, the
/// free slots doubled or halved, or a new certificate price differs from the reserve. Other agents
/// assume the reserve for a certificate price that they did not receive.
fn is_news(before: &Price, now: &Price) -> bool {
    let moved = |old: Money, new: Money| (new - old).0.abs() > old.percent(1).0.max(100);
    let asks = before.quote.asks.0.into_iter().zip(now.quote.asks.0);
    let mut named = now.fixed.into_iter();
    let rates = (before.epoch, before.fixed) != (now.epoch, now.fixed)
        && named.any(|rate| rate <= Money::MOST && moved(now.quote.reserve, rate));
    let free = |price: &Price| price.quote.free.0.checked_ilog2();
    before.quote.reserve != now.quote.reserve
        || rates
        || free(before) != free(now)
        || asks.into_iter().any(|(a, b)| moved(a, b))
}
