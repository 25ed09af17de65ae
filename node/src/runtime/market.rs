//! The node's part in the market: what its trader is told of it, and what the trader tells.
//!
//! The trader decides; this carries the node's place in the hierarchy, the terms of applications
//! and the demand that programs see to it, and keeps what it leased, to be looked at.

use std::{collections::BTreeMap, time::Duration};

use opus_apps::Spec;
use opus_core::{OverlayId, Time};
use opus_market::{
    cell::{AppTerms, Choice, Command, Event, Offers, Trader},
    ledger::Used,
};
use opus_model::grant::Cut;
use opus_stack::wiring::{AppTracker, Grants, PositionTracker};
use opus_swarm::Event as Adapted;
use tokio::sync::oneshot;

use super::{
    Core,
    leases::{Ends, Leases},
    told::Level,
};
use crate::{
    config::Apps,
    ledger::{Ended, Ledger},
};

/// Time between two looks at what the trader has to know.
pub(super) const LOOK: Duration = AppTracker::INTERVAL;
/// Most demands that programs of this node hold at once. Overflow: refused.
const DEMANDS_MAX: usize = 1_024;
/// Questions that wait for the agent of the cell. Overflow: the oldest is given up.
const QUESTIONS_MAX: usize = 64;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Market {
    /// Whose grants count.
    authority: Option<[u8; 32]>,
    /// What the system's clock showed at [`opus_core::Time::ZERO`], since 1970.
    epoch: Duration,
    position: PositionTracker,
    apps: AppTracker,
    /// What the operator lets run; `None`: slots are for whoever attaches.
    pub(super) programs: Option<Apps>,
    pub(super) choice: Choice,
    /// `None` where the node runs inside another program.
    ledger: Option<Ledger>,
    /// Slots that an application could use, by the connection that says so.
    demands: BTreeMap<(OverlayId, u64), f64>,
    pub(super) leases: Leases,
    draining: bool,
    questions: BTreeMap<u64, oneshot::Sender<Option<Box<Offers>>>>,
}

impl Market {
    /// `authority`: whose grants count; `epoch`: see the field.
    pub(super) fn new(authority: Option<[u8; 32]>, epoch: Duration) -> Self {
        Self {
            authority,
            epoch,
            ..Self::default()
        }
    }
}

impl Core {
    /// What an application counts for in this network, and what of its claims does not count.
    pub fn terms_of(&self, app: OverlayId, spec: &Spec) -> (AppTerms, Vec<Cut>) {
        let grants = Grants {
            authority: self.market.authority,
            network: &self.options.network,
            now_s: self.now_s(),
        };
        grants.terms(app, spec)
    }

    /// Seconds since 1970, by the system's clock.
    pub fn now_s(&self) -> u64 {
        let running = self.now().since(Time::ZERO);
        self.market.epoch.saturating_add(running).as_secs()
    }

    /// The system's clock was corrected; it showed `epoch` since 1970 at [`Time::ZERO`]. Grants,
    /// records, leases, the ledger and link statistics follow it.
    pub fn set_clock(&mut self, epoch: Duration) {
        self.market.epoch = epoch;
        let clock = opus_probe::Command::Clock(epoch);
        self.behaviour().opus.probe.command(clock);
        let ms = u64::try_from(epoch.as_millis()).unwrap_or(u64::MAX);
        self.order_trader(Command::Clock(ms));
        self.renew_endpoints();
    }

    /// The trader, to read.
    pub fn trader(&self) -> &Trader {
        self.swarm.behaviour().opus.trader.machine()
    }

    pub(super) fn order_trader(&mut self, command: Command) {
        self.behaviour().opus.trader.command(command);
    }

    /// Tells the trader our place in the hierarchy, if that has changed.
    pub(super) fn look_at_standing(&mut self) {
        let opus = &self.swarm.behaviour().opus;
        let coordinate = opus.probe.machine().coordinate();
        if let Some(command) = self
            .market
            .position
            .poll(opus.dicast.machine(), &coordinate)
        {
            self.command(command);
        }
    }

    /// The same, and of applications.
    pub(super) fn look_at_market(&mut self) {
        self.look_at_standing();
        let grants = Grants {
            authority: self.market.authority,
            network: &self.options.network,
            now_s: self.now_s(),
        };
        let site = self.swarm.behaviour().opus.site.machine();
        let commands = self.market.apps.poll(site, &grants);
        if commands.is_empty() {
            return;
        }
        self.choose();
        for command in commands {
            self.command(command);
        }
    }

    /// A program says how many slots an application could use for the requests that come in at this
    /// node. `false`: too many programs say such things.
    pub fn want_slots(&mut self, conn: u64, app: OverlayId, slots: f64) -> bool {
        let key = (app, conn);
        let full = self.market.demands.len() >= DEMANDS_MAX;
        if slots.is_nan() || slots <= 0.0 {
            self.market.demands.remove(&key);
        } else if full && !self.market.demands.contains_key(&key) {
            return false;
        } else {
            self.market.demands.insert(key, slots);
        }
        self.tell_demand(app);
        true
    }

    /// The connection of a program has ended.
    pub(super) fn end_wants(&mut self, conn: u64) {
        let of_it = |key: &&(OverlayId, u64)| key.1 == conn;
        let ended: Vec<_> = self.market.demands.keys().filter(of_it).copied().collect();
        for key in ended {
            self.market.demands.remove(&key);
            self.tell_demand(key.0);
        }
    }

    /// What programs say, and what is measured where clients ask.
    pub(super) fn tell_demand(&mut self, app: OverlayId) {
        let said = self.market.demands.range((app, 0)..=(app, u64::MAX));
        let said: f64 = said.map(|(_, slots)| slots).sum();
        let slots = said + self.routes.demand(app);
        self.order_trader(Command::Demand { app, slots });
    }

    /// What an application could buy, as the agent of our cell knows it.
    pub fn ask_offers(&mut self, app: OverlayId) -> oneshot::Receiver<Option<Box<Offers>>> {
        let (reply, answer) = oneshot::channel();
        let id = self.next_id();
        if self.market.questions.len() >= QUESTIONS_MAX {
            self.market.questions.pop_first();
        }
        self.market.questions.insert(id, reply);
        self.order_trader(Command::Ask { id, app });
        answer
    }

    /// Requests of an application that were answered here: for the ledger.
    pub(super) fn note_served(&mut self, app: OverlayId, served: u64, in_time: u64) {
        self.order_trader(Command::Served(app, [served, in_time]));
    }

    pub(super) fn drain_market(&mut self) {
        self.market.draining = true;
        self.order_trader(Command::Drain);
    }

    pub(super) fn on_trader_event(&mut self, event: Adapted<Event>) {
        let Some(event) = self.unwrap_adapted("trader", event) else {
            return;
        };
        match event {
            Event::Leased(signed) => {
                let lease = *signed.lease();
                if self.market.leases.signed(lease) {
                    let app = self.name_of(lease.pair.app);
                    let msg = format!("lease {}: {} slots for {app}", lease.id, lease.slots.0);
                    self.tellers.tell(Level::Info, "lease", msg);
                }
            }
            Event::Notice {
                lease,
                pair,
                slots,
                after,
                lapsed,
            } => {
                let app = self.name_of(pair.app);
                let ms = after.as_millis();
                let msg = format!("lease {lease}: {app} loses {slots} slots in {ms} ms");
                self.tellers.tell(Level::Info, "lease", msg);
                let why = match (self.market.draining, lapsed) {
                    (true, _) => Ends::Drained,
                    (false, true) => Ends::Lapsed,
                    (false, false) => Ends::Sold,
                };
                let now = self.now();
                self.market.leases.drains(now, lease, slots, (after, why));
            }
            Event::Ended { lease, .. } => {
                self.market.leases.ended(lease);
                let msg = format!("lease {lease} is over");
                self.tellers.tell(Level::Info, "lease", msg);
            }
            Event::Offers { id, offers } => {
                if let Some(reply) = self.market.questions.remove(&id) {
                    drop(reply.send(offers));
                }
            }
            Event::Billed(used) => self.charge(used),
            Event::Sealed(seal) => {
                // One that is lost is covered by the next.
                let kept = self.market.ledger.as_ref().map(|ledger| ledger.seal(*seal));
                if let Some(Err(busy)) = kept {
                    tracing::debug!(%busy, "a seal is not kept");
                }
            }
            Event::Told(msg) => self.tellers.tell(Level::Warn, "market", msg),
        }
    }

    /// From here on what leases cost is written down there.
    pub fn keep_ledger(&mut self, ledger: Ledger) {
        self.market.ledger = Some(ledger);
    }

    /// An epoch of the ledger is on disk: the agent of our cell shall sign its end.
    pub fn close_epoch(&mut self, ended: Ended) {
        let Ended { epoch, head } = ended;
        self.order_trader(Command::Close { epoch, head });
    }

    fn charge(&self, used: Vec<Used>) {
        let epoch = used.iter().map(|used| used.epoch).max();
        let (Some(epoch), Some(ledger)) = (epoch, &self.market.ledger) else {
            return;
        };
        if let Err(busy) = ledger.append(epoch, used) {
            self.tellers.tell(Level::Warn, "market", busy.to_string());
        }
    }

    /// The name of an application, or of its overlay if its spec is not known here.
    pub fn name_of(&self, app: OverlayId) -> String {
        let mut apps = self.site().apps();
        let known = apps.find(|row| row.app.overlay == app);
        known.map_or_else(|| format!("{app:?}"), |row| row.app.app.to_string())
    }
}
