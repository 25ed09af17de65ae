//! Problems of the running node and their duration. `status` reports them as degraded.

use std::{collections::BTreeMap, time::Duration};

use libp2p::{Multiaddr, PeerId, swarm::DialError};
use opus_core::{NodeId, OverlayId, Time};
use opus_dicast::{Scope, aggregate::KeyId};
use opus_member::Membership;
use opus_swarm::node_id;
use opus_transport::{
    net::{
        addr::{Reach, peer_of, reach_of, without_peer},
        twins,
    },
    task::PanicWatch,
};

use super::{
    bootstrap::BootstrapFailure,
    ctx::RuntimeCtx,
    event_log::Level,
    other_wires::{OtherWire, OtherWires},
};
use crate::admission::Gatekeeper;

/// Shorter problems are part of a normal start or recovery.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Time in which another bootstrap address usually answers, if the first one fails.
const BOOTSTRAP_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The network may be partitioned if at least one in this many nodes is missing.
const MISSING_DIVISOR: u64 = 20;
/// How long dicast counts a lost node as missing.
const MISSING_FOR: Duration = Duration::from_secs(600);
/// A restart of the server takes less.
const SERVER_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// A join, or the search for another parent, takes a few seconds.
const JOIN_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// The current problems, each with its start time.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// Whether a peer has identified itself since the start.
    joined: bool,
    /// Whether the log explains why no peer has done so.
    is_isolation_logged: bool,
    /// Why the last dial of a bootstrap address failed.
    bootstrap_failure: Option<BootstrapFailure>,
    other_wires: OtherWires,
    /// When a neighbour last proved that this identity runs twice.
    twin: Option<Time>,
    outside: Option<Time>,
    alone: Option<Time>,
    without_server: Option<Time>,
    missing: Option<(Time, u64, u64)>,
    peak: PeakSize,
    /// The number of expelled nodes at the first poll, and the time of each later expulsion.
    expelled_at_start: Option<usize>,
    expulsions: Vec<Time>,
    /// Overlays in which local programs have no path to the root. Bounded by the attachments.
    unjoined: BTreeMap<OverlayId, Time>,
    /// Number of panics that were logged.
    panics_logged: u64,
}

/// The largest recent size of the network.
///
/// dicast reports an upper bound of the missing nodes, which includes those that have returned,
/// once for each loss. Only the nodes that the network lacks to its former size are really missing.
/// One that has stopped in order is not, so only losses since that size count.
#[derive(Debug, Default)]
struct PeakSize {
    nodes: u64,
    at: Time,
    /// The part of dicast's bound that stems from earlier losses.
    earlier_missing: u64,
}

/// A connectivity problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthProblem {
    /// The node has peers, but is not a member of a cluster.
    Outside,
    /// The node has no peers, or is the only node in its hierarchy.
    Alone,
    /// The node needs a public node, has none, and its bootstrap node does not answer.
    NoServer,
    /// Known nodes are missing: their number, and the total.
    Missing(u64, u64),
}

impl Health {
    /// Updates the problems. Call it about once a second.
    pub(super) fn poll(&mut self, ctx: &RuntimeCtx, is_public: bool) {
        let now = ctx.now();
        let members = ctx.dicast().view(now, KeyId::MEMBERS, Scope::Root);
        let expelled = self.recent_expulsions(ctx);
        let (count, missing) = members.map_or((0, 0), |it| {
            let lack = self.peak.lack(now, it.count, it.double_max);
            let lost = self.peak.lost(lack, it.missing_max);
            (it.count, lack.saturating_sub(expelled).min(lost))
        });
        let outside = !ctx.is_in_cluster();
        let alone = ctx.peers.is_empty() || count <= 1;
        self.joined |= ctx.peers.iter().any(|(_, it)| !it.version.is_empty());
        let since = |before: Option<Time>, holds: bool| holds.then(|| before.unwrap_or(now));
        self.outside = since(self.outside, outside);
        self.alone = since(self.alone, alone);
        self.without_server = since(self.without_server, !is_public && self.lacks_server(ctx));
        self.log_isolation(ctx);
        let before = self.missing.map(|(at, ..)| at);
        let all = count + missing;
        let is_split = missing > 0 && missing * MISSING_DIVISOR >= all;
        self.missing = since(before, is_split).map(|at| (at, missing, all));
        let attached = ctx.site().attachments().into_iter().map(|row| row.overlay);
        self.unjoined = attached
            .filter(|&overlay| ctx.site().obstacle(overlay).is_some())
            .map(|overlay| (overlay, *self.unjoined.get(&overlay).unwrap_or(&now)))
            .collect();
        if let Some(panics) = PanicWatch::start()
            .panics()
            .filter(|it| it.count > self.panics_logged)
        {
            self.panics_logged = panics.count;
            ctx.log.record(Level::Warn, "life", panics.to_string());
        }
    }

    fn lacks_server(&self, ctx: &RuntimeCtx) -> bool {
        let failure = self.bootstrap_failure.as_ref();
        let is_public =
            failure.is_some_and(|failure| reach_of(failure.address()) == Some(Reach::Global));
        let mut servers = ctx.options.bootstrap.iter().filter_map(peer_of);

        is_public
            && ctx.peers.relays().next().is_none()
            && !servers.any(|peer| ctx.peers.has(&peer))
    }

    /// Gives the user of `join` or `run` the explanation of `status`, once.
    fn log_isolation(&mut self, ctx: &RuntimeCtx) {
        let lasts = self
            .alone
            .is_some_and(|at| ctx.now() - at >= BOOTSTRAP_GRACE_PERIOD);
        let has_failed = !self.joined && ctx.peers.is_empty() && self.bootstrap_failure.is_some();
        if lasts && has_failed && !self.is_isolation_logged {
            self.is_isolation_logged = true;
            let (cause, fix) = self.explain_isolation(ctx);
            ctx.log
                .record(Level::Warn, "reach", format!("{cause}; {fix}"));
        }
    }

    /// The number of nodes that dicast may still miss, although they were expelled.
    fn recent_expulsions(&mut self, ctx: &RuntimeCtx) -> u64 {
        let all = ctx
            .gatekeeper
            .as_ref()
            .map_or(0, |it| it.read().expelled().len());
        let since_start = all.saturating_sub(*self.expelled_at_start.get_or_insert(all));
        self.expulsions.resize(since_start, ctx.now());
        let ages = self.expulsions.iter().map(|&at| ctx.now() - at);
        ages.filter(|&age| age < MISSING_FOR + GRACE_PERIOD).count() as u64
    }

    /// Records the end of a connection to a bootstrap node that has not identified itself.
    pub(super) fn on_closed(&mut self, ctx: &RuntimeCtx, peer: PeerId, address: &Multiaddr) {
        let is_unknown = ctx.peers.get(&peer).is_some_and(|it| it.version.is_empty());
        let has_cause = matches!(
            self.bootstrap_failure,
            Some(BootstrapFailure::Network { .. } | BootstrapFailure::Wire { .. })
        );
        if is_unknown && !has_cause && is_bootstrap(ctx, address) {
            let address = address.clone();
            self.bootstrap_failure = Some(BootstrapFailure::Closes { address });
        }
    }

    /// The overlays in which local programs have been without a path to the root for too long.
    pub(super) fn unjoined(&self, now: Time) -> Vec<OverlayId> {
        let all = self.unjoined.iter();
        let lasting = all.filter(|(_, since)| now - **since >= JOIN_GRACE_PERIOD);
        lasting.map(|(overlay, _)| *overlay).collect()
    }

    pub(super) fn on_twins(&mut self, ctx: &RuntimeCtx, event: twins::Event) {
        match event {
            twins::Event::Own => {
                let is_known = self.twin(ctx).is_some();
                self.twin = Some(ctx.now());
                if let Some((cause, fix)) = self.twin(ctx).filter(|_| !is_known) {
                    ctx.log
                        .record(Level::Warn, "life", format!("{cause}; {fix}"));
                }
            }
            twins::Event::Peer(peer) => {
                let msg = format!("the identity of peer {peer} runs twice");
                ctx.log.record(Level::Info, "peer", msg);
            }
        }
    }

    /// Records a failed dial, if it went to a bootstrap address.
    pub(super) fn on_dial_failed(&mut self, ctx: &RuntimeCtx, error: &DialError) {
        let failure = BootstrapFailure::of(error, |address| is_bootstrap(ctx, address));
        if failure.is_some() {
            self.bootstrap_failure = failure;
        }
    }

    /// Records that a peer belongs to the network `theirs`.
    pub(super) fn on_other_network(&mut self, ctx: &RuntimeCtx, peer: PeerId, theirs: String) {
        let msg = format!("{peer} belongs to another network ({theirs:?}); disconnected");
        ctx.log.record(Level::Debug, "peer", msg);

        if let Some(address) = bootstrap_address(ctx, peer) {
            self.bootstrap_failure = Some(BootstrapFailure::Network { address, theirs });
        }
    }

    /// Records that a peer of this network has another wire.
    pub(super) fn on_other_wire(&mut self, ctx: &RuntimeCtx, peer: PeerId, other: OtherWire) {
        if let Some(address) = bootstrap_address(ctx, peer) {
            let other = other.clone();
            self.bootstrap_failure = Some(BootstrapFailure::Wire { address, other });
        }

        let (cause, _) = other.explain(&peer.to_string());
        if node_id(&peer).is_some_and(|node| self.other_wires.insert(ctx.now(), node, other)) {
            ctx.log.record(Level::Warn, "peer", cause);
        }
    }

    pub(super) fn on_same_wire(&mut self, ctx: &RuntimeCtx, peer: PeerId) {
        self.bootstrap_failure.take_if(|failure| {
            matches!(failure, BootstrapFailure::Wire { .. })
                && bootstrap_address(ctx, peer).is_some()
        });
        if let Some(node) = node_id(&peer) {
            self.other_wires.remove(node);
        }
    }

    pub(super) fn other_wires(&self, now: Time) -> impl Iterator<Item = (NodeId, &OtherWire)> {
        self.other_wires.iter(now)
    }

    /// Forgets the last failure, because the bootstrap addresses have changed.
    pub(super) fn forget_bootstrap_failure(&mut self) {
        self.bootstrap_failure = None;
    }

    pub(super) fn twin(&self, ctx: &RuntimeCtx) -> Option<(&'static str, &'static str)> {
        let is_recent = ctx.now() - self.twin? < 2 * twins::REPEAT;
        is_recent.then_some((
            "this identity runs twice: another node has a copy of identity.key",
            "on the copy, stop the node, delete identity.key from its data directory, and start it",
        ))
    }

    pub(super) fn problem(&self, ctx: &RuntimeCtx) -> Option<HealthProblem> {
        let now = ctx.now();
        if !self.joined && self.bootstrap_failure.is_some() {
            return Some(HealthProblem::Alone);
        }
        let lasts = |since: Option<Time>| since.is_some_and(|at| now - at >= GRACE_PERIOD);
        let is_server_gone = self
            .without_server
            .is_some_and(|at| now - at >= SERVER_GRACE_PERIOD);
        if is_server_gone && self.joined {
            Some(HealthProblem::NoServer)
        } else if lasts(self.alone) {
            Some(HealthProblem::Alone)
        } else if lasts(self.outside) {
            Some(HealthProblem::Outside)
        } else {
            let (since, missing, all) = self.missing?;
            lasts(Some(since)).then_some(HealthProblem::Missing(missing, all))
        }
    }

    pub(super) fn explain_isolation(&self, ctx: &RuntimeCtx) -> (String, String) {
        // A member has reached its server before, also if this run has not.
        let is_member =
            |gatekeeper: &Gatekeeper| gatekeeper.read().membership() == Membership::Member;
        let had_server = self.joined || ctx.gatekeeper.as_ref().is_some_and(is_member);
        if let Some(failure) = &self.bootstrap_failure
            && self.without_server.is_some()
            && had_server
        {
            return failure.explain_loss(&ctx.options.network, ctx.peer_id(), ctx.peers.is_empty());
        }

        if !ctx.peers.is_empty() {
            let cause = "peers are connected, but this node has not joined their tree yet";
            let fix = "wait a minute; if the problem persists, restart the node";
            return (cause.to_owned(), fix.to_owned());
        }
        let Some(failure) = &self.bootstrap_failure else {
            let cause = "no peer is connected; the bootstrap addresses were not dialled yet";
            return (cause.to_owned(), "wait a few seconds".to_owned());
        };
        failure.explain(&ctx.options.network, ctx.peer_id())
    }
}

impl PeakSize {
    /// Records a `count` with up to `double` duplicates. Returns by how much it is below the peak.
    fn lack(&mut self, now: Time, count: u64, double: u64) -> u64 {
        let nodes = count.saturating_sub(double);
        if nodes >= self.nodes || now - self.at >= MISSING_FOR {
            (self.nodes, self.at) = (nodes, now);
        }
        self.nodes.saturating_sub(count)
    }

    /// Returns the part of dicast's bound `missing` that has arisen since the peak.
    fn lost(&mut self, lack: u64, missing: u64) -> u64 {
        // The bound falls when a loss expires, and does not tell which one.
        if lack == 0 {
            self.earlier_missing = missing;
        } else if missing < self.earlier_missing {
            self.earlier_missing = 0;
        }
        missing - self.earlier_missing
    }
}

/// The bootstrap address at which `peer` is connected, if any.
fn bootstrap_address(ctx: &RuntimeCtx, peer: PeerId) -> Option<Multiaddr> {
    let mut ends = ctx.peers.get(&peer)?.connections.values();
    let end = ends.find(|end| is_bootstrap(ctx, &end.address))?;
    Some(end.address.clone())
}

fn is_bootstrap(ctx: &RuntimeCtx, address: &Multiaddr) -> bool {
    let address = without_peer(address.clone());
    let mut written = ctx.options.bootstrap.iter().cloned();
    written.any(|written| without_peer(written) == address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orderly_stop_after_a_healed_loss_is_no_split() {
        let mut peak = PeakSize::default();
        // The lack, dicast's bound, and the expected losses.
        for (lack, missing, lost) in [
            (0, 0, 0),
            (2, 2, 2),
            (0, 2, 0),
            (1, 2, 0),
            (2, 3, 1),
            (2, 1, 1),
        ] {
            assert_eq!(peak.lost(lack, missing), lost, "{lack} {missing}");
        }
    }

    #[test]
    fn nodes_are_missing_only_until_they_return_or_expire() {
        let mut peak = PeakSize::default();
        // Second, count, possible duplicates, and the expected lack.
        for (second, count, double, lack) in [
            (0, 12, 0, 0),
            (10, 7, 0, 5),
            (20, 17, 5, 0),
            (30, 12, 0, 0),
            (40, 9, 0, 3),
            (629, 9, 0, 3),
            (630, 9, 0, 0),
        ] {
            let now = Time::from_secs(second);
            assert_eq!(peak.lack(now, count, double), lack, "at {second} s");
        }
    }
}
