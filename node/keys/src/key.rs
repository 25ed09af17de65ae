//! Reads and creates key files.

use std::{
    io,
    path::{Path, PathBuf},
};

use directories::BaseDirs;
use ed25519_dalek::SigningKey;
use rand::{TryRng, rngs::SysRng};

use crate::{
    envelope::{Defect, FileKind},
    sys::SudoCaller,
};

/// Name of a node's key in its data directory.
pub const NODE_KEY_FILE: &str = "identity.key";

const KIND: FileKind = FileKind {
    name: NODE_KEY_FILE,
    tag: *b"KEY1",
    version: 1,
    bytes_max: 32,
};

/// The owner's key, in a user's configuration directory.
const OWNER_KEY_PATH: &str = "opus/owner.key";

/// Permission bits of group and others.
const MODE_OTHERS: u32 = 0o077;

/// An ed25519 key pair.
#[derive(Clone)]
pub struct Key {
    secret: [u8; 32],
    public: [u8; 32],
}

/// Why a key cannot be loaded or created. No file was changed.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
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

impl Key {
    /// Loads the key from `path`, or creates it. Also returns whether it was created.
    ///
    /// Errors: [`KeyError`].
    pub fn load_or_create(path: &Path) -> Result<(Self, bool), KeyError> {
        match Self::load(path) {
            Ok(key) => Ok((key, false)),
            Err(KeyError::File { error, .. }) if error.kind() == io::ErrorKind::NotFound => {
                Self::create(path).map(|key| (key, true))
            }
            Err(error) => Err(error),
        }
    }

    /// Like [`Key::load_or_create`], for an owner's key. Also creates missing directories, for the
    /// user alone, and accepts a key that another command creates at the same moment. Under `sudo`,
    /// what it creates in a directory of the caller belongs to the caller.
    ///
    /// Errors: [`KeyError`].
    pub fn open(path: &Path) -> Result<(Self, bool), KeyError> {
        let absolute = std::path::absolute(path).map_err(failed("open", path))?;
        let missing = absolute.ancestors().take_while(|part| !part.exists());
        let missing: Vec<_> = missing.collect();

        if let Some(parent) = path.parent() {
            let created = crate::sys::create_dir(parent, 0o700);
            created.map_err(failed("create the directory of", path))?;
        }
        let opened = match Self::load_or_create(path) {
            Err(KeyError::Exists { .. }) => (Self::load(path)?, false),
            opened => opened?,
        };

        if let Some(existing) = missing.last().and_then(|top| top.parent())
            && let Some(caller) = SudoCaller::find()
            && caller.owns(existing)
        {
            let taken = missing.iter().try_for_each(|part| caller.take(part));
            taken.map_err(failed("hand over", path))?;
        }
        Ok(opened)
    }

    /// Loads the key from `path`. Errors: [`KeyError`].
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        let file = opus_text::file::open(path).map_err(failed("open", path))?;
        // Before the check of the mode, whose remedy does not help with a wrong file.
        let bytes = opus_text::file::read_from(&file, 1_024).map_err(failed("read", path))?;
        let metadata = file.metadata().map_err(failed("inspect", path))?;
        let mode = crate::sys::mode(&metadata);
        if mode & MODE_OTHERS != 0 {
            return Err(KeyError::Permissions {
                path: path.to_owned(),
                mode,
            });
        }
        let corrupt = |defect| KeyError::Corrupt {
            path: path.to_owned(),
            defect,
        };
        let payload = KIND.open(&bytes).map_err(corrupt)?;
        let secret = payload.try_into().map_err(|_| corrupt(Defect::Length))?;
        Ok(Self::from_secret(secret))
    }

    /// Generates a key and writes it to a new file. Errors: [`KeyError`].
    pub fn create(path: &Path) -> Result<Self, KeyError> {
        let key = Self::from_secret(random_secret()?);
        write_new(path, &KIND.seal(&key.secret))?;
        Ok(key)
    }

    /// Derives the key pair from a secret.
    pub fn from_secret(secret: [u8; 32]) -> Self {
        let public = SigningKey::from_bytes(&secret).verifying_key().to_bytes();
        Self { secret, public }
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

/// The path of the user's own key as an owner of applications. `None` without a home directory.
///
/// Under `sudo`, it is the caller's, so that commands with and without `sudo` use one key. Only a
/// key that root already has goes first.
pub fn default_owner_key() -> Option<PathBuf> {
    let own = BaseDirs::new().map(|base| base.config_dir().join(OWNER_KEY_PATH));
    if own.as_ref().is_some_and(|path| path.exists()) {
        return own;
    }

    let caller = SudoCaller::find().filter(|caller| caller.owns(&caller.home));
    let callers = caller.map(|caller| caller.home.join(".config").join(OWNER_KEY_PATH));
    callers.or(own)
}

/// Draws 32 bytes from the system's generator. Errors: [`KeyError::Randomness`].
pub fn random_secret() -> Result<[u8; 32], KeyError> {
    let mut secret = [0; 32];
    let drawn = SysRng.try_fill_bytes(&mut secret);
    drawn.map_err(|error| KeyError::Randomness(error.to_string()))?;
    Ok(secret)
}

/// Writes a secret to a new file of mode 0600. A crash leaves no partial file, and an existing file
/// is never replaced. Errors: [`KeyError`].
pub fn write_new(path: &Path, content: &[u8]) -> Result<(), KeyError> {
    match crate::replace::create_file(path, content, 0o600) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(KeyError::Exists {
            path: path.to_owned(),
        }),
        written => written.map_err(failed("write", path)),
    }
}

impl std::fmt::Debug for Key {
    /// Omits the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Key")
            .field("public", &self.public)
            .finish_non_exhaustive()
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> KeyError {
    let path = path.to_owned();
    move |error| KeyError::File {
        action,
        path,
        error,
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{MetadataExt, PermissionsExt},
    };

    use super::*;

    fn temp() -> (tempfile::TempDir, PathBuf) {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join(NODE_KEY_FILE);
        (temp, path)
    }

    #[test]
    fn creates_the_key_once_and_loads_it_later() {
        let (_temp, path) = temp();
        let (first, created) = Key::load_or_create(&path).unwrap();
        assert!(created);
        let (second, created) = Key::load_or_create(&path).unwrap();
        assert!(!created);
        assert_eq!(first.public(), second.public());
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn never_overwrites_a_key() {
        let (_temp, path) = temp();
        let first = Key::create(&path).unwrap();
        assert!(matches!(Key::create(&path), Err(KeyError::Exists { .. })));
        assert_eq!(Key::load(&path).unwrap().public(), first.public());
    }

    #[test]
    fn rejects_key_that_others_can_access() {
        let (_temp, path) = temp();
        Key::create(&path).unwrap();
        for mode in [0o640, 0o604, 0o620] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let refused = Key::load_or_create(&path).unwrap_err();
            assert!(refused.to_string().contains("chmod 600"), "{refused}");
        }
    }

    #[test]
    fn rejects_corrupt_key_and_leaves_it_unchanged() {
        let (_temp, path) = temp();
        Key::create(&path).unwrap();
        let good = fs::read(&path).unwrap();
        for end in 0..good.len() {
            fs::write(&path, &good[..end]).unwrap();
            let refused = Key::load_or_create(&path).unwrap_err();
            assert!(matches!(refused, KeyError::Corrupt { .. }), "cut at {end}");
        }
        assert_eq!(fs::read(&path).unwrap(), good[..good.len() - 1]);
    }
}
