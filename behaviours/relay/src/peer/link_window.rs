//! The bytes that may be on their way to one peer beyond the line.

use std::time::Duration;

/// A query follows at least this many bytes, so that it adds at most 2 %.
pub(super) const QUERIED_BYTES_MIN: u64 = 8 << 10;
/// The smallest window admits a second frame of the largest size.
const WINDOW_MIN: u64 = 80 << 10;
/// The first window is far ahead of a transport's slow start.
const WINDOW_FIRST: u64 = 256 << 10;
const WINDOW_MAX: u64 = 32 << 20;
/// The first and smallest window of padding. Reports to the same peer can wait behind it, and a
/// parent that lacks them stops sending. A line of 1 Mbit/s needs 260 ms for it.
const WINDOW_PADDING: u64 = 32 << 10;
/// The window grows below the first of these waits in the transport, and shrinks above the second.
pub(super) const BACKLOG: (Duration, Duration) =
    (Duration::from_millis(50), Duration::from_millis(150));

/// Keeps the transport busy, and its backlog short.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkWindow {
    bytes: u64,
    /// Whether the link carries padding instead of frames.
    is_padded: bool,
}

impl LinkWindow {
    pub(super) const FIRST: Self = Self {
        bytes: WINDOW_FIRST,
        is_padded: false,
    };

    pub(super) const fn bytes(self) -> u64 {
        self.bytes
    }

    /// Adapts to a report of `acked` of the bytes `in_flight`, which waited for `backlog`.
    pub(super) fn adapt(&mut self, acked: u64, in_flight: u64, backlog: Duration) {
        if backlog > BACKLOG.1 {
            let least = if self.is_padded {
                WINDOW_PADDING
            } else {
                WINDOW_MIN
            };
            self.bytes = self.bytes.saturating_sub(acked / 2).max(least);
        } else if backlog < BACKLOG.0 && in_flight >= self.bytes / 2 {
            self.bytes = (self.bytes + acked).min(WINDOW_MAX);
        }
    }

    pub(super) const fn start_padding(&mut self) {
        if !self.is_padded {
            (self.is_padded, self.bytes) = (true, WINDOW_PADDING);
        }
    }

    pub(super) fn end_padding(&mut self) {
        if std::mem::take(&mut self.is_padded) {
            self.bytes = self.bytes.max(WINDOW_FIRST);
        }
    }

    /// The bytes after which a query is due at once, so that each window holds several.
    pub(super) fn query_spacing(self) -> u64 {
        let least = if self.is_padded { 1 } else { 4 };
        (self.bytes / 8).max(least * QUERIED_BYTES_MIN)
    }

    /// The padding that one batch may hold. A query can only follow a whole batch.
    pub(super) fn padding_batch(self) -> usize {
        let batch = usize::try_from(self.query_spacing()).ok();
        batch.filter(|_| self.is_padded).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_backlog_leaves_frames_a_larger_window_than_padding() {
        for (is_padded, least) in [(false, WINDOW_MIN), (true, WINDOW_PADDING)] {
            let mut window = LinkWindow::FIRST;
            if is_padded {
                window.start_padding();
            }
            window.adapt(WINDOW_FIRST, WINDOW_FIRST, Duration::ZERO);
            assert!(window.bytes() > WINDOW_FIRST);

            window.adapt(WINDOW_MAX, WINDOW_MAX, Duration::from_secs(1));
            assert_eq!(window.bytes(), least);
        }
    }
}
