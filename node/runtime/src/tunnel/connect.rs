//! Runs the attempts of one client, in the order and at the times that [`Failover`] gives.

use std::sync::{Mutex, PoisonError};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use opus_core::NodeId;
use opus_site::routes::{Failover, Replica, SilentNodes, Unreached};
use tokio::time::sleep;

use crate::runtime::{Handle, Subscription};

/// Calls `reach` for the replicas of `service` until one accepts. Returns its node and the result.
pub(super) async fn connect<T, F: Future<Output = Result<T, Unreached>>>(
    handle: &Handle,
    service: &Subscription,
    silent: &Mutex<SilentNodes>,
    reach: impl Fn(Replica) -> F,
) -> Result<(NodeId, T), Unreached> {
    service.count(1);
    let clock = handle.clock();
    let silent = || silent.lock().unwrap_or_else(PoisonError::into_inner);
    let mut failover = Failover::new(clock.now(), handle.me());
    let mut attempts = FuturesUnordered::new();
    loop {
        let next = service.next_attempt(clock.now(), &mut failover, &silent())?;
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
                failover.on_accepted(clock.now(), node, &mut silent());
                return Ok((node, end));
            }
            Err(why) => failover.on_refused(clock.now(), node, why),
        }
    }
}
