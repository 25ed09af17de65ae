//! The read position of a local sink in a complete flow.

use std::time::Duration;

use bytes::Bytes;
use opus_core::Time;

use super::seek::Seek;
use crate::{
    context::Ctx,
    header::{DELIVERY_DUPLICATE, DELIVERY_GAP, DELIVERY_LAST},
    sealing::Opened,
    sink::start::Since,
};

/// Minimum wait for a confirmation. The program syncs a file first, and reads nothing meanwhile.
pub(super) const CONFIRMATION_WAIT_MIN: Duration = Duration::from_secs(60);

/// Read position of a local sink.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent conditions")]
pub(super) struct Cursor {
    pub(super) att: u32,
    /// Next sequence number to deliver, or to request while the flow has no position.
    pub(super) next: Option<u64>,
    /// The sink has consumed all frames up to this sequence number.
    pub(super) acked: u64,
    /// The last frame delivered.
    pub(super) handed: u64,
    pub(super) stream: SinkStream,
    /// Frames before this one were sent before the sink attached.
    pub(super) live: u64,
    /// Whether the next delivery follows a gap.
    pub(super) has_gap: bool,
    /// Whether the sink waits for a key, or for frames that only an unreachable source may have.
    pub(super) is_awaiting: bool,
    /// Since when the next frame has waited for its key.
    pub(super) locked_since: Option<Time>,
    /// Ticks for which frames have seemed lost.
    pub(super) lost_ticks: u32,
    /// Whether a notice has reported a gap since the last delivery.
    pub(super) is_notified: bool,
    /// Whether the sink has resumed from a position, and has had no delivery or confirmation since.
    pub(super) is_returning: bool,
    /// Whether the sink has exhausted the policy's patience, so that nobody waits for it.
    pub(super) is_left_behind: bool,
    /// When the sink attached, if it came without a position and has had no delivery yet.
    pub(super) since: Option<Since>,
    /// The search for its first frame. Nothing is delivered or acknowledged until it ends.
    pub(super) seek: Option<Box<Seek>>,
}

/// Where a sink stands in the stream of the source's program.
#[derive(Debug, Default)]
pub(super) struct SinkStream {
    /// Whether the last frame delivered ended its stream.
    pub(super) has_ended: bool,
    /// Whether the sink takes one stream, and confirms it.
    pub(super) confirms: bool,
    /// The frames before this one belong to a stream that an earlier sink has confirmed.
    pub(super) floor: u64,
    /// Whether the sink has had all frames of its current stream so far.
    pub(super) is_whole: bool,
    /// The end of the latest stream that it was given whole.
    pub(super) end: Option<StreamEnd>,
}

/// The last frame of a stream, and when the sink last got or consumed a frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamEnd {
    pub(super) seq: u64,
    pub(super) at: Time,
}

impl Cursor {
    /// Initialises the cursor when the flow gets its first position.
    pub(super) fn open(&mut self, start: u64) {
        if let Some(seek) = &mut self.seek {
            seek.set_edge(start);
            return;
        }
        let next = *self.next.get_or_insert(start);
        self.acked = next.max(start) - 1;
    }

    /// Ends the search: the sink gets all frames from `seq` on.
    pub(super) fn start_at(&mut self, seq: u64) {
        self.seek = None;
        (self.next, self.live, self.acked) = (Some(seq), seq, seq - 1);
    }

    /// Returns the payload of the next frame. Without one, the sink waits or sees a gap.
    pub(super) fn on_opened(&mut self, ctx: &mut Ctx<'_>, opened: Opened) -> Option<Bytes> {
        let locked_since = self.locked_since.take();
        match opened {
            Opened::Payload(payload) => return Some(payload),
            Opened::Rejected => self.has_gap = true,
            Opened::Locked => {
                self.locked_since = locked_since.or(Some(ctx.now));
                self.is_awaiting = true;
            }
        }
        ctx.arm_tick();
        None
    }

    /// Leaves the sink behind if its confirmation is overdue. Returns whether that is new.
    pub(super) fn lose_patience(&mut self, ctx: &Ctx<'_>) -> bool {
        let patience = ctx.policy.stall.max(CONFIRMATION_WAIT_MIN);
        let is_overdue = |end: StreamEnd| ctx.now.since(end.at) >= patience;
        self.unconfirmed().is_some_and(is_overdue)
            && !std::mem::replace(&mut self.is_left_behind, true)
    }

    /// Records the delivery of frame `seq` with `flags`.
    pub(super) fn on_handed(&mut self, now: Time, seq: u64, flags: u8, begins_stream: bool) {
        let stream = &mut self.stream;
        // A source that returns to a restarted node may repeat the start of its stream.
        let is_second = stream.confirms && self.handed > 0 && flags & DELIVERY_DUPLICATE == 0;
        stream.is_whole = if begins_stream {
            !is_second
        } else {
            stream.is_whole && flags & DELIVERY_GAP == 0
        };
        stream.has_ended = flags & DELIVERY_LAST != 0;
        if stream.is_whole && stream.has_ended {
            stream.end = Some(StreamEnd { seq, at: now });
        }

        self.handed = seq;
        (self.since, self.lost_ticks) = (None, 0);
        (self.is_notified, self.is_returning) = (false, false);
    }

    /// The sink's acknowledgement, raised to cover frames that the ring has already evicted.
    pub(super) fn acked(&self, ring_first: u64) -> u64 {
        if self.is_left_behind {
            return u64::MAX;
        }
        self.consumed().max(ring_first - 1)
    }

    /// Like the field `acked`, but a stream's last frame counts only with its confirmation.
    pub(super) fn consumed(&self) -> u64 {
        let unconfirmed = self.unconfirmed();
        unconfirmed.map_or(self.acked, |end| self.acked.min(end.seq - 1))
    }

    /// The end of the stream that the sink has yet to confirm. It gets no later frames.
    pub(super) fn unconfirmed(&self) -> Option<StreamEnd> {
        if self.stream.confirms {
            self.stream.end
        } else {
            None
        }
    }

    /// Counts skipped and withheld frames as consumed, once all deliveries before them are.
    pub(super) fn settle(&mut self) {
        if let Some(next) = self.next.filter(|_| self.acked >= self.handed) {
            self.acked = next - 1;
        }
    }
}
