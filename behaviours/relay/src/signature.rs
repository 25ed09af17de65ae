//! Signatures of data frames, which a member cannot forge although it has the key of the tags.
//!
//! The sender's node appends its ed25519 signature of [`DOMAIN`], header bytes 20 to 47 and the
//! payload's BLAKE3 hash. The tag cannot replace that hash: its key allows finding collisions.

use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use opus_core::NodeId;

use crate::header::{BODY_BYTES, Header, SIGNATURE_BYTES, SOURCE_FIELDS};

/// Separates frames from everything else that a node's key signs.
const DOMAIN: &[u8] = b"opus/frame/1";
/// The same for pieces, which a node must not take for signed frames.
const PIECE_DOMAIN: &[u8] = b"opus/piece/1";

/// The keys with which a node signs and verifies frames. The default can only verify.
#[derive(Clone, Debug, Default)]
pub struct FrameKeys {
    own: Option<Box<SigningKey>>,
    is_simulated: bool,
}

impl FrameKeys {
    /// The keys of the node whose identity has this `secret`.
    pub fn new(secret: &[u8; 32]) -> Self {
        Self {
            own: Some(Box::new(SigningKey::from_bytes(secret))),
            is_simulated: false,
        }
    }

    /// The keys of a simulated node. Ids are no public keys there, so each serves as a secret.
    pub fn simulated(me: NodeId) -> Self {
        Self {
            is_simulated: true,
            ..Self::new(&me.0)
        }
    }

    pub(crate) const fn can_sign(&self) -> bool {
        self.own.is_some()
    }

    /// Returns `payload`, followed by its signature if this node can sign.
    pub(crate) fn sign(&self, header: &Header, payload: &[u8]) -> Vec<u8> {
        let statement = statement(DOMAIN, &header.write(0)[4..], payload);
        let signature = self.own.as_ref().map(|key| key.sign(&statement).to_bytes());
        [payload, signature.as_slice().as_flattened()].concat()
    }

    /// The signature of a piece with the header `head` and `content`; zeros without a key.
    pub(crate) fn sign_piece(&self, head: &[u8], content: &[u8]) -> [u8; SIGNATURE_BYTES] {
        let sign = |key: &SigningKey| key.sign(&statement(PIECE_DOMAIN, head, content)).to_bytes();
        self.own.as_deref().map_or([0; SIGNATURE_BYTES], sign)
    }

    /// The public key of `node`; `None` if its id is not one.
    pub(crate) fn public_key(&self, node: NodeId) -> Option<VerifyingKey> {
        if self.is_simulated {
            return Some(SigningKey::from_bytes(&node.0).verifying_key());
        }
        VerifyingKey::from_bytes(&node.0).ok()
    }
}

/// Whether the frame `body`, which must hold a whole header, ends with a signature by `key`.
pub(crate) fn is_signed_by(key: &VerifyingKey, body: &[u8]) -> bool {
    verify(DOMAIN, key, body)
}

/// The same for a piece.
pub(crate) fn is_piece_of(key: &VerifyingKey, body: &[u8]) -> bool {
    verify(PIECE_DOMAIN, key, body)
}

fn verify(domain: &[u8], key: &VerifyingKey, body: &[u8]) -> bool {
    let Some((payload, signature)) = body[BODY_BYTES..].split_last_chunk() else {
        return false;
    };
    let signature = Signature::from_bytes(signature);
    key.verify_strict(&statement(domain, body, payload), &signature)
        .is_ok()
}

fn statement(domain: &[u8], head: &[u8], payload: &[u8]) -> Vec<u8> {
    [
        domain,
        &head[SOURCE_FIELDS],
        blake3::hash(payload).as_bytes(),
    ]
    .concat()
}
