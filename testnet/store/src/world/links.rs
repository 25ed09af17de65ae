//! The links between the nodes: their delay, loss and cuts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use opus_core::NodeId;
use opus_store::{LinkError, ReadTurns, StoreLane};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{StoreWorld, lock, peer};

/// Time after which a node gives up a silent link.
const LINK_TIMEOUT: Duration = Duration::from_millis(2_500);

#[derive(Default)]
pub(super) struct LinkState {
    delay: Duration,
    loss_per_mille: u64,
    /// Sender and recipient.
    cut: BTreeSet<(u32, u32)>,
    isolated: BTreeSet<u32>,
    last_arrivals: BTreeMap<(u32, u32, StoreLane), Instant>,
}

impl StoreWorld {
    /// Sets the delay in each direction, and the messages that break their link.
    pub fn set_links(&self, delay: Duration, loss_per_mille: u64) {
        let mut links = lock(&self.links);
        (links.delay, links.loss_per_mille) = (delay, loss_per_mille);
    }

    /// Drops all messages from one node to another.
    pub fn cut(&self, from: u32, to: u32) {
        lock(&self.links).cut.insert((from, to));
    }

    pub fn isolate(&self, node: u32) {
        lock(&self.links).isolated.insert(node);
    }

    pub fn reconnect(&self, node: u32) {
        lock(&self.links).isolated.remove(&node);
    }

    pub fn heal(&self) {
        let mut links = lock(&self.links);
        links.cut.clear();
        links.isolated.clear();
    }

    pub(crate) fn deliver(
        self: Arc<Self>,
        from: u32,
        to: NodeId,
        lane: StoreLane,
        request: Bytes,
        patience: Duration,
    ) -> BoxFuture<'static, Result<Bytes, LinkError>> {
        let to = (0..self.node_count()).find(|&node| peer(node).0 == to);
        let Some((to, stores)) = to.and_then(|to| Some((to, self.stores(to)?))) else {
            return futures::future::err(LinkError::NotSent).boxed();
        };
        let is_off = self.supply(to).is_off.clone();
        let arrival = self.arrival(from, to, lane);

        // The request goes on if its sender gives up.
        let exchange = tokio::spawn(is_off.run_until_cancelled_owned(async move {
            sleep_until(arrival?).await;
            let reply = stores
                .serve(peer(from).0, request, &ReadTurns::default())
                .await;
            sleep_until(self.arrival(to, from, lane)?).await;
            Some(reply)
        }));
        Box::pin(async move {
            match timeout(patience, exchange).await {
                Ok(Ok(Some(Some(reply)))) => return Ok(reply),
                Ok(_) => sleep(LINK_TIMEOUT).await,
                Err(_) => {}
            }
            Err(LinkError::Lost)
        })
    }

    /// `None`: the message is lost.
    fn arrival(&self, from: u32, to: u32, lane: StoreLane) -> Option<Instant> {
        let mut links = lock(&self.links);
        let mut delay = links.delay;
        let is_isolated = links.isolated.contains(&from) || links.isolated.contains(&to);
        if is_isolated
            || links.cut.contains(&(from, to))
            || self.draw(0..1_000) < links.loss_per_mille
        {
            return None;
        } else if self.draw(0..1_000) < links.loss_per_mille {
            // A retransmission delays the whole lane.
            delay += Duration::from_millis(self.draw(200..1_500));
        }

        let at = Instant::now() + delay;
        let last = links.last_arrivals.entry((from, to, lane)).or_insert(at);
        *last = at.max(*last + Duration::from_millis(1));
        Some(*last)
    }
}
