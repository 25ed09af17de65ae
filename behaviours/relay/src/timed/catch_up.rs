//! Sends a new neighbour the recent frames that it lacks, under a policy with failover.

use std::time::Duration;

use super::Timed;
use crate::{context::Ctx, header::tag_and_seq, peer::PeerIndex, queue::Queued};

/// The frames of one flow that a node has. Those more than 64 below `top` count as received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReceivedFrames {
    /// The highest sequence number; 0 if there is none.
    pub(crate) top: u64,
    /// Bit i is set if the node has frame `top - 1 - i`.
    pub(crate) before: u64,
}

impl ReceivedFrames {
    fn has(self, seq: u64) -> bool {
        match self.top.checked_sub(seq) {
            Some(back @ 1..=64) => self.before & (1 << (back - 1)) != 0,
            Some(_) => true,
            None => false,
        }
    }
}

impl Timed {
    /// The frames that this node has; `None` before the first one.
    pub(crate) fn received(&self) -> Option<ReceivedFrames> {
        let (top, before) = if self.source.next().is_some() {
            (u64::MAX, u64::MAX)
        } else {
            (self.window.top(), self.window.before(self.window.top()))
        };
        (top > 0).then_some(ReceivedFrames { top, before })
    }

    /// Queues the recent frames that are not among those `received` by `peer`, which joined the
    /// overlay `age` ago.
    pub(crate) fn catch_up(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        received: ReceivedFrames,
        age: Duration,
    ) {
        let (now, to) = (ctx.now, ctx.peers.get_mut(peer));
        let is_needed = |item: &&Queued| {
            to.up
                && item.hop_limit > 0
                && !item.is_dealt
                && !received.has(tag_and_seq(&item.frame).1)
        };
        let mut missing: Vec<&Queued> = self.recent.since(now, age).filter(is_needed).collect();
        // A sink skips the frames below the first one that it receives.
        missing.sort_by_key(|item| tag_and_seq(&item.frame).1);
        for item in missing {
            self.stats.dropped += to.timed.push_burst(now, item.clone());
            self.stats.copies += 1;
        }
        ctx.peers.wake(peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lacks_later_frames_and_recent_gaps() {
        let received = ReceivedFrames {
            top: 100,
            before: !(1 << 2 | 1 << 63),
        };
        let lacking: Vec<u64> = (1..=102).filter(|&seq| !received.has(seq)).collect();
        assert_eq!(lacking, [36, 97, 101, 102]);
    }
}
