//! The request for admission to an overlay, and the root's replies.

use opus_apps::Permit;
use opus_core::{Contact, NodeId, OverlayId};
use opus_overlay::Rate;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;

use super::{Programs, Role, Uplink};

/// A request for admission to an overlay.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The overlay.
    pub overlay: OverlayId,
    /// The joining node's role.
    pub role: Role,
    /// Its id and address.
    pub contact: Contact,
    /// Increases with each attachment to the tree.
    pub generation: u64,
    /// Its restrictions, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink: Option<Uplink>,
    /// It is a member already, but finds no free child slot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stranded: bool,
    /// Its programs.
    #[serde(rename = "p")]
    pub programs: Programs,
    /// Its permit, if the spec requires one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permit: Option<Box<Permit>>,
}

/// The root's reply to an accepted [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Welcome {
    /// The overlay.
    pub overlay: OverlayId,
    /// Generation of the `Join` that this answers.
    pub generation: u64,
    /// The root's epoch.
    pub epoch: u64,
    /// Key of the frame tags.
    pub key: ByteArray<32>,
    /// A random sample of members, at most `SAMPLE_MAX`.
    pub members: Vec<Contact>,
    /// The rate that the root announces, if a member has restrictions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<Rate>,
    /// Indices of the receiver's programs that may send.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub accepted: Vec<u16>,
    /// The previous source, while its frames are kept.
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    pub former: Option<FormerSource>,
    /// Present in the reply to a join that came through a proxy.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub proxied: Option<ProxiedWelcome>,
}

/// The part of a [`Welcome`] that travels through a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxiedWelcome {
    /// The admitted node.
    #[serde(rename = "m")]
    pub member: NodeId,
    /// Whether the overlay is still small enough for that node to connect to the root.
    #[serde(rename = "c")]
    pub may_connect: bool,
}

/// The previous source of a complete application, whose node still keeps its frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerSource {
    /// Its node.
    pub source: NodeId,
    /// Key of its frame tags.
    pub key: ByteArray<32>,
}

/// The reason why a `Join` was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinRefusal {
    /// The node does not root this overlay.
    NotRoot,
    /// The root's roster is full.
    Full,
    /// The application is unicast and already has its sink.
    Taken,
}
