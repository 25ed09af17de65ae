//! Key files of nodes and owners. Each holds one ed25519 key.
//!
//! A key file is a state file (see [`crate::state`]) with mode 0600. The node creates it on the
//! first start and never replaces it. A corrupt file stops the node, because only its owner may
//! decide on a new identity.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use libp2p::{PeerId, identity, pnet::PreSharedKey};
use opus_core::NodeId;
use rand::{TryRng, rngs::SysRng};

use crate::state::{Defect, FileKind, sync_dir, write};

/// Name of the identity in the data directory.
pub const FILE: &str = "identity.key";

const KIND: FileKind = FileKind {
    name: FILE,
    tag: *b"KEY1",
    version: 1,
    bytes_max: 32,
};

/// Permission bits of group and others.
const MODE_OTHERS: u32 = 0o077;

/// An ed25519 key pair.
#[derive(Clone)]
pub struct Identity {
    secret: [u8; 32],
    public: [u8; 32],
}

/// Why a key cannot be loaded or created. No file was changed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file cannot be opened, read or written.
    #[error("cannot {action} the key file {path}: {error}")]
    File {
        /// The attempted action.
        action: &'static str,
        /// Path of the key file.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
    /// Other users may read or write the file.
    #[error("others may read the key file {path} (mode {mode:o}); run: chmod 600 {path}")]
    Permissions {
        /// Path of the key file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The content is not a key.
    #[error(
        "the key file {path} is corrupt: {defect}; restore it from a backup, or move it away \
             to begin with a new identity"
    )]
    Corrupt {
        /// Path of the key file.
        path: PathBuf,
        /// The defect of the file.
        defect: Defect,
    },
    /// The file already exists.
    #[error("{path} exists; a key is never overwritten, so choose another file")]
    Exists {
        /// Path of the key file.
        path: PathBuf,
    },
    /// The system's random number generator failed.
    #[error("cannot get random numbers from the system: {0}")]
    Randomness(String),
}

impl Identity {
    /// Loads the identity from `path`, or creates it. Also returns whether it was created.
    ///
    /// Errors: [`IdentityError`].
    pub fn load_or_create(path: &Path) -> Result<(Self, bool), IdentityError> {
        match Self::load(path) {
            Ok(identity) => Ok((identity, false)),
            Err(IdentityError::File { error, .. }) if error.kind() == io::ErrorKind::NotFound => {
                Self::create(path).map(|identity| (identity, true))
            }
            Err(error) => Err(error),
        }
    }

    /// Loads the identity from `path`. Errors: [`IdentityError`].
    pub fn load(path: &Path) -> Result<Self, IdentityError> {
        let mut file = File::open(path).map_err(failed("open", path))?;
        let metadata = file.metadata().map_err(failed("inspect", path))?;
        let mode = metadata.mode() & 0o7777;
        if mode & MODE_OTHERS != 0 {
            return Err(IdentityError::Permissions {
                path: path.to_owned(),
                mode,
            });
        }
        let mut bytes = Vec::new();
        let count = Read::by_ref(&mut file).take(1_024).read_to_end(&mut bytes);
        count.map_err(failed("read", path))?;
        let corrupt = |defect| IdentityError::Corrupt {
            path: path.to_owned(),
            defect,
        };
        let payload = KIND.open(&bytes).map_err(corrupt)?;
        let secret = payload.try_into().map_err(|_| corrupt(Defect::Length))?;
        Ok(Self::from_secret(secret))
    }

    /// Generates a key and writes it to a new file. Errors: [`IdentityError`].
    pub fn create(path: &Path) -> Result<Self, IdentityError> {
        let identity = Self::from_secret(random_secret()?);
        write_new(path, &KIND.seal(&identity.secret))?;
        Ok(identity)
    }

    /// Derives the key pair from a secret.
    pub fn from_secret(secret: [u8; 32]) -> Self {
        let pair = identity::ed25519::SecretKey::try_from_bytes(secret);
        let pair = identity::ed25519::Keypair::from(pair.expect("any 32 bytes are a secret"));
        let public = pair.public().to_bytes();
        Self { secret, public }
    }

    /// The node id.
    pub fn node(&self) -> NodeId {
        NodeId(self.public)
    }

    /// The libp2p peer id.
    pub fn peer(&self) -> PeerId {
        self.keypair().public().to_peer_id()
    }

    /// The key pair for libp2p.
    pub fn keypair(&self) -> identity::Keypair {
        identity::Keypair::ed25519_from_bytes(self.secret).expect("any 32 bytes are a secret")
    }

    /// The secret, for signing specs offline.
    pub const fn secret(&self) -> &[u8; 32] {
        &self.secret
    }

    /// The public key.
    pub const fn public(&self) -> &[u8; 32] {
        &self.public
    }
}

/// Creates the key of a private network in a new file, for `psk_file`. The file has libp2p's key
/// format and mode 0600. Errors: [`IdentityError`].
pub fn create_psk(path: &Path) -> Result<PreSharedKey, IdentityError> {
    let key = PreSharedKey::new(random_secret()?);
    write_new(path, key.to_key_file().as_bytes())?;
    Ok(key)
}

fn random_secret() -> Result<[u8; 32], IdentityError> {
    let mut secret = [0; 32];
    let drawn = SysRng.try_fill_bytes(&mut secret);
    drawn.map_err(|error| IdentityError::Randomness(error.to_string()))?;
    Ok(secret)
}

/// Writes a temporary file and links it to `path`. A crash leaves no partial key, and an existing
/// file is never replaced.
fn write_new(path: &Path, content: &[u8]) -> Result<(), IdentityError> {
    let mut fresh = path.as_os_str().to_owned();
    fresh.push(format!(".{}.new", std::process::id()));
    let fresh = PathBuf::from(fresh);
    let written = write(&fresh, content);
    let linked = written.and_then(|()| fs::hard_link(&fresh, path));
    let removed = fs::remove_file(&fresh);
    match linked {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            return Err(IdentityError::Exists {
                path: path.to_owned(),
            });
        }
        Err(error) => return Err(failed("write", path)(error)),
    }
    removed.map_err(failed("remove the temporary file of", path))?;
    let directory = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    sync_dir(directory.unwrap_or(Path::new("."))).map_err(failed("sync", path))
}

impl std::fmt::Debug for Identity {
    /// Omits the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity({})", self.peer())
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |error| IdentityError::File {
        action,
        path,
        error,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn temp() -> (tempfile::TempDir, PathBuf) {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join(FILE);
        (temp, path)
    }

    #[test]
    fn creates_the_key_once_and_loads_it_later() {
        let (_temp, path) = temp();
        let (first, created) = Identity::load_or_create(&path).unwrap();
        assert!(created);
        let (second, created) = Identity::load_or_create(&path).unwrap();
        assert!(!created);
        assert_eq!(first.peer(), second.peer());
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn never_overwrites_a_key() {
        let (_temp, path) = temp();
        let first = Identity::create(&path).unwrap();
        assert!(matches!(
            Identity::create(&path),
            Err(IdentityError::Exists { .. })
        ));
        assert_eq!(Identity::load(&path).unwrap().node(), first.node());
    }

    #[test]
    fn new_psk_has_the_format_of_libp2p() {
        let (_temp, path) = temp();
        let key = create_psk(&path).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("/key/swarm/psk/1.0.0/\n/base16/\n"));
        assert!(text.parse() == Ok(key));
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(matches!(
            create_psk(&path),
            Err(IdentityError::Exists { .. })
        ));
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
    }

    #[test]
    fn rejects_key_that_others_can_access() {
        let (_temp, path) = temp();
        Identity::create(&path).unwrap();
        for mode in [0o640, 0o604, 0o620] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let refused = Identity::load_or_create(&path).unwrap_err();
            assert!(refused.to_string().contains("chmod 600"), "{refused}");
        }
    }

    #[test]
    fn rejects_corrupt_key_and_leaves_it_unchanged() {
        let (_temp, path) = temp();
        Identity::create(&path).unwrap();
        let good = fs::read(&path).unwrap();
        for end in 0..good.len() {
            fs::write(&path, &good[..end]).unwrap();
            let refused = Identity::load_or_create(&path).unwrap_err();
            assert!(
                matches!(refused, IdentityError::Corrupt { .. }),
                "cut at {end}"
            );
        }
        assert_eq!(fs::read(&path).unwrap(), good[..good.len() - 1]);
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
