//! The keys of nodes and owners as libp2p identities. [`opus_keys`] reads and writes their files.
//!
//! The node creates its key on the first start. A corrupt file stops the node.

use std::{io, path::Path};

use libp2p::{PeerId, identity, pnet::PreSharedKey};
use opus_apps::pasted::{self, TokenGaps};
use opus_core::NodeId;
use opus_keys::{Key, random_secret, write_new};
pub use opus_keys::{KeyError as IdentityError, NODE_KEY_FILE as FILE};

/// An ed25519 key pair.
#[derive(Clone)]
pub struct Identity(Key);

impl Identity {
    /// Loads the identity from `path`, or creates it. Also returns whether it was created.
    ///
    /// Errors: [`IdentityError`].
    pub fn load_or_create(path: &Path) -> Result<(Self, bool), IdentityError> {
        Key::load_or_create(path).map(|(key, is_new)| (Self(key), is_new))
    }

    /// Loads the identity from `path`. Errors: [`IdentityError`].
    pub fn load(path: &Path) -> Result<Self, IdentityError> {
        Key::load(path).map(Self)
    }

    /// Generates a key and writes it to a new file. Errors: [`IdentityError`].
    pub fn create(path: &Path) -> Result<Self, IdentityError> {
        Key::create(path).map(Self)
    }

    /// Derives the key pair from a secret.
    pub fn from_secret(secret: [u8; 32]) -> Self {
        Self(Key::from_secret(secret))
    }

    /// The node id.
    pub fn node(&self) -> NodeId {
        NodeId(*self.public())
    }

    /// The libp2p peer id.
    pub fn peer(&self) -> PeerId {
        self.keypair().public().to_peer_id()
    }

    /// The key pair for libp2p.
    pub fn keypair(&self) -> identity::Keypair {
        identity::Keypair::ed25519_from_bytes(*self.secret()).expect("any 32 bytes are a secret")
    }

    /// The secret, for signing specs offline.
    pub const fn secret(&self) -> &[u8; 32] {
        self.0.secret()
    }

    /// The public key.
    pub const fn public(&self) -> &[u8; 32] {
        self.0.public()
    }
}

impl std::fmt::Debug for Identity {
    /// Omits the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity({})", self.peer())
    }
}

/// Creates the key of a private network in a new file, for `psk_file`. The file has libp2p's key
/// format and mode 0600. Errors: [`IdentityError`].
pub fn create_psk(path: &Path) -> Result<PreSharedKey, IdentityError> {
    let key = PreSharedKey::new(random_secret()?);
    write_new(path, key.to_key_file().as_bytes())?;
    Ok(key)
}

/// Reads the key of a private network, even if a mail or an editor has changed its file.
///
/// Errors: the file is unreadable, or has no such key.
pub fn read_psk(path: &Path) -> io::Result<[u8; 32]> {
    /// The letters of libp2p's header, `/key/swarm/psk/1.0.0/` and `/base16/`.
    const HEADER: &str = "keyswarmpsk100base16";
    let text = opus_text::file::read_document(path)?.to_ascii_lowercase();
    let key = pasted::find(&text, HEADER, TokenGaps::LineBreaks, |it| {
        crate::programs::digest(it.strip_prefix(HEADER)?)
    });
    key.map_err(|_| io::Error::other("it is not a libp2p key file (two header lines, 64 digits)"))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::MetadataExt};

    use super::*;

    #[test]
    fn new_psk_has_the_format_of_libp2p() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("psk.key");
        let key = create_psk(&path).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("/key/swarm/psk/1.0.0/\n/base16/\n"));
        assert_eq!(text.parse(), Ok(key));
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(matches!(
            create_psk(&path),
            Err(IdentityError::Exists { .. })
        ));
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
    }

    #[test]
    fn node_and_peer_are_the_same_key() {
        let identity = Identity::from_secret([7; 32]);
        let public = identity.keypair().public().try_into_ed25519().unwrap();
        assert_eq!(identity.node(), NodeId(public.to_bytes()));
        assert_eq!(identity.keypair().public().to_peer_id(), identity.peer());
        assert!(!format!("{identity:?}").contains('7'.to_string().repeat(9).as_str()));
    }
}
