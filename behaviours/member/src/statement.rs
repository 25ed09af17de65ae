//! The entries of the roster: what each claims, and which key signs it.

use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use opus_apps::{Permit, is_group_name, is_short_name};
use opus_core::{Limits, Malformed, NodeId, OverlayId, codec};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;

use crate::{
    certificate::Certificate,
    charter::{ClosedNetwork, NetworkKey},
    logins::LoginRecord,
    names,
};

const DOMAIN: &[u8] = b"opus/roster/1";
const VERSION_BYTES_MAX: usize = 32;
/// The length of [`crate::Ticket::id`].
const CODE_BYTES: usize = 12;

/// One claim about one node. The keys are short, because every member stores all statements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    #[serde(rename = "n")]
    pub(crate) node: NodeId,
    #[serde(rename = "c")]
    pub(crate) claim: Claim,
    /// Absent if the claim has no signer, or contains its signatures.
    #[serde(rename = "s", default, skip_serializing_if = "Option::is_none")]
    signature: Option<ByteArray<64>>,
}

/// Times are seconds since the Unix epoch, by the signer's clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Claim {
    /// The node is an inviter.
    #[serde(rename = "i")]
    Inviter(Permit),
    /// A certificate of the node: a renewal, or one that no inviter has announced.
    #[serde(rename = "c")]
    Certificate(Certificate),
    /// By an inviter: it has admitted the node with a code, or confirmed it without one.
    #[serde(rename = "v")]
    Invited {
        #[serde(rename = "i")]
        inviter: NodeId,
        #[serde(rename = "n")]
        name: Option<String>,
        #[serde(rename = "c")]
        code: Option<String>,
        #[serde(rename = "t")]
        at_s: u64,
        #[serde(rename = "g", default, skip_serializing_if = "std::ops::Not::not")]
        is_guest: bool,
    },
    /// By the node, an inviter: it has cancelled this code.
    #[serde(rename = "x")]
    CodeEnded(String),
    /// By the node.
    #[serde(rename = "p")]
    Profile(SelfDescription, u64),
    /// By any member, unsigned: it was last connected to the node at this time.
    #[serde(rename = "s")]
    Seen(u64),
    /// By the node, a gateway.
    #[serde(rename = "login")]
    Login(LoginRecord),
    /// By the network key.
    #[serde(rename = "r")]
    Renamed(String, u64),
    /// By the network key: lists omit the node until it states a later profile.
    #[serde(rename = "f")]
    Forgotten(u64),
    /// By the network key: the node is in this group, or is not.
    #[serde(rename = "g")]
    Grouped {
        #[serde(rename = "g")]
        group: String,
        #[serde(rename = "i")]
        is_in: bool,
        #[serde(rename = "t")]
        at_s: u64,
    },
    /// By the network key: the first `uses` nodes that the node, an inviter, admits with this code
    /// are in this group.
    #[serde(rename = "k")]
    CodeGroup {
        #[serde(rename = "c")]
        code: String,
        #[serde(rename = "g")]
        group: String,
        #[serde(rename = "u")]
        uses: u32,
    },
    /// By the node: it claims this short name for the application of this owner.
    #[serde(rename = "n")]
    Named {
        #[serde(rename = "n")]
        name: String,
        #[serde(rename = "o")]
        owner: ByteArray<32>,
        #[serde(rename = "t")]
        at_s: u64,
    },
    /// By the network key, which is also the node: this short name has this owner, or is free.
    #[serde(rename = "a")]
    Assigned {
        #[serde(rename = "n")]
        name: String,
        #[serde(rename = "o")]
        owner: Option<ByteArray<32>>,
        #[serde(rename = "t")]
        at_s: u64,
    },
    /// By the network key, which is also the node: the application of this overlay is retired.
    #[serde(rename = "d")]
    Retired(u64),
    /// By the network key.
    #[serde(rename = "e")]
    Expelled,
}

/// What a node states about itself. No inviter confirms it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfDescription {
    /// The host name. A node with a name keeps it to itself.
    #[serde(rename = "h")]
    pub host: Option<String>,
    #[serde(rename = "v")]
    pub version: String,
    #[serde(rename = "l")]
    pub has_left: bool,
}

/// The kinds of [`Claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClaimKind {
    Inviter,
    Certificate,
    Invited,
    CodeEnded,
    Profile,
    Seen,
    Login,
    Renamed,
    Forgotten,
    Grouped,
    CodeGroup,
    Named,
    Assigned,
    Retired,
    Expelled,
}

/// Of the statements with one key, a roster keeps only the latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StatementKey {
    pub(crate) node: NodeId,
    pub(crate) kind: ClaimKind,
    /// The inviter, the slot, or a hash of the subject; otherwise zero.
    pub(crate) detail: [u8; 32],
}

impl Statement {
    /// Bounds on the result of [`Self::encode`].
    pub const LIMITS: Limits = Limits {
        bytes: 400,
        depth: 5,
        items: 24,
        text_keys: true,
    };

    /// Decodes a statement, and checks its texts but not its signature.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let statement: Self = codec::decode(bytes, Self::LIMITS)?;
        statement.check()?;
        Ok(statement)
    }

    /// Returns the form in which the local socket and the admission carry it.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    pub(crate) const fn unsigned(node: NodeId, claim: Claim) -> Self {
        Self {
            node,
            claim,
            signature: None,
        }
    }

    pub(crate) fn sign(
        network: &ClosedNetwork,
        secret: &[u8; 32],
        node: NodeId,
        claim: Claim,
    ) -> Self {
        let mut statement = Self::unsigned(node, claim);
        let signature = SigningKey::from_bytes(secret).sign(&statement.signed_bytes(network));
        statement.signature = Some(signature.to_bytes().into());
        statement
    }

    /// Returns whether the key that the claim needs has signed it.
    pub(crate) fn has_signature(&self, network: &ClosedNetwork) -> bool {
        let signer = match &self.claim {
            Claim::Inviter(_) | Claim::Certificate(_) | Claim::Seen(_) => {
                return self.signature.is_none();
            }
            Claim::Invited { inviter, .. } => inviter.0,
            Claim::CodeEnded(_) | Claim::Profile(..) | Claim::Login(_) | Claim::Named { .. } => {
                self.node.0
            }
            Claim::Renamed(..)
            | Claim::Forgotten(_)
            | Claim::Grouped { .. }
            | Claim::CodeGroup { .. }
            | Claim::Assigned { .. }
            | Claim::Retired(_)
            | Claim::Expelled => network.key,
        };

        let (Some(signature), Ok(key)) = (&self.signature, VerifyingKey::from_bytes(&signer))
        else {
            return false;
        };
        let signature = Signature::from_bytes(signature);
        key.verify_strict(&self.signed_bytes(network), &signature)
            .is_ok()
    }

    /// Rejects texts that are too long, or could deceive a reader.
    pub(crate) fn check(&self) -> Result<(), Malformed> {
        let is_name = |name: &String| names::name_from(name).as_ref() == Ok(name);
        let is_code =
            |code: &String| code.len() == CODE_BYTES && code.bytes().all(|b| b.is_ascii_hexdigit());

        let is_valid = match &self.claim {
            Claim::Invited { name, code, .. } => {
                name.as_ref().is_none_or(is_name) && code.as_ref().is_none_or(is_code)
            }
            Claim::CodeEnded(code) => is_code(code),
            Claim::Profile(SelfDescription { host, version, .. }, _) => {
                host.as_ref().is_none_or(is_name)
                    && version.len() <= VERSION_BYTES_MAX
                    && version.bytes().all(|byte| byte.is_ascii_graphic())
            }
            Claim::Renamed(name, _) => is_name(name),
            Claim::Grouped { group, .. } => is_group_name(group),
            Claim::CodeGroup { code, group, .. } => is_code(code) && is_group_name(group),
            Claim::Named { name, .. } | Claim::Assigned { name, .. } => is_short_name(name),
            Claim::Inviter(_)
            | Claim::Certificate(_)
            | Claim::Seen(_)
            | Claim::Login(_)
            | Claim::Forgotten(_)
            | Claim::Retired(_)
            | Claim::Expelled => true,
        };
        is_valid
            .then_some(())
            .ok_or(Malformed::Invalid("text of a statement"))
    }

    pub(crate) fn key(&self) -> StatementKey {
        let hash = |subject: &str| blake3::hash(subject.as_bytes()).into();
        let (kind, detail) = match &self.claim {
            Claim::Inviter(_) => (ClaimKind::Inviter, [0; 32]),
            Claim::Certificate(certificate) => (ClaimKind::Certificate, certificate.inviter().0),
            Claim::Invited { inviter, .. } => (ClaimKind::Invited, inviter.0),
            Claim::CodeEnded(code) => (ClaimKind::CodeEnded, hash(code)),
            Claim::Profile(..) => (ClaimKind::Profile, [0; 32]),
            Claim::Seen(_) => (ClaimKind::Seen, [0; 32]),
            Claim::Login(record) => (ClaimKind::Login, record.detail()),
            Claim::Renamed(..) => (ClaimKind::Renamed, [0; 32]),
            Claim::Forgotten(_) => (ClaimKind::Forgotten, [0; 32]),
            Claim::Grouped { group, .. } => (ClaimKind::Grouped, hash(group)),
            Claim::CodeGroup { code, group, .. } => {
                (ClaimKind::CodeGroup, hash(&format!("{code}{group}")))
            }
            Claim::Named { name, .. } => (ClaimKind::Named, hash(name)),
            Claim::Assigned { name, .. } => (ClaimKind::Assigned, hash(name)),
            Claim::Retired(overlay) => (ClaimKind::Retired, hash(&overlay.to_string())),
            Claim::Expelled => (ClaimKind::Expelled, [0; 32]),
        };
        StatementKey {
            node: self.node,
            kind,
            detail,
        }
    }

    /// Returns its time, or 0 if it never changes.
    pub(crate) const fn at_s(&self) -> u64 {
        match self.claim {
            Claim::Invited { at_s, .. }
            | Claim::Profile(_, at_s)
            | Claim::Seen(at_s)
            | Claim::Login(LoginRecord { at_s, .. })
            | Claim::Renamed(_, at_s)
            | Claim::Grouped { at_s, .. }
            | Claim::Named { at_s, .. }
            | Claim::Assigned { at_s, .. }
            | Claim::Forgotten(at_s) => at_s,
            Claim::Inviter(_)
            | Claim::Certificate(_)
            | Claim::CodeEnded(_)
            | Claim::CodeGroup { .. }
            | Claim::Retired(_)
            | Claim::Expelled => 0,
        }
    }

    /// Returns the inviter by which it admits its node, and whether as a guest.
    pub(crate) const fn admission(&self) -> Option<(NodeId, bool)> {
        if let Claim::Inviter(_) = self.claim {
            Some((self.node, false))
        } else if let Claim::Certificate(certificate) = &self.claim {
            Some((certificate.inviter(), certificate.is_guest()))
        } else if let Claim::Invited {
            inviter, is_guest, ..
        } = self.claim
        {
            Some((inviter, is_guest))
        } else {
            None
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        let hash = blake3::hash(&self.encode());
        u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }

    fn signed_bytes(&self, network: &ClosedNetwork) -> Vec<u8> {
        let claim = codec::encode(&self.claim);
        let id = network.id().to_be_bytes();
        [DOMAIN, &network.key, &id, &self.node.0, &claim].concat()
    }
}

impl StatementKey {
    /// The key of a claim without an inviter or a code.
    pub(crate) const fn plain(node: NodeId, kind: ClaimKind) -> Self {
        Self {
            node,
            kind,
            detail: [0; 32],
        }
    }
}

impl NetworkKey {
    /// Signs the statement that expels `node` for good.
    pub fn expulsion(&self, node: NodeId) -> Statement {
        self.state(node, Claim::Expelled)
    }

    /// Signs a name from [`crate::names::name_from`]. The one with the latest `at_s` applies.
    pub fn rename(&self, node: NodeId, name: String, at_s: u64) -> Statement {
        self.state(node, Claim::Renamed(name, at_s))
    }

    /// Signs the statement that takes `node` off the list, and frees its name.
    pub fn forget(&self, node: NodeId, at_s: u64) -> Statement {
        self.state(node, Claim::Forgotten(at_s))
    }

    /// Signs whether `node` is in `group`. The statement with the latest `at_s` applies.
    pub fn set_group(&self, node: NodeId, group: &str, is_in: bool, at_s: u64) -> Statement {
        let group = group.to_owned();
        self.state(node, Claim::Grouped { group, is_in, at_s })
    }

    /// Signs that the `uses` machines which join with `ticket` are in `group`.
    pub fn code_group(&self, ticket: &crate::Ticket, group: &str, uses: u32) -> Statement {
        let (code, group) = (ticket.id(), group.to_owned());
        self.state(ticket.inviter, Claim::CodeGroup { code, group, uses })
    }

    /// Signs that a short name means the application of `owner`, or is free again. This voids the
    /// claims up to `at_s`.
    pub fn assign(&self, name: &str, owner: Option<[u8; 32]>, at_s: u64) -> Statement {
        let (name, owner) = (name.to_owned(), owner.map(ByteArray::from));
        self.state(
            NodeId(self.network.key),
            Claim::Assigned { name, owner, at_s },
        )
    }

    /// Signs the statement that retires an application for good, in place of its owner.
    pub fn retirement(&self, app: OverlayId) -> Statement {
        self.state(NodeId(self.network.key), Claim::Retired(app.0))
    }

    fn state(&self, node: NodeId, claim: Claim) -> Statement {
        Statement::sign(&self.network, &self.secret, node, claim)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NetworkKey;

    const NODE: NodeId = NodeId([7; 32]);

    #[test]
    fn signature_binds_network_node_and_claim() {
        let key = NetworkKey::new("main", [1; 32]);
        let statement = key.rename(NODE, "laptop".to_owned(), 5);
        assert!(statement.has_signature(key.network()));

        let other_node = Statement {
            node: NodeId([8; 32]),
            ..statement.clone()
        };
        let other_claim = Statement {
            claim: Claim::Expelled,
            ..statement
        };
        for forged in [
            other_node,
            other_claim,
            Statement::unsigned(NODE, Claim::Expelled),
        ] {
            assert!(!forged.has_signature(key.network()), "{forged:?}");
        }
        assert!(!statement.has_signature(NetworkKey::new("other", [1; 32]).network()));
    }

    #[test]
    fn longest_statement_fits_its_limits() {
        let invited = Claim::Invited {
            inviter: NODE,
            name: Some("n".repeat(names::BYTES_MAX)),
            code: Some("a".repeat(CODE_BYTES)),
            at_s: u64::MAX,
            is_guest: true,
        };
        let description = SelfDescription {
            host: Some("n".repeat(names::BYTES_MAX)),
            version: "1".repeat(VERSION_BYTES_MAX),
            has_left: true,
        };

        let key = NetworkKey::new("main", [1; 32]);
        for claim in [invited, Claim::Profile(description, u64::MAX)] {
            let statement = Statement::sign(key.network(), &[1; 32], NODE, claim);
            assert_eq!(Statement::decode(&statement.encode()), Ok(statement));
        }
    }

    #[test]
    fn rejects_names_that_deceive() {
        for name in ["12D3KooWAbc", "a\u{1b}[2J", " padded", ""] {
            let statement = Statement::unsigned(NODE, Claim::Renamed(name.to_owned(), 1));
            assert!(Statement::decode(&statement.encode()).is_err(), "{name:?}");
        }
    }

    #[test]
    fn expulsion_keeps_its_encoding() {
        let statement = NetworkKey::new("main", [1; 32]).expulsion(NODE);
        assert_eq!(statement.hash(), 2_313_448_642_398_853_645);
    }
}
