//! rustls-acme's `DirCache`, with access to the certificate, whose dates that crate hides.

use std::{fs::DirBuilder, io, os::unix::fs::DirBuilderExt, path::PathBuf};

use async_trait::async_trait;
use rustls_acme::{CertCache, caches::DirCache};
use tokio::sync::watch;

#[derive(Clone)]
pub(crate) struct KeyCache {
    dir: PathBuf,
    /// The latest key and chain, so that a full disk causes no further orders.
    pub(crate) latest: watch::Sender<Option<Vec<u8>>>,
}

impl KeyCache {
    pub(crate) fn create(dir: PathBuf) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let latest = watch::Sender::new(None);
        Ok(Self { dir, latest })
    }
}

#[async_trait]
impl CertCache for KeyCache {
    type EC = io::Error;

    async fn load_cert(&self, hosts: &[String], url: &str) -> io::Result<Option<Vec<u8>>> {
        if self.latest.borrow().is_none() {
            let stored = DirCache::new(&self.dir).load_cert(hosts, url).await?;
            self.latest.send_replace(stored);
        }
        Ok(self.latest.borrow().clone())
    }

    async fn store_cert(&self, hosts: &[String], url: &str, pem: &[u8]) -> io::Result<()> {
        self.latest.send_replace(Some(pem.to_vec()));
        DirCache::new(&self.dir).store_cert(hosts, url, pem).await
    }
}
