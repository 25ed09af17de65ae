//! The kind of a path, its age, and the times at which to try for a better one.

use std::time::Duration;

use opus_core::Time;

/// Bounds of the interval between two attempts at a better path: a quarter of the path's age.
const IMPROVE_INTERVALS: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(300));

/// The path to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    Direct,
    /// Through a circuit relay.
    Relay,
    /// There is no path, and its users wait for one.
    Waiting,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PathAge {
    via: Via,
    since: Time,
    improve_at: Time,
}

impl PathAge {
    pub(crate) const fn waiting_since(since: Time) -> Self {
        Self {
            via: Via::Waiting,
            since,
            improve_at: since,
        }
    }

    pub(crate) fn set(&mut self, now: Time, via: Via) {
        if std::mem::replace(&mut self.via, via) != via {
            self.since = now;
            // A new circuit starts hole punching by itself.
            self.improve_at = now + u32::from(via == Via::Relay) * IMPROVE_INTERVALS.0;
        }
    }

    /// Returns whether to try for a better path now.
    pub(crate) fn poll_improvement(&mut self, now: Time) -> bool {
        let (shortest, longest) = IMPROVE_INTERVALS;
        let is_due = now >= self.improve_at;
        if is_due {
            self.improve_at = now + (now.since(self.since) / 4).clamp(shortest, longest);
        }
        is_due
    }

    pub(crate) const fn via(&self) -> Via {
        self.via
    }

    pub(crate) const fn since(&self) -> Time {
        self.since
    }
}
