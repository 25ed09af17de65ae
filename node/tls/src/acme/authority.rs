//! The requests to an authority: the account, orders, and advice on renewals (ARI, RFC 9773).

use std::{
    collections::BTreeMap,
    io,
    panic::AssertUnwindSafe,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::FutureExt as _;
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeType, Error, Identifier, Key,
    LetsEncrypt, NewOrder, Order, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use sha2::{Digest as _, Sha256};
use tokio::{sync::watch, time::timeout};
use tokio_rustls::rustls::{ServerConfig, pki_types::PrivateKeyDer, sign::CertifiedKey};

use super::{AcmeOptions, backoff::OrderFailure, http::AuthorityClient};
use crate::{ACME_PROTOCOL, Validation, cache::KeyFile, provider, server_config};

/// Polls for a validation or a certificate, unless the authority names an interval.
const POLLING: RetryPolicy = RetryPolicy::new()
    .backoff(1.3)
    .timeout(Duration::from_secs(300));
const ORDER_TIMEOUT: Duration = Duration::from_secs(900);
/// Bounds of the time until the next request for advice. A failure takes the longer one.
const ADVICE_LIFETIME_MIN: Duration = Duration::from_secs(60);
const ADVICE_LIFETIME_MAX: Duration = Duration::from_secs(6 * 3_600);

/// An account's key in PKCS #8. Its lock lets one host register for all.
type AccountKey = Arc<tokio::sync::Mutex<Option<Vec<u8>>>>;

/// Let's Encrypt allows an address ten new accounts in three hours, so the hosts share one, even
/// if its file cannot be written. Bounded by the options that the operator has given.
static ACCOUNTS: Mutex<BTreeMap<KeyFile, AccountKey>> = Mutex::new(BTreeMap::new());

pub(super) struct Authority {
    directory: String,
    contact: Option<String>,
    client: AuthorityClient,
    key_file: KeyFile,
    key: AccountKey,
}

pub(super) struct RenewalAdvice {
    /// The time for the renewal, if the authority names one. Unix time.
    pub(super) due_s: Option<u64>,
    pub(super) lifetime: Duration,
}

impl Authority {
    /// Errors: (`InvalidInput`) the directory's URL or the root certificate is unusable.
    pub(super) fn new(options: AcmeOptions, cache: &Path) -> io::Result<Self> {
        let client = AuthorityClient::new(options.root.as_deref())?;
        let directory = options
            .directory
            .unwrap_or_else(|| LetsEncrypt::Production.url().to_owned());
        if !directory
            .parse::<hyper::Uri>()
            .is_ok_and(|url| url.scheme_str() == Some("https"))
        {
            let cause = format!("--acme-directory {directory:?} is not a URL with https://");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, cause));
        }

        let contact = options.contact.map(|address| format!("mailto:{address}"));
        let key_file = KeyFile::of_account(cache, contact.as_deref(), &directory);
        let mut accounts = ACCOUNTS.lock().unwrap_or_else(PoisonError::into_inner);
        let key = Arc::clone(accounts.entry(key_file.clone()).or_default());
        Ok(Self {
            directory,
            contact,
            client,
            key_file,
            key,
        })
    }

    pub(super) fn directory(&self) -> &str {
        &self.directory
    }

    /// The time for which the authority's last refusal has asked to wait.
    pub(super) fn take_requested_pause(&self) -> Duration {
        self.client.take_requested_pause()
    }

    /// Returns a new key and its chain in PEM. `validation` gets the challenge.
    pub(super) async fn order(
        &self,
        host: &str,
        replaced: Option<CertificateIdentifier<'static>>,
        validation: &watch::Sender<Validation>,
    ) -> Result<String, OrderFailure> {
        let steps = async {
            let account = self.account().await?;
            if let Some(contact) = &self.contact {
                account.update_contacts(&[contact]).await?;
            }

            let mut order = place_order(&account, host, replaced).await?;
            validate(&mut order, validation).await?;
            validation.send_modify(|validation| validation.own = None);
            let key = order.finalize().await?;
            let chain = order.poll_certificate(&POLLING).await?;
            Ok(format!("{key}\n{chain}"))
        };
        timeout(ORDER_TIMEOUT, steps)
            .await
            .unwrap_or(Err(Error::Timeout(None).into()))
    }

    pub(super) async fn advice(&self, id: &CertificateIdentifier<'_>) -> RenewalAdvice {
        let advice = async { request_advice(&self.account().await?, id).await };
        advice.await.unwrap_or_else(|error| {
            tracing::debug!(%error, "no advice on the renewal of a certificate");
            RenewalAdvice {
                due_s: None,
                lifetime: ADVICE_LIFETIME_MAX,
            }
        })
    }

    /// Finds the account of the key, or creates it.
    async fn account(&self) -> Result<Account, Error> {
        let mut shared = self.key.lock().await;
        let parse = |bytes: &[u8]| Key::from_pkcs8_der(bytes.into());
        let stored = self
            .key_file
            .load(|bytes| parse(&bytes).is_ok().then_some(bytes));
        let bytes = match stored.clone().or_else(|| shared.take()) {
            Some(bytes) => bytes,
            None => Key::generate_pkcs8()?.1.secret_pkcs8_der().to_vec(),
        };
        *shared = Some(bytes.clone());
        if stored.is_none()
            && let Err(error) = self.key_file.store(&bytes)
        {
            tracing::warn!(%error, "failed to store the key of the ACME account");
        }

        let key = (parse(&bytes)?, PrivateKeyDer::Pkcs8(bytes.into()));
        let builder = Account::builder_with_http(Box::new(self.client.clone()));
        // instant-acme panics if the directory's `newNonce` is no URL.
        let created = AssertUnwindSafe(builder.create_from_key(key, self.directory.clone()));
        let created = created.catch_unwind().await;
        let (account, _) = created.unwrap_or(Err("a valid URL in the directory".into()))?;
        Ok(account)
    }
}

async fn place_order(
    account: &Account,
    host: &str,
    replaced: Option<CertificateIdentifier<'static>>,
) -> Result<Order, Error> {
    let hosts = [Identifier::Dns(host.to_owned())];
    // A replacement is exempt from rate limits. The authority may lack ARI, or know the
    // certificate under another account.
    if let Some(id) = replaced
        && let Ok(order) = account.new_order(&NewOrder::new(&hosts).replaces(id)).await
    {
        return Ok(order);
    }
    account.new_order(&NewOrder::new(&hosts)).await
}

/// Requests the validation once, and then polls (RFC 8555, 7.5.1).
async fn validate(
    order: &mut Order,
    validation: &watch::Sender<Validation>,
) -> Result<(), OrderFailure> {
    let mut authorizations = order.authorizations();
    if let Some(mut authorization) = authorizations.next().await.transpose()?
        && authorization.status == AuthorizationStatus::Pending
    {
        let challenge = authorization.challenge(ChallengeType::TlsAlpn01);
        let mut challenge = challenge.ok_or(Error::Unsupported("tls-alpn-01"))?;
        let own = challenge
            .key_authorization()
            .digest()
            .as_ref()
            .try_into()
            .ok();
        validation.send_modify(|validation| validation.own = own);

        let is_presented = |validation: &Validation| {
            validation
                .shared
                .is_none_or(|shared| shared.is_everywhere && shared.presented == own)
        };
        drop(validation.subscribe().wait_for(is_presented).await);
        challenge.set_ready().await?;
    }

    let polled = order.poll_ready(&POLLING).await;
    if order.state().status != OrderStatus::Invalid {
        return Ok(polled.map(drop)?);
    }

    // Only the challenge names the cause, such as a wrong DNS record.
    let mut problem = order.state().error.clone();
    if let Some(Ok(mut authorization)) = order.authorizations().next().await
        && let Ok(state) = authorization.refresh().await
    {
        problem = state
            .challenges
            .iter()
            .find_map(|challenge| challenge.error.clone())
            .or(problem);
    }
    let detail = problem.and_then(|problem| problem.detail);
    Err(OrderFailure::Validation(
        detail.unwrap_or_else(|| "the validation failed".to_owned()),
    ))
}

pub(crate) fn challenge_config(host: &str, digest: &[u8]) -> Option<ServerConfig> {
    let key = KeyPair::generate().ok()?;
    let mut params = CertificateParams::new([host.to_owned()]).ok()?;
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(digest)];
    let chain = vec![params.self_signed(&key).ok()?.der().clone()];

    // `CertifiedKey::from_der` would refuse the critical extension.
    let key = provider()
        .key_provider
        .load_private_key(PrivateKeyDer::Pkcs8(key.serialize_der().into()));
    let mut config = server_config(CertifiedKey::new(chain, key.ok()?));
    config.alpn_protocols = vec![ACME_PROTOCOL.to_vec()];
    Some(config)
}

async fn request_advice(
    account: &Account,
    id: &CertificateIdentifier<'_>,
) -> Result<RenewalAdvice, Error> {
    let (info, lifetime) = account.renewal_info(id).await?;
    let start_s = info.suggested_window.start.unix_timestamp();
    let length_s = info.suggested_window.end.unix_timestamp() - start_s;

    // Clients must spread over the window. The serial gives the same point at each request.
    let share = i64::from(Sha256::digest(id.serial.as_bytes())[0]);
    Ok(RenewalAdvice {
        due_s: (start_s + length_s * share / 256)
            .try_into()
            .ok()
            .filter(|_| length_s > 0),
        lifetime: lifetime.clamp(ADVICE_LIFETIME_MIN, ADVICE_LIFETIME_MAX),
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::future::BoxFuture;
    use hyper::{Request, Response};
    use instant_acme::{BodyWrapper, BytesResponse, HttpClient};

    use super::*;

    /// Advises a renewal on 2 January 1970.
    struct Adviser;

    impl HttpClient for Adviser {
        fn request(
            &self,
            request: Request<BodyWrapper<Bytes>>,
        ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
            let body = if request.uri() == "/advice/key.serial" {
                r#"{"suggestedWindow": {
                    "start": "1970-01-02T00:00:00Z", "end": "1970-01-03T00:00:00Z"}}"#
            } else {
                r#"{"newNonce": "/", "newAccount": "/", "newOrder": "/", "renewalInfo": "/advice"}"#
            };
            let response = Response::builder()
                .header("retry-after", "1")
                .body(body.to_owned());
            async { Ok(response?.into()) }.boxed()
        }
    }

    #[tokio::test]
    async fn renewal_falls_into_the_advised_window() {
        let (_, key) = Key::generate_pkcs8().unwrap();
        let account = Account::builder_with_http(Box::new(Adviser)).from_parts(
            String::new(),
            key,
            "/".into(),
        );
        let id = CertificateIdentifier {
            authority_key_identifier: "key".into(),
            serial: "serial".into(),
        };

        let advice = request_advice(&account.await.unwrap(), &id).await.unwrap();
        assert_eq!(advice.due_s.unwrap() / 86_400, 1);
        assert_eq!(advice.lifetime, ADVICE_LIFETIME_MIN);
    }
}
