//! The label type, and the flags that a member entry carries with it.

use std::fmt;

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
    packed,
};

/// Identifies a site: 16 bytes that are opaque to dicast, typically part of the hash of a name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Label(pub [u8; 16]);

packed!(Label(_));

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Fitness, label and admission policy of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberFlags {
    /// Whether it may hold an agent role: it is publicly reachable and healthy.
    pub fit: bool,
    /// A node's label, or the label to which a level-1 cluster is dedicated.
    pub label: Option<Label>,
    /// For a cluster: whether its whole subtree rejects nodes without a label.
    pub closed: bool,
}

impl MemberFlags {
    /// Creates the flags of a node without a label.
    pub const fn of(fit: bool) -> Self {
        Self {
            fit,
            label: None,
            closed: false,
        }
    }

    /// Whether a node with this label may join the cluster or its subtree.
    pub fn admits(self, label: Option<Label>) -> bool {
        !self.closed || self.label.is_some() && self.label == label
    }
}

/// Bits of the first byte.
const FIT: u8 = 1;
const LABELLED: u8 = 2;
const CLOSED: u8 = 4;

/// One byte, followed by the label if there is one.
impl Pack for MemberFlags {
    fn pack(&self, to: &mut Writer) {
        let bit = |set: bool, bit: u8| if set { bit } else { 0 };
        let labelled = bit(self.label.is_some(), LABELLED);
        let byte = bit(self.fit, FIT) | labelled | bit(self.closed, CLOSED);
        byte.pack(to);
        if let Some(label) = self.label {
            label.pack(to);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let byte = from.byte()?;
        if byte & !(FIT | LABELLED | CLOSED) != 0 {
            return Err(Malformed::Invalid("unknown member flag"));
        }
        let label = (byte & LABELLED != 0).then(|| Label::unpack(from));
        Ok(Self {
            fit: byte & FIT != 0,
            label: label.transpose()?,
            closed: byte & CLOSED != 0,
        })
    }
}
