//! Feature `crowd`: files, whose pieces the members fetch from their partners.

use opus_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::body::bodies;

/// Parameters of `frames.begin_file`: the next frames, up to the end of the stream, are a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BeginFile {
    /// The attachment.
    pub att: u64,
    /// The flow, 0 to 15; by default 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow: Option<u8>,
    /// The payload of all these frames.
    pub bytes: u64,
    /// Feature `streams`: the file stays open until this many nodes have begun to receive it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receivers: Option<u64>,
    /// The longest time for that, ms; by default 60,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
}

/// Result of `crowd.show`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CrowdView {
    /// The current file of each flow.
    pub files: Vec<FileLine>,
    /// The members with which this node exchanges pieces.
    pub partners: Vec<PartnerLine>,
}

/// The progress of a file at this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FileLine {
    /// The sending program.
    pub src: NodeId,
    /// Its flow.
    pub flow: u8,
    /// Sequence number of the first frame.
    pub first: u64,
    /// The declared length.
    pub bytes: u64,
    /// Payload bytes that have reached this node, in any order.
    pub fetched: u64,
    /// Whether a new receiver would still get it. That ends when all receivers have it.
    pub open: bool,
    /// Whether the file does not fit on this node's disk.
    pub lacks_room: bool,
    /// At the source: the last frame that all receivers have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stable: Option<u64>,
}

/// A member with which this node exchanges pieces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PartnerLine {
    /// Its peer id.
    pub peer: String,
    /// Payload bytes from it.
    pub received: u64,
    /// Payload bytes to it.
    pub sent: u64,
}

bodies!(BeginFile, CrowdView);

impl FileLine {
    /// An open file of `bytes`, of which nothing has arrived.
    pub const fn new(src: NodeId, flow: u8, first: u64, bytes: u64) -> Self {
        Self {
            src,
            flow,
            first,
            bytes,
            fetched: 0,
            open: true,
            lacks_room: false,
            stable: None,
        }
    }
}

impl PartnerLine {
    /// A partner with these totals.
    pub const fn new(peer: String, received: u64, sent: u64) -> Self {
        Self {
            peer,
            received,
            sent,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Raw, message::AppDetach};

    #[test]
    fn file_without_a_length_is_rejected() {
        let params = Raw::of(&AppDetach { att: 2 });
        assert!(params.get::<BeginFile>().is_err());
    }
}
