//! Feature `content`: the files of hosted applications. Digests are hexadecimal.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// `content.put`: stores pieces, for a spec that follows within a minute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentPut {
    /// `name.owner`.
    pub app: String,
    /// Pieces of at most 256 KiB.
    pub pieces: Vec<Bytes>,
}

/// `content.want`: returns when a missing or damaged piece is on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentWant {
    /// `name.owner`.
    pub app: String,
    /// The piece's digest.
    pub piece: String,
}

/// `content.report`: the totals of a replica since its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentReport {
    /// `name.owner`.
    pub app: String,
    /// The manifest that it serves.
    pub manifest: String,
    /// Answered requests.
    pub requests: u64,
    /// Responses with a status of 500 or more.
    pub errors: u64,
    /// Sum of the times from request to response, microseconds.
    pub latency_us: u64,
    /// Requests in progress.
    pub clients: u64,
}

/// Result of `content.report`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentServing {
    /// The manifest that the replica must serve.
    pub manifest: String,
}

/// `content.show`: the holders of one application, or else the applications that this node holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentShow {
    /// `name` or `name.owner`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
}

/// Result of `content.show`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentView {
    /// One line for each node, or for each application.
    pub lines: Vec<ContentLine>,
    /// Whether all willing nodes have had the time to answer.
    pub settled: bool,
}

/// One application at one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentLine {
    /// `name.owner`.
    pub app: String,
    /// The node's peer id.
    pub node: String,
    /// `owner`, `holder`, or `spare` for a willing node that is not needed.
    pub role: String,
    /// Whether it can serve the whole current release.
    pub ready: bool,
    /// The part of the current release that it has, bytes.
    pub bytes: u64,
    /// The reason why it cannot hold or serve the current release.
    pub problem: Option<String>,
    /// Whether a replica runs there.
    pub running: bool,
    /// The replica's recent requests per minute.
    pub requests_per_min: u64,
    /// Its recent mean time from request to response, microseconds.
    pub latency_us: u64,
    /// Requests since the node took the content.
    pub requests: u64,
    /// Responses with a status of 500 or more in that time.
    pub errors: u64,
}

crate::body::bodies!(
    ContentPut,
    ContentWant,
    ContentReport,
    ContentServing,
    ContentShow,
    ContentView
);
