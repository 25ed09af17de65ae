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

/// Maximum of [`Content::interim`]. Overflow: the second oldest is dropped, because a holder that
/// has missed all updates serves the oldest.
const INTERIM_MAX: usize = 8;

/// The files that willing nodes hold and serve for a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The release to serve.
    pub current: Release,
    /// The release to which a rollback returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Release>,
    /// Further releases that holders may serve because updates were interrupted, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub interim: Vec<Release>,
    /// Number of other nodes that hold the content, even without demand.
    pub copies: u8,
    /// The node at which it was deployed. Only that node may read the replicas' logs.
    pub node: PeerName,
    /// If the spec restricts `serve`: the permits of the only nodes that may hold the content.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<HostPermit>,
    /// The options that an update must repeat, such as `--spa`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
    /// The `HOST:PORT` of each HTTPS server that a component may call, in lower case.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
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

/// The progress of the current release when the next one replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rollout {
    /// All holders serve it.
    Complete,
    /// Some holders serve it, or they cannot be asked.
    Partial,
    /// The holders still wait for it.
    Pending,
}

impl Content {
    /// The table of a first release.
    pub const fn new(current: Release, copies: u8, node: PeerName) -> Self {
        Self {
            current,
            previous: None,
            interim: Vec::new(),
            copies,
            node,
            hosts: Vec::new(),
            options: Vec::new(),
            allow: Vec::new(),
        }
    }

    /// Makes `release` the current one. Every release that a holder may serve stays listed.
    pub fn advance(&mut self, release: Release, rollout: Rollout) {
        let replaced = std::mem::replace(&mut self.current, release);
        if replaced == release {
            return;
        }

        // A rollback must return to a release that exists.
        if rollout == Rollout::Pending && self.previous.is_some_and(|previous| previous != release)
        {
            self.interim.push(replaced);
        } else {
            self.interim.extend(self.previous.replace(replaced));
        }

        self.interim
            .retain(|other| *other != release && rollout != Rollout::Complete);
        while self.interim.len() > INTERIM_MAX {
            self.interim.remove(1);
        }
    }

    /// Returns the releases that may serve until the current one is complete, the preferred first.
    pub fn fallbacks(&self) -> impl Iterator<Item = Release> {
        self.previous
            .into_iter()
            .chain(self.interim.iter().rev().take(INTERIM_MAX).copied())
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    fn release(number: u8) -> Release {
        Release {
            kind: ContentKind::Site,
            manifest: [number; 32],
            files: 1,
            bytes: 1,
        }
    }

    fn fallbacks_after(rollouts: &[Rollout]) -> Vec<u8> {
        let mut content = Content::new(release(1), 1, PeerName(NodeId([1; 32])));
        for (number, &rollout) in (2..).zip(rollouts) {
            content.advance(release(number), rollout);
        }
        content
            .fallbacks()
            .map(|release| release.manifest[0])
            .collect()
    }

    #[test]
    fn last_complete_release_stays_listed_until_another_is_complete() {
        use Rollout::{Complete, Partial, Pending};

        assert_eq!(fallbacks_after(&[Complete, Pending, Pending]), [1, 3, 2]);
        assert_eq!(fallbacks_after(&[Complete, Partial, Partial]), [3, 2, 1]);
        assert_eq!(fallbacks_after(&[Complete, Pending, Complete]), [3]);
        assert_eq!(
            fallbacks_after(&[Partial; 20]),
            [20, 19, 18, 17, 16, 15, 14, 13, 1]
        );
    }
}
