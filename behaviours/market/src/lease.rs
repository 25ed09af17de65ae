//! Leases: a node promises slots to an application of a region, and signs it.
//!
//! *A node never promises more slots than it has*, whatever agents believe: that is kept by who
//! signs. A lease holds for [`LIFE_MS`] and is renewed while it stands, so one that nobody speaks
//! for any more ends by itself.
//!
//! Source: Opus 2: allocation of the resources of each site to applications.

use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use opus_core::{
    Malformed, NodeId,
    pack::{Pack, Reader, Writer, to_bytes},
    packed,
};

use crate::{Money, Pair, exchange::wire::Slots};

/// How long a lease holds from when it was last renewed, milliseconds.
pub const LIFE_MS: u64 = 30_000;

/// Keeps a signature over a lease from being one over anything else.
const DOMAIN: &[u8] = b"opus/lease/1";

/// Slots of one node for one application of one region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Whose slots.
    pub node: NodeId,
    /// Rises with each new lease of the node; one that is renewed keeps its number.
    pub id: u64,
    /// For whom.
    pub pair: Pair,
    /// How many.
    pub slots: Slots,
    /// Of one slot, a second, as it was when this was signed.
    pub price: Money,
    /// In which epoch it was signed.
    pub epoch: u64,
    /// Until when it holds, by the clock that all agents share.
    pub until_ms: u64,
}

packed!(Lease {
    node,
    id,
    pair,
    slots,
    price,
    epoch,
    until_ms
});

/// A lease with the signature of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignedLease {
    lease: Lease,
    signature: [u8; 64],
}

impl SignedLease {
    /// Signs for `network` with the node's ed25519 `secret` (32 bytes, the seed).
    pub fn sign(lease: Lease, network: &str, secret: &[u8; 32]) -> Self {
        let key = SigningKey::from_bytes(secret);
        let signature = key.sign(&message(network, &lease)).to_bytes();
        Self { lease, signature }
    }

    /// A lease that nobody believes: for simulations in which nobody looks.
    pub const fn unsigned(lease: Lease) -> Self {
        let signature = [0; 64];
        Self { lease, signature }
    }

    /// The lease, if its node signed it for `network`.
    pub fn verify(&self, network: &str) -> Option<Lease> {
        let key = VerifyingKey::from_bytes(&self.lease.node.0).ok()?;
        let signature = Signature::from_bytes(&self.signature);
        let signed = message(network, &self.lease);
        key.verify_strict(&signed, &signature).ok()?;
        Some(self.lease)
    }

    /// What it says, whoever signed it.
    pub const fn lease(&self) -> &Lease {
        &self.lease
    }
}

impl Pack for SignedLease {
    fn pack(&self, to: &mut Writer) {
        self.lease.pack(to);
        self.signature.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (lease, signature) = <(Lease, [u8; 64])>::unpack(from)?;
        Ok(Self { lease, signature })
    }
}

fn message(network: &str, lease: &Lease) -> Vec<u8> {
    let lease = to_bytes(lease);
    [DOMAIN, &[0], network.as_bytes(), &[0], &lease].concat()
}

#[cfg(test)]
mod tests {
    use opus_core::{OverlayId, pack::from_bytes};

    use super::*;
    use crate::Region;

    fn lease(secret: &[u8; 32]) -> Lease {
        let node = NodeId(SigningKey::from_bytes(secret).verifying_key().to_bytes());
        let region = Region::default();
        let app = OverlayId(7);
        Lease {
            node,
            id: 3,
            pair: Pair { region, app },
            slots: Slots(2),
            price: Money(1_000),
            epoch: 9,
            until_ms: LIFE_MS,
        }
    }

    #[test]
    fn a_lease_is_believed_as_its_node_signed_it_and_not_otherwise() {
        let secret = [7; 32];
        let signed = SignedLease::sign(lease(&secret), "main", &secret);
        let heard: SignedLease = from_bytes(&to_bytes(&signed)).unwrap();
        assert_eq!(heard.verify("main"), Some(lease(&secret)));
        assert_eq!(heard.verify("other"), None);
        let more = Lease {
            slots: Slots(3),
            ..lease(&secret)
        };
        let forged = SignedLease {
            lease: more,
            ..signed
        };
        assert_eq!(forged.verify("main"), None);
        let stranger = SignedLease::sign(lease(&secret), "main", &[8; 32]);
        assert_eq!(stranger.verify("main"), None);
    }
}
