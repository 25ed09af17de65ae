//! The network key, and what it signs: the charter, the permits of inviters, and statements.

use std::collections::BTreeSet;

use opus_apps::{
    Access, App, AppKind, AppRef, Permit, PermitClaim, PermitRole, SignedApp, Spec, SpecError,
    owner_of,
};
use opus_core::NodeId;

const CHARTER_NAME: &str = "opus-charter";

/// The identity of a closed network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClosedNetwork {
    /// The setting `network`.
    pub name: String,
    /// The public network key.
    pub key: [u8; 32],
}

/// The secret network key.
#[derive(Clone)]
pub struct NetworkKey {
    pub(crate) network: ClosedNetwork,
    pub(crate) secret: [u8; 32],
}

impl ClosedNetwork {
    /// Returns the full name of the charter.
    pub fn charter(&self) -> AppRef {
        AppRef::new(CHARTER_NAME, self.key)
    }

    /// Returns a number that distinguishes networks. It proves nothing.
    pub fn id(&self) -> u64 {
        let hash = blake3::keyed_hash(&self.key, self.name.as_bytes());
        u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }

    pub(crate) fn verify_charter(&self, signed: &[u8]) -> Option<App> {
        let charter = SignedApp::decode(signed).ok()?.verify(&self.name).ok()?;
        (charter.app == self.charter()).then_some(charter)
    }
}

impl NetworkKey {
    /// `secret`: the ed25519 seed.
    pub fn new(name: &str, secret: [u8; 32]) -> Self {
        let network = ClosedNetwork {
            name: name.to_owned(),
            key: owner_of(&secret),
        };
        Self { network, secret }
    }

    /// Returns the network of this key.
    pub const fn network(&self) -> &ClosedNetwork {
        &self.network
    }

    /// Signs the charter of a new network.
    pub fn first_charter(&self) -> Vec<u8> {
        self.charter(1, BTreeSet::new())
            .expect("an empty charter is valid")
    }

    /// Signs a charter. Errors: more than [`opus_apps::REVOKED_MAX`] nodes are `expelled`.
    pub fn charter(&self, version: u64, expelled: BTreeSet<NodeId>) -> Result<Vec<u8>, SpecError> {
        let spec = Spec {
            access: Some(Access::OWNER_ONLY),
            revoked: expelled,
            ..Spec::new(CHARTER_NAME, AppKind::Service, version)?
        };
        Ok(SignedApp::sign(&spec, &self.network.name, &self.secret)?.encode())
    }

    /// Signs the permit that makes `node` an inviter.
    pub fn permit(&self, node: NodeId) -> Permit {
        let claim = PermitClaim {
            node,
            role: PermitRole::Serve,
            serial: Access::OWNER_ONLY.serial,
            until_s: None,
        };
        Permit::sign(claim, CHARTER_NAME, &self.network.name, &self.secret)
    }
}

impl std::fmt::Debug for NetworkKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.network.fmt(f)
    }
}
