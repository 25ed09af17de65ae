//! `proxy`: lets programs reach machines, LANs and services by SOCKS5 or HTTP, without root.

use std::{
    convert::Infallible,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use fast_socks5::{ReplyError, Socks5Command, server::Socks5ServerProtocol};
use http_body_util::{Either, Full};
use hyper::{
    Method, Request, Response, StatusCode, Uri,
    body::Incoming,
    header::{CONTENT_TYPE, HeaderValue, PROXY_AUTHORIZATION},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use opus_ipc::{
    Code,
    client::CallError,
    message::{Fault, TunnelOpen},
    tunnel::Tunnel,
};
use opus_reach::ZONES;
use opus_runtime::tunnel::{Tunnels, carry, listen, prepare, raise_file_limit};
use serde_json::json;
use socket2::SockRef;
use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    time::{sleep, timeout},
};

use super::{
    opener::{FarEnd, Opener, RETRY_DELAY},
    report::Reporter,
    watch_node,
};
use crate::{
    args::Global,
    exit::{Exit, Failure},
    session::{self, SessionArgs},
};

/// Time for a client to name its destination.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SOCKS_VERSION: u8 = 5;

type Reply = Response<Either<Full<Bytes>, Incoming>>;

/// Options of `proxy`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ProxyArgs {
    /// The port on 127.0.0.1 (0: any)
    #[arg(default_value_t = 1080)]
    port: u16,
    #[command(flatten)]
    session: SessionArgs,
}

/// One client of the proxy at `listen`.
#[derive(Clone, Debug)]
struct ProxyClient {
    opener: Arc<Opener>,
    address: SocketAddr,
    listen: SocketAddr,
}

/// A tunnel that waits for its client.
struct OpenTunnel {
    target: TunnelOpen,
    tunnel: Tunnel,
    far: FarEnd,
}

pub(crate) fn proxy(global: &Global, args: &ProxyArgs) -> Result<Exit, Failure> {
    raise_file_limit();
    session::run(global, &args.session, async |session| {
        let node = session.connect().await?;
        // Whoever reaches the port has this machine's rights, so it is never on another address.
        let at = SocketAddr::from((Ipv4Addr::LOCALHOST, args.port));
        let listener = listen(at).map_err(|error| {
            Failure::failed(format!("cannot listen on {at}: {error}")).help("opus-node proxy 0")
        })?;
        let listen = listener.local_addr()?;
        let text = format!(
            "{listen} leads to NAME.opus, by SOCKS5 or HTTP; \
             for a browser: http://{listen}/proxy.pac"
        );
        session.event("ready", json!({"listen": [listen]}), &text);

        let opener = Arc::new(Opener::new(node.clone(), Reporter::new(session, false)));
        let mut watch = std::pin::pin!(watch_node(&node, session.patience()));
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                lost = &mut watch => return lost,
            };
            match accepted {
                Ok((socket, address)) => {
                    let client = ProxyClient {
                        opener: Arc::clone(&opener),
                        address,
                        listen,
                    };
                    tokio::spawn(client.serve(socket));
                }
                Err(error) => {
                    (opener.reporter).warn(&format!("cannot accept a client: {error}"));
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    })
}

impl ProxyClient {
    async fn serve(self, socket: TcpStream) -> anyhow::Result<()> {
        let mut first = [0];
        timeout(REQUEST_TIMEOUT, socket.peek(&mut first)).await??;
        socket.set_nodelay(true)?;
        if first == [SOCKS_VERSION] {
            return self.serve_socks(socket).await;
        }

        // Only a reset shows the client that a response without a length was cut.
        let options = SockRef::from(&socket).try_clone()?;
        options.set_linger(Some(Duration::ZERO))?;
        let answer = |request| {
            let client = self.clone();
            async move { Ok::<_, Infallible>(client.answer(request).await) }
        };
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(REQUEST_TIMEOUT)
            .half_close(true)
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(socket), service_fn(answer));
        connection.with_upgrades().await?;
        // After CONNECT, this comes before `carry`, because the command has one thread.
        Ok(options.set_linger(None)?)
    }

    async fn serve_socks(self, socket: TcpStream) -> anyhow::Result<()> {
        let request = async {
            let socks = Socks5ServerProtocol::accept_no_auth(socket).await?;
            socks.read_command().await
        };
        let (socks, command, target) = timeout(REQUEST_TIMEOUT, request).await??;
        if command != Socks5Command::TCPConnect {
            return Ok(socks.reply_error(&ReplyError::CommandNotSupported).await?);
        }

        let (host, port) = target.into_string_and_port();
        let error = match self.open(&host, port).await {
            Ok(open) => {
                let socket = socks.reply_success(self.listen).await?;
                return Ok(self.carry(socket, open).await?);
            }
            Err(fault) if fault.code == Code::Denied => ReplyError::ConnectionNotAllowed,
            Err(fault) if fault.code == Code::NotFound => ReplyError::ConnectionRefused,
            Err(_) => ReplyError::HostUnreachable,
        };
        Ok(socks.reply_error(&error).await?)
    }

    async fn answer(self, request: Request<Incoming>) -> Reply {
        let uri = request.uri();
        let Some(host) = uri.host() else {
            return self.browser_script().await;
        };
        if uri.scheme_str().is_some_and(|scheme| scheme != "http") {
            return text(
                StatusCode::BAD_REQUEST,
                "only http:// passes without CONNECT",
            );
        }
        let open = match self.open(host, uri.port_u16().unwrap_or(80)).await {
            Ok(open) => open,
            Err(fault) if fault.code == Code::Denied => {
                return text(StatusCode::FORBIDDEN, &Failure::from(fault).to_string());
            }
            Err(fault) => return text(StatusCode::BAD_GATEWAY, &Failure::from(fault).to_string()),
        };

        if request.method() == Method::CONNECT {
            tokio::spawn(self.carry_upgraded(request, open));
            return Response::new(Either::Left(Full::default()));
        }
        match relay(request, open.tunnel).await {
            Ok(response) => response.map(Either::Right),
            Err(error) => text(StatusCode::BAD_GATEWAY, &error.to_string()),
        }
    }

    /// A proxy auto-config file, with which a browser keeps its way to the internet.
    async fn browser_script(&self) -> Reply {
        let lans = self.opener.node.reach().await.map(|view| view.lans);
        let lans = lans
            .iter()
            .flatten()
            .flat_map(|lan| opus_reach::parse_lan(&lan.local));
        // For a name, `isInNet` would ask a name server.
        let lans = lans.map(|lan| {
            let (network, mask) = (lan.network(), lan.netmask());
            format!("(/^[0-9.]+$/.test(host) && isInNet(host, '{network}', '{mask}'))")
        });
        let zones = ZONES.map(|zone| format!("dnsDomainIs(host, '{zone}')"));
        let tests: Vec<_> = zones.into_iter().chain(lans).collect();

        let script = format!(
            "function FindProxyForURL(url, host) {{\n  return {} ? 'PROXY {}' : 'DIRECT';\n}}",
            tests.join(" || "),
            self.listen
        );
        let mut reply = text(StatusCode::OK, &script);
        let kind = HeaderValue::from_static("application/x-ns-proxy-autoconfig");
        reply.headers_mut().insert(CONTENT_TYPE, kind);
        reply
    }

    async fn open(&self, host: &str, port: u16) -> Result<OpenTunnel, Fault> {
        let target = TunnelOpen {
            app: host.to_owned(),
            port: Some(port),
            proto: None,
        };
        let fault = if Tunnels::is_host(host) {
            match self.opener.try_open(&target, Some(self.address)).await {
                Ok((tunnel, far)) => {
                    return Ok(OpenTunnel {
                        target,
                        tunnel,
                        far,
                    });
                }
                Err(CallError::Fault(fault)) => fault,
                Err(error) => Fault::new(Code::Unavailable, error.to_string()),
            }
        } else {
            Fault::new(
                Code::Denied,
                "this proxy leads only to NAME.opus and to added LANs",
            )
        };

        let client = self.address.to_string();
        (self.opener.reporter).refused(&target, &client, &fault.clone().into());
        Err(fault)
    }

    async fn carry_upgraded(
        self,
        request: Request<Incoming>,
        mut open: OpenTunnel,
    ) -> io::Result<()> {
        let upgraded = hyper::upgrade::on(request)
            .await
            .map_err(io::Error::other)?;
        let parts = upgraded.downcast::<TokioIo<TcpStream>>();
        let parts = parts.map_err(|_| io::ErrorKind::Unsupported)?;
        open.tunnel.write_all(&parts.read_buf).await?;
        self.carry(parts.io.into_inner(), open).await
    }

    async fn carry(&self, socket: TcpStream, mut open: OpenTunnel) -> io::Result<()> {
        prepare(&socket)?;
        let carried = self
            .opener
            .follow(&mut open.far, carry(socket, open.tunnel));
        if let Err(why) = carried.await {
            let client = self.address.to_string();
            (self.opener.reporter).cut(&open.target, &client, &open.far.peer, &why);
        }
        Ok(())
    }
}

/// Passes on one plain request. The client's next one may be for another host.
async fn relay(
    mut request: Request<Incoming>,
    tunnel: Tunnel,
) -> hyper::Result<Response<Incoming>> {
    let path = request.uri().path_and_query().cloned();
    *request.uri_mut() = path.map_or_default(Uri::from);
    request.headers_mut().remove(PROXY_AUTHORIZATION);
    request.headers_mut().remove("proxy-connection");

    let mut builder = hyper::client::conn::http1::Builder::new();
    let handshake = builder
        .preserve_header_case(true)
        .handshake(TokioIo::new(tunnel));
    let (mut sender, connection) = handshake.await?;
    tokio::spawn(connection);
    sender.send_request(request).await
}

fn text(status: StatusCode, text: &str) -> Reply {
    let mut reply = Response::new(Either::Left(Full::from(format!("{text}\n"))));
    *reply.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    reply.headers_mut().insert(CONTENT_TYPE, kind);
    reply
}
