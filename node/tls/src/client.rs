//! TLS to the HTTPS servers that hosted components call.

use std::{io, path::Path, sync::Arc};

use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig, RootCertStore,
        client::Resumption,
        pki_types::{CertificateDer, pem::PemObject},
    },
};

use crate::{provider, read_pem};

/// A client for HTTP/1.1 that trusts the certificates in the file `roots`, or else the public
/// roots. Blocks.
///
/// Errors: the file is unreadable, or has no certificate.
pub fn https_client(roots: Option<&Path>) -> io::Result<TlsConnector> {
    let roots = match roots {
        Some(path) => read_roots(path)?,
        None => webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect(),
    };

    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    // Applications of different owners share this client, and must not share sessions.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config).into())
}

pub(crate) fn read_roots(path: &Path) -> io::Result<RootCertStore> {
    let pem = read_pem(path)?;

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).map_while(Result::ok));
    if roots.is_empty() {
        return Err(io::Error::other("it contains no certificate"));
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_without_a_certificate_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = https_client(Some(file.path())).err().unwrap();
        assert_eq!(error.to_string(), "it contains no certificate");
        assert!(https_client(None).is_ok());
    }
}
