//! The bytes that may be on their way to one peer beyond the line.

use std::time::Duration;

/// The smallest window admits a second frame of the largest size.
const WINDOW_MIN: u64 = 80 << 10;
/// The first window is far ahead of a transport's slow start.
const WINDOW_FIRST: u64 = 256 << 10;
const WINDOW_MAX: u64 = 32 << 20;
/// The smallest window of padding. Reports to the same peer can wait behind it, and a
/// parent that lacks them stops sending. A line of 1 Mbit/s needs 260 ms for it.
const WINDOW_PADDING: u64 = 32 << 10;
/// The window grows below the first of these waits in the transport, and shrinks above the second.
pub(super) const BACKLOG: (Duration, Duration) =
    (Duration::from_millis(50), Duration::from_millis(150));

/// Keeps the transport busy, and its backlog short.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkWindow {
    bytes: u64,
    bytes_min: u64,
}

impl LinkWindow {
    pub(super) const FRAMES: Self = Self {
        bytes: WINDOW_FIRST,
        bytes_min: WINDOW_MIN,
    };

    /// A window for padding, which starts with `bytes` if the path needs more than the least.
    pub(super) fn padding(bytes: u64) -> Self {
        Self {
            bytes: bytes.clamp(WINDOW_PADDING, WINDOW_MAX),
            bytes_min: WINDOW_PADDING,
        }
    }

    /// The bytes that may follow those `in_flight`.
    pub(super) fn room(self, in_flight: u64) -> usize {
        usize::try_from(self.bytes.saturating_sub(in_flight)).unwrap_or(usize::MAX)
    }

    /// Adapts to a report of `acked` of the bytes `in_flight`, which waited for `backlog`.
    pub(super) fn adapt(&mut self, acked: u64, in_flight: u64, backlog: Duration) {
        if backlog > BACKLOG.1 {
            self.bytes = self.bytes.saturating_sub(acked / 2).max(self.bytes_min);
        } else if backlog < BACKLOG.0 && in_flight >= self.bytes / 2 {
            self.bytes = (self.bytes + acked).min(WINDOW_MAX);
        }
    }

    /// The bytes after which a query is due at once, so that the window holds several.
    pub(super) const fn query_spacing(self) -> u64 {
        self.bytes / 8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_backlog_leaves_frames_a_larger_window_than_padding() {
        for (mut window, least) in [
            (LinkWindow::FRAMES, 80 << 10),
            (LinkWindow::padding(0), 32 << 10),
        ] {
            window.adapt(WINDOW_FIRST, WINDOW_FIRST, Duration::ZERO);
            assert!(window.room(WINDOW_FIRST) > 0);

            window.adapt(WINDOW_MAX, WINDOW_MAX, Duration::from_secs(1));
            assert_eq!(window.room(0), least);
        }
    }
}
