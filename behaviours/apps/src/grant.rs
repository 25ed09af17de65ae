//! What a network's authority lets an application claim: its owner puts the text into the spec.
//!
//! In a network without an authority all applications have the same weight, since anybody could
//! write larger values. Nodes that know an authority believe it alone.
//!
//! Source: Opus 2 and 3.2: priorities by service level agreements, set by who runs the utility.

use data_encoding::BASE32_NOPAD;
use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use opus_core::{
    OverlayId,
    pack::{from_bytes, to_bytes},
};
use opus_model::{grant::Grant, terms::TIER_MAX};

use super::SpecError;

/// Keeps a signature over a grant from being one over anything else.
const DOMAIN: &[u8] = b"opus/grant/1";
/// Most that a slot's worth of demand may count.
const SCALE_MAX: f64 = 1e6;
/// How many times that the first slots may count: as in an open network.
const STEEP: f64 = 8.0;

/// A grant with the signature of an authority.
#[derive(Clone, Debug, PartialEq)]
pub struct SignedGrant {
    claim: Claim,
    signature: [u8; 64],
}

/// What an authority grants.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Claim {
    /// Which application.
    pub app: OverlayId,
    /// What serving one slot's worth of demand may count, a second; 1 in an open network.
    pub scale: f64,
    /// The strongest tier of its floor: 0 is the strongest.
    pub tier: u8,
    /// The largest floor, slots.
    pub floor: u32,
    /// Seconds since 1970 after which it does not count.
    pub until_s: u64,
}

type Packed = ((u64, f64), (u8, (u32, u64)));

impl Claim {
    /// Errors: a value is out of range; the text names it.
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
    pub fn sign(claim: Claim, network: &str, secret: &[u8; 32]) -> Self {
        let key = SigningKey::from_bytes(secret);
        let signature = key.sign(&claim.message(network)).to_bytes();
        Self { claim, signature }
    }

    /// The text that an owner puts into the spec.
    pub fn text(&self) -> String {
        let bytes = [&self.signature[..], &self.claim.bytes()].concat();
        BASE32_NOPAD.encode(&bytes).to_ascii_lowercase()
    }

    /// Reads the text; whether it is signed well, [`SignedGrant::limits`] says.
    ///
    /// Errors: [`SpecError`].
    pub fn parse(text: &str) -> Result<Self, SpecError> {
        let problem = "is not the text that `opus-node app grant` printed";
        let no = || SpecError::field("grant", problem);
        let letters = text.to_ascii_uppercase();
        let bytes = BASE32_NOPAD.decode(letters.as_bytes()).map_err(|_| no())?;
        let (signature, claim) = bytes.split_first_chunk().ok_or_else(no)?;
        let ((app, scale), (tier, (floor, until_s))) =
            from_bytes::<Packed>(claim).map_err(|_| no())?;
        let claim = Claim {
            app: OverlayId(app),
            scale,
            tier,
            floor,
            until_s,
        };
        claim.check().map_err(|_| no())?;
        Ok(Self {
            claim,
            signature: *signature,
        })
    }

    /// Whether it does not count any more at `now_s` (seconds since 1970).
    pub const fn is_over(&self, now_s: u64) -> bool {
        now_s >= self.claim.until_s
    }

    /// What `app` may claim at `now_s` (seconds since 1970), if `authority` signed it for
    /// `network`.
    pub fn limits(
        &self,
        app: OverlayId,
        network: &str,
        authority: &[u8; 32],
        now_s: u64,
    ) -> Option<Grant> {
        let key = VerifyingKey::from_bytes(authority).ok()?;
        let signature = Signature::from_bytes(&self.signature);
        key.verify_strict(&self.claim.message(network), &signature)
            .ok()?;
        let counts = self.claim.app == app && !self.is_over(now_s);
        counts.then_some(Grant {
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

    fn claim() -> Claim {
        Claim {
            app: OverlayId(7),
            scale: 20.0,
            tier: 0,
            floor: 12,
            until_s: 1_000,
        }
    }

    #[test]
    fn a_grant_counts_for_its_application_and_time_and_by_its_authority() {
        let secret = [3; 32];
        let authority = SigningKey::from_bytes(&secret).verifying_key().to_bytes();
        let grant = SignedGrant::sign(claim(), "main", &secret);
        let grant = SignedGrant::parse(&grant.text()).unwrap();
        let limits = grant.limits(OverlayId(7), "main", &authority, 999).unwrap();
        assert_eq!((limits.scale, limits.tier, limits.floor), (20.0, 0, 12));
        for (app, network, now) in [(8, "main", 1), (7, "other", 1), (7, "main", 1_000)] {
            let limits = grant.limits(OverlayId(app), network, &authority, now);
            assert_eq!(limits, None, "{app} {network} {now}");
        }
        let other = SigningKey::from_bytes(&[4; 32]).verifying_key().to_bytes();
        assert_eq!(grant.limits(OverlayId(7), "main", &other, 1), None);
    }

    #[test]
    fn a_text_that_is_none_is_refused() {
        for text in ["", "abc", "1", &"a".repeat(200)] {
            let error = SignedGrant::parse(text).unwrap_err().to_string();
            assert!(error.contains("app grant"), "{text}: {error}");
        }
    }
}
