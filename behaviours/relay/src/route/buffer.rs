//! Bounded retransmission buffer of a planned flow.
//!
//! Frames are stored in arrival order and indexed by the low bits of their sequence number. The
//! index has at least four slots per frame, so collisions are rare. After a collision, the older
//! frame can no longer be retransmitted. Once both tables have grown, inserting allocates nothing.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

use super::rule::FrameMarks;
use crate::{context::Ctx, peer::PeerIndex, queue::Queued};

/// Maximum frames per flow. Overflow: the oldest is dropped.
const FRAMES_MAX: usize = 65_536;
/// Minimum and maximum number of index slots, of 4 bytes each.
const SLOTS_MIN: usize = 1_024;
const SLOTS_MAX: usize = 4 * FRAMES_MAX;

/// A forwarded frame and its delivery state.
#[derive(Debug)]
pub(super) struct SentFrame {
    pub(super) seq: u64,
    /// The payload is dropped at the deadline. The record stays, since replies still show link
    /// health.
    pub(super) item: Queued,
    /// Epoch of the frame's plan.
    pub(super) epoch: u64,
    /// The sender; `None` at the source, or after `Cannot` was sent.
    pub(super) from: Option<PeerIndex>,
    pub(super) marks: FrameMarks,
}

/// Retransmittable frames. Their bytes count towards the node's buffer total.
#[derive(Debug, Default)]
pub(super) struct RetransmitBuffer {
    frames: VecDeque<SentFrame>,
    /// Number of frames at the front that are past their deadline.
    past: usize,
    /// Arrival number of the first frame; wraps.
    first: u32,
    /// Arrival number of the latest frame for each value of the low sequence bits.
    index: Vec<u32>,
    bytes: usize,
}

impl RetransmitBuffer {
    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(super) fn get(&self, seq: u64) -> Option<&SentFrame> {
        self.find(seq).map(|at| &self.frames[at])
    }

    pub(super) fn get_mut(&mut self, seq: u64) -> Option<&mut SentFrame> {
        self.find(seq).map(|at| &mut self.frames[at])
    }

    /// Stores a frame. Overflow of the flow's or the node's limit: the oldest frames are dropped.
    pub(super) fn insert(&mut self, ctx: &mut Ctx<'_>, kept: SentFrame) {
        let bytes = kept.item.frame.len();
        while self.is_full(ctx, bytes) && self.pop(ctx) {}
        self.bytes += bytes;
        *ctx.ring_bytes += bytes;
        self.frames.push_back(kept);
        if self.index.len() < (4 * self.frames.len()).clamp(SLOTS_MIN, SLOTS_MAX) {
            self.widen();
        } else {
            self.add_to_index(self.frames.len() - 1);
        }
    }

    fn widen(&mut self) {
        self.index = vec![0; (2 * self.index.len()).max(SLOTS_MIN)];
        for at in 0..self.frames.len() {
            self.add_to_index(at);
        }
    }

    /// Drops payloads at their deadline, and whole records `longer` after it.
    pub(super) fn expire(&mut self, ctx: &mut Ctx<'_>, longer: Duration) {
        let now = ctx.now;
        while let Some(kept) = self.frames.get_mut(self.past)
            && kept.item.expires < now
        {
            let frame = std::mem::replace(&mut kept.item.frame, Bytes::new());
            self.bytes -= frame.len();
            *ctx.ring_bytes -= frame.len();
            self.past += 1;
        }
        let is_over = |kept: &SentFrame| kept.item.expires + longer <= now;
        while self.past > 0 && self.frames.front().is_some_and(is_over) {
            self.pop(ctx);
        }
    }

    pub(super) fn clear(&mut self, ctx: &mut Ctx<'_>) {
        while self.pop(ctx) {}
    }

    fn is_full(&self, ctx: &Ctx<'_>, bytes: usize) -> bool {
        let is_over_share = self.bytes + bytes > ctx.config.buffers.share_bytes;
        self.frames.len() >= FRAMES_MAX
            || (is_over_share && *ctx.ring_bytes + bytes > ctx.config.buffers.total_bytes)
    }

    fn pop(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let Some(kept) = self.frames.pop_front() else {
            return false;
        };
        self.first = self.first.wrapping_add(1);
        self.past = self.past.saturating_sub(1);
        self.bytes -= kept.item.frame.len();
        *ctx.ring_bytes -= kept.item.frame.len();
        true
    }

    fn find(&self, seq: u64) -> Option<usize> {
        let &number = self.index.get(self.slot_of(seq))?;
        let at = number.wrapping_sub(self.first) as usize;
        let is_there = self.frames.get(at).is_some_and(|kept| kept.seq == seq);
        is_there.then_some(at)
    }

    /// Adds the frame at `at` to the index.
    fn add_to_index(&mut self, at: usize) {
        let slot = self.slot_of(self.frames[at].seq);
        if let Some(number) = self.index.get_mut(slot) {
            let at = u32::try_from(at).expect("at most 65,536");
            *number = self.first.wrapping_add(at);
        }
    }

    fn slot_of(&self, seq: u64) -> usize {
        let mask = (self.index.len() as u64).wrapping_sub(1);
        usize::try_from(seq & mask).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use opus_core::{Time, Timers};
    use proptest::prelude::*;

    use super::*;
    use crate::{
        config::Config,
        context::{LineLoad, Outputs, TagKeys},
        peer::table::Peers,
    };

    /// Calls `act` with the context of an otherwise empty node.
    fn with_node(
        ring_bytes: &mut usize,
        config: &Config,
        now: Time,
        act: impl FnOnce(&mut Ctx<'_>),
    ) {
        act(&mut Ctx {
            now,
            me: opus_core::NodeId::from_index(0),
            config,
            tags: &crate::context::FlowTags::default(),
            partners: &mut None,
            peers: &mut Peers::default(),
            out: &mut Outputs::default(),
            timers: &mut Timers::new(0),
            ticking: &mut false,
            ring_bytes,
            line: LineLoad::default(),
            keep_share: 0,
            parent: None,
            policy: crate::Policy::implied(opus_model::Class::Complete),
            keys: TagKeys {
                current: [0; 32],
                former: None,
            },
        });
    }

    fn kept(now: Time, seq: u64) -> SentFrame {
        let frame = Bytes::from_static(&[7; 100]);
        SentFrame {
            seq,
            item: Queued::new(now, frame, now + Duration::from_micros(300), 1),
            epoch: 1,
            from: None,
            marks: FrameMarks::default(),
        }
    }

    proptest! {
        /// Inserts one frame per microsecond, skipping some numbers. Payloads live 300 us, records
        /// 600 us.
        #[test]
        #[ignore = "slow"]
        fn buffer_matches_a_reference_map_and_counts_bytes(
            start in prop::sample::select(vec![0_u64, 1 << 40 | 1]),
            steps in prop::collection::vec(1_u64..4, 1..1_500),
        ) {
            let config = Config::default();
            let mut backup = RetransmitBuffer::default();
            let (mut map, mut ring_bytes, mut seq) = (BTreeMap::new(), 0, start);
            for (us, step) in (0..).zip(steps) {
                seq += step;
                with_node(&mut ring_bytes, &config, Time(us), |ctx| {
                    backup.expire(ctx, Duration::from_micros(300));
                    backup.insert(ctx, kept(Time(us), seq));
                });
                map.insert(seq, us);
                map.retain(|_, at| *at + 600 > us);
                let with_bytes = map.values().filter(|&&at| at + 300 >= us).count();
                prop_assert_eq!(ring_bytes, 100 * with_bytes);
            }
            for other in start..seq + 3 {
                prop_assert_eq!(backup.get(other).is_some(), map.contains_key(&other));
            }
            with_node(&mut ring_bytes, &config, Time(0), |ctx| backup.clear(ctx));
            prop_assert_eq!(ring_bytes, 0);
        }
    }
}
