//! HTTPS to an authority, with limits on time and size. instant-acme has none of its own.

use std::{
    error::Error as StdError,
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http_body_util::{BodyExt as _, Limited};
use hyper::{Request, Response, header::RETRY_AFTER};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use tokio_rustls::rustls::ClientConfig;

use crate::{PEM_BYTES_MAX, client::read_roots, provider};

/// A host's addresses of one family divide this time, and the two families race (RFC 8305).
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(45);
/// The longest `Retry-After` that counts. instant-acme would panic on a huge one.
const RETRY_AFTER_MAX_S: u64 = 7 * 86_400;

#[derive(Clone)]
pub(super) struct AuthorityClient {
    client: reqwest::Client,
    /// `Retry-After` of the last refusal, which instant-acme does not pass on.
    requested_pause_s: Arc<AtomicU64>,
}

impl AuthorityClient {
    /// Trusts `root`, or else the public roots. Errors: (`InvalidInput`) `root` is unusable.
    pub(super) fn new(root: Option<&Path>) -> io::Result<Self> {
        let roots = match root {
            Some(path) => read_roots(path).map_err(|cause| {
                let message = format!("--acme-root {}: {cause}", path.display());
                io::Error::new(io::ErrorKind::InvalidInput, message)
            })?,
            None => webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect(),
        };
        let tls = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_no_client_auth();

        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .https_only(true)
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .build();
        Ok(Self {
            client: client.map_err(io::Error::other)?,
            requested_pause_s: Arc::default(),
        })
    }

    pub(super) fn take_requested_pause(&self) -> Duration {
        Duration::from_secs(self.requested_pause_s.swap(0, Relaxed))
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> reqwest::Result<BytesResponse> {
        let (head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let request = Request::from_parts(head, body.to_bytes()).try_into()?;

        let mut response = Response::<reqwest::Body>::from(self.client.execute(request).await?);
        self.record_pause(&mut response);
        Ok(response
            .map(|body| Limited::new(body, PEM_BYTES_MAX))
            .into())
    }

    fn record_pause<B>(&self, response: &mut Response<B>) {
        let header = response.headers().get(RETRY_AFTER);
        let Some(seconds) = header.and_then(|value| value.to_str().ok()?.trim().parse().ok())
        else {
            return;
        };

        let seconds = RETRY_AFTER_MAX_S.min(seconds);
        response.headers_mut().insert(RETRY_AFTER, seconds.into());
        if !response.status().is_success() {
            self.requested_pause_s.store(seconds, Relaxed);
        }
    }
}

impl HttpClient for AuthorityClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let sent = self.clone().send(request);
        sent.map(|result| result.map_err(|error| Error::Other(describe(&error).into())))
            .boxed()
    }
}

fn describe(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return "it does not answer".to_owned();
    }

    let causes = std::iter::successors(Some(error as &dyn StdError), |&error| error.source());
    causes.last().map_or_default(ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_sets_a_bounded_pause() {
        let client = AuthorityClient::new(None).unwrap();
        for (status, stated, expected) in [
            (429, 70, 70),
            (200, 70, 0),
            (503, u64::MAX, RETRY_AFTER_MAX_S),
        ] {
            let response = Response::builder()
                .status(status)
                .header(RETRY_AFTER, stated);
            client.record_pause(&mut response.body(()).unwrap());
            assert_eq!(client.take_requested_pause().as_secs(), expected);
        }
    }
}
