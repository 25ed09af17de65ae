//! Signed records, each linked to its predecessor by a hash.

use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use opus_core::{
    NodeId,
    pack::{Few, Pack, Writer, to_bytes},
    packed, packed_enum,
};

use super::{Books, Hash, Head, LedgerEntry, LedgerError};

/// Entries per record. Further entries go into the next record.
pub const ENTRIES_MAX: usize = 256;
/// Maximum size of a packed record: books with 1,024 accounts and 5,120 leases, with all numbers at
/// their maximum.
pub const RECORD_BYTES_MAX: usize = 256 << 10;

/// Domain separator for record signatures.
const DOMAIN: &[u8] = b"opus/ledger/1";
/// Domain separator for seals.
const SEAL_DOMAIN: &[u8] = b"opus/ledger-seal/1";

/// The content of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordBody {
    /// A snapshot of the books, at which a reader may start.
    Opened(Box<Books>),
    /// Usage of leases.
    Used(Few<LedgerEntry, ENTRIES_MAX>),
    /// An agent signed the head before this record.
    Sealed(Seal),
    /// This number of corrupt bytes was dropped. The chain continues from the last complete record.
    Repaired(u64),
}

/// One record of a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The hash of the previous record.
    pub before: Hash,
    /// The content.
    pub body: RecordBody,
    signature: [u8; 64],
}

packed!(Record {
    before,
    body,
    signature
});

/// An agent's signed statement that a chain had this head at the end of an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seal {
    /// The sealed epoch. No entry for it or an earlier epoch may follow.
    pub epoch: u64,
    /// The end of the chain.
    pub head: Head,
    /// The signer. A reader must verify separately that it was the cell's agent.
    pub agent: NodeId,
    signature: [u8; 64],
}

packed!(Seal {
    epoch,
    head,
    agent,
    signature
});

/// Signs for one node in one network.
#[derive(Clone, Debug)]
pub struct Signer {
    key: SigningKey,
    network: String,
}

impl Signer {
    /// Creates a signer from the node's ed25519 `secret` (32 bytes, the seed).
    pub fn new(secret: &[u8; 32], network: &str) -> Self {
        Self {
            key: SigningKey::from_bytes(secret),
            network: network.to_owned(),
        }
    }

    /// The signing node.
    pub fn node(&self) -> NodeId {
        NodeId(self.key.verifying_key().to_bytes())
    }

    /// The name of the network.
    pub fn network(&self) -> &str {
        &self.network
    }

    /// As the agent of `node`'s cell, signs that its chain ends at `head` and that `epoch` is over
    /// by the agent's clock.
    pub fn seal(&self, node: &NodeId, epoch: u64, head: Head) -> Seal {
        let agent = self.node();
        let signed_bytes = to_bytes(&(*node, (epoch, head)));
        Seal {
            epoch,
            head,
            agent,
            signature: self.sign(SEAL_DOMAIN, &signed_bytes),
        }
    }

    pub(super) fn record(&self, before: Hash, body: RecordBody) -> Record {
        let signature = self.sign(DOMAIN, &signed_bytes(&before, &body));
        Record {
            before,
            body,
            signature,
        }
    }

    fn sign(&self, domain: &[u8], bytes: &[u8]) -> [u8; 64] {
        let message = message(domain, &self.network, bytes);
        self.key.sign(&message).to_bytes()
    }
}

impl Seal {
    /// Verifies the agent's signature for the chain of `node`. Errors: [`LedgerError::Signature`].
    pub fn verify(&self, node: &NodeId, network: &str) -> Result<(), LedgerError> {
        let signed_bytes = to_bytes(&(*node, (self.epoch, self.head)));
        let message = message(SEAL_DOMAIN, network, &signed_bytes);
        verify(&self.agent, &message, &self.signature)
    }
}

impl Record {
    /// Verifies the signature of `node`, and the agent's signature if the record is a seal. Through
    /// the hash chain, the signature covers all earlier records. Errors:
    /// [`LedgerError::Signature`].
    pub fn verify(&self, node: &NodeId, network: &str) -> Result<(), LedgerError> {
        if let RecordBody::Sealed(seal) = &self.body {
            seal.verify(node, network)?;
        }
        let message = message(DOMAIN, network, &signed_bytes(&self.before, &self.body));
        verify(node, &message, &self.signature)
    }

    /// The hash that the next record refers to.
    pub fn hash(&self) -> Hash {
        Hash(*blake3::hash(&to_bytes(self)).as_bytes())
    }
}

fn signed_bytes(before: &Hash, body: &RecordBody) -> Vec<u8> {
    let mut writer = Writer::default();
    before.pack(&mut writer);
    body.pack(&mut writer);
    writer.as_bytes().to_vec()
}

/// `domain 00 network 00 bytes`.
fn message(domain: &[u8], network: &str, bytes: &[u8]) -> Vec<u8> {
    [domain, &[0], network.as_bytes(), &[0], bytes].concat()
}

/// Verifies strictly, so that each signature has only one valid form.
fn verify(signer: &NodeId, message: &[u8], signature: &[u8; 64]) -> Result<(), LedgerError> {
    let key = VerifyingKey::from_bytes(&signer.0).map_err(|_| LedgerError::Signature)?;
    let signature = Signature::from_bytes(signature);
    let fits = key.verify_strict(message, &signature);
    fits.map_err(|_| LedgerError::Signature)
}

packed_enum!(RecordBody, "unknown record kind" {
    0 => Opened(books),
    1 => Used(entries),
    2 => Sealed(seal),
    3 => Repaired(bytes),
});
