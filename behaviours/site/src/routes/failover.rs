//! The order and the times in which one client tries the replicas of a service.
//!
//! Replicas are tried in the order drawn. A refusal starts the next attempt at once, and silence
//! starts it in parallel. Rounds repeat until the timeout, so that a client outlasts the moment of
//! a rolling restart in which this node knows only the old replica.

use core::net::IpAddr;
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{Contact, NodeId, Rng, Time};

use super::{
    replica::{Replica, ReplicaSource, Serving, draw},
    sticky::stays,
    target::Unreached,
};

/// Delay before the next replica is tried in parallel. Most replicas accept sooner.
const HEDGE_DELAY: Duration = Duration::from_millis(400);
/// Wait after which a client suspects the list. It ends before [`NO_PORT_TIMEOUT`].
const STALL_TIME: Duration = Duration::from_millis(900);
/// Delay between two rounds.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for reaching any replica. It covers the replacement of the service's root.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// The same while the market must first lease a slot, and a node must start the program.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for a replica with a new port to become known, after all others have denied having it.
const NO_PORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for a private replica to fetch this node's permit, also over a full line.
const DENIED_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a node that did not answer is tried last.
const SILENT_TIME: Duration = Duration::from_secs(10);

/// The attempts of one client.
#[derive(Debug)]
pub struct Failover {
    me: NodeId,
    started: Time,
    due: Time,
    /// The replicas that are left in this round.
    round: VecDeque<Replica>,
    /// The start of each attempt in progress.
    pending: BTreeMap<NodeId, Time>,
    /// The last refusal of each node.
    refusals: BTreeMap<NodeId, Unreached>,
    /// The first refusal for lack of a permit. Only then does the replica request it.
    denied_at: Option<Time>,
    /// The address of a returning client, and the node of its last replica.
    last: Option<(IpAddr, NodeId)>,
    source: ReplicaSource,
    timeout: Duration,
}

/// The nodes that recently left a client waiting, each with the time until which it comes last.
#[derive(Debug, Default)]
pub struct SilentNodes(BTreeMap<NodeId, Time>);

impl Failover {
    /// Starts with a client that arrives at the node `me`.
    pub const fn new(now: Time, me: NodeId) -> Self {
        Self {
            me,
            started: now,
            due: now,
            round: VecDeque::new(),
            pending: BTreeMap::new(),
            refusals: BTreeMap::new(),
            denied_at: None,
            last: None,
            source: ReplicaSource::Owner,
            timeout: CONNECT_TIMEOUT,
        }
    }

    /// Tries `node` first, where the client at `ip` was last, unless it is silent or overloaded.
    pub const fn prefer(&mut self, ip: IpAddr, node: NodeId) {
        self.last = Some((ip, node));
    }

    /// Sets the kind of the service. Hosted replicas have no state, so their clients keep none.
    pub const fn set_source(&mut self, source: ReplicaSource) {
        self.source = source;
    }

    /// The time of the next [`Self::poll`].
    pub const fn due(&self) -> Time {
        self.due
    }

    /// Whether the client has waited long enough for [`crate::Command::Unserved`].
    pub fn is_stalled(&self, now: Time) -> bool {
        now.since(self.started) >= STALL_TIME
    }

    /// Returns the replica to try now, if any. `weights` has one value for each of `replicas`.
    ///
    /// Errors: the client gives up.
    pub fn poll(
        &mut self,
        now: Time,
        replicas: &[Replica],
        weights: &[f32],
        silent: &SilentNodes,
        rng: &mut Rng,
    ) -> Result<Option<Replica>, Unreached> {
        if now < self.due {
            return Ok(None);
        }
        if replicas.is_empty() && self.source == ReplicaSource::Market {
            self.timeout = START_TIMEOUT;
        }
        if self.round.is_empty() {
            let why = self.verdict(replicas);
            let deadline = match why {
                Unreached::NoPort => self.started + NO_PORT_TIMEOUT,
                Unreached::Denied => self.denied_at.unwrap_or(self.started) + DENIED_TIMEOUT,
                Unreached::Unavailable | Unreached::Full => self.started + self.timeout,
            };
            if now >= deadline {
                return Err(why);
            }
            let mut round = self.candidates(replicas, weights, rng);
            round.retain(|it| !self.pending.contains_key(&it.contact.id));
            round.sort_by_key(|it| silent.0.get(&it.contact.id).is_some_and(|&end| now < end));
            self.round = round.into();
        }
        let next = self.round.pop_front();
        self.pending
            .extend(next.iter().map(|it| (it.contact.id, now)));
        let is_last = self.round.is_empty();
        self.due = now + if is_last { RETRY_DELAY } else { HEDGE_DELAY };
        Ok(next)
    }

    /// Ends the attempt at `node`, which has failed.
    pub fn on_refused(&mut self, now: Time, node: NodeId, why: Unreached) {
        self.pending.remove(&node);
        self.refusals.insert(node, why);
        if why == Unreached::Denied {
            self.denied_at.get_or_insert(now);
        }
        if !self.round.is_empty() {
            self.due = now;
        }
    }

    /// Ends all attempts, because `node` has accepted. Those that took too long count as silent.
    pub fn on_accepted(self, now: Time, node: NodeId, silent: &mut SilentNodes) {
        silent.0.retain(|_, end| now < *end);
        for (other, since) in self.pending {
            if other != node && now.since(since) >= HEDGE_DELAY {
                silent.0.insert(other, now + SILENT_TIME);
            }
        }
    }

    /// All replicas drawn by weight, then those beyond the latency bound. This node is among them
    /// even if the root does not list it yet.
    fn candidates(&self, replicas: &[Replica], weights: &[f32], rng: &mut Rng) -> Vec<Replica> {
        let mut order = draw(weights, weights.len(), rng);
        order.extend((0..weights.len()).filter(|&node| weights[node] <= 0.0));
        let mut all: Vec<_> = order.iter().map(|&node| replicas[node].clone()).collect();
        if all.iter().all(|replica| replica.contact.id != self.me) {
            let me = Contact::bare(self.me);
            all.push(Replica::new(me, None, &Serving::default()));
        }
        if let Some((ip, node)) = self.last
            && self.source != ReplicaSource::Hosted
        {
            all.sort_by_key(|it| it.contact.id != node || !stays(ip, it));
        }
        all
    }

    /// The reason to report if the client gives up now.
    fn verdict(&self, replicas: &[Replica]) -> Unreached {
        let all_reply = |why| {
            let mut nodes = replicas.iter().map(|it| it.contact.id);
            !replicas.is_empty() && nodes.all(|it| self.refusals.get(&it) == Some(&why))
        };
        if self.refusals.values().any(|why| *why == Unreached::Full) {
            Unreached::Full
        } else if all_reply(Unreached::NoPort) {
            Unreached::NoPort
        } else if all_reply(Unreached::Denied) {
            Unreached::Denied
        } else {
            Unreached::Unavailable
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_core::Seed;

    use super::*;

    /// An immediate reply, or `None` for silence.
    type Reply = Option<Result<(), Unreached>>;

    /// Runs a client at node 0 with the listed nodes 1 and 2, which it tries in this order. Returns
    /// the accepting node or the error, and the milliseconds that have passed.
    fn run(replies: [Reply; 2], silent: &mut SilentNodes) -> (Result<u32, Unreached>, u64) {
        let id = NodeId::from_index;
        let listed =
            [1, 2].map(|it| Replica::new(Contact::bare(id(it)), None, &Serving::default()));
        let replies = [Some(Err(Unreached::Unavailable)), replies[0], replies[1]];
        let mut failover = Failover::new(Time::ZERO, id(0));
        loop {
            let now = failover.due();
            let ms = now.as_micros() / 1_000;
            let node =
                match failover.poll(now, &listed, &[1.0, 0.0], silent, &mut Seed::new(1).rng()) {
                    Ok(Some(replica)) => replica.contact.id,
                    Ok(None) => continue,
                    Err(why) => return (Err(why), ms),
                };
            match (0..).zip(replies).find(|(index, _)| id(*index) == node) {
                Some((index, Some(Ok(())))) => {
                    failover.on_accepted(now, node, silent);
                    return (Ok(index), ms);
                }
                Some((_, Some(Err(why)))) => failover.on_refused(now, node, why),
                Some((_, None)) | None => {}
            }
        }
    }

    #[test]
    fn source_decides_stickiness_standbys_and_patience() {
        use ReplicaSource::{Hosted, Market, Owner};
        let id = NodeId::from_index;
        let mut listed =
            [1, 2].map(|it| Replica::new(Contact::bare(id(it)), None, &Serving::default()));
        listed[1].slots = 1;
        let (silent, mut rng) = (SilentNodes::default(), Seed::new(1).rng());
        for (source, first) in [(Owner, 1), (Market, 1), (Hosted, 2)].repeat(20) {
            let mut failover = Failover::new(Time::ZERO, id(0));
            failover.set_source(source);
            failover.prefer([127, 0, 0, 1].into(), id(1));
            let weights = source.weigh(&listed, None, 100);
            let order = failover.candidates(&listed, &weights, &mut rng);
            assert_eq!((order[0].contact.id, order.len()), (id(first), 3));
            let late = failover.poll(Time::from_secs(15), &[], &[], &silent, &mut rng);
            assert_eq!(late.is_ok(), source == Market);
        }
    }

    #[test]
    fn late_replica_gets_time_to_fetch_the_permit() {
        let node = NodeId::from_index(1);
        let listed = [Replica::new(Contact::bare(node), None, &Serving::default())];
        let mut failover = Failover::new(Time::ZERO, NodeId::from_index(0));
        let late = Time::ZERO + DENIED_TIMEOUT;
        failover.on_refused(late, node, Unreached::Denied);
        let silent = SilentNodes::default();
        let next = failover.poll(late, &listed, &[1.0], &silent, &mut Seed::new(1).rng());
        assert_eq!(next.unwrap().unwrap().contact.id, node);
    }

    #[test]
    fn fails_over_at_once_hedges_silence_and_gives_up_in_time() {
        use Unreached::{Denied, Full, NoPort, Unavailable};
        let mut silent = SilentNodes::default();
        for (replies, expected) in [
            ([Some(Ok(())), Some(Ok(()))], (Ok(1), 0)),
            ([Some(Err(Full)), Some(Ok(()))], (Ok(2), 0)),
            ([Some(Err(NoPort)); 2], (Err(NoPort), 1_000)),
            ([Some(Err(Denied)); 2], (Err(Denied), 5_000)),
            ([Some(Err(Full)), Some(Err(NoPort))], (Err(Full), 8_000)),
            ([None, None], (Err(Unavailable), 8_000)),
            ([None, Some(Ok(()))], (Ok(2), 400)),
            // Node 1 has just left a client waiting.
            ([Some(Ok(())), Some(Ok(()))], (Ok(2), 0)),
        ] {
            assert_eq!(run(replies, &mut silent), expected, "{replies:?}");
        }
    }
}
