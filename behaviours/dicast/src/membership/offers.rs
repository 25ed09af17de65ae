//! Clusters that consider this node a member although it has not asked to join.
//!
//! The node asks such an agent for the membership, then accepts or declines it. This repairs any
//! lost message of a split, merge or takeover, and frees slots that no node uses.

use std::time::Duration;

use opus_core::{BoundedQueue, ClusterRef, NodeId, Time};

use crate::{Message, config, ctx::Ctx, wire::Leave};

/// Maximum number of unsolicited offers remembered. Overflow: the oldest is dropped.
const OFFERS_MAX: usize = 4;

/// Time for which an unsolicited offer is remembered.
const OFFER_LIFETIME: Duration = Duration::from_secs(20);

/// Recent unsolicited memberships.
#[derive(Clone, Debug)]
pub(crate) struct Offers {
    /// Cluster id and slot of each offer, and when it first arrived.
    offers: BoundedQueue<((u64, u8), Time)>,
    /// When an unknown agent was last queried.
    queried_at: Time,
}

impl Offers {
    pub(crate) fn new() -> Self {
        Self {
            offers: BoundedQueue::new(OFFERS_MAX),
            queried_at: Time::ZERO,
        }
    }

    #[cfg(test)]
    pub(crate) const fn last_query(&self) -> Time {
        self.queried_at
    }

    /// Declines an unsolicited membership on its second offer. After a merge, the first offer may
    /// arrive before the old agent's notice.
    pub(crate) fn decline(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        from: NodeId,
        (cluster, slot): (ClusterRef, u8),
    ) {
        if self.is_offered_again(now, (cluster.id, slot)) {
            let leave = Leave {
                tag: cluster.tag(),
                slot,
                known: false,
            };
            ctx.send(now, from, Message::Leave(leave));
        }
    }

    /// Records that a cluster considers this node the member in a slot, given as (cluster id,
    /// slot). Returns whether the same offer came at least one heartbeat ago and has not expired.
    /// Another slot is a new offer: this node's cluster may have merged into one that it just left.
    pub(super) fn is_offered_again(&mut self, now: Time, offer: (u64, u8)) -> bool {
        let mut offers = self.offers.iter().rev();
        let last = offers.find(|(offered, _)| *offered == offer);
        let before = last.map(|(_, first)| now.since(*first));
        if let Some(before) = before.filter(|before| *before < OFFER_LIFETIME) {
            return before >= config::HEARTBEAT;
        }
        self.offers.push((offer, now));
        false
    }

    /// Asks an unknown agent for the membership that it assumes, at most once per heartbeat.
    pub(crate) fn query_unknown_agent(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        agent: NodeId,
        tag: u16,
    ) {
        if now.since(self.queried_at) >= config::HEARTBEAT {
            self.queried_at = now;
            ctx.send(now, agent, Message::GetView(tag));
        }
    }
}
