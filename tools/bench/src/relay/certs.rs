//! Certificates for servers on this machine, made for one run.

use anyhow::Context;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tempfile::TempDir;

/// Creates a CA and one certificate for 127.0.0.1, which all servers share. Returns a temporary
/// directory with `ca.pem`, `cert.pem` and `key.pem`.
pub(super) fn make() -> anyhow::Result<TempDir> {
    let dir = tempfile::tempdir().context("cannot create the certificate directory")?;
    let mut authority = CertificateParams::new(Vec::new())?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    let names = vec!["127.0.0.1".to_owned(), "localhost".to_owned()];
    let key = KeyPair::generate()?;
    let cert = CertificateParams::new(names)?.signed_by(&key, &authority)?;
    for (name, text) in [
        ("ca.pem", authority.pem()),
        ("cert.pem", cert.pem()),
        ("key.pem", key.serialize_pem()),
    ] {
        std::fs::write(dir.path().join(name), text)?;
    }
    Ok(dir)
}
