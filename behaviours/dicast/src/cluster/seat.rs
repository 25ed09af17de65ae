//! The entry of one member in a roster.

use opus_core::{
    Contact, Malformed, NodeId,
    pack::{Pack, Reader, Writer},
};

use super::{ClusterRef, Place};
use crate::label::{Label, Marks};

/// A member of a cluster: a node at level 1, otherwise a child cluster with its agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seat {
    /// The node, or the agent.
    pub contact: Contact,
    /// Increases with each start of the node, so that a restarted node replaces its old entry.
    pub incarnation: u64,
    /// Network coordinate.
    pub place: Place,
    /// Uptime, flags and child cluster.
    pub standing: Standing,
    /// Number of nodes in the subtree; 1 at level 1.
    pub size: u32,
}

/// Uptime, flags and child cluster of a member entry. Label and child are boxed, because most
/// entries have neither and every member stores the whole roster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// Uptime in seconds when the entry was created.
    pub up_s: u32,
    fit: bool,
    closed: bool,
    /// `None` without a label and a child.
    more: Option<Box<More>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct More {
    label: Option<Label>,
    child: Option<ClusterRef>,
}

impl Standing {
    /// Creates a status with zero uptime. Above level 1, `child` is the represented cluster.
    pub fn of(marks: Marks, child: Option<ClusterRef>) -> Self {
        let Marks { fit, label, closed } = marks;
        let some = label.is_some() || child.is_some();
        let more = some.then(|| Box::new(More { label, child }));
        Self {
            up_s: 0,
            fit,
            closed,
            more,
        }
    }

    /// Sets the uptime.
    #[must_use]
    pub fn after(self, up_s: u32) -> Self {
        Self { up_s, ..self }
    }

    fn marks(&self) -> Marks {
        Marks {
            fit: self.fit,
            label: self.more.as_ref().and_then(|more| more.label),
            closed: self.closed,
        }
    }

    fn child(&self) -> Option<ClusterRef> {
        self.more.as_ref()?.child
    }
}

impl Seat {
    /// Id of the node or agent.
    pub const fn id(&self) -> NodeId {
        self.contact.id
    }

    /// The member's fitness, label and admission policy.
    // RENAME-PUB marks flags
    pub fn marks(&self) -> Marks {
        self.standing.marks()
    }

    /// The represented cluster, above level 1.
    pub fn child(&self) -> Option<ClusterRef> {
        self.standing.child()
    }

    /// Replaces the flags.
    pub(crate) fn mark(&mut self, marks: Marks) {
        self.standing = Standing::of(marks, self.child()).after(self.standing.up_s);
    }

    /// Writes the fields that digests cover. The others change without notice to the members.
    pub(super) fn note(&self, slot: u8, to: &mut Writer) {
        slot.pack(to);
        self.id().pack(to);
        self.incarnation.pack(to);
        self.child().pack(to);
        let marks = self.marks();
        if marks.label.is_some() || marks.closed {
            (marks.label, marks.closed).pack(to);
        }
    }

    /// Returns an 8-bit digest of the entry.
    pub(crate) fn digest(&self, slot: u8) -> u8 {
        super::digest(|to| self.note(slot, to)).to_be_bytes()[0]
    }

    /// Sets the represented cluster.
    pub(crate) fn stand_for(&mut self, child: ClusterRef) {
        self.standing = Standing::of(self.marks(), Some(child)).after(self.standing.up_s);
    }
}

impl Pack for Seat {
    fn pack(&self, to: &mut Writer) {
        self.contact.pack(to);
        self.incarnation.pack(to);
        self.place.pack(to);
        self.marks().pack(to);
        self.standing.up_s.pack(to);
        self.child().pack(to);
        self.size.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let contact = Contact::unpack(from)?;
        let (incarnation, place) = <(u64, Place)>::unpack(from)?;
        let (marks, up_s) = <(Marks, u32)>::unpack(from)?;
        let child = <Option<ClusterRef>>::unpack(from)?;
        Ok(Self {
            contact,
            incarnation,
            place,
            standing: Standing::of(marks, child).after(up_s),
            size: u32::unpack(from)?,
        })
    }
}
