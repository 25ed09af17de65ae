//! The messages of `/opus/member/1`.
//!
//! They are frozen, and may gain only optional fields. A closed network exchanges them before
//! identify, which a node of another wire must reach to learn what to upgrade.

use opus_apps::SignedApp;
use opus_core::Limits;
use serde::{Deserialize, Serialize};
use serde_bytes::{ByteArray, ByteBuf};

use crate::certificate::Certificate;

/// Bounds on a message: a charter, and room for a certificate and later fields.
pub const LIMITS: Limits = Limits {
    bytes: SignedApp::LIMITS.bytes + 1_024,
    depth: 4,
    items: 64,
    text_keys: true,
};

/// The first message of each end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`ClosedNetwork::id`](crate::ClosedNetwork::id).
    pub(crate) network: u64,
    /// Version of the sender's charter; 0 without one.
    pub(crate) version: u64,
    pub(crate) certificate: Option<Certificate>,
    /// Sent only to the inviter, which the transport has authenticated.
    pub(crate) ticket: Option<ByteArray<16>>,
}

/// The answer to a [`Hello`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloReply {
    /// Present if the sender will close the connection.
    pub refusal: Option<Refusal>,
    /// The receiver's new certificate, for its ticket or from the roster. The sender must store
    /// its state before this leaves.
    pub certificate: Option<Certificate>,
    /// The sender's charter, if it is newer. Strangers do not get it.
    pub(crate) charter: Option<ByteBuf>,
    /// The encoded statement that expels the receiver or its inviter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) expulsion: Option<ByteBuf>,
}

/// Why a connection is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("the nodes belong to different networks")]
    OtherNetwork,
    #[error("one of the nodes is not a member")]
    Stranger,
    #[error("the node or its inviter is expelled; an expelled node needs a new data directory")]
    Expelled,
    #[error("the code has expired")]
    Expired,
    #[error("the code is used up")]
    UsedUp,
    #[error("the code is cancelled")]
    Cancelled,
    #[error("the inviter does not know the code")]
    Unknown,
    #[error("the inviter has reached its limit of members")]
    Full,
}
