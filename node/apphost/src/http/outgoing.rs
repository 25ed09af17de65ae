//! A guest's own requests, which reach only the services of its owner, through the node.

use std::{sync::Arc, time::Duration};

use http_body_util::BodyExt as _;
use hyper::{Request, Response, Uri, client::conn::http1};
use hyper_util::rt::TokioIo;
use opus_ipc::{client::Client, message::TunnelOpen};
use opus_web::log;
use tokio::{sync::Semaphore, time::timeout};
use wasmtime_wasi_http::{Error, RequestOptions, Result, WasiBody, WasiHttpHooks};

/// Maximum concurrent requests of all instances. Further ones wait.
const REQUESTS_MAX: usize = 64;
/// Maximum headers of a response, as at a gateway.
const HEADERS_MAX: usize = 1_024;

type Pending<T> = Box<dyn Future<Output = Result<T>> + Send>;

/// A response, and the connection that delivers its body.
type Exchange = (Response<WasiBody>, Pending<()>);

#[derive(Clone)]
pub(super) struct Services {
    client: Option<Client>,
    owner: Arc<str>,
    requests: Arc<Semaphore>,
}

impl Services {
    pub(super) fn new(client: Option<Client>, app: &str) -> Self {
        Self {
            client,
            owner: app.rsplit('.').next().unwrap_or_default().into(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        }
    }

    async fn send(self, mut request: Request<WasiBody>) -> Result<Exchange> {
        let uri = request.uri();
        let Some(target) = target(uri, &self.owner) else {
            log(format!(
                "opus: denied a request to {uri}: only http://NAME.opus/ is reachable"
            ));
            return Err(Error::HttpRequestDenied);
        };
        let permit = self.requests.acquire_owned().await;
        let client = self.client.ok_or(Error::DestinationUnavailable)?;
        let (_, tunnel) = client.tunnel(&target).await.map_err(|error| {
            log(format!("opus: cannot reach {}: {error}", target.app));
            Error::DestinationUnavailable
        })?;
        let path = request.uri().path_and_query().cloned();
        *request.uri_mut() = path.map(Uri::from).unwrap_or_default();
        let (mut sender, connection) = http1::Builder::new()
            .max_headers(HEADERS_MAX)
            .handshake(TokioIo::new(tunnel))
            .await?;
        // Dropping this handle ends the task.
        let connection = wasmtime_wasi::runtime::spawn(async move {
            let _permit = permit;
            Ok(connection.await?)
        });
        let response = sender.send_request(request).await?;
        let response = response.map(|body| body.map_err(Error::from).boxed_unsync());
        Ok((response, Box::new(connection)))
    }
}

impl Default for Services {
    fn default() -> Self {
        Self::new(None, "")
    }
}

impl WasiHttpHooks for Services {
    fn send_request(
        &mut self,
        request: Request<WasiBody>,
        options: Option<RequestOptions>,
        _: Pending<()>,
    ) -> Pending<Exchange> {
        let limit = options.and_then(|options| options.first_byte_timeout);
        let sent = timeout(limit.unwrap_or(Duration::MAX), self.clone().send(request));
        Box::new(async { sent.await.unwrap_or(Err(Error::ConnectionReadTimeout)) })
    }
}

/// The service that `uri` names. Without a port, the node uses the service's first.
fn target(uri: &Uri, owner: &str) -> Option<TunnelOpen> {
    let host = uri.host()?.to_ascii_lowercase();
    let name = host.strip_suffix(".opus")?;
    (uri.scheme_str() == Some("http") && !name.contains('.')).then(|| TunnelOpen {
        app: format!("{name}.{owner}"),
        port: uri.port_u16(),
        proto: None,
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_owners_services_are_targets() {
        let app = |uri: &str| super::target(&uri.parse().unwrap(), "me").map(|it| it.app);
        assert_eq!(app("http://DB.opus:81/a").unwrap(), "db.me");
        for uri in [
            "http://db.you.opus",
            "http://db.opus@lan",
            "https://db.opus",
        ] {
            assert_eq!(app(uri), None, "{uri}");
        }
    }
}
