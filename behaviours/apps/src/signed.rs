//! Signed specs and their verification.

use opus_core::{Limits, Malformed, OverlayId, codec};
use serde::{Deserialize, Serialize};
use serde_bytes::{ByteBuf, Bytes};

use super::{
    SPEC_BYTES_MAX, Spec,
    appref::{AppRef, overlay_of},
    error::SpecError,
    signature::{is_signed, owner_of, sign},
};

const FORMAT: &str = "opus-app";
const VERSION: u8 = 1;
/// Domain separator of spec signatures.
const DOMAIN: &[u8] = b"opus/app/1";
/// Maximum size of the envelope around a spec: CBOR headers, format name, version, key and
/// signature.
const FRAME_BYTES_MAX: usize = 128;

/// A spec exactly as its owner signed it, encoded as `["opus-app", 1, spec, owner, sig]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedApp {
    spec: Vec<u8>,
    owner: [u8; 32],
    sig: [u8; 64],
}

/// An application with a verified signature.
#[derive(Clone, Debug, PartialEq)]
pub struct App {
    /// Full name, including the owner.
    pub app: AppRef,
    /// Its overlay.
    pub overlay: OverlayId,
    /// The validated spec.
    pub spec: Spec,
    /// The signed form, which nodes pass on unchanged.
    pub signed: SignedApp,
}

/// The order of one application's specs. All nodes end with the highest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Precedence {
    /// The spec's version.
    pub version: u64,
    /// Decides between specs that two machines have signed with the same version.
    pub tiebreak: u64,
}

impl App {
    /// Returns its place among the application's specs. In a tie, hosted content wins, because
    /// holders would delete it. Next is the spec that admits fewer nodes, and last the signature.
    pub fn precedence(&self) -> Precedence {
        let spec = &self.spec;
        let mut bytes: [u8; 8] = *self.signed.sig.first_chunk().expect("it has 64 bytes");
        bytes[0] = u8::from(spec.content.is_some()) << 2
            | u8::from(spec.is_private()) << 1
            | u8::from(spec.retired);
        bytes[1] = spec.serial().try_into().unwrap_or(u8::MAX);
        bytes[2] = spec.revoked.len().try_into().unwrap_or(u8::MAX);

        Precedence {
            version: spec.version,
            tiebreak: u64::from_be_bytes(bytes),
        }
    }
}

/// The reason why a signed spec is invalid.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum SignedError {
    /// The bytes are not a CBOR-encoded signed spec.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// The signature does not match the owner, network and spec.
    #[error("the signature does not fit: another owner, another network or changed bytes")]
    Signature,
    /// The signature is valid, but the spec is not.
    #[error(transparent)]
    Spec(#[from] SpecError),
}

impl SignedApp {
    /// Bounds on the encoded form.
    pub const LIMITS: Limits = Limits {
        bytes: SPEC_BYTES_MAX + FRAME_BYTES_MAX,
        depth: 2,
        items: 8,
        text_keys: true,
    };

    /// Signs `spec` for `network` with the owner's ed25519 `secret` (32 bytes, the seed).
    ///
    /// Errors: [`SpecError`] when a value of the spec is out of range.
    pub fn sign(spec: &Spec, network: &str, secret: &[u8; 32]) -> Result<Self, SpecError> {
        let spec = spec.to_cbor()?;
        let sig = sign(secret, &message(network, &spec));
        let owner = owner_of(secret);
        Ok(Self { spec, owner, sig })
    }

    /// Decodes a signed spec without checking the signature. See [`SignedApp::verify`].
    ///
    /// Errors: [`SignedError::Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Self, SignedError> {
        let raw: Raw = codec::decode(bytes, Self::LIMITS)?;
        if raw.0 != FORMAT || raw.1 != VERSION {
            return Err(Malformed::Invalid("not a signed application of version 1").into());
        }
        let length = |_| Malformed::Invalid("owner or signature of a wrong length");
        Ok(Self {
            spec: raw.2.into_vec(),
            owner: raw.3.into_vec().try_into().map_err(length)?,
            sig: raw.4.into_vec().try_into().map_err(length)?,
        })
    }

    /// Returns the form that is stored and sent.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&(
            FORMAT,
            VERSION,
            Bytes::new(&self.spec),
            Bytes::new(&self.owner),
            Bytes::new(&self.sig),
        ))
    }

    /// Verifies the signature for `network`, then validates the spec.
    ///
    /// Verification is strict, so each signature has only one accepted encoding.
    ///
    /// Errors: [`SignedError::Signature`], [`SignedError::Spec`].
    pub fn verify(self, network: &str) -> Result<App, SignedError> {
        if !is_signed(&self.owner, &message(network, &self.spec), &self.sig) {
            return Err(SignedError::Signature);
        }
        let spec = Spec::from_cbor(&self.spec)?;
        Ok(App {
            app: AppRef::new(&spec.name, self.owner),
            overlay: overlay_of(&spec.name, &self.owner),
            spec,
            signed: self,
        })
    }

    /// Returns the CBOR map that the signature covers.
    pub fn spec_bytes(&self) -> &[u8] {
        &self.spec
    }

    /// Returns the owner's public key.
    pub const fn owner(&self) -> &[u8; 32] {
        &self.owner
    }
}

#[derive(Serialize, Deserialize)]
struct Raw(String, u8, ByteBuf, ByteBuf, ByteBuf);

/// Returns the bytes to sign: `"opus/app/1" 00 network 00 spec`.
fn message(network: &str, spec: &[u8]) -> Vec<u8> {
    [DOMAIN, network.as_bytes(), spec].join(&0)
}
