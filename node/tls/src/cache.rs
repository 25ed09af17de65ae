//! The files of rustls-acme's `DirCache`, but private, replaced atomically, and checked.

use std::{fs, io, path::PathBuf};

use async_trait::async_trait;
use opus_keys::sys;
use opus_text::file::check_regular;
use rustls_acme::{AccountCache, CertCache, caches::DirCache};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_rustls::rustls::{
    crypto::aws_lc_rs::sign::any_ecdsa_type,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};

#[derive(Clone)]
pub(crate) struct KeyCache {
    dir: PathBuf,
    /// The latest key and chain, so that a full disk causes no further orders.
    pub(crate) latest: watch::Sender<Option<Vec<u8>>>,
}

impl KeyCache {
    pub(crate) fn create(dir: PathBuf) -> io::Result<Self> {
        sys::create_dir(&dir, 0o700)?;
        // Earlier releases left their keys readable for all users.
        for file in fs::read_dir(&dir)?.flatten() {
            if !file.file_name().as_encoded_bytes().starts_with(b"cached_") {
                continue;
            }
            // `DirCache` reads without a limit.
            if let Ok(metadata) = file.path().metadata()
                && let Err(error) = check_regular(&metadata, crate::PEM_BYTES_MAX)
            {
                tracing::warn!(%error, path = ?file.path(), "removing a corrupt key");
                drop(fs::remove_file(file.path()));
            } else if let Err(error) = fs::set_permissions(file.path(), sys::permissions(0o600)) {
                tracing::warn!(%error, path = ?file.path(), "failed to make a key private");
            }
        }
        let latest = watch::Sender::new(None);
        Ok(Self { dir, latest })
    }

    fn stage(&self) -> io::Result<TempDir> {
        tempfile::Builder::new()
            .permissions(sys::permissions(0o700))
            .tempdir_in(&self.dir)
    }

    fn commit(&self, staged: &TempDir) -> io::Result<()> {
        for file in fs::read_dir(staged)?.flatten() {
            fs::set_permissions(file.path(), sys::permissions(0o600))?;
            fs::rename(file.path(), self.dir.join(file.file_name()))?;
        }
        Ok(())
    }
}

#[async_trait]
impl CertCache for KeyCache {
    type EC = io::Error;

    async fn load_cert(&self, hosts: &[String], url: &str) -> io::Result<Option<Vec<u8>>> {
        if self.latest.borrow().is_none() {
            let stored = DirCache::new(&self.dir).load_cert(hosts, url).await?;
            let stored = stored.filter(|pem| matching_pair(pem).is_some());
            self.latest.send_replace(stored);
        }
        Ok(self.latest.borrow().clone())
    }

    async fn store_cert(&self, hosts: &[String], url: &str, pem: &[u8]) -> io::Result<()> {
        self.latest.send_replace(Some(pem.to_vec()));
        let staged = self.stage()?;
        DirCache::new(&staged).store_cert(hosts, url, pem).await?;
        self.commit(&staged)
    }
}

#[async_trait]
impl AccountCache for KeyCache {
    type EA = io::Error;

    async fn load_account(&self, mail: &[String], url: &str) -> io::Result<Option<Vec<u8>>> {
        let key = DirCache::new(&self.dir).load_account(mail, url).await?;
        Ok(key.filter(|key| any_ecdsa_type(&PrivateKeyDer::Pkcs8(key[..].into())).is_ok()))
    }

    async fn store_account(&self, mail: &[String], url: &str, key: &[u8]) -> io::Result<()> {
        let staged = self.stage()?;
        DirCache::new(&staged).store_account(mail, url, key).await?;
        self.commit(&staged)
    }
}

/// rustls-acme would deploy a certificate with another key or half a chain, which clients refuse.
fn matching_pair(pem: &[u8]) -> Option<CertifiedKey> {
    let key = any_ecdsa_type(&PrivateKeyDer::from_pem_slice(pem).ok()?).ok()?;
    let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>();
    Some(CertifiedKey::new(chain.ok()?, key)).filter(|it| it.keys_match().is_ok())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn replaces_corrupt_files_and_keeps_keys_private() {
        let dir = TempDir::new().unwrap();
        let plain = DirCache::new(&dir);
        plain.store_cert(&[], "old", b"corrupt").await.unwrap();
        plain
            .store_cert(&[], "huge", &vec![0; 2 << 20])
            .await
            .unwrap();
        let cache = KeyCache::create(dir.path().into()).unwrap();
        assert_eq!(cache.load_cert(&[], "old").await.unwrap(), None);
        plain.store_account(&[], "ca", b"").await.unwrap();
        assert_eq!(cache.load_account(&[], "ca").await.unwrap(), None);
        let key = rustls_acme::acme::Account::generate_key_pair();
        cache.store_account(&[], "ca", &key).await.unwrap();
        cache.store_cert(&[], "ca", &key).await.unwrap();
        assert_eq!(cache.load_account(&[], "ca").await.unwrap(), Some(key));
        let files = fs::read_dir(&dir).unwrap().flatten();
        let modes = files.map(|it| it.metadata().unwrap().permissions().mode() & 0o777);
        assert_eq!(modes.collect::<Vec<_>>(), [0o600; 3]);
    }
}
