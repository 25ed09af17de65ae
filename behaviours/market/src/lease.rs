//! Leases: a node's signed grant of slots to a bidder.
//!
//! The signing node ensures that it never leases more slots than it has, regardless of the agents.
//! A lease is valid for [`LIFE_MS`] and expires unless it is renewed.
//!
//! Source: Opus 2: allocation of the resources of each site to applications.

use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use opus_core::{NodeId, pack::to_bytes, packed};

use crate::{Bidder, Money, Slots};

/// Lifetime of a lease after its last renewal, in milliseconds.
pub const LIFE_MS: u64 = 30_000;

/// Domain separator for lease signatures.
const DOMAIN: &[u8] = b"opus/lease/1";

/// Slots of one node for one application of one region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The node that provides the slots.
    pub node: NodeId,
    /// Increases with each new lease of the node. A renewal keeps the number.
    pub id: u64,
    /// The tenant.
    pub bidder: Bidder,
    /// Number of slots.
    pub slots: Slots,
    /// The price per slot and second at the time of signing.
    pub price: Money,
    /// The epoch of the signature.
    pub epoch: u64,
    /// Expiry time on the shared clock, in milliseconds.
    pub until_ms: u64,
}

packed!(Lease {
    node,
    id,
    bidder,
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

    /// Creates a lease with an invalid signature, for simulations that do not verify it.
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

    /// The lease, without verifying the signature.
    pub const fn lease(&self) -> &Lease {
        &self.lease
    }
}

packed!(SignedLease { lease, signature });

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
            bidder: Bidder { region, app },
            slots: Slots(2),
            price: Money(1_000),
            epoch: 9,
            until_ms: LIFE_MS,
        }
    }

    #[test]
    fn verifies_only_unchanged_lease_signed_by_its_node() {
        let secret = [7; 32];
        let signed = SignedLease::sign(lease(&secret), "main", &secret);
        let decoded: SignedLease = from_bytes(&to_bytes(&signed)).unwrap();
        assert_eq!(decoded.verify("main"), Some(lease(&secret)));
        assert_eq!(decoded.verify("other"), None);
        let more = Lease {
            slots: Slots(3),
            ..lease(&secret)
        };
        let forged = SignedLease {
            lease: more,
            ..signed
        };
        assert_eq!(forged.verify("main"), None);
        let other_signer = SignedLease::sign(lease(&secret), "main", &[8; 32]);
        assert_eq!(other_signer.verify("main"), None);
    }
}
