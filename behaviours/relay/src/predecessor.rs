//! The statement in which a restarted source names the end of its previous incarnation.
//!
//! Sequence numbers jump at a restart, so they cannot show whether a sink has missed the end of the
//! previous incarnation. The source therefore states that end, and each node repeats the statement
//! in its tops. It occupies the header's tag field, which tops do not use otherwise, and is marked
//! by a flag.

use std::time::Duration;

use opus_core::Time;

use crate::{
    header::{FLAG_PREDECESSOR, Header, TAG_FIELD, u32_at, u64_at},
    segments::incarnation,
    sink::start::Since,
};

/// The last frame of a flow's earlier incarnations that its source will not send again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Predecessor {
    /// Its sequence number; 0 if there is no such frame.
    pub seq: u64,
    /// Time since it was sent.
    pub age: Duration,
}

impl Predecessor {
    /// For an incarnation that has sent frame `seq` and an unknown number of later ones.
    pub const fn unknown_after(seq: u64, age: Duration) -> Self {
        Self {
            seq: ((incarnation(seq) + 1) << 40) - 1,
            age,
        }
    }
}

/// A [`Predecessor`], and the incarnation that states it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Statement {
    pub(crate) incarnation: u64,
    predecessor: Predecessor,
    /// The time to which the predecessor's age refers.
    at: Time,
}

impl Statement {
    /// A statement of the local source, whose incarnation is set when it begins.
    pub(crate) const fn new(now: Time, predecessor: Predecessor) -> Self {
        Self {
            incarnation: 0,
            predecessor,
            at: now,
        }
    }

    /// This statement for the incarnation of `seq`. `None` unless that follows the predecessor.
    pub(crate) fn by(self, seq: u64) -> Option<Self> {
        let incarnation = incarnation(seq);
        let follows = self::incarnation(self.predecessor.seq) < incarnation;
        follows.then_some(Self {
            incarnation,
            ..self
        })
    }

    /// Reads the statement of a top, if it has a valid one. `body` must hold a whole header.
    pub(crate) fn read(now: Time, header: &Header, body: &[u8]) -> Option<Self> {
        if header.flags & FLAG_PREDECESSOR == 0 {
            return None;
        }
        let field = &body[TAG_FIELD];
        let predecessor = Predecessor {
            seq: u64_at(field, 0),
            age: Duration::from_millis(u32_at(field, 8).into()),
        };
        Self::new(now, predecessor).by(u64::from(u32_at(field, 12)) << 40)
    }

    /// The tag field of a top: sequence number, age in milliseconds, and incarnation.
    pub(crate) fn encode(self, now: Time) -> [u8; 16] {
        let age_ms = u32::try_from(self.age(now).as_millis()).unwrap_or(u32::MAX);
        let incarnation = u32::try_from(self.incarnation).expect("an incarnation has 24 bits");
        let mut field = [0; 16];
        field[..8].copy_from_slice(&self.predecessor.seq.to_le_bytes());
        field[8..12].copy_from_slice(&age_ms.to_le_bytes());
        field[12..].copy_from_slice(&incarnation.to_le_bytes());
        field
    }

    /// Whether the predecessor has frames for a sink that needs `next`. One that has had no frame
    /// yet only needs those `since` it attached.
    pub(crate) fn is_missed(self, now: Time, next: u64, since: Option<Since>) -> bool {
        next <= self.predecessor.seq && since.is_none_or(|since| self.is_owed(now, since))
    }

    /// Whether the predecessor has frames for a sink that has no position, and attached at `since`.
    pub(crate) fn is_owed(self, now: Time, since: Since) -> bool {
        self.predecessor.seq > 0 && since.includes(now, self.age(now))
    }

    fn age(self, now: Time) -> Duration {
        self.predecessor.age.saturating_add(now - self.at)
    }
}
