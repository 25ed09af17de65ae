//! The inputs and events of the node's trader.
//!
//! The trader makes the decisions. This part supplies it with the demand that local programs
//! declare. It records the resulting leases and charges.

use std::collections::BTreeMap;

use opus_core::OverlayId;
use opus_market::{
    cell::{Command, Event, Offers},
    ledger::LeaseUsage,
};
use opus_swarm::Event as SwarmOutput;
use tokio::sync::oneshot;

use super::{
    ctx::RuntimeCtx,
    event_log::Level,
    leases::{LeaseEndReason, Leases},
};
use crate::ledger::Ledger;

/// Maximum number of demands declared by local programs. Overflow: rejected.
const DEMANDS_MAX: usize = 1_024;
/// Maximum number of requests that wait for the cell's agent. Overflow: the oldest is dropped.
const REQUESTS_MAX: usize = 64;

/// The node's side of its market membership.
#[derive(Debug, Default)]
pub(super) struct Market {
    /// `None` if the node is embedded in another program.
    ledger: Option<Ledger>,
    /// Demand in slots, by application and by the connection that declared it.
    demands: BTreeMap<(OverlayId, u64), f64>,
    leases: Leases,
    requests: BTreeMap<u64, oneshot::Sender<Option<Box<Offers>>>>,
}

impl Market {
    pub(super) const fn leases(&self) -> &Leases {
        &self.leases
    }

    pub(super) fn set_demand(
        &mut self,
        ctx: &mut RuntimeCtx,
        conn: u64,
        app: OverlayId,
        slots: f64,
    ) -> bool {
        let key = (app, conn);
        let full = self.demands.len() >= DEMANDS_MAX;
        if slots.is_nan() || slots <= 0.0 {
            self.demands.remove(&key);
        } else if full && !self.demands.contains_key(&key) {
            return false;
        } else {
            self.demands.insert(key, slots);
        }
        self.report_declared(ctx, app);
        true
    }

    /// Withdraws the demands of a closed connection.
    pub(super) fn withdraw_demands(&mut self, ctx: &mut RuntimeCtx, conn: u64) {
        let of_conn = |key: &&(OverlayId, u64)| key.1 == conn;
        let ended: Vec<_> = self.demands.keys().filter(of_conn).copied().collect();
        for key in ended {
            self.demands.remove(&key);
            self.report_declared(ctx, key.0);
        }
    }

    pub(super) fn ask_offers(
        &mut self,
        ctx: &mut RuntimeCtx,
        app: OverlayId,
    ) -> oneshot::Receiver<Option<Box<Offers>>> {
        let (reply, answer) = oneshot::channel();
        let id = ctx.next_id();
        if self.requests.len() >= REQUESTS_MAX {
            self.requests.pop_first();
        }
        self.requests.insert(id, reply);
        ctx.trader_command(Command::Ask { id, app });
        answer
    }

    pub(super) fn on_trader_event(&mut self, ctx: &mut RuntimeCtx, event: SwarmOutput<Event>) {
        let Some(event) = ctx.unwrap_adapted("trader", event) else {
            return;
        };
        tracing::debug!(target: "opus_market", ?event, "trader event");
        match event {
            Event::Leased(signed) => {
                let lease = *signed.lease();
                if self.leases.on_signed(lease) {
                    let app = ctx.name_of(lease.bidder.app);
                    let msg = format!("lease {}: {} slots for {app}", lease.id, lease.slots.0);
                    ctx.log.record(Level::Info, "lease", msg);
                }
            }
            Event::Notice {
                lease,
                bidder,
                slots,
                after,
                lapsed,
            } => {
                let app = ctx.name_of(bidder.app);
                let ms = after.as_millis();
                let msg = format!("lease {lease}: {app} loses {slots} slots in {ms} ms");
                ctx.log.record(Level::Info, "lease", msg);
                let why = match (ctx.draining, lapsed) {
                    (true, _) => LeaseEndReason::Drained,
                    (false, true) => LeaseEndReason::Lapsed,
                    (false, false) => LeaseEndReason::Sold,
                };
                let now = ctx.now();
                self.leases.on_notice(now, lease, slots, (after, why));
            }
            Event::Ended { lease, .. } => {
                self.leases.on_ended(lease);
                let msg = format!("lease {lease} ended");
                ctx.log.record(Level::Info, "lease", msg);
            }
            Event::Offers { id, offers } => {
                if let Some(reply) = self.requests.remove(&id) {
                    drop(reply.send(offers));
                }
            }
            Event::Billed(used) => self.charge(ctx, used),
            Event::Sealed(seal) => {
                // The next seal covers a lost one.
                let stored = self.ledger.as_ref().map(|ledger| ledger.seal(*seal));
                if let Some(Err(busy)) = stored {
                    tracing::debug!(%busy, "failed to store a ledger seal");
                }
            }
            Event::Diagnostic(msg) => ctx.log.record(Level::Warn, "market", msg),
        }
    }

    pub(super) fn keep_ledger(&mut self, ledger: Ledger) {
        self.ledger = Some(ledger);
    }

    /// Reports the demand that all local programs have declared to the trader.
    fn report_declared(&self, ctx: &mut RuntimeCtx, app: OverlayId) {
        let declared = self.demands.range((app, 0)..=(app, u64::MAX));
        let slots = declared.map(|(_, slots)| slots).sum();
        ctx.trader_command(Command::Declare { app, slots });
    }

    fn charge(&self, ctx: &RuntimeCtx, used: Vec<LeaseUsage>) {
        let epoch = used.iter().map(|used| used.epoch).max();
        let (Some(epoch), Some(ledger)) = (epoch, &self.ledger) else {
            return;
        };
        if let Err(busy) = ledger.append(epoch, used) {
            ctx.log.record(Level::Warn, "market", busy.to_string());
        }
    }
}
