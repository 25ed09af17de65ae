//! Feature `transfers`: the links between `send` and `receive`, and the node's records of them.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;

use crate::body::bodies;

/// `transfer.begin`: names a run of `send`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferBegin {
    /// A digest of the command's arguments.
    pub key: ByteArray<32>,
    /// A random number, which names the run unless it continues an interrupted one.
    pub run: u64,
}

/// The result of `transfer.begin`, and the parameters of `transfer.end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferRun {
    /// The run.
    pub run: u64,
}

/// `transfer.open`: turns the connection into a link to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferOpen {
    /// Its peer id.
    pub peer: String,
    /// Whether to wait for a path without a circuit relay.
    pub direct: bool,
}

/// `transfer.accept`: waits for a link from another node, and turns the connection into it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TransferAccept {
    /// Takes any link of this run, and no other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<u64>,
    /// Otherwise, takes an offer from this audience.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub from: String,
    /// The receipts of offers to pass over.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skip: Vec<ByteArray<32>>,
}

/// `transfer.confirm`: records that a transfer has arrived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferConfirm {
    /// A digest of its sender and its names. The node keeps the last receipt of each.
    pub subject: ByteArray<32>,
    /// A digest of its sender, its run and its manifest.
    pub receipt: ByteArray<32>,
}

bodies!(
    TransferBegin,
    TransferRun,
    TransferOpen,
    TransferAccept,
    TransferConfirm
);
