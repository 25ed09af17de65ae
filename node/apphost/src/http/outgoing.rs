//! A guest's own requests, which reach its owner's services and HTTPS servers through the node.

use std::{sync::Arc, time::Duration};

use http_body_util::BodyExt as _;
use hyper::{Request, Response, Uri, client::conn::http1};
use hyper_util::rt::TokioIo;
use opus_ipc::{
    client::{CallError, Client},
    message::{Code, TunnelOpen},
    tunnel::Tunnel,
};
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
    /// `name.owner`.
    app: Arc<str>,
    requests: Arc<Semaphore>,
}

impl Services {
    pub(super) fn new(client: Option<Client>, app: &str) -> Self {
        Self {
            client,
            app: app.into(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        }
    }

    async fn send(self, mut request: Request<WasiBody>) -> Result<Exchange> {
        let permit = Arc::clone(&self.requests).acquire_owned().await;
        let tunnel = self.connect(request.uri()).await?;

        let path = request.uri().path_and_query().cloned();
        *request.uri_mut() = path.map_or_default(Uri::from);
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

    /// Opens a tunnel to the server of `uri`, or logs why there is none.
    async fn connect(&self, uri: &Uri) -> Result<Tunnel> {
        // The rest of the URI may contain a secret, and the log is no place for it.
        let (scheme, host) = (uri.scheme_str(), uri.host());
        let port = uri.port().map(|port| format!(":{port}"));
        let [scheme, host, port] = [scheme, host, port.as_deref()].map(Option::unwrap_or_default);
        let origin = format!("{scheme}://{host}{port}");

        let owner = self.app.rsplit('.').next().unwrap_or_default();
        let Some(target) = target(uri, owner) else {
            log(format!(
                "opus: denied a request to {origin}: only http://NAME.opus/ and https://HOST/ are \
                 reachable; for the latter, deploy with --allow https://HOST"
            ));
            return Err(Error::HttpRequestDenied);
        };

        let client = self.client.as_ref().ok_or(Error::DestinationUnavailable)?;
        let opened = match target {
            Target::Service(params) => client.tunnel(&params).await.map(|(_, tunnel)| tunnel),
            Target::Internet => client.tunnel_https(&self.app, host, uri.port_u16()).await,
        };
        opened.map_err(|error| {
            let (line, error) = explain(&origin, &error);
            log(line);
            error
        })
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

/// The destination of a request.
#[derive(Debug, PartialEq, Eq)]
enum Target {
    /// A service of the owner. Without a port, the node uses the service's first.
    Service(TunnelOpen),
    /// An HTTPS server. The node decides whether the guest may call it.
    Internet,
}

fn target(uri: &Uri, owner: &str) -> Option<Target> {
    let host = uri.host()?.to_ascii_lowercase();
    // A user name would become part of the header `Host`.
    let has_user = uri.authority()?.as_str().contains('@');

    match (uri.scheme_str()?, host.strip_suffix(".opus")) {
        ("http", Some(name)) if !name.contains('.') => Some(Target::Service(TunnelOpen {
            app: format!("{name}.{owner}"),
            port: uri.port_u16(),
            proto: None,
        })),
        ("https", None) if !has_user => Some(Target::Internet),
        _ => None,
    }
}

/// The line for the log, and the guest's error, after the node has opened no tunnel.
fn explain(origin: &str, error: &CallError) -> (String, Error) {
    let fault = error.fault();
    let cause = fault.map_or_else(|| error.to_string(), |fault| fault.msg.clone());
    let fix = fault.and_then(|fault| fault.help.as_ref());
    let fix = fix.map_or_default(|fix| format!("; {fix}"));

    let (outcome, error) = if fault.is_some_and(|fault| fault.code == Code::Denied) {
        ("denied a request to", Error::HttpRequestDenied)
    } else {
        ("cannot reach", Error::DestinationUnavailable)
    };
    (format!("opus: {outcome} {origin}: {cause}{fix}"), error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owners_services_and_https_servers_are_targets() {
        let target_of = |uri: &str| target(&uri.parse().unwrap(), "me");
        let service = TunnelOpen {
            app: "db.me".to_owned(),
            port: Some(81),
            proto: None,
        };

        let expected = Some(Target::Service(service));
        assert_eq!(target_of("http://DB.opus:81/a"), expected);
        assert_eq!(target_of("https://api.test/a"), Some(Target::Internet));
        for uri in [
            "http://db.you.opus",
            "http://db.opus@lan",
            "https://db.opus",
            "http://api.test:443",
            "https://other.test@api.test",
        ] {
            assert_eq!(target_of(uri), None, "{uri}");
        }
    }
}
