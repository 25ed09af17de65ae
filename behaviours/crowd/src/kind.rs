//! The two kinds of bulk, and the times in which they differ.

use std::time::Duration;

/// The size by which windows and queues are counted until pieces arrive.
pub(crate) const PIECE_BYTES: usize = 64 << 10;

/// What a crowd carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bulk {
    /// Every member needs every piece, and only the total time counts.
    File,
    /// Pieces are useless after their deadline.
    Stream {
        /// The time from the source to a program.
        deadline: Duration,
    },
}

impl Bulk {
    pub(crate) const fn is_file(self) -> bool {
        matches!(self, Self::File)
    }

    /// Minimum time between two announcements.
    pub(crate) const fn announce_interval(self) -> Duration {
        match self {
            Self::File => Duration::from_millis(150),
            Self::Stream { .. } => Duration::from_millis(50),
        }
    }

    /// The queue from which a node refuses requests.
    pub(crate) fn queue_max(self) -> Duration {
        match self {
            Self::File => Duration::from_secs(2),
            Self::Stream { deadline } => Duration::from_millis(250).min(deadline / 8),
        }
    }

    /// The time within which an answer lets a window grow. A file's allows for the repair of a lost
    /// packet, which holds up all pieces behind it.
    pub(crate) fn prompt(self, rtt: Duration) -> Duration {
        match self {
            Self::File => Duration::from_millis(800) + 2 * rtt,
            Self::Stream { .. } => Duration::from_millis(200) + rtt,
        }
    }

    /// The time after which a request goes to another partner, if answers usually take `usual`.
    pub(crate) fn overdue(self, usual: Duration) -> Duration {
        match self {
            Self::File => Duration::from_secs(3) + 2 * usual,
            Self::Stream { .. } => Duration::from_millis(250) + usual,
        }
    }

    /// The time after which both ends forget a request.
    pub(crate) fn request_lifetime(self) -> Duration {
        match self {
            Self::File => Duration::from_secs(20),
            Self::Stream { deadline } => Duration::from_secs(3).min(deadline / 2),
        }
    }

    /// Maximum bytes requested from one partner. A file's fill 300 Mbit/s at 200 ms.
    pub(crate) const fn window_max(self) -> usize {
        match self {
            Self::File => 128 * PIECE_BYTES,
            Self::Stream { .. } => 16 * PIECE_BYTES,
        }
    }

    /// The time for which the source hides a dealt piece, so that its one copy spreads first.
    pub(crate) fn hidden(self) -> Duration {
        let hidden = Duration::from_secs(3);
        match self {
            Self::File => hidden,
            Self::Stream { deadline } => hidden.min(deadline / 2),
        }
    }

    /// Interval at which the partner that gave least makes way.
    pub(crate) const fn rotation(self) -> Duration {
        match self {
            Self::File => Duration::from_secs(10),
            Self::Stream { .. } => Duration::from_secs(60),
        }
    }
}
