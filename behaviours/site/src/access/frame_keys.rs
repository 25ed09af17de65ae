//! The keys of sealed frames, and the messages that carry them.
//!
//! A node derives each key from its own secret and the key's id, so it can supply earlier keys
//! after a restart without storing any. Ids are unpredictable, so no node can request a key before
//! its use. Keys travel only over connections, which are encrypted from end to end.

use std::fmt;

use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use opus_apps::Permit;
use opus_core::{NodeId, OverlayId};
use opus_relay::{PlainEnd, SealKey};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;

/// Maximum flows in [`KeyStep::PlainEnds`]. Overflow: lagging receivers see a gap in the others.
pub(crate) const PLAIN_ENDS_MAX: usize = 64;

/// A message about the keys of an application's frames.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyMessage {
    /// The application's overlay.
    pub overlay: OverlayId,
    /// The sender's permit, if it needs one to belong to the audience.
    pub permit: Option<Box<Permit>>,
    /// The request or reply.
    pub step: KeyStep,
}

/// A request or reply. A node that has no answer stays silent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyStep {
    /// Requests the key with which the recipient seals now.
    WantCurrent,
    /// Requests the key that a frame names.
    Want {
        /// The node that has sealed the frame.
        node: NodeId,
        /// The key's id.
        id: u64,
    },
    /// A requested key, or the sender's next one.
    Grant(Box<KeyGrant>),
    /// Requests [`KeyStep::PlainEnds`].
    WantPlainEnds,
    /// The frames that the sender has sent before the audience became narrow.
    PlainEnds(Vec<PlainEnd>),
}

/// A key with its node's signature, so that other members can pass it on.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyGrant {
    pub(crate) node: NodeId,
    pub(crate) id: u64,
    secret: ByteArray<32>,
    /// The spec's version at that node. An older one may have a wider audience.
    pub(crate) version: u64,
    signature: ByteArray<64>,
}

/// The origin of one node's keys in one overlay.
pub(crate) struct KeySource<'a> {
    pub(crate) node: NodeId,
    pub(crate) secret: &'a [u8; 32],
    pub(crate) network: &'a str,
    pub(crate) overlay: OverlayId,
}

impl KeySource<'_> {
    /// Returns the key with this `id`.
    pub(crate) fn key(&self, id: u64) -> SealKey {
        let secret = self.derive("opus frame key 1", &[id]);
        SealKey { id, secret }
    }

    /// Returns an unpredictable key, which is new if `unique` is.
    pub(crate) fn new_key(&self, unique: [u64; 3]) -> SealKey {
        let hash = self.derive("opus frame key id 1", &unique);
        self.key(u64::from_le_bytes(hash.as_chunks::<8>().0[0]))
    }

    fn derive(&self, purpose: &str, words: &[u64]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key(purpose);
        hasher.update(self.secret);
        hasher.update(&self.node.0);
        hasher.update(&self.overlay.0.to_le_bytes());
        for word in words {
            hasher.update(&word.to_le_bytes());
        }
        hasher.update(self.network.as_bytes());
        hasher.finalize().into()
    }
}

impl KeyGrant {
    /// Signs `key` with the secret of `node`.
    pub(crate) fn sign(
        (node, node_secret): (NodeId, &[u8; 32]),
        overlay: OverlayId,
        version: u64,
        key: SealKey,
    ) -> Self {
        let mut grant = Self {
            node,
            id: key.id,
            secret: key.secret.into(),
            version,
            signature: [0; 64].into(),
        };

        let signature = SigningKey::from_bytes(node_secret).sign(&grant.statement(overlay));
        grant.signature = signature.to_bytes().into();
        grant
    }

    pub(crate) fn key(&self) -> SealKey {
        SealKey {
            id: self.id,
            secret: *self.secret,
        }
    }

    /// Returns whether its node has signed it for `overlay`.
    pub(crate) fn is_signed(&self, overlay: OverlayId) -> bool {
        let (statement, signature) = (
            self.statement(overlay),
            Signature::from_bytes(&self.signature),
        );
        VerifyingKey::from_bytes(&self.node.0)
            .is_ok_and(|key| key.verify_strict(&statement, &signature).is_ok())
    }

    fn statement(&self, overlay: OverlayId) -> Vec<u8> {
        [
            &b"opus/frame-key/1"[..],
            &overlay.0.to_be_bytes(),
            &self.id.to_be_bytes(),
            &self.version.to_be_bytes(),
            &*self.secret,
        ]
        .concat()
    }
}

impl fmt::Debug for KeyGrant {
    /// Omits the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut grant = f.debug_struct("KeyGrant");
        grant.field("node", &self.node).field("id", &self.id);
        grant.finish_non_exhaustive()
    }
}
