//! Permits: an owner's signed statement that one node may take one role in one application.
//!
//! A permit is public. It is useful only to the node that it names, because peers authenticate each
//! other by their keys. A [`Proof`] extends this to statements that other nodes pass on.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | format, 1 |
//! | 1 | role: 0 send, 1 serve, 2 receive |
//! | 8 | overlay |
//! | 32 | node |
//! | 8 | serial |
//! | 8 | expiry in seconds since the Unix epoch; all ones: none |
//! | 64 | the owner's signature of `"opus/permit/1" 00 network 00 name 00` and the fields above |
//!
//! Numbers are big-endian.

use std::{fmt, str::FromStr};

use data_encoding::HEXLOWER_PERMISSIVE;
use opus_core::{NodeId, OverlayId};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_bytes::{ByteArray, ByteBuf};

use crate::{
    access::PermitRole,
    appref::overlay_of,
    pasted::{self, PasteError, TokenGaps},
    signature::{is_signed, owner_of, sign},
    signed::App,
    spec::Spec,
};

/// Time for which verifiers accept an expired permit, in seconds, because clocks differ.
pub const EXPIRY_TOLERANCE_S: u64 = 60;

const FORMAT: u8 = 1;
/// Domain separators of the owner's and the node's signatures.
const PERMIT_DOMAIN: &[u8] = b"opus/permit/1";
const PROOF_DOMAIN: &[u8] = b"opus/proof/1";

/// The content of a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PermitClaim {
    /// The node that may take the role.
    pub node: NodeId,
    /// The role.
    pub role: PermitRole,
    /// The serial of the spec's `[access]` at the time of signing.
    pub serial: u64,
    /// Expiry, in seconds since the Unix epoch.
    pub until_s: Option<u64>,
}

/// A claim with the signature of an application's owner. Its text form is hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Permit {
    overlay: OverlayId,
    claim: PermitClaim,
    signature: [u8; 64],
}

/// A permit, and its node's signature of a statement such as the node's addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof(Permit, ByteArray<64>);

/// The reason why a permit is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PermitError {
    /// The bytes are not a permit.
    #[error("the permit is incomplete or not the text that `opus-node app permit` printed")]
    Malformed,
    /// The text has different permits.
    #[error("the text has several permits; pass only the one for this node")]
    Several,
    /// The permit names another application.
    #[error("the permit is for another application")]
    OtherApp,
    /// The permit names another node.
    #[error("the permit is for another node")]
    OtherNode,
    /// The permit grants only this other role.
    #[error("the permit is for the role {0}")]
    OtherRole(PermitRole),
    /// The owner has raised the serial since.
    #[error("the permit is revoked: it has serial {permit}, and the spec has serial {spec}")]
    Revoked {
        /// The permit's serial.
        permit: u64,
        /// The spec's serial.
        spec: u64,
    },
    /// The spec lists the node as revoked.
    #[error("the owner has revoked this node")]
    NodeRevoked,
    /// The expiry and the tolerance have passed.
    #[error("the permit has expired")]
    Expired,
    /// The signature does not match.
    #[error("the permit's signature does not fit: another network or changed bytes")]
    Signature,
}

impl PermitClaim {
    /// Returns the first second since the Unix epoch at which verifiers reject the permit.
    pub fn rejected_from_s(&self) -> Option<u64> {
        let until_s = self.until_s?;
        Some(until_s.saturating_add(EXPIRY_TOLERANCE_S + 1))
    }

    /// Checks the node and the serial against `spec`, and the expiry against `now_s`, in seconds
    /// since the Unix epoch.
    ///
    /// A higher serial is accepted, because a permit can arrive before the spec that it belongs to.
    ///
    /// Errors: [`PermitError::NodeRevoked`], [`PermitError::Revoked`], [`PermitError::Expired`].
    pub fn check_current(&self, spec: &Spec, now_s: u64) -> Result<(), PermitError> {
        if spec.revoked.contains(&self.node) {
            return Err(PermitError::NodeRevoked);
        }
        if self.serial < spec.serial() {
            return Err(PermitError::Revoked {
                permit: self.serial,
                spec: spec.serial(),
            });
        }
        match self.rejected_from_s() {
            Some(end_s) if now_s >= end_s => Err(PermitError::Expired),
            Some(_) | None => Ok(()),
        }
    }
}

impl Permit {
    /// Size of the encoded form.
    pub const BYTES: usize = 122;

    /// Signs `claim` for the application `name` in `network`, with the owner's ed25519 `secret`
    /// (32 bytes, the seed).
    pub fn sign(claim: PermitClaim, name: &str, network: &str, secret: &[u8; 32]) -> Self {
        let mut permit = Self {
            overlay: overlay_of(name, &owner_of(secret)),
            claim: PermitClaim {
                until_s: claim.until_s.filter(|&until_s| until_s != u64::MAX),
                ..claim
            },
            signature: [0; 64],
        };
        permit.signature = sign(secret, &permit.message(name, network));
        permit
    }

    /// Signs the claim of a node that an audience names, with that node's own `secret`. It gives
    /// no right, and only binds the node's [`Proof`]s to the application.
    pub fn sign_own(app: &App, network: &str, secret: &[u8; 32]) -> Self {
        let mut permit = Self {
            overlay: app.overlay,
            claim: PermitClaim {
                node: NodeId(owner_of(secret)),
                role: app.spec.sending_role(),
                serial: 0,
                until_s: None,
            },
            signature: [0; 64],
        };
        permit.signature = sign(secret, &permit.message(&app.spec.name, network));
        permit
    }

    /// Returns whether it is the result of [`Self::sign_own`] at `node`.
    pub fn is_own_of(&self, node: NodeId, app: &App, network: &str) -> bool {
        (self.overlay, self.claim.node) == (app.overlay, node)
            && self.is_signed_by(&node.0, &app.spec.name, network)
    }

    /// Decodes a permit without checking it. See [`Permit::verify`].
    ///
    /// Errors: [`PermitError::Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Self, PermitError> {
        let parse = || {
            let (&[format, role], rest) = bytes.split_first_chunk()?;
            let (overlay, rest) = rest.split_first_chunk()?;
            let (node, rest) = rest.split_first_chunk()?;
            let (serial, rest) = rest.split_first_chunk()?;
            let (until, signature) = rest.split_first_chunk()?;
            let claim = PermitClaim {
                node: NodeId(*node),
                role: *PermitRole::ALL.get(usize::from(role))?,
                serial: u64::from_be_bytes(*serial),
                until_s: Some(u64::from_be_bytes(*until)).filter(|&until_s| until_s != u64::MAX),
            };
            (format == FORMAT).then_some(Self {
                overlay: OverlayId(u64::from_be_bytes(*overlay)),
                claim,
                signature: signature.try_into().ok()?,
            })
        };
        parse().ok_or(PermitError::Malformed)
    }

    /// Encodes a permit that a local program passed as text. Returns other bytes unchanged.
    pub fn input_bytes(given: &[u8]) -> Vec<u8> {
        let pasted = String::from_utf8_lossy(given).parse::<Self>();
        pasted.map_or_else(|_| given.to_vec(), |permit| permit.encode())
    }

    /// Returns the form that is stored and sent, [`Permit::BYTES`] long.
    pub fn encode(&self) -> Vec<u8> {
        [&self.fields()[..], &self.signature].concat()
    }

    /// Returns the content, which is unverified.
    pub const fn claim(&self) -> &PermitClaim {
        &self.claim
    }

    /// Returns the overlay of the application.
    pub const fn overlay(&self) -> OverlayId {
        self.overlay
    }

    /// Checks that the permit lets `node` take `role` in `app` at `now_s`, in seconds since the
    /// Unix epoch.
    ///
    /// Errors: [`PermitError`], the first mismatch.
    pub fn verify(
        &self,
        app: &App,
        network: &str,
        node: NodeId,
        role: PermitRole,
        now_s: u64,
    ) -> Result<(), PermitError> {
        if self.overlay != app.overlay {
            return Err(PermitError::OtherApp);
        }
        if self.claim.node != node {
            return Err(PermitError::OtherNode);
        }
        if !self.claim.role.includes(role) {
            return Err(PermitError::OtherRole(self.claim.role));
        }
        self.claim.check_current(&app.spec, now_s)?;
        let is_signed = self.is_signed_by(app.signed.owner(), &app.spec.name, network);
        is_signed.then_some(()).ok_or(PermitError::Signature)
    }

    pub(crate) fn is_signed_by(&self, owner: &[u8; 32], name: &str, network: &str) -> bool {
        is_signed(owner, &self.message(name, network), &self.signature)
    }

    fn fields(&self) -> Vec<u8> {
        let claim = &self.claim;
        [
            &[FORMAT, claim.role as u8][..],
            &self.overlay.0.to_be_bytes(),
            &claim.node.0,
            &claim.serial.to_be_bytes(),
            &claim.until_s.unwrap_or(u64::MAX).to_be_bytes(),
        ]
        .concat()
    }

    fn message(&self, name: &str, network: &str) -> Vec<u8> {
        let fields = self.fields();
        [PERMIT_DOMAIN, network.as_bytes(), name.as_bytes(), &fields].join(&0)
    }
}

impl Proof {
    /// Signs `statement` with the ed25519 `secret` (32 bytes, the seed) of the permit's node.
    pub fn sign(permit: Permit, statement: &[u8], secret: &[u8; 32]) -> Self {
        let signature = sign(secret, &proof_message(&permit, statement));
        Self(permit, signature.into())
    }

    /// Returns the permit, which is unverified.
    pub const fn permit(&self) -> &Permit {
        &self.0
    }

    /// Returns whether the permit's node has signed `statement`. Does not verify the permit.
    pub fn covers(&self, statement: &[u8]) -> bool {
        let message = proof_message(&self.0, statement);
        is_signed(&self.0.claim.node.0, &message, &self.1)
    }
}

impl fmt::Display for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER_PERMISSIVE.encode(&self.encode()))
    }
}

impl FromStr for Permit {
    type Err = PermitError;

    /// Finds the permit in [`pasted`] text, by its format and the first digit of its role.
    fn from_str(text: &str) -> Result<Self, PermitError> {
        let found = pasted::find(text, "010", TokenGaps::Any, |digits| {
            Self::decode(&HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?).ok()
        });
        found.map_err(|error| match error {
            PasteError::Several => PermitError::Several,
            PasteError::Missing | PasteError::Damaged => PermitError::Malformed,
        })
    }
}

impl Serialize for Permit {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.encode())
    }
}

impl<'de> Deserialize<'de> for Permit {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::decode(&ByteBuf::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

/// The permit's signature binds the statement to the network, the application and the serial.
fn proof_message(permit: &Permit, statement: &[u8]) -> Vec<u8> {
    [PROOF_DOMAIN, &permit.signature, statement].join(&0)
}
