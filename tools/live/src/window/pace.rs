//! Estimates the time between the frames of a segment, to distinguish a slow line from a loss.

use std::time::Duration;

use tokio::time::Instant;

use super::slot::PATIENCE;
use crate::{frame::Chunk, segment::Digest};

/// Maximum wait for the next frame. A full frame takes 1.2 s at 400 kbit/s.
const PATIENCE_MAX: Duration = Duration::from_millis(2_500);

/// The recent intervals between frames.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Segment, index and arrival of the previous frame.
    previous: Option<(Digest, usize, Instant)>,
    /// Moving average.
    interval: Duration,
}

impl Pace {
    /// Notes a frame, and returns how long to wait for the next one.
    pub(super) fn on_frame(&mut self, chunk: &Chunk, now: Instant) -> Duration {
        let previous = self
            .previous
            .replace((chunk.segment.digest, chunk.index, now));
        // The last frame of a segment is shorter, so it arrives sooner.
        if let Some((digest, index, arrived)) = previous
            && (digest, index + 1) == (chunk.segment.digest, chunk.index)
            && chunk.data.len() == crate::frame::DATA_BYTES_MAX
        {
            self.interval = (self.interval + (now - arrived).min(PATIENCE_MAX)) / 2;
        }
        (2 * self.interval).clamp(PATIENCE, PATIENCE_MAX)
    }
}
