//! Distribution of prices and certificates through the hubs.

use opus_core::{NodeId, pack::Few};

use super::Trader;
use crate::{
    Money,
    cell::{
        budget::{budget_ceilings, region_spending},
        hub::{total_demand, whole_ranges},
        placement::Placement,
        wire::{Board, CertificateSums, ClusterReport, Demand, ListedCell, Message, narrow},
    },
    exchange::{
        Certificate, Command,
        wire::{Price, Slots},
    },
};

impl Trader {
    /// Handles a new price of this cell.
    pub(super) fn on_priced(&mut self, price: &Price) {
        let ask = price.quote.asks.last();
        if ask <= Money::MOST {
            self.ctx.price = ask;
        }
        self.prices.set_own(price);
        self.report_price();
    }

    /// Reports this cell's price to the hub if it has changed significantly.
    pub(super) fn report_price(&mut self) {
        if let Some(hub) = self.ctx.position.hub
            && self.agent.is_trading()
            && self.ctx.can_reach(hub)
            && let Some(report) = self.prices.take_report()
        {
            self.send_report(hub, report);
        }
    }

    /// Adds this cell's entry to `report` and sends it.
    fn send_report(&mut self, hub: NodeId, report: ClusterReport) {
        let supply = self
            .agent
            .placement()
            .map(|placement| placement.supply(self.ctx.price));
        let entry = self.prices.reported().map(|price| ListedCell {
            price,
            place: self.ctx.position.place,
            near: true,
            slots: Slots(supply.unwrap_or_default().slots),
            silent: 0,
        });
        let report = ClusterReport {
            level: 1,
            cells: Few(entry.into_iter().collect()),
            ..report
        };
        self.send(hub, Message::Report(Box::new(report)));
    }

    /// Reports this cell's part of the epoch's certificate. Without a hub, it is the whole result.
    pub(super) fn on_certified(&mut self, certificate: &Certificate) {
        let sums = CertificateSums::of_cell(certificate);
        let demand = self
            .agent
            .placement()
            .into_iter()
            .flat_map(Placement::demand);
        let demand = total_demand(demand.map(|(app, slots)| Demand {
            app,
            slots: narrow(slots),
        }));
        let demanded = self.valuation.demanded();
        let spent = region_spending(&self.ctx, &self.exchange, &self.prices, demanded);
        let stays_idle = self.prices.stays_idle(sums.is_idle());
        match self.ctx.position.hub {
            // The hub keeps using the last idle report.
            Some(_) if stays_idle && spent.is_empty() => {}
            Some(hub) => {
                let report = ClusterReport {
                    sums: Some(sums),
                    demand: Few(demand),
                    spent: Few(spent),
                    ..ClusterReport::default()
                };
                self.send_report(hub, report);
            }
            None => {
                let affordable = budget_ceilings(&self.ctx, &spent, &self.valuation.ceilings());
                self.ctx.gap = Some(sums.gap());
                self.valuation
                    .set_shares(&self.ctx, &whole_ranges(&demand), &affordable);
                self.replicas.expire_isolated(&self.ctx);
            }
        }
    }

    /// Adds up an epoch once all sums have arrived or the wait has timed out.
    pub(super) fn sum_up(&mut self, level: u8) {
        if let Some((parent, report)) = self.hubs.sum_up(&mut self.ctx, level, &self.replicas) {
            self.send(parent, report);
        }
    }

    /// Handles a board, either for this cell or for one of this node's hubs.
    pub(super) fn on_board(&mut self, from: NodeId, board: &Board) {
        let from_cell_hub = self.ctx.position.hub == Some(from);
        let from_parent = self.ctx.parent_hub(board.level.saturating_sub(1)) == Some(from);
        if (from_cell_hub || from_parent) && from != self.ctx.me {
            self.follow_clock(board.clock_ms);
        }
        if board.level == 2 && from_cell_hub {
            self.on_cell_board(board);
        } else {
            self.hubs.on_board(&mut self.ctx, from, board);
        }
    }

    fn on_cell_board(&mut self, board: &Board) {
        // Marginal values depend on distances, but not on prices.
        if self.prices.on_board(board) {
            self.valuation.invalidate();
        }
        if board.fresh {
            self.prices.on_hub_restarted();
            self.report_price();
        }
        if board.verdict.is_some() {
            self.ctx.gap = board.verdict;
            self.valuation
                .set_shares(&self.ctx, &board.demand.0, &board.affordable.0);
            self.replicas.update(&self.ctx, &board.replicas.0);
        }
        for &agent in &board.ended.0 {
            for cell in self.prices.vouched_cells(agent) {
                self.command_exchange(Command::Missing { cell });
            }
        }
        self.prices.record_agents(board);
        for listed in &board.cells.0 {
            self.command_exchange(Command::Price(listed.price));
        }
    }
}
