//! The price hubs of one node, one for each cluster above level 1 that it is the agent of.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, pack::Few};

use super::{
    budget::budget_ceilings,
    ctx::{Timer, TraderCtx},
    hub::Hub,
    replicas::ReplicaSets,
    wire::{Board, ClusterReport, Message},
};

/// Delay that batches price updates.
const BOARD_DELAY: Duration = Duration::from_millis(50);
/// Time that a hub waits for late sums.
const SUMS_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's hubs, by level.
#[derive(Debug, Default)]
pub(super) struct Hubs(BTreeMap<u8, Hub>);

impl Hubs {
    /// Creates and removes hubs to match this node's agent roles in dicast.
    pub(super) fn update_roles(&mut self, ctx: &mut TraderCtx) {
        let roles = ctx.position.hub_roles.clone();
        let has_role = |level| roles.iter().any(|role| role.level == level);
        self.0.retain(|&level, _| has_role(level));
        for level in (2..=opus_core::LEVELS_MAX).filter(|&level| !has_role(level)) {
            ctx.timers.clear(Timer::Board(level));
            ctx.timers.clear(Timer::Sum(level));
        }
        for role in &roles {
            let hub = self
                .0
                .entry(role.level)
                .or_insert_with(|| Hub::new(role.level));
            if hub.set_children(&role.children) && role.hub.is_none() {
                hub.redistribute_shares();
            }
            schedule_boards(ctx, role.level);
        }
    }

    pub(super) fn on_connected(&mut self, ctx: &mut TraderCtx, peer: NodeId) {
        for (&level, hub) in &mut self.0 {
            hub.resync(peer);
            schedule_boards(ctx, level);
        }
    }

    /// Handles a child's report. Returns the hub's level if the report completes an epoch's sums.
    pub(super) fn on_report(
        &mut self,
        ctx: &mut TraderCtx,
        from: NodeId,
        report: ClusterReport,
    ) -> Option<u8> {
        let level = report.level.saturating_add(1);
        let hub = self.0.get_mut(&level).filter(|hub| hub.knows(from))?;
        let epoch = report.sums.map(|sums| sums.epoch);
        hub.on_report(from, report);
        schedule_boards(ctx, level);
        if hub.is_summed(epoch?) {
            return Some(level);
        }
        ctx.timers
            .set_earliest(Timer::Sum(level), ctx.now + SUMS_TIMEOUT);
        None
    }

    /// Handles a board from the parent of one of these hubs.
    pub(super) fn on_board(&mut self, ctx: &mut TraderCtx, from: NodeId, board: &Board) {
        let level = board.level.saturating_sub(1);
        if ctx.parent_hub(level) == Some(from)
            && let Some(hub) = self.0.get_mut(&level)
        {
            hub.on_board(board);
            schedule_boards(ctx, level);
        }
    }

    /// Adds up the last epoch and returns the report for the parent hub. The root has no parent and
    /// computes the results of the epoch instead.
    pub(super) fn sum_up(
        &mut self,
        ctx: &mut TraderCtx,
        level: u8,
        replicas: &ReplicaSets,
    ) -> Option<(NodeId, Message)> {
        ctx.timers.clear(Timer::Sum(level));
        let ended = ctx.epoch().saturating_sub(1);
        let hub = self.0.get_mut(&level)?;
        let sums = hub.sums(ended);
        if sums.cells == 0 {
            return None;
        }
        hub.record_outages(ended);
        schedule_boards(ctx, level);
        let spent = hub.spent_below();
        if let Some(parent) = ctx.parent_hub(level) {
            let report = ClusterReport {
                level,
                is_new: false,
                cells: Few(hub.cheapest()),
                sums: Some(sums),
                demand: Few(hub.demand_below()),
                spent: Few(spent),
            };
            return Some((parent, Message::Report(Box::new(report))));
        }
        // Late sums trigger a second pass. Keep the results that were already distributed.
        let is_repeat = hub.verdict.is_some_and(|gap| gap.epoch == sums.epoch);
        let (affordable, sets) = if is_repeat {
            (hub.affordable.clone(), hub.replicas.clone())
        } else {
            let sets = replicas.select(ctx, hub.demand_below(), |app| hub.candidates(app));
            (budget_ceilings(ctx, &spent, &hub.affordable), sets)
        };
        hub.set_results(sums.gap(), affordable, sets);
        None
    }

    /// Returns the pending boards for the children, then the cheapest cells for the parent hub.
    pub(super) fn take_updates(&mut self, ctx: &TraderCtx, level: u8) -> Vec<(NodeId, Message)> {
        let mut updates = Vec::new();
        let Some(hub) = self.0.get_mut(&level) else {
            return updates;
        };
        for (child, mut board) in hub.boards(|child| ctx.can_reach(child)) {
            board.clock_ms = ctx.clock_ms();
            updates.push((child, Message::Board(Box::new(board))));
        }
        let is_new = hub.is_new();
        if let Some(parent) = ctx.parent_hub(level)
            && let Some(cells) = hub.cheapest_if_changed()
        {
            let report = ClusterReport {
                level,
                is_new,
                cells: Few(cells),
                ..ClusterReport::default()
            };
            updates.push((parent, Message::Report(Box::new(report))));
        }
        updates
    }
}

fn schedule_boards(ctx: &mut TraderCtx, level: u8) {
    ctx.timers
        .set_earliest(Timer::Board(level), ctx.now + BOARD_DELAY);
}
