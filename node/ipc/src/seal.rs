//! Optional end-to-end encryption of payloads.
//!
//! Links are encrypted, but every node that forwards a frame can read it. An application can
//! prevent that by giving its attachments a [`Seal`] (see
//! [`Attachment::sealed`](crate::client::Attachment::sealed)). The source's program then encrypts
//! payloads, and the sink's program decrypts them. Key distribution is up to the application.
//!
//! [`SharedKey`] implements XChaCha20-Poly1305 with a key that all ends share. Each payload is
//! bound to its [`Place`] and fails authentication under another source, flow or sequence number.
//! Sequence numbers never repeat, so recorded frames cannot be replayed.
//!
//! A nonce consists of 16 random bytes per `SharedKey` and a counter of sealed payloads. The
//! sequence number is unsuitable, because a malicious node could repeat it to force nonce reuse.
//!
//! Limitations: forwarding nodes see the length, timing and number of frames. Any holder of the key
//! can impersonate other sources.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::{BufMut, Bytes, BytesMut};
use chacha20poly1305::{AeadInOut, KeyInit, Tag, XChaCha20Poly1305, XNonce};
use opus_core::NodeId;
use rand::{TryRng, rngs::SysRng};

/// The position of a payload in a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The sending program.
    pub source: NodeId,
    /// The flow, 0 to 15. The upper bits mark direct frames and the parts of long messages.
    pub flow: u8,
    /// Sequence within the flow.
    pub seq: u64,
}

/// Encrypts and authenticates an application's payloads.
pub trait Seal: fmt::Debug + Send + Sync {
    /// Encrypts `payload`. The result must fit into a frame.
    fn seal(&self, at: Place, payload: &[u8]) -> Bytes;

    /// Decrypts `sealed`. Returns `None` unless it is authentic for this position.
    fn open(&self, at: Place, sealed: &[u8]) -> Option<Bytes>;
}

/// XChaCha20-Poly1305 with a key that all ends share.
///
/// Sealed payloads are `nonce (24) ciphertext tag (16)`; source, flow and sequence are
/// authenticated with them.
pub struct SharedKey {
    cipher: XChaCha20Poly1305,
    salt: [u8; SharedKey::SALT],
    sealed: AtomicU64,
}

impl SharedKey {
    /// Bytes that sealing adds to a payload.
    pub const OVERHEAD: usize = Self::NONCE + Self::TAG;

    const SALT: usize = 16;
    const NONCE: usize = Self::SALT + size_of::<u64>();
    const TAG: usize = 16;

    /// Creates a seal from `key`, which should be random bytes and not a password.
    ///
    /// Panics if the system's random number generator fails.
    pub fn new(key: &[u8; 32]) -> Self {
        let mut salt = [0; Self::SALT];
        let drawn = SysRng.try_fill_bytes(&mut salt);
        drawn.expect("the system random number generator failed");
        Self {
            cipher: XChaCha20Poly1305::new(key.into()),
            salt,
            sealed: AtomicU64::new(0),
        }
    }
}

impl fmt::Debug for SharedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedKey").finish_non_exhaustive()
    }
}

impl Seal for SharedKey {
    fn seal(&self, at: Place, payload: &[u8]) -> Bytes {
        let count = self.sealed.fetch_add(1, Ordering::Relaxed);
        let mut out = BytesMut::with_capacity(payload.len() + Self::OVERHEAD);
        out.put_slice(&self.salt);
        out.put_u64_le(count);
        out.put_slice(payload);
        let (nonce, text) = out.split_at_mut(Self::NONCE);
        let nonce = XNonce::try_from(&*nonce).expect("it was split at that length");
        let tag = self
            .cipher
            .encrypt_inout_detached(&nonce, &associated_data(at), text.into());
        out.put_slice(&tag.expect("a payload is far below 256 GB"));
        out.freeze()
    }

    fn open(&self, at: Place, sealed: &[u8]) -> Option<Bytes> {
        let (nonce, rest) = sealed.split_at_checked(Self::NONCE)?;
        let (text, tag) = rest.split_at_checked(rest.len().checked_sub(Self::TAG)?)?;
        let (nonce, tag) = (XNonce::try_from(nonce).ok()?, Tag::try_from(tag).ok()?);
        let mut text = BytesMut::from(text);
        let opened = self.cipher.decrypt_inout_detached(
            &nonce,
            &associated_data(at),
            (&mut text[..]).into(),
            &tag,
        );
        opened.ok().map(|()| text.freeze())
    }
}

/// Encodes the associated data: source, flow and little-endian sequence number.
fn associated_data(at: Place) -> [u8; 41] {
    let mut data = [0; 41];
    data[..32].copy_from_slice(&at.source.0);
    data[32] = at.flow;
    data[33..].copy_from_slice(&at.seq.to_le_bytes());
    data
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const AT: Place = Place {
        source: NodeId([5; 32]),
        flow: 3,
        seq: (7 << 40) + 1,
    };

    #[test]
    fn only_the_same_key_opens_a_sealed_payload() {
        let (one, other) = (SharedKey::new(&[1; 32]), SharedKey::new(&[1; 32]));
        for payload in [&b""[..], b"x", &vec![0xab; 70_000]] {
            let sealed = one.seal(AT, payload);
            assert_eq!(sealed.len(), payload.len() + SharedKey::OVERHEAD);
            assert_eq!(other.open(AT, &sealed).unwrap(), payload);
            let shown = sealed.windows(8).any(|bytes| bytes == [0xab; 8]);
            assert!(!shown, "the ciphertext contains plaintext");
        }
        let stranger = SharedKey::new(&[2; 32]);
        assert_eq!(stranger.open(AT, &one.seal(AT, b"price")), None);
    }

    #[test]
    fn rejects_modified_or_truncated_payload() {
        let key = SharedKey::new(&[1; 32]);
        let sealed = key.seal(AT, b"sell 100");
        for at in 0..sealed.len() {
            let mut changed = sealed.to_vec();
            changed[at] ^= 1;
            assert_eq!(key.open(AT, &changed), None, "byte {at}");
            assert_eq!(key.open(AT, &sealed[..at]), None, "cut at {at}");
        }
    }

    #[test]
    fn rejects_payload_at_another_position() {
        let key = SharedKey::new(&[1; 32]);
        let sealed = key.seal(AT, b"sell 100");
        let source = NodeId([6; 32]);
        let others = [
            Place { source, ..AT },
            Place { flow: 4, ..AT },
            Place {
                seq: AT.seq + 1,
                ..AT
            },
        ];
        for other in others {
            assert_eq!(key.open(other, &sealed), None, "{other:?}");
        }
    }

    #[test]
    fn nonces_are_unique_across_senders() {
        let ends = [SharedKey::new(&[1; 32]), SharedKey::new(&[1; 32])];
        let nonce = |key: &SharedKey| key.seal(AT, b"")[..SharedKey::NONCE].to_vec();
        let nonces: BTreeSet<_> = (0..1_000).map(|n| nonce(&ends[n % 2])).collect();
        assert_eq!(nonces.len(), 1_000);
    }
}
