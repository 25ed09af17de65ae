//! The table `[content]` of a hosted application, which `opus-node deploy` writes.

use data_encoding::HEXLOWER;
use opus_core::NodeId;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::{
    error::{SpecError, check_range},
    peer::PeerName,
};

/// Maximum number of copies that an owner can request.
pub const COPIES_MAX: u8 = 16;

/// The files that willing nodes hold and serve for a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The release to serve.
    pub current: Release,
    /// The release to which a rollback returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Release>,
    /// Number of other nodes that hold the content, even without demand.
    pub copies: u8,
    /// The node at which it was deployed. Only that node may read the replicas' logs.
    pub node: PeerName,
    /// If the spec restricts `serve`: the permits of the only nodes that may hold the content.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<HostPermit>,
}

/// A node's permit to serve a private hosted service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPermit {
    /// The node.
    pub node: NodeId,
    /// The permit's serial.
    pub serial: u64,
    /// The encoded permit.
    #[serde(with = "serde_bytes")]
    pub permit: Vec<u8>,
}

/// One state of an application's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// How nodes serve it.
    pub kind: ContentKind,
    /// The BLAKE3 digest of the manifest's index.
    #[serde(serialize_with = "write_digest", deserialize_with = "read_digest")]
    pub manifest: [u8; 32],
    /// Number of files.
    pub files: u32,
    /// Their total size.
    pub bytes: u64,
}

/// The kinds of hosted applications.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContentKind {
    /// Static files.
    Site,
    /// One `wasi:http` component.
    Wasm,
}

impl Content {
    /// Returns the permit of `node` among the hosts.
    pub fn permit_of(&self, node: NodeId) -> Option<&HostPermit> {
        self.hosts.iter().find(|it| it.node == node)
    }

    pub(crate) fn check(&self) -> Result<(), SpecError> {
        check_range("content.copies", self.copies.into(), 0, COPIES_MAX.into())?;
        if self.current.bytes > self.current.kind.bytes_max() {
            return Err(SpecError::field("content.current.bytes", "is too large"));
        }
        Ok(())
    }
}

impl ContentKind {
    /// Returns the name used in specs and by commands.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Site => "site",
            Self::Wasm => "wasm",
        }
    }

    /// Returns the maximum size of a release.
    pub const fn bytes_max(self) -> u64 {
        match self {
            Self::Site => 4 << 30,
            Self::Wasm => 64 << 20,
        }
    }
}

fn write_digest<S: Serializer>(digest: &[u8; 32], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&HEXLOWER.encode(digest))
}

fn read_digest<'de, D: Deserializer<'de>>(deserializer: D) -> Result<[u8; 32], D::Error> {
    let bytes = HEXLOWER.decode(String::deserialize(deserializer)?.as_bytes());
    let digest = bytes.ok().and_then(|bytes| bytes.try_into().ok());
    digest.ok_or_else(|| de::Error::custom("a digest has 64 digits of 0-9 and a-f"))
}
