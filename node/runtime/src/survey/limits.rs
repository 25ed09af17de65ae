//! The decisions of a survey: which peers may ask, and how long and how often. Time is an input.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Bucket, NodeId, Time};
use opus_overlay::Status;

use super::wire::SurveyScope;

/// Time for which the root waits for its children.
const ROOT_PATIENCE: Duration = Duration::from_secs(6);
/// Least difference between the timeouts of a parent and its child.
const HOP_MARGIN: Duration = Duration::from_millis(50);
/// Rate and burst of the replies to one peer. Overflow: a request gets no reply.
const REPLY_BYTES_PER_S: u32 = 16 << 10;
const REPLY_BYTES_BURST: u32 = 256 << 10;
/// Time for which the nodes of a result remain known to `ping`.
pub(super) const KEEP_TIME: Duration = Duration::from_secs(600);

/// The remaining bytes for each neighbour with recent replies.
#[derive(Debug, Default)]
pub(super) struct ReplyBudget(BTreeMap<NodeId, Bucket>);

/// A member's timeouts. It must give up before the member that asked it, or one silent member would
/// hide the whole tree.
#[derive(Clone, Copy, Debug)]
pub(super) struct Patience {
    /// The difference from the root's timeout.
    margin: Duration,
}

impl ReplyBudget {
    /// Returns whether a reply may go out, and charges it.
    pub(super) fn take(&mut self, now: Time, peer: NodeId, bytes: usize) -> bool {
        self.0
            .retain(|_, it| it.tokens(now) < i64::from(REPLY_BYTES_BURST));
        let full = Bucket::new(REPLY_BYTES_PER_S, REPLY_BYTES_BURST);
        u32::try_from(bytes).is_ok_and(|it| self.0.entry(peer).or_insert(full).take_many(now, it))
    }
}

impl Patience {
    /// For a member `hops` below the root, with a round trip of `delay_us` along the tree.
    pub(super) fn new(hops: usize, delay_us: u32) -> Self {
        let margin = HOP_MARGIN * u32::try_from(hops).unwrap_or(u32::MAX) + hop_time(delay_us);
        Self {
            margin: margin.min(ROOT_PATIENCE),
        }
    }

    pub(super) fn for_parent(self) -> Duration {
        ROOT_PATIENCE + self.margin
    }

    pub(super) fn for_child(self, rtt_us: u32) -> Duration {
        let least = HOP_MARGIN + hop_time(rtt_us);
        ROOT_PATIENCE.saturating_sub(self.margin).max(least)
    }
}

/// Time for which a list of `nodes` is reused. It keeps a survey near 3 kB/s on any edge.
pub fn lifetime(nodes: usize) -> Duration {
    Duration::from_millis(1_000 + 20 * nodes as u64)
}

/// The scope that `peer` may request from the member at `place`.
pub(super) fn scope_of(place: &Status, peer: NodeId) -> Option<SurveyScope> {
    if place.parent == Some(peer) {
        return Some(SurveyScope::Branch);
    }
    let is_child = place.children.iter().any(|child| child.0 == peer);
    is_child.then_some(SurveyScope::Whole)
}

/// A request and its reply take up to 4 round trips.
fn hop_time(rtt_us: u32) -> Duration {
    Duration::from_micros(rtt_us.into()) * 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_peer_gets_its_rate_and_spares_the_others() {
        let [greedy, other] = [1, 2].map(NodeId::from_index);
        let mut budget = ReplyBudget::default();
        let sent =
            (0..=1_000).filter(|it| budget.take(Time::from_millis(10 * it), greedy, 1 << 10));
        assert_eq!(sent.count(), 256 + 10 * 16);
        assert!(budget.take(Time::from_millis(10_000), other, 256 << 10));
        assert!(budget.take(Time::from_millis(30_000), other, 1));
        assert_eq!(budget.0.len(), 1, "a rested peer is forgotten");
    }

    #[test]
    fn member_gives_up_before_the_one_that_asked() {
        let [parent, child] = [Patience::new(2, 60_000), Patience::new(3, 100_000)];
        assert!(child.for_child(1) + hop_time(40_000) < parent.for_child(40_000));
        assert!(parent.for_parent() + hop_time(40_000) < child.for_parent());
        assert!(Patience::new(200, 0).for_child(40_000) > hop_time(40_000));
    }
}
