//! The part of an offer that marks a stranded member.
//!
//! Releases that order their trees by uplink need all of these fields. This release reads only
//! [`Applicant::need`] and [`Applicant::members`]. It skips their other additions as unknown
//! fields: `shape` in heartbeats, and `invitation` in gossip.

use serde::{Deserialize, Serialize};

use super::ParentOffer;

/// Maximum length of [`BranchShape::climbers`].
pub const LEVELS_MAX: usize = 16;

/// The situation of an offer's sender, in an overlay that limits its senders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    /// The reason for the offer.
    pub need: Need,
    /// For earlier releases: the sender's branch.
    pub branch: BranchShape,
    /// Size of that branch.
    pub members: u32,
    /// For earlier releases: the sender's number of ancestors.
    pub depth: u8,
}

/// The reason for an offer. This release sends and heeds only [`Need::Stranded`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Need {
    /// The sender is new.
    Joining,
    /// The sender has lost its parent.
    Orphaned,
    /// The sender has had no parent for several seconds.
    Stranded,
    /// The sender's parent has evicted it.
    Evicted,
    /// The receiver has invited the sender.
    Invited,
}

/// A branch, as earlier releases rank it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchShape {
    /// The uplink in units of 100 kbit/s. 0: the member cannot forward. 1: the uplink is unknown.
    #[serde(rename = "s")]
    pub strength: u16,
    /// The highest strength at each level; at most [`LEVELS_MAX`].
    #[serde(rename = "c")]
    pub climbers: Vec<u16>,
    /// The first level with a free slot.
    #[serde(rename = "v")]
    pub vacancy: Option<u8>,
}

impl Applicant {
    /// A stranded member with a branch of `members`.
    pub(crate) fn stranded(members: u32, can_forward: bool) -> Self {
        Self {
            need: Need::Stranded,
            branch: BranchShape {
                strength: can_forward.into(),
                climbers: Vec::new(),
                vacancy: None,
            },
            members,
            depth: 0,
        }
    }
}

impl ParentOffer {
    /// The size of the sender's branch, if the sender is stranded.
    pub(crate) fn stranded_members(&self) -> Option<u32> {
        let applicant = self.applicant.as_ref()?;
        (applicant.need == Need::Stranded).then_some(applicant.members)
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{
        Contact, NodeId,
        codec::{self, Wire},
        testing::Draw,
    };
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::{Message, testing};

    /// Encodes `value` with a further `field`, and asserts that decoding skips the field.
    fn assert_skips<T>(value: &T, field: &str, content: &impl Serialize)
    where
        T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug,
    {
        let mut bytes = codec::encode(value);
        // The first byte of a short CBOR map holds the number of its entries.
        bytes[0] += 1;
        codec::encode_into(&field, &mut bytes);
        codec::encode_into(content, &mut bytes);
        assert_eq!(&codec::decode::<T>(&bytes, Message::LIMITS).unwrap(), value);
    }

    #[test]
    fn skips_shapes_and_invitations_of_earlier_releases() {
        #[derive(Serialize)]
        struct Invitation {
            host: Contact,
            hops_left: u8,
        }

        #[derive(Serialize)]
        struct TreeShape {
            c: Vec<u16>,
            v: bool,
            s: Vec<Contact>,
        }

        let host = Contact::bare(NodeId::from_index(1));
        let tree = TreeShape {
            c: vec![0, 500],
            v: true,
            s: vec![host.clone()],
        };
        let invitation = Invitation { host, hops_left: 9 };
        let branch = Applicant::stranded(1, true).branch;

        let draw = &mut Draw::new(&[]);
        assert_skips(&testing::down(draw), "shape", &tree);
        assert_skips(&testing::up(draw), "shape", &branch);
        assert_skips(&testing::gossip(draw), "invitation", &invitation);
    }
}
