//! The files of ACME accounts and certificates: private, replaced atomically, and checked.
//!
//! Names and formats are those of rustls-acme's `DirCache`, which earlier releases wrote.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use data_encoding::BASE64URL_NOPAD;
use opus_keys::sys;
use opus_text::file::{self, check_regular};
use sha2::{Digest as _, Sha256};

use crate::PEM_BYTES_MAX;

/// One file of the cache.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyFile {
    dir: PathBuf,
    name: String,
}

/// Creates the cache's directory, and makes its keys private.
pub(crate) fn prepare(dir: &Path) -> io::Result<()> {
    sys::create_dir(dir, 0o700)?;

    // Earlier releases left their keys readable for all users.
    for file in fs::read_dir(dir)?.flatten() {
        if file.file_name().as_encoded_bytes().starts_with(b"cached_")
            && let Err(error) = fs::set_permissions(file.path(), sys::permissions(0o600))
        {
            tracing::warn!(%error, path = ?file.path(), "failed to make a key private");
        }
    }
    Ok(())
}

impl KeyFile {
    /// The account's key in PKCS #8.
    pub(crate) fn of_account(dir: &Path, contact: Option<&str>, directory: &str) -> Self {
        Self::new(dir, "account", contact, directory)
    }

    /// The key and the chain of `host` in PEM.
    pub(crate) fn of_host(dir: &Path, host: &str, directory: &str) -> Self {
        Self::new(dir, "cert", Some(host), directory)
    }

    fn new(dir: &Path, kind: &str, subject: Option<&str>, directory: &str) -> Self {
        let subject = subject.map_or_default(|subject| format!("{subject}\0"));
        let hash = BASE64URL_NOPAD.encode(&Sha256::digest(subject + directory));
        Self {
            dir: dir.to_owned(),
            name: format!("cached_{kind}_{hash}"),
        }
    }

    /// Returns what `parse` makes of the content. Logs a file that is unusable.
    pub(crate) fn load<T>(&self, parse: impl FnOnce(Vec<u8>) -> Option<T>) -> Option<T> {
        let path = self.dir.join(&self.name);
        let bytes = check_regular(&path.metadata().ok()?, PEM_BYTES_MAX)
            .and_then(|()| file::read(&path, PEM_BYTES_MAX));
        let content = bytes.ok().and_then(parse);
        if content.is_none() {
            tracing::warn!(?path, "replacing a corrupt or unreadable key");
        }
        content
    }

    /// Replaces the content, and returns once it is on disk.
    pub(crate) fn store(&self, bytes: &[u8]) -> io::Result<()> {
        sys::create_dir(&self.dir, 0o700)?;
        opus_keys::replace_file(&self.dir.join(&self.name), bytes, 0o600)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_corrupt_files_and_keeps_keys_private() {
        let dir = tempfile::tempdir().unwrap();
        let [old, huge] = ["old", "huge"].map(|host| KeyFile::of_host(dir.path(), host, "ca"));
        fs::write(dir.path().join(&old.name), "readable").unwrap();
        fs::write(dir.path().join(&huge.name), vec![0; 2 << 20]).unwrap();

        prepare(dir.path()).unwrap();
        assert_eq!(huge.load(Some), None);
        huge.store(b"key").unwrap();
        assert_eq!(huge.load(Some).unwrap(), b"key");

        let files = fs::read_dir(&dir).unwrap().flatten();
        let modes = files.map(|file| sys::mode(&file.metadata().unwrap()));
        assert_eq!(modes.collect::<Vec<_>>(), [0o600; 2]);
    }

    #[test]
    fn names_are_those_of_earlier_releases() {
        let dir = Path::new("");
        assert_eq!(
            KeyFile::of_host(dir, "a.test", "ca").name,
            "cached_cert_9q-tRNm8_QlUzfcwZa3QCU0EIIQ61OcimXM1zpGaXfQ"
        );
        assert_eq!(
            KeyFile::of_account(dir, None, "ca").name,
            "cached_account_aVkJcAHRBQGsfVTAvbjbYUIPZY8pIswm5G1TYRmjESY"
        );
    }
}
