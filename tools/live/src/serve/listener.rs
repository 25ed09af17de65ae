//! A port with limits on connections, time and upload, and optionally with TLS.

use std::{borrow::Borrow, convert::Infallible, io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Version};
use opus_http::{Dialect, Port, Reception, Responder, Terms};
use opus_tls::Certificate;
use socket2::{Domain, Type};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::{LazyConfigAcceptor, rustls::server::Acceptor};
use tokio_util::sync::CancellationToken;

use super::{
    admission::ViewerLimits,
    reply,
    socket::Socket,
    uplink::{Lane, UploadLimit},
};
pub(crate) use super::{reply::Response, socket::Caller};

const TERMS: Terms = Terms {
    dialect: Dialect::Http1,
    head_bytes: 32 << 10,
    head: Duration::from_secs(5),
    idle: Duration::from_secs(30),
    stall: Duration::from_secs(30),
    // A handler may wait for a segment.
    quiet: Some(Duration::from_secs(60)),
    tick: Duration::from_secs(1),
};
/// Connections that the kernel queues. A failed relay's viewers all arrive at once.
const BACKLOG: i32 = 4_096;
/// Unsent bytes that the kernel holds for a slow client.
const UNSENT_MAX: u32 = 512 * 1024;

/// A request whose body is never read.
pub(crate) type Request = hyper::Request<hyper::body::Incoming>;

/// Answers `GET` and `HEAD` requests. The listener answers the other methods.
pub(crate) trait Handler: Send + Sync + 'static {
    /// Returns the response to `GET`; the listener omits its body for `HEAD`. The connection is
    /// closed if this takes over 60 s.
    fn handle(&self, request: Request, caller: &Caller) -> impl Future<Output = Response> + Send;
}

/// Limits and certificates of a listener. The default has no upload limit and no TLS.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// The connection limits.
    pub(crate) limits: Arc<ViewerLimits>,
    /// The upload limit.
    pub(crate) uplink: Arc<UploadLimit>,
    /// With certificates, the port accepts both HTTPS and plain HTTP. Relays use the latter.
    pub(crate) tls: Option<Certificate>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            limits: Arc::new(ViewerLimits::new(None, false)),
            uplink: Arc::new(UploadLimit::new(u64::MAX)),
            tls: None,
        }
    }
}

/// Listens at `address`, also right after a crash of the previous listener. `[::]` includes IPv4.
pub(crate) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    // Accepted sockets inherit these options.
    socket.set_tcp_nodelay(true)?;
    crate::sys::limit_unsent(&socket, UNSENT_MAX)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Serves clients. Dropping the future closes all connections.
pub(crate) async fn serve<H: Handler>(
    listener: impl Borrow<TcpListener>,
    handler: Arc<H>,
    options: Options,
) -> Infallible {
    let closed = CancellationToken::new();
    let _closer = closed.clone().drop_guard();
    opus_http::listen(
        listener.borrow(),
        Arc::new(ViewerPort {
            handler,
            options,
            closed,
        }),
    )
    .await
}

struct ViewerPort<H> {
    handler: Arc<H>,
    options: Options,
    closed: CancellationToken,
}

struct ViewerConnection<H> {
    handler: Arc<H>,
    caller: Arc<Caller>,
}

impl<H: Handler> Port for ViewerPort<H> {
    fn admission(&self) -> &opus_places::Admission {
        &self.options.limits.admission
    }

    fn limit(&self) -> usize {
        self.options.limits.total_max
    }

    fn arrival(&self, _: &TcpStream, from: SocketAddr) -> Reception {
        // Closing at once lets a player try the next relay without a timeout.
        self.options
            .limits
            .check(from.ip())
            .map_or(Reception::Refused, Reception::Queued)
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
        if !from.ip().is_loopback() {
            crate::sys::prefer_bbr(&stream);
        }

        let caller = Arc::new(Caller::new(from.ip()));
        let socket = Socket::new(
            stream,
            Arc::clone(&caller),
            Arc::clone(&self.options.uplink),
        );
        let connection = Arc::new(ViewerConnection {
            handler: Arc::clone(&self.handler),
            caller,
        });
        tokio::select! {
            biased;
            result = connection.serve(socket, self.options.tls.as_ref()) => result,
            () = self.closed.cancelled() => Ok(()),
        }
    }
}

impl<H: Handler> ViewerConnection<H> {
    async fn serve(
        self: Arc<Self>,
        mut socket: Socket,
        tls: Option<&Certificate>,
    ) -> io::Result<()> {
        match tls {
            // The box keeps the state of TLS out of plain connections.
            Some(tls) if timeout(TERMS.head, socket.peek()).await?? == opus_tls::HANDSHAKE => {
                Box::pin(self.serve_tls(socket, tls)).await
            }
            _ => opus_http::serve(socket, TERMS, self).await,
        }
    }

    async fn serve_tls(self: Arc<Self>, socket: Socket, tls: &Certificate) -> io::Result<()> {
        let handshake = async {
            tls.accept(LazyConfigAcceptor::new(Acceptor::default(), socket).await?)
                .await
        };
        let terms = Terms {
            dialect: Dialect::Both,
            ..TERMS
        };
        match timeout(TERMS.head, handshake).await?? {
            Some(stream) => opus_http::serve(stream, terms, self).await,
            None => Ok(()),
        }
    }
}

impl<H: Handler> Responder for ViewerConnection<H> {
    type Body = Full<Bytes>;

    async fn respond(&self, request: Request) -> Response {
        // With HTTP/2, a playlist would take the segments next to it into its lane.
        if request.version() < Version::HTTP_2 {
            self.caller.set_lane(Lane::Control);
        }

        match *request.method() {
            Method::GET | Method::HEAD => self.handler.handle(request, &self.caller).await,
            Method::OPTIONS => reply::preflight(),
            _ => reply::wrong_method(),
        }
    }
}
