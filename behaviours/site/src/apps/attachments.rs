//! The table of local programs that are attached to applications.

use opus_apps::AppRef;
use opus_core::{BoundedMap, NodeId, OverlayId};

use crate::{policy::Participation, wire::Role};

/// Attachments by id.
#[derive(Debug)]
pub(crate) struct Attachments {
    /// Overflow: the attachment is refused.
    by_id: BoundedMap<u32, Attachment>,
}

/// One local program's attachment to an application.
#[derive(Clone, Debug)]
pub(crate) struct Attachment {
    /// Full name of the application.
    pub(crate) app: AppRef,
    pub(crate) overlay: OverlayId,
    pub(crate) role: Role,
    /// For sinks of the complete class: the source and sequence number after which to resume.
    pub(crate) resume: Option<(NodeId, u64)>,
    /// Whether the program is a component that runs in one of this node's slots.
    pub(crate) in_slot: bool,
}

impl Attachments {
    pub(crate) fn new(attachments_max: usize) -> Self {
        Self {
            by_id: BoundedMap::new(attachments_max),
        }
    }

    /// Returns whether `att` is unused and the table has capacity for it.
    pub(crate) fn accepts(&self, att: u32) -> bool {
        !self.by_id.contains_key(&att) && !self.by_id.is_full()
    }

    /// Adds an attachment that the table [accepts](Self::accepts).
    pub(crate) fn insert(&mut self, att: u32, attachment: Attachment) {
        let inserted = self.by_id.insert(att, attachment);
        assert!(inserted.is_ok(), "the caller checked the capacity");
    }

    pub(crate) fn remove(&mut self, att: u32) -> Option<Attachment> {
        self.by_id.remove(&att)
    }

    pub(crate) fn mark_in_slot(&mut self, att: u32) {
        if let Some(attachment) = self.by_id.get_mut(&att) {
            attachment.in_slot = true;
        }
    }

    pub(crate) fn get(&self, att: u32) -> Option<&Attachment> {
        self.by_id.get(&att)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &Attachment)> {
        self.by_id
            .iter()
            .map(|(&att, attachment)| (att, attachment))
    }

    /// Returns whether a program of the node's owner is attached to `overlay`.
    pub(crate) fn has_own_program(&self, overlay: OverlayId) -> bool {
        let mut programs = self.by_id.values();
        programs.any(|it| it.overlay == overlay && !it.in_slot)
    }

    /// Returns the reason for taking part in `overlay` that its attachments give, if it has any.
    pub(crate) fn participation(&self, overlay: OverlayId) -> Option<Participation> {
        let programs = self.by_id.values().filter(|it| it.overlay == overlay);
        let reasons = programs.map(|it| {
            if it.in_slot {
                Participation::Slots
            } else {
                Participation::Attached
            }
        });
        reasons.min()
    }
}
