//! Runs the attempts of one client, in the order and at the times that [`Failover`] gives.

use std::{
    net::SocketAddr,
    sync::{Mutex, PoisonError},
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use opus_core::NodeId;
use opus_site::routes::{
    ClientKey, Failover, LastReplicas, Replica, SilentNodes, Target, Unreached,
};
use tokio::time::sleep;

use crate::runtime::{Handle, Subscription};

/// The results of earlier attempts, which order later ones.
#[derive(Debug, Default)]
pub(super) struct AttemptHistory {
    silent: SilentNodes,
    last: LastReplicas<NodeId>,
}

/// Calls `reach` for the replicas of `service` until one accepts. Returns its node and the result.
pub(super) async fn connect<T, F: Future<Output = Result<T, Unreached>>>(
    handle: &Handle,
    service: &Subscription,
    target: Target,
    client: Option<SocketAddr>,
    history: &Mutex<AttemptHistory>,
    reach: impl Fn(Replica) -> F,
) -> Result<(NodeId, T), Unreached> {
    let clock = handle.clock();
    let key = client.map(|at| ClientKey {
        node: handle.me(),
        ip: at.ip(),
        target,
    });
    let history = || history.lock().unwrap_or_else(PoisonError::into_inner);
    let mut failover = Failover::new(clock.now(), handle.me());
    let mut attempts = FuturesUnordered::new();
    loop {
        let next = {
            let mut history = history();
            let last = key.and_then(|key| history.last.get(key));
            if let (Some(key), Some(node)) = (key, last) {
                failover.prefer(key.ip, node);
            }
            let next = service.next_attempt(clock.now(), &mut failover, &history.silent)?;
            // A new client may open further connections before its first one is accepted.
            if let (Some(key), None, Some(replica)) = (key, last, &next) {
                history.last.insert(key, replica.contact.id);
            }
            next
        };
        if let Some(replica) = next {
            let node = replica.contact.id;
            attempts.push(reach(replica).map(move |result| (node, result)));
        }
        let (node, result) = tokio::select! {
            Some(ended) = attempts.next() => ended,
            () = sleep(failover.due().since(clock.now())) => continue,
        };
        match result {
            Ok(end) => {
                let mut history = history();
                failover.on_accepted(clock.now(), node, &mut history.silent);
                if let Some(key) = key {
                    history.last.insert(key, node);
                }
                return Ok((node, end));
            }
            Err(why) => failover.on_refused(clock.now(), node, why),
        }
    }
}
