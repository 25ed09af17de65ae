//! Certificates for HTTPS servers, from files or from an ACME authority. They renew while in use.

mod acme;
mod cache;
mod client;

use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::watch,
    time::timeout,
};
use tokio_rustls::{
    StartHandshake,
    rustls::{
        ServerConfig,
        client::verify_server_name,
        crypto::{CryptoProvider, aws_lc_rs},
        pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
        sign::{CertifiedKey, SingleCertAndKey},
    },
    server::TlsStream,
};

pub use self::{acme::AcmeOptions, client::https_client};

/// First byte of a TLS connection.
pub const HANDSHAKE: u8 = 0x16;
/// The only protocol that an ACME authority offers when it validates a host (RFC 8737).
const ACME_PROTOCOL: &[u8] = b"acme-tls/1";
/// Interval at which the files of a certificate are read again.
const REREAD_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum size of a PEM file. The bundle of all public roots has about 220 KB.
const PEM_BYTES_MAX: usize = 1 << 20;

/// The certificate of one host. A task renews it until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Certificate {
    host: Arc<str>,
    state: watch::Receiver<CertificateState>,
    validation: watch::Sender<Validation>,
}

/// The proof that an ACME authority expects in a handshake (RFC 8737).
pub type Challenge = [u8; 32];

/// What the servers of one host have agreed on. The authority may connect to any of them, and each
/// can present only one challenge at a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SharedChallenge {
    /// The challenge to present.
    pub presented: Option<Challenge>,
    /// Whether all servers present it.
    pub is_everywhere: bool,
}

#[derive(Debug, Default)]
struct Validation {
    own: Option<Challenge>,
    /// `None` if this is the host's only server.
    shared: Option<SharedChallenge>,
}

#[derive(Debug, Default)]
struct CertificateState {
    visitors: Option<Arc<ServerConfig>>,
    /// Unix time.
    expires_s: u64,
    failure: Option<String>,
}

impl Certificate {
    /// Reads a chain and its key. Errors: they are unreadable, expired, or do not match `host`.
    pub fn from_files(host: &str, chain: PathBuf, key: PathBuf) -> Result<Self, String> {
        let name = host.to_owned();
        let read = move |old: Option<Arc<ServerConfig>>| {
            read_files(&name, &chain, &key, old.as_deref())
                .map_err(|error| format!("cannot use the certificate {}: {error}", chain.display()))
        };
        let (sender, state) = watch::channel(read(None)?);
        tokio::spawn(async move {
            while timeout(REREAD_INTERVAL, sender.closed()).await.is_err() {
                let old = sender.borrow().visitors.clone();
                match read(old) {
                    Ok(new) => sender.send_modify(|it| *it = new),
                    Err(error) => sender.send_modify(|it| it.failure = Some(error)),
                }
            }
        });
        let host = host.into();
        Ok(Self {
            host,
            state,
            validation: watch::Sender::default(),
        })
    }

    /// The challenge for which an order waits.
    pub fn own_challenge(&self) -> Option<Challenge> {
        self.validation.borrow().own
    }

    /// From now on, an order waits until its challenge is everywhere. `None` ends that.
    pub fn share_challenge(&self, shared: Option<SharedChallenge>) {
        self.validation.send_if_modified(|validation| {
            std::mem::replace(&mut validation.shared, shared) != shared
        });
    }

    /// Why there is no valid certificate now.
    pub fn problem(&self) -> Option<String> {
        let cause = self.failure().map(|it| format!(": {it}"));
        let (host, cause) = (&self.host, cause.unwrap_or_default());
        match self.state.borrow().expires_s {
            0 => Some(format!("no certificate for {host} yet{cause}")),
            end if is_past(end) => Some(format!("the certificate for {host} has expired{cause}")),
            _ => None,
        }
    }

    /// Why the last attempt to obtain or renew it failed. The previous one may still be valid.
    pub fn failure(&self) -> Option<String> {
        let state = self.state.borrow();
        let expired = state.expires_s > 0 && is_past(state.expires_s);
        let overdue = expired.then(|| "the renewal is overdue".to_owned());
        state.failure.clone().or(overdue)
    }

    /// Completes a handshake. Returns `None` after answering an ACME authority's validation.
    pub async fn accept<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        start: StartHandshake<T>,
    ) -> io::Result<Option<TlsStream<T>>> {
        let missing = io::ErrorKind::NotFound;
        let is_validation = start
            .client_hello()
            .alpn()
            .is_some_and(|protocols| protocols.eq([ACME_PROTOCOL]));
        if is_validation {
            let Validation { own, shared } = *self.validation.borrow();
            let challenge = shared
                .map_or(own, |shared| shared.presented)
                .ok_or(missing)?;
            let config = acme::challenge_config(&self.host, &challenge).ok_or(missing)?;
            start.into_stream(config.into()).await?.shutdown().await?;
            return Ok(None);
        }
        let config = self.state.borrow().visitors.clone().ok_or(missing)?;
        start.into_stream(config).await.map(Some)
    }
}

fn read_files(
    host: &str,
    chain: &Path,
    key: &Path,
    old: Option<&ServerConfig>,
) -> Result<CertificateState, Box<dyn Error>> {
    let pem = read_pem(chain)?;
    let validity = validity_s(&pem).ok_or("it contains no certificate in PEM format")?;
    let expires_s = validity.end;
    if is_past(expires_s) {
        return Err("it has expired".into());
    }
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>()?;
    let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0])?;
    // Some clients still accept a common name alone.
    let mut names = leaf.subject().iter_common_name();
    if !names.any(|it| it.as_slice() == host.as_bytes()) {
        verify_server_name(
            &(&chain[0]).try_into()?,
            &host.replace('*', "any-name").try_into()?,
        )
        .map_err(|_| format!("it does not cover {host}"))?;
    }
    drop(names);
    let bad_key = |error: &dyn Error| format!("its key {}: {error}", key.display());
    let key = read_pem(key).map_err(|it| bad_key(&it))?;
    let key = PrivateKeyDer::from_pem_slice(&key).map_err(|it| bad_key(&it))?;
    let mut config =
        server_config(CertifiedKey::from_der(chain, key, &provider()).map_err(|it| bad_key(&it))?);
    if let Some(old) = old {
        config.session_storage = Arc::clone(&old.session_storage);
    }
    Ok(CertificateState {
        visitors: Some(Arc::new(config)),
        expires_s,
        ..CertificateState::default()
    })
}

fn server_config(key: CertifiedKey) -> ServerConfig {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Into::into).into();
    config
}

fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    opus_text::file::check_regular(&path.metadata()?, PEM_BYTES_MAX)?;
    opus_text::file::read_document(path).map(String::into_bytes)
}

/// The validity of the first certificate in `pem`, in Unix time.
fn validity_s(pem: &[u8]) -> Option<std::ops::Range<u64>> {
    let leaf = CertificateDer::from_pem_slice(pem).ok()?;
    let (_, leaf) = x509_parser::parse_x509_certificate(&leaf).ok()?;
    let start = leaf.validity().not_before.timestamp();
    let end = leaf.validity().not_after.timestamp();
    Some(start.try_into().unwrap_or(0)..end.try_into().ok()?)
}

fn is_past(unix_s: u64) -> bool {
    unix_s < UnixTime::now().as_secs()
}

/// A workspace build enables several providers, and then rustls has no default.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_certificate_is_a_failure() {
        let (sender, state) = watch::channel(CertificateState::default());
        let host = "a.test".into();
        let certificate = Certificate {
            host,
            state,
            validation: watch::Sender::default(),
        };
        sender.send_modify(|it| it.expires_s = u64::MAX);
        assert_eq!(certificate.problem().or(certificate.failure()), None);
        sender.send_modify(|it| it.expires_s = 1);
        assert!(certificate.problem().unwrap().contains("has expired"));
        assert!(certificate.failure().is_some());
    }
}
