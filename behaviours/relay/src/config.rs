//! Limits and timeouts of the forwarding core.

use std::time::Duration;

use crate::{header, signature::FrameKeys};

/// Maximum children per overlay; `opus-overlay` also stops at 255. Overflow: the rest are
/// ignored.
pub(crate) const CHILDREN_MAX: usize = 255;
/// Grace period in which the previous parent may still send.
pub(crate) const GRACE: Duration = Duration::from_secs(2);
/// Initial hop limit. 255 exceeds the height of any tree; deduplication stops loops.
pub(crate) const HOPS_MAX: u8 = 255;
/// Maximum frames per `send`.
pub(crate) const BATCH_MAX: usize = 256;

/// Acknowledged frames that trigger a digest. A leaf may delay it by `GAP_DELAY`, unless an
/// eighth of the window is acknowledged sooner.
pub(crate) const DIGEST_FRAMES: u64 = 64;
/// Delay before a gap is reported, so that reordered frames can still fill it.
pub(crate) const GAP_DELAY: Duration = Duration::from_millis(10);
/// Time without progress after which a sink is detached, until a policy is set.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Hold period for a child that switched to another parent.
pub(crate) const MOVED_HOLD: Duration = Duration::from_secs(3);

/// A buffered frame stops waiting for a missing one this long before its own deadline.
pub(crate) const REORDER_MARGIN: Duration = Duration::from_millis(2);

/// Maximum bytes that a sink has received but not consumed, plus one frame.
pub(crate) const UNCONSUMED_BYTES: usize = 256 << 10;

/// Limits and timeouts. Nodes run with the defaults; tests use smaller values.
#[derive(Clone, Debug)]
pub struct Config {
    /// Maximum number of open overlays. Overflow: `Open` is refused.
    pub overlays_max: usize,
    /// Maximum number of neighbours with a channel or an edge. Overflow: new ones are ignored.
    pub peers_max: usize,
    /// Maximum local sinks per overlay. Overflow: `Sink` is refused.
    pub sinks_max: usize,
    /// Forwards every copy of a planned frame instead of only the first. A baseline for
    /// experiments, not for production.
    pub forward_each: bool,
    /// Flow control and timeouts of complete flows.
    pub complete: CompleteConfig,
    /// Queues and reorder buffers of timed flows.
    pub timed: TimedConfig,
    /// Memory for frames that may be sent again, in flows of both classes.
    pub buffers: BufferConfig,
    /// Flow control for local sinks.
    pub sink: SinkConfig,
    /// Keys for signed overlays.
    pub keys: FrameKeys,
}

impl Config {
    /// Maximum payload of a frame in bytes: `limits.payload` in `docs/reference/ipc.md`.
    pub const PAYLOAD_MAX: usize = header::PAYLOAD_MAX;
    /// Flows per source.
    pub const FLOWS: u8 = 16;
    /// Maximum senders of a multi-sender overlay. Overflow: further senders are not carried.
    pub const SENDERS: usize = 64;
}

impl Default for Config {
    fn default() -> Self {
        Self {
            overlays_max: 64,
            // Every connection takes an entry, and a server of many homes has thousands.
            peers_max: 16_384,
            sinks_max: 256,
            forward_each: false,
            complete: CompleteConfig::default(),
            timed: TimedConfig::default(),
            buffers: BufferConfig::default(),
            sink: SinkConfig::default(),
            keys: FrameKeys::default(),
        }
    }
}

/// Flow control and timeouts of complete flows.
#[derive(Clone, Debug)]
pub struct CompleteConfig {
    /// Frames by which the source may lead the slowest sink; at most 1,024 once they exceed 1 MiB.
    pub window_frames: usize,
    /// Payload bytes by which the source may lead the slowest sink.
    pub window_bytes: usize,
    /// Interval between digests and tops while frames are outstanding.
    pub digest_interval: Duration,
    /// Hold period for a lost child's unacknowledged frames, until a policy is set. Also the
    /// minimum time for which the flows of a former source stay open.
    pub hold: Duration,
}

impl CompleteConfig {
    /// Frames by which the source may lead if they have `bytes` together. Small frames need a long
    /// window to form large batches. A link that fails silently wastes all bytes of the window.
    pub(crate) fn frames_max(&self, bytes: usize) -> usize {
        if bytes <= 1 << 20 {
            self.window_frames
        } else {
            self.window_frames.min(1_024)
        }
    }
}

impl Default for CompleteConfig {
    fn default() -> Self {
        Self {
            window_frames: 2_048,
            window_bytes: 8 << 20,
            digest_interval: Duration::from_millis(200),
            hold: Duration::from_secs(30),
        }
    }
}

/// Queues and reorder buffers of timed flows.
#[derive(Clone, Debug)]
pub struct TimedConfig {
    /// Maximum frames queued per neighbour. Overflow: expired frames are dropped, then the oldest.
    pub queue_frames: usize,
    /// Maximum bytes queued per neighbour. Overflow: as for `queue_frames`.
    pub queue_bytes: usize,
    /// Maximum frames in a reorder buffer. Overflow: the first gap is skipped.
    pub reorder_frames: usize,
}

impl Default for TimedConfig {
    fn default() -> Self {
        Self {
            queue_frames: 1_024,
            queue_bytes: 4 << 20,
            reorder_frames: 1_024,
        }
    }
}

/// Memory for frames that may be sent again, in flows of both classes.
#[derive(Clone, Debug)]
pub struct BufferConfig {
    /// Maximum bytes in all buffers together. Beyond it, each flow is limited to `share_bytes`.
    /// Overflow: a local source blocks, and digests limit the parent by a credit. Frames beyond the
    /// credit are dropped and fetched again later.
    pub total_bytes: usize,
    /// Bytes that each flow may always hold, so that a stalled flow cannot starve the others.
    pub share_bytes: usize,
    /// Payload bytes kept behind the stable position for sinks that resume, until a policy is set.
    pub tail_bytes: usize,
}

impl Default for BufferConfig {
    fn default() -> Self {
        Self {
            total_bytes: 64 << 20,
            share_bytes: 128 << 10,
            tail_bytes: 64 << 10,
        }
    }
}

/// Flow control for local sinks.
#[derive(Clone, Debug)]
pub struct SinkConfig {
    /// Maximum bytes buffered for a local sink from the moment it attaches
    /// (`docs/reference/ipc.md`).
    pub buffer_bytes: usize,
    /// Maximum deliveries that a sink has received but not consumed. Further frames are buffered.
    pub unconsumed_frames: usize,
}

impl Default for SinkConfig {
    fn default() -> Self {
        Self {
            buffer_bytes: 4 << 20,
            unconsumed_frames: 256,
        }
    }
}
