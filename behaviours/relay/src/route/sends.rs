//! One send of a planned frame, and the reply that it awaits.

use opus_core::Time;

use super::rule::{AckMode, FrameMarks, Links, PlanPart, bit};
use crate::{context::Ctx, queue::Queued, stats::FlowStats};

/// Queues a copy on `link`. Returns how long its acknowledgement may be delayed.
pub(super) fn send(
    ctx: &mut Ctx<'_>,
    part: &PlanPart,
    link: usize,
    item: &Queued,
    stats: &mut FlowStats,
) -> AckMode {
    let to = part.outbound[link].peer;
    let ack_mode = if !part.retransmits {
        AckMode::Immediate
    } else if ctx.peers.get(to).repairs() && part.has_patience(link, ctx.now, item.expires) {
        AckMode::Patient
    } else {
        part.ack_mode(link, ctx.now, item.expires)
    };
    let item = Queued {
        delay_ack: ack_mode != AckMode::Immediate,
        retransmittable: part.retransmits,
        ..item.clone()
    };
    stats.dropped += ctx.peers.get_mut(to).timed.push(ctx.now, item);
    stats.copies += 1;
    ctx.peers.wake(to);
    ack_mode
}

/// Records that `seq` was sent over `link`. Returns the deadline of its reply, if one is awaited.
pub(super) fn record_send(
    now: Time,
    part: &mut PlanPart,
    link: usize,
    (seq, ack_mode): (u64, AckMode),
    marks: &mut FrameMarks,
) -> Option<Time> {
    let sent: Links = bit(link);
    let again = marks.tried & sent != 0;
    marks.twice |= marks.tried & sent;
    marks.tried |= sent;
    let due = part
        .retransmits
        .then(|| part.outbound[link].wait((seq, again), now, ack_mode))
        .flatten();
    if due.is_some() {
        marks.awaited |= sent;
    }
    due
}
