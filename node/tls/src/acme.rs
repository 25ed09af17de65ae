//! Obtains and renews a certificate with ACME (RFC 8555). The authority validates the host over the
//! server's own port (TLS-ALPN-01, RFC 8737).

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::StreamExt;
use rustls_acme::{
    AcmeConfig, AcmeState, EventError, EventOk, OrderError, acme::LETS_ENCRYPT_PRODUCTION_DIRECTORY,
};
use tokio::{sync::watch, time::timeout};
use tokio_rustls::rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
};

use crate::{Certificate, CertificateState, cache::KeyCache, provider, read_pem, validity_s};

/// Bounds of the time for one step, which shrinks towards expiry. rustls-acme has no timeouts.
const ORDER_TIMEOUT: Duration = Duration::from_secs(90);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Pauses after a failed validation. Let's Encrypt allows five, and then one every 12 minutes.
const PAUSE_MIN: Duration = Duration::from_secs(15);
const PAUSE_MAX: Duration = Duration::from_secs(900);
/// It issues five certificates for one name, and then one every 34 hours.
const DUPLICATE_PAUSE_MAX: Duration = Duration::from_secs(34 * 3_600);

/// The options of a command that uses ACME.
#[derive(Clone, Debug, clap::Args)]
pub struct AcmeOptions {
    /// Email address for notices about the certificate
    #[arg(long = "acme-contact", value_name = "EMAIL")]
    pub contact: Option<String>,
    /// Directory for the account and the certificate [default: acme in the data directory]
    #[arg(long = "acme-cache", value_name = "DIR")]
    pub cache: Option<PathBuf>,
    /// Directory URL of another ACME server
    #[arg(long = "acme-directory", value_name = "URL")]
    pub directory: Option<String>,
    /// PEM file with the root certificate of that server's own HTTPS
    #[arg(long = "acme-root", value_name = "FILE", requires = "directory")]
    pub root: Option<PathBuf>,
}

impl Certificate {
    /// Starts to obtain a certificate. `cache` is the default of that option.
    ///
    /// Errors: the cache is unusable, or (`InvalidInput`) the root certificate is.
    pub fn from_acme(host: &str, options: AcmeOptions, cache: PathBuf) -> io::Result<Self> {
        let dir = options.cache.unwrap_or(cache);
        let cache = KeyCache::create(dir.clone())
            .map_err(|it| io::Error::other(format!("cannot create {}: {it}", dir.display())))?;
        let client = options.root.as_deref().map(trusting).transpose()?;
        let (sender, state) = watch::channel(CertificateState::default());
        let name = host.to_owned();
        tokio::spawn(async move {
            let mut pause = Duration::ZERO;
            while timeout(pause, sender.closed()).await.is_err() {
                let directory = options.directory.as_deref();
                let mut config = AcmeConfig::new_with_provider([&name], provider())
                    .directory(directory.unwrap_or(LETS_ENCRYPT_PRODUCTION_DIRECTORY))
                    .contact(options.contact.iter().map(|it| format!("mailto:{it}")))
                    .cache(cache.clone());
                if let Some(client) = &client {
                    config = config.client_tls_config(Arc::clone(client));
                }
                let failure = tokio::select! {
                    failure = renew(config.state(), &cache, &sender, &mut pause) => failure,
                    () = sender.closed() => break,
                };
                if let Some(error) = failure {
                    let error = error.replace(char::is_control, " ");
                    tracing::warn!(host = name, error, ?pause, "failed to obtain a certificate");
                    sender.send_modify(|it| it.failure = Some(error.chars().take(500).collect()));
                }
            }
        });
        let host = host.into();
        Ok(Self { host, state })
    }
}

/// Runs `acme` until it fails or is silent. Returns the cause, and sets the `pause` that follows.
async fn renew(
    mut acme: AcmeState<io::Error>,
    cache: &KeyCache,
    state: &watch::Sender<CertificateState>,
    pause: &mut Duration,
) -> Option<String> {
    let challenge = acme.challenge_rustls_config_with_provider(provider());
    state.send_modify(|it| it.challenge = Some(challenge));
    loop {
        let expires_s = state.borrow().expires_s;
        let left = Duration::from_secs(expires_s.saturating_sub(UnixTime::now().as_secs()));
        let validity = cache.latest.borrow().as_deref().and_then(validity_s);
        let is_ordering = validity.is_none_or(|it| is_due(&it, UnixTime::now().as_secs()));
        let patience = if is_ordering {
            Duration::ZERO
        } else {
            left / 8
        };
        let limit = patience.clamp(ORDER_TIMEOUT, RENEWAL_TIMEOUT);
        let Ok(Some(event)) = timeout(limit, acme.next()).await else {
            return is_ordering.then(|| "the ACME server does not answer".to_owned());
        };
        match event {
            // A new certificate reaches the cache, and shows its dates, only in the next step.
            Ok(EventOk::DeployedCachedCert | EventOk::CertCacheStore)
            | Err(EventError::CertCacheStore(_)) => {
                if let Err(error) = &event {
                    tracing::warn!(%error, "failed to store a certificate");
                }
                let validity = cache.latest.borrow().as_deref().and_then(validity_s);
                let validity = validity.unwrap_or_default();
                let is_new = !matches!(event, Ok(EventOk::DeployedCachedCert));
                state.send_modify(|it| {
                    it.expires_s = validity.end;
                    it.visitors = Some(acme.default_rustls_config_with_provider(provider()));
                    it.failure.take_if(|_| is_new);
                });
                if is_new && is_due(&validity, UnixTime::now().as_secs()) {
                    *pause = (*pause * 16).clamp(PAUSE_MIN, DUPLICATE_PAUSE_MAX);
                    return Some("the new certificate is already old; check the clock".to_owned());
                } else if is_new {
                    *pause = Duration::ZERO;
                }
            }
            Ok(EventOk::DeployedNewCert | EventOk::AccountCacheStore) => {}
            Err(error @ (EventError::Order(_) | EventError::NewCertParse(_))) => {
                return Some(back_off(&error, pause));
            }
            Err(error) => tracing::warn!(%error, "failed to use the cache of certificates"),
        }
    }
}

/// Whether rustls-acme would renew a certificate at once: in the last third of its validity.
fn is_due(validity_s: &Range<u64>, now_s: u64) -> bool {
    now_s + validity_s.end.saturating_sub(validity_s.start) / 3 >= validity_s.end
}

/// Lengthens the `pause` after a failed order, and returns the cause.
fn back_off(error: &EventError<io::Error, io::Error>, pause: &mut Duration) -> String {
    let after_validation = (*pause * 4).clamp(PAUSE_MIN, PAUSE_MAX);
    let EventError::Order(OrderError::Acme(error)) = error else {
        *pause = after_validation;
        return format!("port 443 of the host must lead here: {error}");
    };
    // rustls-acme exposes the problem's type (RFC 8555, 6.7) only as text, and no `Retry-After`.
    let cause = format!("a request to the ACME server failed: {error}");
    let is_busy = cause.contains("http status: 429") || cause.contains("http status: 503");
    *pause = if cause.contains("acme:error:rateLimited") {
        PAUSE_MAX
    } else if is_busy || cause.contains("acme:error:") && !cause.contains("badNonce") {
        after_validation
    } else {
        (*pause * 2).clamp(Duration::from_secs(1), PAUSE_MAX)
    };
    cause
}

fn trusting(root: &Path) -> io::Result<Arc<ClientConfig>> {
    let invalid = |cause: String| {
        let message = format!("--acme-root {}: {cause}", root.display());
        io::Error::new(io::ErrorKind::InvalidInput, message)
    };
    let pem = read_pem(root).map_err(|it| invalid(it.to_string()))?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).map_while(Result::ok));
    if roots.is_empty() {
        return Err(invalid("it contains no certificate".to_owned()));
    }
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| invalid(error.to_string()))?;
    let config = builder.with_root_certificates(roots).with_no_client_auth();
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use rustls_acme::caches::NoCache;
    use tokio::{net::TcpListener, time::Instant};

    use super::*;

    #[tokio::test]
    async fn pause_doubles_after_failed_requests_up_to_its_limit() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (before_s, after_s) in [(0, 1), (4, 8), (600, 900)] {
            let mut pause = Duration::from_secs(before_s);
            let close = async { drop(server.accept().await) };
            let (cause, ()) = tokio::join!(order(&server, &mut pause), close);
            assert_eq!(pause.as_secs(), after_s, "{cause}");
        }
    }

    #[test]
    fn pauses_respect_the_limits_of_the_authority() {
        let refused = |text| OrderError::Acme(io::Error::other(text).into());
        let invalid = OrderError::TooManyAttemptsAuth(String::new());
        for (error, pauses_s) in [
            (invalid, [15, 60, 240, 900]),
            (refused("acme:error:malformed"), [15, 60, 240, 900]),
            (refused("acme:error:rateLimited"), [900; 4]),
            (refused("http status: 429"), [15, 60, 240, 900]),
            (refused("acme:error:badNonce"), [1, 2, 4, 8]),
        ] {
            let (error, mut pause) = (EventError::Order(error), Duration::ZERO);
            for expected in pauses_s {
                let cause = back_off(&error, &mut pause);
                assert_eq!(pause.as_secs(), expected, "{cause}");
            }
        }
    }

    #[test]
    fn certificate_is_due_in_its_last_third() {
        let due = [0, 159, 160, 999].map(|now_s| is_due(&(100..190), now_s));
        assert_eq!(due, [false, false, true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_request_times_out() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (start, mut pause) = (Instant::now(), Duration::ZERO);
        assert!(order(&server, &mut pause).await.contains("does not answer"));
        assert!(start.elapsed() < Duration::from_secs(100));
    }

    async fn order(server: &TcpListener, pause: &mut Duration) -> String {
        let dir = tempfile::tempdir().unwrap();
        let cache = KeyCache::create(dir.path().into()).unwrap();
        let config = AcmeConfig::new_with_provider(["a.test"], provider())
            .directory(format!("https://{}/", server.local_addr().unwrap()))
            .cache(NoCache::default());
        let state = watch::Sender::default();
        renew(config.state(), &cache, &state, pause).await.unwrap()
    }
}
