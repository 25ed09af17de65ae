//! Which frames a complete flow keeps, and how far its ring may grow.
//!
//! Unacknowledged frames stay unless the policy skips slow receivers. Acknowledged frames stay
//! while the policy keeps them and the node has memory to spare.

use super::ring::{Ring, RingEntry};
use crate::{
    context::Ctx,
    header::{BODY_BYTES, FRAME_MAX},
    policy::Behind,
};

const SLOT_BYTES: usize = size_of::<Option<RingEntry>>();
/// Slots of a ring that do not count against the node's total, unless two windows need more.
const UNCOUNTED_SLOTS_MAX: usize = 4_096;

/// Evicts from the front of `ring`. Frames up to `acked` are not needed by any active receiver,
/// and `others` bytes are in other buffers. Frames from `kept_from` on belong to a file, and stay.
///
/// Returns whether the policy evicted a frame. Upstream nodes then lack it too, which is not so if
/// only memory was short.
pub(super) fn evict(
    ring: &mut Ring,
    ctx: &Ctx<'_>,
    acked: u64,
    kept_from: u64,
    others: usize,
) -> bool {
    let mut is_outdated = false;
    while let Some(first) = ring
        .first()
        .filter(|&first| ring.slots() > 0 && first < kept_from)
    {
        let own = memory(ring, ctx);
        let (is_over, is_short) = if first <= acked {
            let age = ring.get(first).map(|entry| entry.age(ctx.now));
            let is_retained = age.is_some_and(|age| ctx.policy.retains(age, ring.payload()));
            let is_over = !is_retained || ring.frames() > ctx.policy.keep_frames;
            (is_over, ctx.is_keeping_too_much(own, others))
        } else if ctx.policy.behind == Behind::Skip && ring.frames() > 1 {
            let buffers = &ctx.config.buffers;
            (
                is_overflowing(ring, ctx, 0),
                others + own > buffers.total_bytes / 4 * 3 && own + FRAME_MAX > buffers.share_bytes,
            )
        } else {
            break;
        };
        if !is_over && !is_short {
            break;
        }
        is_outdated |= is_over;
        ring.pop_front();
    }
    is_outdated
}

/// Whether `ring`, with `bytes` more, exceeds what a skipping source holds for slow receivers.
pub(super) fn is_overflowing(ring: &Ring, ctx: &Ctx<'_>, bytes: usize) -> bool {
    let bytes_max = ctx.policy.keep_bytes.max(ctx.config.complete.window_bytes);
    ring.payload() + bytes > bytes_max || ring.frames() >= ctx.policy.keep_frames
}

/// Bytes that `ring` adds to the node's total: its frames, and its slots beyond [`slots_min`].
pub(super) fn memory(ring: &Ring, ctx: &Ctx<'_>) -> usize {
    ring.bytes() + ring.slots().saturating_sub(slots_min(ctx)) * SLOT_BYTES
}

/// Maximum span of `ring` in sequence numbers.
pub(super) fn slots_max(ring: &Ring, ctx: &Ctx<'_>) -> usize {
    let slots = slots_min(ctx);
    if ctx.policy.keep_for.is_none() {
        return slots;
    }
    let free = ctx
        .config
        .buffers
        .total_bytes
        .saturating_sub(*ctx.ring_bytes);
    let affordable = ring.slots().saturating_sub(slots) + free / SLOT_BYTES;
    slots + affordable.min(ctx.policy.keep_frames)
}

/// The span that every ring may have. The local stable position lags by one window per round trip.
pub(super) fn slots_min(ctx: &Ctx<'_>) -> usize {
    let window = ctx.config.complete.window_frames;
    (4 * window).min(UNCOUNTED_SLOTS_MAX).max(2 * window)
}

/// Free bytes under both the limit of `ring` and the shared limit.
pub(super) fn space(ring: &Ring, ctx: &Ctx<'_>) -> usize {
    // Allow two windows, because the local stable position lags behind the source's.
    let own_max = 2 * ctx.config.complete.window_bytes + ctx.policy.retained_bytes();
    let own_max = own_max.max(ctx.config.buffers.share_bytes);
    let headers = ring.frames().saturating_sub(slots_min(ctx)) * BODY_BYTES;
    (own_max + headers)
        .saturating_sub(ring.bytes())
        .min(shared_space(ring, ctx))
}

/// Bytes that `ring` may add under the limit shared by all rings.
pub(super) fn shared_space(ring: &Ring, ctx: &Ctx<'_>) -> usize {
    let buffers = &ctx.config.buffers;
    let share = buffers.share_bytes.saturating_sub(ring.bytes());
    share.max(buffers.total_bytes.saturating_sub(*ctx.ring_bytes))
}
