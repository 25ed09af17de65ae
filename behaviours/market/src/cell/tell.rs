//! Prices and certificates on their way through the hubs.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{NodeId, pack::Few};

use super::{
    Name, Trader, Verdict,
    hub::{self, Hub},
    wire::{Among, Board, Demand, Listed, Message, Report, Sums},
};
use crate::{
    Money,
    exchange::{
        Certificate, Command,
        wire::{Price, RATES, Slots},
    },
};

/// What comes in within this time goes on together.
const SOON: Duration = Duration::from_millis(50);
/// How long a hub waits for the sums of those who are late.
const LATE: Duration = Duration::from_secs(1);

/// Cells whose agents are remembered.
const VOUCHED_MAX: usize = 256;

impl Trader {
    /// Tells the hub above what our cell asks, if that is news.
    pub(super) fn report_cell(&mut self) {
        let (Some(price), Some(hub)) = (self.asked.0, self.standing.hub) else {
            return;
        };
        let news = self.asked.1.is_none_or(|before| is_news(&before, &price));
        if self.leads && news && (hub == self.me || self.is_connected(hub)) {
            let begins = self.asked.1.is_none() && self.listed.is_empty();
            self.asked.1 = Some(price);
            let rest = Report {
                begins,
                ..Report::default()
            };
            self.report(hub, rest);
        }
    }

    fn report(&mut self, hub: NodeId, rest: Report) {
        let supply = self.desk.as_ref().map(|desk| desk.supply(self.price));
        let listed = self.asked.1.map(|price| Listed {
            price,
            place: self.standing.place,
            near: true,
            slots: Slots(supply.unwrap_or_default().slots),
            silent: 0,
        });
        let report = Report {
            level: 1,
            cells: Few(listed.into_iter().collect()),
            ..rest
        };
        self.say(hub, Message::Report(Box::new(report)));
    }

    /// An agent that no hub tells of our cell hears of it from us, before we trade with it.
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

    /// An agent speaks for one cell in an epoch, and for none of which the hub says that it is
    /// another's.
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

    /// Our own part of the epoch's certificate.
    pub(super) fn on_certified(&mut self, certificate: &Certificate) {
        let mut bounds = [0.0; RATES];
        for (bound, &micros) in bounds.iter_mut().zip(&certificate.bounds) {
            *bound = opus_model::money::value(micros);
        }
        let sums = Sums {
            epoch: certificate.epoch,
            utility: opus_model::money::value(certificate.utility),
            bounds,
            cells: 1,
            of: 1,
        };
        let demand = self.desk.iter().flat_map(super::Desk::demand);
        let demand = demand.map(|(app, slots)| Demand {
            app,
            slots: super::member::narrow(slots),
        });
        let demand = hub::largest(demand);
        let spent = self.spent();
        let idle = sums.is_idle() && self.idle;
        self.idle = sums.is_idle();
        match self.standing.hub {
            // What the hub heard last goes on.
            Some(_) if idle && spent.is_empty() => {}
            Some(hub) => {
                let rest = Report {
                    sums: Some(sums),
                    demand: Few(demand),
                    spent: Few(spent),
                    ..Report::default()
                };
                self.report(hub, rest);
            }
            None => {
                let before = self.fits.iter().map(|(&app, &slots)| (app, slots));
                let fits = self.fitting(&spent, &before.collect::<Vec<_>>());
                self.on_verdict(verdict(&sums), &hub::alone(&demand), &fits);
                self.forget_replicas();
            }
        }
    }

    fn on_verdict(&mut self, verdict: Verdict, demand: &[(u64, Among)], fits: &[(u64, Slots)]) {
        self.verdict = Some(verdict);
        self.looked = None;
        self.among = demand.iter().copied().collect();
        self.on_fits(fits);
    }

    /// As the dicast has it: the clusters of clusters whose agent we are.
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
            if hub.seat(&post.seats) && post.hub.is_none() {
                hub.deal_again();
            }
            self.board_soon(post.level);
        }
    }

    fn above(&self, level: u8) -> Option<NodeId> {
        let post = self.standing.posts.iter().find(|post| post.level == level);
        post.and_then(|post| post.hub)
    }

    /// A cluster below one of ours speaks.
    pub(super) fn on_report(&mut self, from: NodeId, report: Report) {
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

    /// All sums of an epoch are there, or as many as will be.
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
        hub.listen(ended);
        let spent = hub.spent_below();
        if let Some(above) = above {
            let report = Report {
                level,
                begins: false,
                cells: Few(hub.cheapest()),
                sums: Some(sums),
                demand: Few(hub.demand_below()),
                spent: Few(spent),
            };
            self.say(above, Message::Report(Box::new(report)));
        } else {
            let (before, placed) = (hub.fits.clone(), hub.replicas.clone());
            // Late sums come in a second time, and everybody has heard the first.
            let again = hub
                .verdict
                .is_some_and(|verdict| verdict.epoch == sums.epoch);
            let (fits, replicas) = if again {
                (before, placed)
            } else {
                (self.fitting(&spent, &before), self.place_replicas(level))
            };
            if let Some(hub) = self.hubs.get_mut(&level) {
                hub.judge(verdict(&sums), fits, replicas);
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

    /// Tells those below what changed, and the hub above which cells are cheapest now.
    pub(super) fn tell_below(&mut self, level: u8) {
        let Some(mut hub) = self.hubs.remove(&level) else {
            return;
        };
        let boards = hub.boards(|id| id == self.me || self.is_connected(id));
        let above = self.above(level);
        let begins = hub.begins();
        let news = above.and_then(|above| Some((above, hub.cheapest_news()?)));
        self.hubs.insert(level, hub);
        for (to, mut board) in boards {
            board.clock_ms = self.clock_ms();
            self.say(to, Message::Board(Box::new(board)));
        }
        if let Some((above, cells)) = news {
            let report = Report {
                level,
                begins,
                cells: Few(cells),
                ..Report::default()
            };
            self.say(above, Message::Report(Box::new(report)));
        }
    }

    /// The hub above tells of other cells.
    pub(super) fn on_board(&mut self, from: NodeId, board: &Board) {
        let told = self.standing.hub == Some(from)
            || self.above(board.level.saturating_sub(1)) == Some(from);
        if told && from != self.me {
            self.set_clock(board.clock_ms);
        }
        if board.level == 2 && self.standing.hub == Some(from) {
            // Another price alone makes no new table; another distance does.
            if hub::take(&mut self.listed, board) {
                self.looked = None;
            }
            if board.fresh {
                // It begins, and knows nothing of us.
                self.asked.1 = None;
                self.idle = false;
                self.report_cell();
            }
            if let Some(verdict) = board.verdict {
                self.on_verdict(verdict, &board.demand.0, &board.fits.0);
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

fn verdict(sums: &Sums) -> Verdict {
    let bound = sums.bounds.into_iter().fold(f64::INFINITY, f64::min);
    Verdict {
        epoch: sums.epoch,
        utility: sums.utility,
        bound,
        cells: sums.cells,
        of: sums.of,
    }
}

/// Whether others should hear of it: what a slot costs moved by 1 %, twice as many are free or half
/// as many, or a price of the epoch was named that they cannot guess. One that they do not hear
/// counts as the reserve.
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
