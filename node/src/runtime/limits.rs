//! The loop's part in the owner's limits: what is lent, which connections exist, and the accounts.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use libp2p::{Multiaddr, core::transport::ListenerId};
use opus_apps::AppRef;
use opus_core::{OverlayId, Time};
use opus_relay::FlowId;
use opus_site::{Carry, Duty, Lending, Restraint, Role};
use opus_swarm::meter::{Direction, Totals, Zone};

use super::{Core, Level};
use crate::{
    net::addr::{Reach, reach_of},
    traffic::{Activity, AppTable, Tally, Why},
};

/// Kind of the event that reports, once a second, that a limit slows down local programs. Its
/// message is the limit's key.
pub const SLOWED_EVENT: &str = "slowed";
/// Why a program cannot receive.
pub const MONTH_USED_UP: &str = "limits.month of this node is used up";
/// Period over which the use of the upload limit is reported to the machines.
const UP_PERIOD: Duration = Duration::from_millis(1_500);
/// Waits of local programs within a second from which they count as slowed down. One lasts up to
/// 30 ms, so a single large frame causes fewer.
const SLOWED_WAITS_MIN: u64 = 10;
/// The log reports slowed programs at most this often.
const SLOWED_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// What the owner's limits permit at present.
#[derive(Clone, Debug)]
pub struct Permits {
    /// The policy and the restraint. The loop fills in the upload limit and its use.
    pub lending: Lending,
    /// Whether other nodes may open new connections.
    pub accepts_connections: bool,
    /// Whether the month has budget for the traffic of local programs.
    pub programs_may_send: bool,
    /// Bytes for the backup rings of frames.
    pub ring_bytes: usize,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Limited {
    activity: Activity,
    /// Frames that each flow had dropped at the last collection.
    dropped: BTreeMap<FlowId, u64>,
    /// The configured listeners. They have no id while the node is offline.
    listeners: Vec<(Multiaddr, Option<ListenerId>)>,
    /// Whether the owner's policy and limits allow new circuits for others.
    pub(super) relays_circuits: bool,
    programs_may_send: bool,
    /// Overlays whose attachments the month has ended. Bounded by those that had attachments.
    cut_off: BTreeSet<OverlayId>,
    /// The time and the meter's totals at the last tick.
    last_tick: (Time, Totals),
    slowed_logged: Option<Time>,
}

impl Limited {
    pub(super) fn new(listeners: Vec<(Multiaddr, Option<ListenerId>)>) -> Self {
        Self {
            activity: Activity::default(),
            dropped: BTreeMap::new(),
            listeners,
            relays_circuits: true,
            programs_may_send: true,
            cut_off: BTreeSet::new(),
            last_tick: (Time::ZERO, Totals::default()),
            slowed_logged: None,
        }
    }
}

impl Core {
    /// Puts `permits` in force. Call it about once a second, and after each change.
    pub fn obey(&mut self, permits: Permits) {
        let lending = self.with_upload(permits.lending);
        let is_open = lending.carry == Carry::All;
        let continues = is_open && lending.restraint < Restraint::Shed;
        let accepts = is_open && lending.restraint == Restraint::None;
        self.guard.traffic().refuse_circuits(!continues);
        if std::mem::replace(&mut self.limited.relays_circuits, accepts) != accepts {
            self.serve_others();
        }
        self.limited.programs_may_send = permits.programs_may_send;
        if permits.programs_may_send {
            self.limited.cut_off.clear();
        } else {
            self.end_metered_sinks();
        }
        self.data.set_ring_bytes(permits.ring_bytes);
        let behaviour = self.behaviour();
        behaviour
            .opus
            .fetch
            .command(opus_fetch::Command::PassOn(accepts));
        behaviour
            .links
            .addresses
            .accept(permits.accepts_connections);
        if self.guard.traffic().is_offline() {
            self.go_offline();
        } else {
            self.resume_listening();
        }
        self.tell_tree_reach();
        self.lend(lending);
    }

    /// Whether the month has ended the attachments of `app`. A new one would only make its parent
    /// send another window.
    pub fn is_cut_off(&self, app: &AppRef) -> bool {
        let cut_off = &self.limited.cut_off;
        !cut_off.is_empty() && (self.site().overlay_of(app)).is_ok_and(|it| cut_off.contains(&it))
    }

    /// The accounts, up to date.
    pub fn activity(&mut self) -> &Activity {
        self.collect_payload();
        self.collect_duties();
        &self.limited.activity
    }

    /// Takes the payload that the month's record lacks.
    pub fn take_payload(&mut self) -> AppTable<256> {
        self.collect_payload();
        self.limited.activity.take_unrecorded()
    }

    /// Updates the accounts. Call it once a second.
    pub(super) fn account(&mut self) {
        let (now, traffic) = (self.now(), self.guard.traffic());
        let (then, before) = self.limited.last_tick;
        for (_, route) in self.links.routes() {
            traffic.meter().count_idle(route, now - then);
        }
        let totals = traffic.meter().totals();
        self.limited.last_tick = (now, totals);
        self.limited.activity.sample(now, totals);
        self.collect_payload();
        self.collect_duties();
        if !self.limited.programs_may_send {
            self.tellers
                .tell(Level::Debug, SLOWED_EVENT, "limits.month");
        } else if totals.local_waits - before.local_waits >= SLOWED_WAITS_MIN {
            self.tellers.tell(Level::Debug, SLOWED_EVENT, "limits.up");
            let logged = &mut self.limited.slowed_logged;
            if logged.is_none_or(|at| now - at >= SLOWED_LOG_INTERVAL) {
                *logged = Some(now);
                let msg = "limits.up slows down local programs";
                self.tellers.tell(Level::Info, "limit", msg);
            }
        }
    }

    fn with_upload(&self, lending: Lending) -> Lending {
        let meter = self.guard.traffic().meter();
        let Some(limit) = meter.rate(Direction::Up) else {
            return lending;
        };
        let routes = self.links.routes();
        let exempt = routes.filter(|(_, route)| !limit.applies(route.zone));
        let latest = (self.now(), meter.totals());
        Lending {
            up_limit: Some(limit.bytes_per_s),
            up_is_default: limit.exempts_local,
            exempt: exempt
                .filter_map(|(peer, _)| opus_swarm::node_id(peer))
                .collect(),
            up_used: self.limited.activity.rate(latest, UP_PERIOD, |it| it.up),
            ..lending
        }
    }

    /// Ends the attachments that receive over a connection which the month counts. They can take no
    /// more frames, and in a complete application they would hold up all other receivers.
    fn end_metered_sinks(&mut self) {
        let meter = self.guard.traffic().meter();
        let routes = self.links.routes();
        let metered = routes.filter(|(_, route)| meter.counts_for_month(route.zone));
        let metered: Vec<_> = metered
            .filter_map(|(peer, _)| opus_swarm::node_id(peer))
            .collect();
        for row in self.site().attachments() {
            let parent = self
                .site()
                .edges(row.overlay)
                .and_then(|(parent, _)| parent);
            if row.role != Role::Source && parent.is_some_and(|it| metered.contains(&it)) {
                if let Some(ended) = self.ended.remove(&row.att) {
                    // A program that has gone needs no reason.
                    drop(ended.send(MONTH_USED_UP.to_owned()));
                }
                self.detach(row.att);
                self.limited.cut_off.insert(row.overlay);
            }
        }
    }

    /// Closes connections and listeners: even refusing a peer's handshake costs traffic.
    fn go_offline(&mut self) {
        for (address, id) in &mut self.limited.listeners {
            if reach_of(address) != Some(Reach::Loopback)
                && let Some(id) = id.take()
            {
                self.swarm.remove_listener(id);
            }
        }
        let routes = self.links.routes();
        let metered = routes.filter(|(_, route)| route.zone != Zone::Loopback);
        for peer in metered.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            if self.swarm.disconnect_peer_id(peer).is_err() {
                tracing::debug!(%peer, "already disconnected");
            }
        }
    }

    fn resume_listening(&mut self) {
        let closed = self.limited.listeners.iter_mut();
        for (address, id) in closed.filter(|(_, id)| id.is_none()) {
            match self.swarm.listen_on(address.clone()) {
                Ok(listener) => *id = Some(listener),
                // The next call tries again, and `doctor` reports a node without listeners.
                Err(error) => tracing::debug!(%address, %error, "failed to listen again"),
            }
        }
    }

    fn collect_payload(&mut self) {
        let now = self.now();
        let tallies = [self.data.take_tally(), self.guard.traffic().take_tally()];
        for ((overlay, why), sums) in tallies.into_iter().flat_map(Tally::into_sums) {
            // Senders cannot tell a component from the owner's program, or a helper from a member.
            let duty = overlay.and_then(|overlay| self.site().duty(overlay));
            let duty = duty.filter(|_| matches!(why, Why::Attached | Why::Plan));
            let app = overlay.map(|overlay| self.app_name(overlay));
            let app = app.unwrap_or_default();
            // The last frames after a duty has ended belong to that duty.
            let ended = self.limited.activity.why(&app).filter(|_| why == Why::Plan);
            let why = duty.map(why_of).or(ended).unwrap_or(why);
            self.limited.activity.add_payload(now, &app, why, &sums);
        }
    }

    /// Lists the applications that have a program or a flow here, with their dropped frames.
    fn collect_duties(&mut self) {
        let attached = self.site().attachments().into_iter();
        let mut duties: BTreeMap<OverlayId, u64> = attached.map(|it| (it.overlay, 0)).collect();
        let before = std::mem::take(&mut self.limited.dropped);
        for (flow, stats) in self.data.inspect(opus_relay::Forward::flows) {
            let known = before.get(&flow).copied().unwrap_or(0);
            // A lower count is that of a flow which has started again.
            let dropped = stats.dropped + stats.late;
            let new = dropped.checked_sub(known).unwrap_or(dropped);
            *duties.entry(flow.overlay).or_default() += new;
            self.limited.dropped.insert(flow, dropped);
        }
        for (overlay, dropped) in duties {
            if let Some(duty) = self.site().duty(overlay) {
                let app = self.app_name(overlay);
                self.limited.activity.add_duty(&app, why_of(duty), dropped);
            }
        }
    }

    /// `name.owner`, or the overlay's number if the node has no spec of it.
    fn app_name(&self, overlay: OverlayId) -> String {
        let row = self.site().apps().find(|row| row.app.overlay == overlay);
        row.map_or_else(|| format!("#{overlay:?}"), |row| row.app.app.to_string())
    }
}

const fn why_of(duty: Duty) -> Why {
    match duty {
        Duty::Attached => Why::Attached,
        Duty::Plan => Why::Plan,
        Duty::Slots => Why::Slots,
    }
}
