//! Messages of the protocol `help` and their validation.

use opus_core::{Contact, Limits, Malformed, OverlayId, Wire};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;

use crate::wire::EPOCH_MAX;

/// Maximum number of members listed in a request.
pub(crate) const MEMBERS_MAX: usize = 8;
/// Maximum number of other helpers listed in a refusal.
pub(crate) const OTHERS_MAX: usize = 4;

/// Messages between a helper and a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Asks the receiver to forward the frames of an overlay.
    Ask {
        /// The overlay and how to join it.
        call: Box<HelpRequest>,
    },
    /// The sender is in the tree and has a child slot for the receiver.
    Yes {
        /// The overlay.
        overlay: OverlayId,
    },
    /// The sender refuses to help.
    No {
        /// The overlay.
        overlay: OverlayId,
        /// Its reason.
        why: Refusal,
        /// Nodes that may help, at most `OTHERS_MAX`.
        others: Vec<Contact>,
    },
}

/// Describes an overlay that needs a helper.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelpRequest {
    /// Its identity.
    pub overlay: OverlayId,
    /// Its root.
    pub root: Contact,
    /// The epoch of the root.
    pub epoch: u64,
    /// Key of the frame tags.
    pub key: ByteArray<32>,
    /// Some members, at most `MEMBERS_MAX`.
    pub members: Vec<Contact>,
    /// Whether any member could be the sender's parent, so that it needs no place as a guest.
    #[serde(rename = "d", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dialable: bool,
}

/// The reason why a node refuses to help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// It is not confirmed public, or its owner's policy forbids helping.
    #[error("it is not publicly reachable, or its owner does not allow it")]
    Private,
    /// It already helps `overlays_max` overlays.
    #[error("it has reached its limit of helped overlays")]
    Busy,
    /// It has no slot for another child.
    #[error("it has no free slot in this overlay")]
    Full,
    /// The application is unknown to it, or retired.
    #[error("it does not know the application")]
    Unknown,
    /// It knows a newer root.
    #[error("it knows a newer root of this overlay")]
    OtherRoot,
    /// It could not attach to the tree in time.
    #[error("it found no path to the root")]
    NoWay,
    /// It is about to stop.
    #[error("it is about to stop")]
    Draining,
}

impl Wire for Message {
    const LIMITS: Limits = Limits {
        bytes: 4 << 10,
        depth: 8,
        items: 128,
        text_keys: true,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Ask { call } => {
                if call.epoch > EPOCH_MAX {
                    return Err(Malformed::Invalid("epoch too high"));
                }
                call.root.check()?;
                check_all(&call.members, MEMBERS_MAX)
            }
            Self::Yes { .. } => Ok(()),
            Self::No { others, .. } => check_all(others, OTHERS_MAX),
        }
    }
}

fn check_all(contacts: &[Contact], limit: usize) -> Result<(), Malformed> {
    if contacts.len() > limit {
        return Err(Malformed::Invalid("list too long"));
    }
    contacts.iter().try_for_each(Contact::check)
}
