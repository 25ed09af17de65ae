//! The entry of one member in a roster.

use opus_core::{
    Contact, Malformed, NodeId,
    pack::{Pack, Reader, Writer},
};

use super::{ClusterRef, OptionalPosition};
use crate::label::{Label, MemberFlags};

/// A member of a cluster: a node at level 1, otherwise a child cluster with its agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberEntry {
    /// The node, or the agent.
    pub contact: Contact,
    /// Increases with each start of the node, so that a restarted node replaces its old entry.
    pub incarnation: u64,
    /// Network coordinate.
    pub place: OptionalPosition,
    /// Uptime, flags and child cluster.
    pub status: EntryStatus,
    /// Number of nodes in the subtree; 1 at level 1.
    pub size: u32,
}

/// Uptime, flags and child cluster of a member entry. Label and child are boxed, because most
/// entries have neither and every member stores the whole roster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryStatus {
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

impl EntryStatus {
    /// Creates a status with zero uptime. Above level 1, `child` is the represented cluster.
    pub fn of(flags: MemberFlags, child: Option<ClusterRef>) -> Self {
        let MemberFlags { fit, label, closed } = flags;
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

    fn marks(&self) -> MemberFlags {
        MemberFlags {
            fit: self.fit,
            label: self.more.as_ref().and_then(|more| more.label),
            closed: self.closed,
        }
    }

    fn child(&self) -> Option<ClusterRef> {
        self.more.as_ref()?.child
    }
}

impl MemberEntry {
    /// Id of the node or agent.
    pub const fn id(&self) -> NodeId {
        self.contact.id
    }

    /// The member's fitness, label and admission policy.
    pub fn flags(&self) -> MemberFlags {
        self.status.marks()
    }

    /// The represented cluster, above level 1.
    pub fn child(&self) -> Option<ClusterRef> {
        self.status.child()
    }

    /// Replaces the flags.
    pub(crate) fn set_flags(&mut self, flags: MemberFlags) {
        self.status = EntryStatus::of(flags, self.child()).after(self.status.up_s);
    }

    /// Writes the fields that digests cover. The others change without notice to the members.
    pub(super) fn note(&self, slot: u8, to: &mut Writer) {
        slot.pack(to);
        self.id().pack(to);
        self.incarnation.pack(to);
        self.child().pack(to);
        let flags = self.flags();
        if flags.label.is_some() || flags.closed {
            (flags.label, flags.closed).pack(to);
        }
    }

    /// Returns an 8-bit digest of the entry.
    pub(crate) fn digest(&self, slot: u8) -> u8 {
        super::hash(super::HEAD_BYTES, |to| self.note(slot, to)).to_be_bytes()[0]
    }

    /// Sets the represented cluster.
    pub(crate) fn set_child(&mut self, child: ClusterRef) {
        self.status = EntryStatus::of(self.flags(), Some(child)).after(self.status.up_s);
    }
}

impl Pack for MemberEntry {
    fn pack(&self, to: &mut Writer) {
        self.contact.pack(to);
        self.incarnation.pack(to);
        self.place.pack(to);
        self.flags().pack(to);
        self.status.up_s.pack(to);
        self.child().pack(to);
        self.size.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let contact = Contact::unpack(from)?;
        let (incarnation, place) = <(u64, OptionalPosition)>::unpack(from)?;
        let (flags, up_s) = <(MemberFlags, u32)>::unpack(from)?;
        let child = <Option<ClusterRef>>::unpack(from)?;
        Ok(Self {
            contact,
            incarnation,
            place,
            status: EntryStatus::of(flags, child).after(up_s),
            size: u32::unpack(from)?,
        })
    }
}
