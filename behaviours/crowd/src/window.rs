//! The bytes that may be on their way from or to one partner.

use crate::kind::{Bulk, PIECE_BYTES};

/// Grows while answers are prompt, and shrinks otherwise. One piece always fits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    limit: usize,
    used: usize,
    has_shrunk: bool,
}

impl Window {
    pub(crate) const INITIAL: Self = Self {
        limit: 3 * PIECE_BYTES,
        used: 0,
        has_shrunk: false,
    };

    pub(crate) const fn admits(&self, bytes: usize) -> bool {
        self.used == 0 || self.used + bytes <= self.limit
    }

    pub(crate) const fn limit(&self) -> usize {
        self.limit
    }

    /// The limit, once an answer has been late.
    pub(crate) fn filled(&self) -> Option<usize> {
        self.has_shrunk.then_some(self.limit)
    }

    pub(crate) const fn used(&self) -> usize {
        self.used
    }

    pub(crate) const fn take(&mut self, bytes: usize) {
        self.used += bytes;
    }

    pub(crate) const fn release(&mut self, bytes: usize) {
        self.used -= bytes;
    }

    /// Adapts to an answer of `bytes`, before these are released. An unused window does not grow.
    pub(crate) fn adapt(&mut self, bulk: Bulk, bytes: usize, is_prompt: bool) {
        if !is_prompt {
            self.limit = self.limit.saturating_sub(bytes / 2);
            self.has_shrunk = true;
        } else if 2 * self.used >= self.limit {
            let step = if bulk.is_file() { bytes } else { bytes / 2 };
            self.limit = (self.limit + step).min(bulk.window_max());
        }
    }

    pub(crate) const fn collapse(&mut self) {
        self.limit = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collapsed_window_admits_one_piece_and_recovers() {
        let mut window = Window::INITIAL;
        window.collapse();
        for _ in 0..2 {
            assert!(window.admits(PIECE_BYTES));
            window.take(PIECE_BYTES);
            assert!(!window.admits(PIECE_BYTES));
            window.adapt(Bulk::File, PIECE_BYTES, true);
            window.release(PIECE_BYTES);
        }

        window.take(PIECE_BYTES);
        assert!(window.admits(PIECE_BYTES));
    }

    #[test]
    fn unused_window_does_not_grow() {
        let mut window = Window::INITIAL;
        window.take(PIECE_BYTES);
        window.adapt(Bulk::File, PIECE_BYTES, true);
        assert!(!window.admits(3 * PIECE_BYTES));
    }
}
