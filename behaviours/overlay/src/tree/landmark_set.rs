//! The landmarks of an overlay, which the root chooses and heartbeats carry down the tree.

use opus_core::{Contact, NodeId};

/// The current landmarks.
#[derive(Debug, Default)]
pub(crate) struct LandmarkSet {
    contacts: Vec<Contact>,
    /// Hash of the ids, so equal sets have equal serial numbers. 0 until the first choice.
    serial: u32,
}

impl LandmarkSet {
    pub(super) fn new(contacts: Vec<Contact>) -> Self {
        let ids = contacts.iter().map(|contact| contact.id.folded());
        let hash = ids.fold(0, |hash, id| hash ^ id);
        Self {
            contacts,
            serial: u32::try_from(hash % u64::from(u32::MAX)).unwrap_or(0) + 1,
        }
    }

    pub(crate) fn contacts(&self) -> &[Contact] {
        &self.contacts
    }

    pub(crate) const fn serial(&self) -> u32 {
        self.serial
    }

    /// Whether the root has chosen landmarks. The set may be empty if all of them have failed.
    pub(crate) const fn is_chosen(&self) -> bool {
        self.serial != 0
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.contacts.is_empty()
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.contacts.iter().any(|contact| contact.id == id)
    }

    /// The landmarks to send to a child that has acknowledged the set `acked`.
    pub(super) fn update_for(&self, acked: u32) -> Option<Vec<Contact>> {
        (self.is_chosen() && acked != self.serial).then(|| self.contacts.clone())
    }
}

/// The 16-bit key of a landmark in bearings.
#[expect(
    clippy::cast_possible_truncation,
    reason = "collisions among a few dozen landmarks are rare, and only omit one of them"
)]
pub(super) fn bearing_key(id: NodeId) -> u16 {
    let folded = id.folded();
    (folded ^ folded >> 16 ^ folded >> 32 ^ folded >> 48) as u16
}
