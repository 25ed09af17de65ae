//! Obtains and renews a certificate with ACME (RFC 8555). The authority validates the host over the
//! server's own port (TLS-ALPN-01, RFC 8737).

mod authority;
mod backoff;
mod http;

use std::{io, net::IpAddr, ops::Range, path::PathBuf, sync::Arc, time::Duration};

use instant_acme::CertificateIdentifier;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_rustls::rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    sign::CertifiedKey,
};

pub(crate) use self::authority::challenge_config;
use self::{authority::Authority, backoff::OrderFailure};
use crate::{
    Certificate, CertificateState, Validation,
    cache::{self, KeyFile},
    provider, server_config, validity_s,
};

/// Longest sleep. The wall clock may jump, and a full disk may have room again.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The options of a command that uses ACME.
#[derive(Clone, Debug, clap::Args)]
pub struct AcmeOptions {
    /// Email address of the account. Let's Encrypt sends no notices of expiry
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

/// The task that keeps one host's certificate valid.
struct Renewal {
    host: String,
    authority: Authority,
    file: KeyFile,
    state: watch::Sender<CertificateState>,
    validation: watch::Sender<Validation>,
    issued: Option<IssuedCertificate>,
}

struct IssuedCertificate {
    config: Arc<ServerConfig>,
    expires_s: u64,
    id: Option<CertificateIdentifier<'static>>,
    /// The time of its renewal, Unix time.
    due_s: u64,
    /// When to ask the authority for that time again.
    next_advice: Instant,
    /// Its key and chain, until they are on disk.
    unstored: Option<String>,
}

impl Certificate {
    /// Starts to obtain a certificate. `cache` is the default of that option.
    ///
    /// Errors: the cache is unusable, or (`InvalidInput`) the host or another option is.
    pub fn from_acme(host: &str, mut options: AcmeOptions, cache: PathBuf) -> io::Result<Self> {
        if host.parse::<IpAddr>().is_ok() {
            let cause = format!("{host} is an address, but ACME needs a host name; or use --cert");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, cause));
        }

        if host.starts_with('*') {
            let cause = format!("{host} is a wildcard, which needs --cert and --cert-key");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, cause));
        }

        let dir = options.cache.take().unwrap_or(cache);
        cache::prepare(&dir).map_err(|error| {
            io::Error::other(format!("cannot create {}: {error}", dir.display()))
        })?;
        let authority = Authority::new(options, &dir)?;

        let (sender, state) = watch::channel(CertificateState::default());
        let validation = watch::Sender::<Validation>::default();
        let mut renewal = Renewal {
            validation: validation.clone(),
            host: host.to_owned(),
            file: KeyFile::of_host(&dir, host, authority.directory()),
            authority,
            state: sender.clone(),
            issued: None,
        };
        if let Some(stored) = renewal.file.load(|pem| IssuedCertificate::parse(&pem)) {
            renewal.deploy(stored);
        }
        tokio::spawn(async move {
            tokio::select! {
                () = Box::pin(renewal.run()) => {}
                () = sender.closed() => {}
            }
        });

        Ok(Self {
            host: host.into(),
            state,
            validation,
        })
    }
}

impl Renewal {
    async fn run(mut self) {
        let mut pause = Duration::ZERO;
        while !self.state.is_closed() {
            self.store();
            if let Some(wait) = self.time_until_due().await {
                sleep(wait.min(CHECK_INTERVAL)).await;
            } else if let Err(failure) = self.renew().await {
                pause = failure
                    .pause_after(pause)
                    .max(self.authority.take_requested_pause());
                let error = failure.to_string().replace(char::is_control, " ");
                tracing::warn!(
                    host = self.host,
                    error,
                    ?pause,
                    "failed to obtain a certificate"
                );
                self.report(Some(error.chars().take(500).collect()));
                sleep(pause).await;
            } else {
                pause = Duration::ZERO;
            }
        }
    }

    /// Returns `None` if a new certificate is due now.
    async fn time_until_due(&mut self) -> Option<Duration> {
        let issued = self.issued.as_mut()?;
        if let Some(id) = issued
            .id
            .as_ref()
            .filter(|_| issued.next_advice <= Instant::now())
        {
            let advice = self.authority.advice(id).await;
            issued.next_advice = Instant::now() + advice.lifetime;
            issued.due_s = advice
                .due_s
                .filter(|&due_s| due_s < issued.expires_s)
                .unwrap_or(issued.due_s);
        }

        let left_s = issued.due_s.saturating_sub(UnixTime::now().as_secs());
        (left_s > 0).then(|| Duration::from_secs(left_s))
    }

    async fn renew(&mut self) -> Result<(), OrderFailure> {
        let replaced = self.issued.as_ref().and_then(|issued| issued.id.clone());
        let ordered = self
            .authority
            .order(&self.host, replaced, &self.validation)
            .await;
        self.validation
            .send_modify(|validation| validation.own = None);

        let pem = ordered?;
        let mut issued = IssuedCertificate::parse(pem.as_bytes())
            .ok_or(OrderFailure::Unusable("does not match its key"))?;
        issued.unstored = Some(pem);
        self.deploy(issued);
        self.store();

        let wait = self.time_until_due().await;
        wait.map(drop)
            .ok_or(OrderFailure::Unusable("is already old; check the clock"))
    }

    fn deploy(&mut self, issued: IssuedCertificate) {
        self.state.send_modify(|state| {
            state.visitors = Some(Arc::clone(&issued.config));
            state.expires_s = issued.expires_s;
        });
        self.issued = Some(issued);
    }

    /// Writes a new certificate to the cache. A failure causes no further order.
    fn store(&mut self) {
        let Some(IssuedCertificate { unstored, .. }) = &mut self.issued else {
            return;
        };
        let Some(pem) = unstored else { return };

        let error = self.file.store(pem.as_bytes()).err();
        if error.is_none() {
            *unstored = None;
        }
        self.report(error.map(|error| format!("cannot store the certificate: {error}")));
    }

    fn report(&self, failure: Option<String>) {
        self.state.send_modify(|state| state.failure = failure);
    }
}

impl IssuedCertificate {
    /// Returns `None` for another key or half a chain, which clients would refuse.
    fn parse(pem: &[u8]) -> Option<Self> {
        let chain: Vec<_> = CertificateDer::pem_slice_iter(pem)
            .collect::<Result<_, _>>()
            .ok()?;
        let id = CertificateIdentifier::try_from(chain.first()?)
            .ok()
            .map(CertificateIdentifier::into_owned);
        let key = PrivateKeyDer::from_pem_slice(pem).ok()?;
        let validity = validity_s(pem)?;

        Some(Self {
            config: Arc::new(server_config(
                CertifiedKey::from_der(chain, key, &provider()).ok()?,
            )),
            expires_s: validity.end,
            id,
            due_s: default_due_s(&validity),
            next_advice: Instant::now(),
            unstored: None,
        })
    }
}

/// Without advice, a certificate is renewed in the last third of its validity.
const fn default_due_s(validity_s: &Range<u64>) -> u64 {
    validity_s.end - validity_s.end.saturating_sub(validity_s.start) / 3
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    fn options(directory: &str) -> AcmeOptions {
        AcmeOptions {
            contact: None,
            cache: None,
            directory: Some(directory.to_owned()),
            root: None,
        }
    }

    #[test]
    fn certificate_is_due_in_its_last_third() {
        assert_eq!(default_due_s(&(100..190)), 160);
    }

    #[test]
    fn certificate_needs_its_own_key() {
        let [own, other] =
            [(); 2].map(|()| rcgen::generate_simple_self_signed(["a.test".into()]).unwrap());
        for (key, is_usable) in [(&own.signing_key, true), (&other.signing_key, false)] {
            let pem = key.serialize_pem() + &own.cert.pem();
            assert_eq!(
                IssuedCertificate::parse(pem.as_bytes()).is_some(),
                is_usable
            );
        }
    }

    #[test]
    fn address_as_host_and_bad_directory_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (host, directory) in [("192.0.2.1", "https://localhost/"), ("a.test", "not a URL")] {
            let refused = Certificate::from_acme(host, options(directory), dir.path().into());
            assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::InvalidInput);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_request_times_out() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let options = options(&format!("https://{}/", server.local_addr().unwrap()));
        let certificate = Certificate::from_acme("a.test", options, dir.path().into()).unwrap();

        sleep(Duration::from_secs(100)).await;
        assert!(certificate.failure().unwrap().contains("does not answer"));
    }
}
