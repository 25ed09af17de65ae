//! The crowd of one overlay, and its hold on the table of neighbours.

use std::collections::BTreeMap;

use opus_core::{NodeId, OverlayId, Seed, Time};
use opus_crowd::{Bulk, Crowd};
use opus_model::Class;

use crate::peer::PeerIndex;

/// The sequence number of the edge frames that carry [`opus_crowd::Message`]s. Their payload is the
/// overlay's id and the message, and their tag field proves that the sender has the overlay's key.
pub const MESSAGE_SEQ: u64 = u64::MAX - 3;

/// An overlay's crowd.
#[derive(Debug)]
pub(crate) struct Partners {
    pub(crate) crowd: Crowd,
    pub(super) overlay: OverlayId,
    pub(super) slot: u16,
    pub(super) is_stream: bool,
    /// The members whose connection the crowd holds. Each counts as an edge.
    pub(super) held: BTreeMap<NodeId, PeerIndex>,
    /// Whether the node takes part on its own initiative.
    pub(crate) is_active: bool,
    /// The deadline of the timer, if it is set.
    pub(super) due: Option<Time>,
}

impl Partners {
    pub(crate) fn new(now: Time, me: NodeId, overlay: OverlayId, slot: u16, class: Class) -> Self {
        let bulk = match class {
            Class::Complete => Bulk::File,
            Class::Timed { deadline } => Bulk::Stream { deadline },
        };
        // The draws only have to differ between nodes, and need not be secret.
        let rng = Seed::from_entropy(me.0).derive("crowd", overlay.0).rng();
        Self {
            crowd: Crowd::new(now, me, bulk, rng),
            overlay,
            slot,
            is_stream: bulk != Bulk::File,
            held: BTreeMap::new(),
            is_active: false,
            due: None,
        }
    }

    /// Fires the crowd's timers.
    pub(crate) fn on_timer(&mut self, now: Time) {
        self.due = None;
        self.crowd.handle_timeout(now);
    }
}

/// The proof that `from` has the overlay's `key`. It is useless to any node but `from`.
pub(crate) fn proof(key: &[u8; 32], from: NodeId, to: NodeId) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new_keyed(key);
    hasher.update(b"opus/crowd/1").update(&from.0).update(&to.0);
    let hash = hasher.finalize();
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}
