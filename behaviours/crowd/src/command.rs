//! The values that a [`crate::Crowd`] exchanges with its driver.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time};

/// Names a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PieceId {
    /// The driver's tag of the flow, which is the same at all members.
    pub flow: u64,
    /// The position within the flow.
    pub number: u64,
}

/// A verified piece that this node can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredPiece {
    /// The piece.
    pub id: PieceId,
    /// Its size.
    pub bytes: usize,
    /// When the source published it, on the local clock. Only streams use this.
    pub published: Time,
}

/// A member that may become a partner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartnerCandidate {
    /// The member.
    pub contact: Contact,
    /// The round trip, if it was measured.
    pub rtt: Option<Duration>,
}

/// A request to the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Supply members with [`crate::Crowd::on_candidates`].
    Sample,
    /// Connect to this member unless it is connected, and keep the connection. Report it with
    /// [`crate::Crowd::on_connected`].
    Hold(Contact),
    /// Undoes `Hold`.
    Release(NodeId),
    /// [`crate::Crowd::poll_message`] has a message for this partner.
    Message(NodeId),
    /// [`crate::Crowd::uploads`] has a piece for this partner.
    Upload(NodeId),
    /// Send [`crate::Message::FAREWELL`] to this member.
    Farewell(NodeId),
    /// The partners have begun or ceased to lack the upload for this node's stream.
    Shed(bool),
}

/// The partners of one overlay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrowdStatus {
    /// The members that have agreed to a partnership, in ascending order.
    pub partners: Vec<PartnerStatus>,
    /// Whether they lack the upload to feed this node a stream.
    pub is_shed: bool,
}

/// The pieces that were exchanged with one partner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartnerStatus {
    /// The partner.
    pub peer: NodeId,
    /// Bytes of pieces from it.
    pub received: u64,
    /// Bytes of pieces for it.
    pub sent: u64,
}
