//! The delivery policy of an overlay: how long sources wait for receivers, and which frames stay
//! available for late and returning ones.

use std::time::Duration;

use opus_model::Class;

use crate::{
    config::{self, Config},
    header::SIGNATURE_BYTES,
};

/// Maximum kept frames per flow, since the byte limit alone would not bound tiny frames: 8 MiB of
/// 32-byte payloads. Overflow: the oldest is dropped.
const KEEP_FRAMES_MAX: usize = 1 << 18;
/// Minimum patience. A healthy neighbour may take two digest intervals and a round trip to reply.
const PATIENCE_MIN: Duration = Duration::from_millis(600);
/// A complete flow keeps its newest frames for this long whatever the policy says, because a sink
/// is owed frames from the moment it attaches, while its node still joins the tree.
const JOIN_TIME: Duration = Duration::from_secs(2);
/// Payload bytes kept for [`JOIN_TIME`].
const JOIN_BYTES: usize = 256 << 10;
/// Maximum time for which a node keeps the flows of a replaced source or a delisted sender.
const LINGER_MAX: Duration = Duration::from_secs(600);

/// What the source of a complete flow does about a receiver that falls behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behind {
    /// The source blocks when the slowest active receiver is a window behind.
    Wait,
    /// The source never blocks, and the receiver sees a gap.
    Skip,
}

/// The delivery policy of an overlay; see [`crate::Command::Policy`].
///
/// The node's [`crate::BufferConfig`] takes precedence: it keeps fewer frames if memory is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    pub(crate) behind: Behind,
    /// Wait for a neighbour that is lost or silent.
    pub(crate) patience: Duration,
    /// Wait for a local sink that consumes nothing.
    pub(crate) stall: Duration,
    /// Whether the owner chose this policy. Otherwise a stalled sink is detached, which programs
    /// written before policies existed rely on.
    pub(crate) is_chosen: bool,
    /// Payload bytes kept per flow.
    pub(crate) keep_bytes: usize,
    pub(crate) keep_frames: usize,
    /// Maximum age of a kept frame; `None` if frames do not expire.
    pub(crate) keep_for: Option<Duration>,
    /// See [`Self::with_failover`].
    pub(crate) has_failover: bool,
    /// See [`Self::with_signatures`].
    pub(crate) is_signed: bool,
    /// See [`Self::with_pieces`]; 0 without pieces.
    pub(crate) piece_copies: u8,
}

impl Policy {
    /// The policy that an owner chose. Timed classes use only the last two arguments.
    ///
    /// `patience` is the wait for a receiver that is gone or reads nothing, at least 600 ms.
    /// Each flow keeps its latest `keep_bytes` of payload until they are `keep_for` old.
    pub fn new(behind: Behind, patience: Duration, keep_bytes: u64, keep_for: Duration) -> Self {
        let patience = patience.max(PATIENCE_MIN);
        let keep_bytes = if keep_for.is_zero() { 0 } else { keep_bytes };
        Self {
            behind,
            patience,
            stall: patience,
            is_chosen: true,
            keep_bytes: keep_bytes.min(1 << 30).try_into().unwrap_or(0),
            keep_frames: KEEP_FRAMES_MAX,
            keep_for: Some(keep_for),
            has_failover: false,
            is_signed: false,
            piece_copies: 0,
        }
    }

    /// This policy with its own wait for a receiver that is connected but reads nothing.
    #[must_use]
    pub fn with_stall(mut self, stall: Duration) -> Self {
        self.stall = stall.max(PATIENCE_MIN);
        self
    }

    /// This policy with failover, which only timed classes use.
    ///
    /// Frames then follow the tree, also with many senders, and may come in bursts of 16 MiB.
    /// Silent neighbours cause an [`crate::Event::Liveness`] within about half a second. A new
    /// neighbour receives the frames of the last 3 s that it lacks.
    #[must_use]
    pub const fn with_failover(mut self) -> Self {
        self.has_failover = true;
        self
    }

    /// This policy with timed frames as pieces, of which a sender's node deals `copies` to its
    /// partners. It needs [`Self::with_failover`].
    #[must_use]
    pub const fn with_pieces(mut self, copies: u8) -> Self {
        self.piece_copies = copies;
        self
    }

    /// This policy with signed frames, which every node verifies. An overlay ignores a change of
    /// this setting once it knows a source.
    #[must_use]
    pub const fn with_signatures(mut self) -> Self {
        self.is_signed = true;
        self
    }

    /// Bytes that follow the payload of each data frame.
    pub(crate) const fn trailer_bytes(&self) -> usize {
        if self.is_signed { SIGNATURE_BYTES } else { 0 }
    }

    /// The policy for a spec that states none.
    ///
    /// A complete flow waits 2 s for a lost node and keeps 8 MiB for 60 s. A local sink that
    /// consumes nothing blocks it for 30 s and is then detached. A timed flow keeps nothing.
    pub fn implied(class: Class) -> Self {
        let keep_bytes = match class {
            Class::Complete => 8 << 20,
            Class::Timed { .. } => 0,
        };
        let secs = Duration::from_secs;
        Self {
            stall: secs(30),
            is_chosen: false,
            ..Self::new(Behind::Wait, secs(2), keep_bytes, secs(60))
        }
    }

    /// The policy of an overlay until [`crate::Command::Policy`] sets one.
    pub(crate) fn initial(config: &Config, class: Class) -> Self {
        Self {
            behind: Behind::Wait,
            patience: config.complete.hold,
            stall: config::STALL_TIMEOUT,
            is_chosen: false,
            keep_bytes: match class {
                Class::Complete => config.buffers.tail_bytes,
                Class::Timed { .. } => 0,
            },
            keep_frames: config.complete.frames_max(usize::MAX),
            keep_for: None,
            has_failover: false,
            is_signed: false,
            piece_copies: 0,
        }
    }

    /// How long frames are kept for late and returning receivers; zero if none are.
    pub fn keep_for(&self) -> Duration {
        let keep_for = self.keep_for.filter(|_| self.keep_bytes > 0);
        keep_for.unwrap_or_default()
    }

    /// Whether late receivers may get a frame of this `age`, given the payload `bytes` from that
    /// frame to the newest.
    pub(crate) fn keeps(&self, age: Duration, bytes: usize) -> bool {
        let fits = self.keep_bytes > 0 && bytes <= self.keep_bytes;
        fits && self.keep_for.is_none_or(|keep_for| age <= keep_for)
    }

    /// Like [`Self::keeps`], but includes the frames kept for sinks whose node is still joining.
    pub(crate) fn retains(&self, age: Duration, bytes: usize) -> bool {
        self.keeps(age, bytes)
            || (self.keep_for.is_some() && age <= JOIN_TIME && bytes <= JOIN_BYTES)
    }

    /// Maximum payload bytes that [`Self::retains`] admits.
    pub(crate) fn retained_bytes(&self) -> usize {
        self.keep_bytes.max(self.keep_for.map_or(0, |_| JOIN_BYTES))
    }

    /// How long a new source waits for the sinks that attached before it, once it has sent all that
    /// it can keep for them.
    pub(crate) fn join_time(&self) -> Duration {
        let waits = self.behind == Behind::Wait && self.keep_for.is_some();
        if waits { JOIN_TIME } else { Duration::ZERO }
    }

    /// How long the flows of a replaced source or a delisted sender stay open.
    pub(crate) fn linger(&self, config: &Config) -> Duration {
        self.keep_for().min(LINGER_MAX).max(config.complete.hold)
    }
}
