//! Chooses the replica for a client, and fails over to others.
//!
//! Replicas are tried in the order drawn. A refusal starts the next attempt at once, and silence
//! starts it in parallel. Rounds repeat until the timeout, so that a client outlasts the moment of
//! a rolling restart in which this node knows only the old replica.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use opus_core::{Contact, NodeId};
use opus_site::routes::{Replica, Serving};
use tokio::time::{Instant, sleep_until};

use super::protocol::Unreached;
use crate::runtime::Subscription;

/// Delay before the next replica is tried in parallel. Most replicas accept sooner.
const HEDGE_DELAY: Duration = Duration::from_millis(400);
/// Delay between two rounds.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for reaching any replica. It covers the replacement of the service's root.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// Time for a replica with a new port to become known, after all others have denied having it.
const NO_PORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a node that did not answer is tried last.
const SILENT_TIME: Duration = Duration::from_secs(10);

/// The nodes that recently left a client waiting, each with the time.
#[derive(Debug, Default)]
pub(super) struct SilentNodes(Mutex<BTreeMap<NodeId, Instant>>);

impl SilentNodes {
    fn with<T>(&self, act: impl FnOnce(&mut BTreeMap<NodeId, Instant>) -> T) -> T {
        let mut nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.retain(|_, at| at.elapsed() < SILENT_TIME);
        act(&mut nodes)
    }
}

/// Calls `reach` for the replicas of `service` until one accepts. Returns its node and the result.
pub(super) async fn connect<T, F: Future<Output = Result<T, Unreached>>>(
    service: &Subscription,
    me: NodeId,
    silent: &SilentNodes,
    reach: impl Fn(Replica) -> F,
) -> Result<(NodeId, T), Unreached> {
    service.count(1);
    let started = Instant::now();
    let (mut round, mut attempts) = (VecDeque::new(), FuturesUnordered::new());
    // For each node: when the attempt in progress began; its last refusal.
    let mut pending: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let mut refusals: BTreeMap<NodeId, Unreached> = BTreeMap::new();
    let mut due = started;
    loop {
        let now = Instant::now();
        if now >= due {
            if round.is_empty() {
                let why = verdict(service, &refusals);
                let limit = match why {
                    Unreached::NoPort => NO_PORT_TIMEOUT,
                    Unreached::Unavailable | Unreached::Full => CONNECT_TIMEOUT,
                };
                if now - started >= limit {
                    return Err(why);
                }
                round = candidates(service, me, silent);
                round.retain(|replica| !pending.contains_key(&replica.contact.id));
            }
            if let Some(replica) = round.pop_front() {
                let node = replica.contact.id;
                pending.insert(node, now);
                attempts.push(reach(replica).map(move |result| (node, result)));
            }
            due = now
                + if round.is_empty() {
                    RETRY_DELAY
                } else {
                    HEDGE_DELAY
                };
        }
        let (node, result) = tokio::select! {
            Some(ended) = attempts.next() => ended,
            () = sleep_until(due) => continue,
        };
        pending.remove(&node);
        match result {
            Ok(end) => {
                pending.retain(|_, since| since.elapsed() >= HEDGE_DELAY);
                silent.with(|nodes| nodes.extend(pending.into_keys().map(|it| (it, now))));
                return Ok((node, end));
            }
            Err(why) => drop(refusals.insert(node, why)),
        }
        if !round.is_empty() {
            due = now;
        }
    }
}

/// All replicas in the order to try. This node is among them even if the root does not list it yet.
fn candidates(service: &Subscription, me: NodeId, silent: &SilentNodes) -> VecDeque<Replica> {
    let mut replicas = service.failover_order();
    if replicas.iter().all(|replica| replica.contact.id != me) {
        replicas.push(Replica::new(Contact::bare(me), None, &Serving::default()));
    }
    silent.with(|nodes| replicas.sort_by_key(|it| nodes.contains_key(&it.contact.id)));
    replicas.into()
}

/// The reason to report if the client gives up now.
fn verdict(service: &Subscription, refusals: &BTreeMap<NodeId, Unreached>) -> Unreached {
    let replicas = Arc::clone(&service.watch().borrow().replicas);
    let lacks_port = |it: &Replica| refusals.get(&it.contact.id) == Some(&Unreached::NoPort);
    if refusals.values().any(|why| *why == Unreached::Full) {
        Unreached::Full
    } else if !replicas.is_empty() && replicas.iter().all(lacks_port) {
        Unreached::NoPort
    } else {
        Unreached::Unavailable
    }
}
