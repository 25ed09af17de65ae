//! Grants: limits on an application's claims, signed by the network's authority.
//!
//! The owner copies the text form of a grant into the spec. Nodes that are configured with an
//! authority accept only its grants. Without an authority all applications have the same weight,
//! because any owner could declare larger values.
//!
//! Source: Opus 2 and 3.2 (the operator of the utility sets priorities through service level
//! agreements).

use data_encoding::BASE32_NOPAD;
use opus_core::{
    OverlayId,
    pack::{from_bytes, to_bytes},
};
use opus_model::{grant::Grant, terms::TIER_MAX};

use crate::{
    SpecError,
    signature::{is_signed, sign},
};

/// Domain separator of grant signatures.
const DOMAIN: &[u8] = b"opus/grant/1";
/// Maximum value of one slot's worth of demand.
const SCALE_MAX: f64 = 1e6;
/// Maximum value of the first slots, as a multiple of the scale. An open network uses the same.
const STEEP: f64 = 8.0;

/// A grant with the signature of an authority.
#[derive(Clone, Debug, PartialEq)]
pub struct SignedGrant {
    claim: GrantClaim,
    signature: [u8; 64],
}

/// The limits that an authority grants to one application.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GrantClaim {
    /// The application's overlay.
    pub app: OverlayId,
    /// Maximum value per second of serving one slot's worth of demand. An open network uses 1.
    pub scale: f64,
    /// The best tier that the floor may have, where 0 is the best.
    pub tier: u8,
    /// Maximum floor, in slots.
    pub floor: u32,
    /// Expiry time, in seconds since the Unix epoch.
    pub until_s: u64,
}

type Packed = ((u64, f64), (u8, (u32, u64)));

impl GrantClaim {
    /// Checks that all values are in range. The error message names the invalid value.
    pub fn check(&self) -> Result<(), String> {
        if !(0.0..=SCALE_MAX).contains(&self.scale) {
            return Err(format!("the scale must be from 0 to {SCALE_MAX}"));
        }
        if self.tier > TIER_MAX {
            return Err(format!("the tier must be from 0 to {TIER_MAX}"));
        }
        Ok(())
    }

    fn bytes(&self) -> Vec<u8> {
        let packed: Packed = (
            (self.app.0, self.scale),
            (self.tier, (self.floor, self.until_s)),
        );
        to_bytes(&packed)
    }

    fn message(&self, network: &str) -> Vec<u8> {
        [DOMAIN, &[0], network.as_bytes(), &[0], &self.bytes()].concat()
    }
}

impl SignedGrant {
    /// Signs for `network` with the authority's ed25519 `secret` (32 bytes, the seed).
    pub fn sign(claim: GrantClaim, network: &str, secret: &[u8; 32]) -> Self {
        let signature = sign(secret, &claim.message(network));
        Self { claim, signature }
    }

    /// Returns the text form that an owner puts into the spec.
    pub fn text(&self) -> String {
        let bytes = [&self.signature[..], &self.claim.bytes()].concat();
        BASE32_NOPAD.encode(&bytes).to_ascii_lowercase()
    }

    /// Parses the text form. [`SignedGrant::limits`] verifies the signature.
    ///
    /// Errors: [`SpecError`].
    pub fn parse(text: &str) -> Result<Self, SpecError> {
        let problem = "is not the text that `opus-node app grant` printed";
        let invalid = || SpecError::field("grant", problem);
        let letters = text.to_ascii_uppercase();
        let bytes = BASE32_NOPAD
            .decode(letters.as_bytes())
            .map_err(|_| invalid())?;
        let (signature, claim) = bytes.split_first_chunk().ok_or_else(invalid)?;
        let ((app, scale), (tier, (floor, until_s))) =
            from_bytes::<Packed>(claim).map_err(|_| invalid())?;
        let claim = GrantClaim {
            app: OverlayId(app),
            scale,
            tier,
            floor,
            until_s,
        };
        claim.check().map_err(|_| invalid())?;
        Ok(Self {
            claim,
            signature: *signature,
        })
    }

    /// Returns whether the grant has expired at `now_s`, in seconds since the Unix epoch.
    pub const fn is_expired(&self, now_s: u64) -> bool {
        now_s >= self.claim.until_s
    }

    /// Returns the limits of `app` at `now_s`, in seconds since the Unix epoch.
    ///
    /// Returns `None` if the grant has expired, covers another application, or was not signed by
    /// `authority` for `network`.
    pub fn limits(
        &self,
        app: OverlayId,
        network: &str,
        authority: &[u8; 32],
        now_s: u64,
    ) -> Option<Grant> {
        if !is_signed(authority, &self.claim.message(network), &self.signature) {
            return None;
        }
        let applies = self.claim.app == app && !self.is_expired(now_s);
        applies.then_some(Grant {
            scale: self.claim.scale,
            steep: STEEP,
            tier: self.claim.tier,
            floor: self.claim.floor.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::owner_of;

    fn claim() -> GrantClaim {
        GrantClaim {
            app: OverlayId(7),
            scale: 20.0,
            tier: 0,
            floor: 12,
            until_s: 1_000,
        }
    }

    #[test]
    fn grant_is_bound_to_app_network_time_and_authority() {
        let secret = [3; 32];
        let authority = owner_of(&secret);
        let grant = SignedGrant::sign(claim(), "main", &secret);
        let grant = SignedGrant::parse(&grant.text()).unwrap();
        let limits = grant.limits(OverlayId(7), "main", &authority, 999).unwrap();
        assert_eq!((limits.scale, limits.tier, limits.floor), (20.0, 0, 12));
        for (app, network, now) in [(8, "main", 1), (7, "other", 1), (7, "main", 1_000)] {
            let limits = grant.limits(OverlayId(app), network, &authority, now);
            assert_eq!(limits, None, "{app} {network} {now}");
        }
        let other = owner_of(&[4; 32]);
        assert_eq!(grant.limits(OverlayId(7), "main", &other, 1), None);
    }

    #[test]
    fn rejects_malformed_text() {
        for text in ["", "abc", "1", &"a".repeat(200)] {
            let error = SignedGrant::parse(text).unwrap_err().to_string();
            assert!(error.contains("app grant"), "{text}: {error}");
        }
    }
}
