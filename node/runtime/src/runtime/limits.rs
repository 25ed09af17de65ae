//! Enforces the owner's limits on connections and local programs, and accounts for traffic.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use libp2p::{Multiaddr, core::transport::ListenerId};
use opus_apps::AppRef;
use opus_core::{OverlayId, Time};
use opus_relay::FlowId;
use opus_site::{Lending, Participation};
use opus_swarm::meter::{Direction, Totals, Zone};
use opus_transport::{
    net::addr::{Reach, reach_of},
    traffic::{Activity, AppTable, SendReason, Tally},
};

use super::{ctx::RuntimeCtx, event_log::Level};

/// Kind of the event that reports, once a second, that a limit slows down local programs. Its
/// message is the limit's key.
pub const SLOWED_EVENT: &str = "slowed";
/// Local programs count as slowed down from this many waits per second. A wait lasts up to 30 ms,
/// so a single large frame causes fewer.
const SLOWED_WAITS_MIN: u64 = 10;
/// The same holds from this use of `limits.down`, in percent. Senders keep to 80 % of it.
const SLOWED_DOWN_PERCENT: u64 = 75;
/// `status` names the limit for this long, which covers the pause between two bursts.
const SLOWED_FOR: Duration = Duration::from_secs(5);
/// The log reports slowed programs at most this often.
const SLOWED_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// The activities that the owner's limits currently permit.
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

/// The traffic accounts, and the restrictions that are in effect.
#[derive(Debug)]
pub(super) struct LimitState {
    activity: Activity,
    /// The dropped frames and the arrived bytes of each flow at the last collection.
    flows: BTreeMap<FlowId, [u64; 2]>,
    /// The configured listeners. They have no id while the node is offline.
    listeners: Vec<(Multiaddr, Option<ListenerId>)>,
    programs_may_send: bool,
    /// Overlays whose attachments the monthly limit has ended. Bounded by the overlays that had
    /// attachments.
    cut_off: BTreeSet<OverlayId>,
    /// The time and the meter's totals at the last tick.
    last_tick: (Time, Totals),
    /// The limit that last slowed down local programs, and when.
    slowed: Option<(&'static str, Time)>,
    slowed_logged: Option<Time>,
    /// Whether a copy of another owner's store runs here.
    pub(super) holds_store_of_others: bool,
}

impl LimitState {
    pub(super) fn new(listeners: Vec<(Multiaddr, Option<ListenerId>)>) -> Self {
        Self {
            activity: Activity::default(),
            flows: BTreeMap::new(),
            listeners,
            programs_may_send: true,
            cut_off: BTreeSet::new(),
            last_tick: (Time::ZERO, Totals::default()),
            slowed: None,
            slowed_logged: None,
            holds_store_of_others: false,
        }
    }

    /// Sets whether the month has budget for the traffic of local programs.
    pub(super) fn allow_programs(&mut self, allowed: bool) {
        self.programs_may_send = allowed;
        if allowed {
            self.cut_off.clear();
        }
    }

    /// Records that the monthly limit has ended the attachments of `overlay`.
    pub(super) fn cut_off(&mut self, overlay: OverlayId) {
        self.cut_off.insert(overlay);
    }

    pub(super) fn is_cut_off(&self, ctx: &RuntimeCtx, app: &AppRef) -> bool {
        let cut_off = &self.cut_off;
        !cut_off.is_empty() && (ctx.site().overlay_of(app)).is_ok_and(|it| cut_off.contains(&it))
    }

    pub(super) fn activity(&mut self, ctx: &RuntimeCtx) -> &Activity {
        self.collect_payload(ctx);
        self.collect_participation(ctx);
        &self.activity
    }

    pub(super) fn take_payload(&mut self, ctx: &RuntimeCtx) -> AppTable<256> {
        self.collect_payload(ctx);
        self.activity.take_unrecorded()
    }

    /// Updates the accounts. Call it once a second.
    pub(super) fn account(&mut self, ctx: &RuntimeCtx) {
        let (now, traffic) = (ctx.now(), ctx.guard.traffic());
        let (then, before) = self.last_tick;
        for (_, route) in ctx.peers.routes() {
            traffic.meter().count_idle(route, now - then);
        }
        let is_hosting = self.holds_store_of_others || hosts_others(ctx);
        traffic.meter().set_hosting(is_hosting);
        ctx.data.count_upload();
        let totals = traffic.meter().totals();
        self.last_tick = (now, totals);
        self.collect_payload(ctx);
        self.collect_participation(ctx);
        self.activity.sample(now, totals);
        let down = traffic.meter().rate(Direction::Down);
        let down = down.filter(|it| !it.is_default && !ctx.site().attachments().is_empty());
        let received = totals.down - before.down;
        let key = if !self.programs_may_send {
            "limits.month"
        } else if totals.local_waits - before.local_waits >= SLOWED_WAITS_MIN {
            "limits.up"
        } else if down.is_some_and(|it| received >= it.bytes_per_s / 100 * SLOWED_DOWN_PERCENT) {
            "limits.down"
        } else {
            return;
        };
        self.slowed = Some((key, now));
        ctx.log.record(Level::Debug, SLOWED_EVENT, key);
        let logged = &mut self.slowed_logged;
        if self.programs_may_send && logged.is_none_or(|at| now - at >= SLOWED_LOG_INTERVAL) {
            *logged = Some(now);
            ctx.log.record(
                Level::Info,
                "limit",
                format!("{key} slows down local programs"),
            );
        }
    }

    /// The key of the limit that has just held back local programs.
    pub(super) fn slowed_by(&self, now: Time) -> Option<&'static str> {
        let (key, at) = self.slowed?;
        (now - at <= SLOWED_FOR).then_some(key)
    }

    /// Adds the upload limit, and the peers that are exempt from it.
    pub(super) fn with_upload(ctx: &RuntimeCtx, lending: Lending) -> Lending {
        let meter = ctx.guard.traffic().meter();
        let limit = meter.rate(Direction::Up);
        let counts = |zone| limit.map_or(zone == Zone::Remote, |limit| limit.applies(zone));
        let exempt = ctx.peers.routes().filter(|(_, route)| !counts(route.zone));
        Lending {
            up_limit: limit.map(|limit| limit.bytes_per_s),
            up_is_default: limit.is_some_and(|limit| limit.is_default),
            hosts_others: hosts_others(ctx),
            exempt: exempt
                .filter_map(|(peer, _)| opus_swarm::node_id(peer))
                .collect(),
            ..lending
        }
    }

    /// Closes connections and listeners: even refusing a peer's handshake costs traffic.
    pub(super) fn go_offline(&mut self, ctx: &mut RuntimeCtx) {
        for (address, id) in &mut self.listeners {
            if reach_of(address) != Some(Reach::Loopback)
                && let Some(id) = id.take()
            {
                ctx.swarm.remove_listener(id);
            }
        }
        let routes = ctx.peers.routes();
        let metered = routes.filter(|(_, route)| route.zone != Zone::Loopback);
        for peer in metered.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            if ctx.swarm.disconnect_peer_id(peer).is_err() {
                tracing::debug!(%peer, "already disconnected");
            }
        }
    }

    pub(super) fn resume_listening(&mut self, ctx: &mut RuntimeCtx) {
        let closed = self.listeners.iter_mut();
        for (address, id) in closed.filter(|(_, id)| id.is_none()) {
            match ctx.swarm.listen_on(address.clone()) {
                Ok(listener) => *id = Some(listener),
                // The next call tries again, and `doctor` reports a node without listeners.
                Err(error) => tracing::debug!(%address, %error, "failed to listen again"),
            }
        }
    }

    fn collect_payload(&mut self, ctx: &RuntimeCtx) {
        let now = ctx.now();
        let tallies = [ctx.data.take_tally(), ctx.guard.traffic().take_tally()];
        for ((overlay, why), mut sums) in tallies.into_iter().flat_map(Tally::into_sums) {
            // Senders cannot tell a component from the owner's program, or a helper from a member.
            let duty = overlay.and_then(|overlay| ctx.site().participation(overlay));
            let duty = duty.filter(|_| matches!(why, SendReason::Attached | SendReason::Plan));
            if duty == Some(Participation::Slots)
                && overlay.is_some_and(|it| ctx.site().is_hosted(it))
            {
                sums.carried += std::mem::take(&mut sums.own);
            }
            let app = overlay.map(|overlay| app_name(ctx, overlay));
            let app = app.unwrap_or_default();
            // The last frames after a duty has ended belong to that duty.
            let ended = self.activity.why(&app).filter(|_| why == SendReason::Plan);
            let why = duty.map(why_of).or(ended).unwrap_or(why);
            self.activity.add_payload(now, &app, why, &sums);
        }
    }

    /// Lists the applications that have a program or a flow here, with their new counts.
    fn collect_participation(&mut self, ctx: &RuntimeCtx) {
        let attached = ctx.site().attachments().into_iter();
        let mut duties: BTreeMap<_, _> = attached.map(|it| (it.overlay, [0; 2])).collect();
        let before = std::mem::take(&mut self.flows);
        for (flow, stats) in ctx.data.inspect(opus_relay::Forward::flows) {
            let known = before.get(&flow).copied().unwrap_or_default();
            let counts = [stats.dropped + stats.late, stats.bytes];
            let sums = duties.entry(flow.overlay).or_default();
            for ((sum, count), known) in sums.iter_mut().zip(counts).zip(known) {
                // A lower count means that the flow has restarted.
                *sum += count.checked_sub(known).unwrap_or(count);
            }
            self.flows.insert(flow, counts);
        }
        for (overlay, [dropped, arrived]) in duties {
            if let Some(duty) = ctx.site().participation(overlay) {
                let app = app_name(ctx, overlay);
                self.activity
                    .add_participation(&app, why_of(duty), dropped, arrived);
            }
        }
    }
}

/// Whether another owner's component runs in this node's slots.
fn hosts_others(ctx: &RuntimeCtx) -> bool {
    let mut overlays = ctx.site().attachments().into_iter().map(|row| row.overlay);
    overlays.any(|overlay| {
        ctx.site().participation(overlay) == Some(Participation::Slots) && !ctx.is_origin(overlay)
    })
}

/// `name.owner`, or the overlay's number if the node has no spec of it.
fn app_name(ctx: &RuntimeCtx, overlay: OverlayId) -> String {
    ctx.site()
        .name_of(overlay)
        .map_or_else(|| format!("#{overlay:?}"), ToString::to_string)
}

const fn why_of(duty: Participation) -> SendReason {
    match duty {
        Participation::Attached => SendReason::Attached,
        Participation::Plan => SendReason::Plan,
        Participation::Slots => SendReason::Slots,
    }
}
