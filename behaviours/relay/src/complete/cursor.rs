//! The read position of a local sink in a complete flow.

use bytes::Bytes;
use opus_core::Time;

use super::seek::Seek;
use crate::{context::Ctx, sealing::Opened, sink::start::Since};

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
    /// Whether that frame ended its stream.
    pub(super) has_ended: bool,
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

    /// The sink's acknowledgement, raised to cover frames that the ring has already evicted.
    pub(super) fn acked(&self, ring_first: u64) -> u64 {
        if self.is_left_behind {
            return u64::MAX;
        }
        self.acked.max(ring_first - 1)
    }

    /// Counts skipped and withheld frames as consumed, once all deliveries before them are.
    pub(super) fn settle(&mut self) {
        if let Some(next) = self.next.filter(|_| self.acked >= self.handed) {
            self.acked = next - 1;
        }
    }
}
