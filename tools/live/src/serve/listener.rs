//! An HTTP/1.1 server with limits on connections, time and upload, and optionally with TLS.

use std::{borrow::Borrow, convert::Infallible, io, net::SocketAddr, sync::Arc, time::Duration};

use hyper::{Method, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use opus_tls::Certificate;
use socket2::{Domain, Type};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    task::JoinSet,
};
use tokio_rustls::{LazyConfigAcceptor, rustls::server::Acceptor};

use super::{admission::Admission, reply, socket::Socket, uplink::UploadLimit};
pub(crate) use super::{reply::Response, socket::Caller};

/// Maximum size of a request's headers, bytes.
const HEADERS_MAX: usize = 32 * 1024;
/// Connections that the kernel queues. A failed relay's viewers all arrive at once.
const BACKLOG: i32 = 4_096;
/// Unsent bytes that the kernel holds for a slow client.
const UNSENT_MAX: u32 = 512 * 1024;
/// Pause after a failed `accept`, which usually lacks a file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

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
    pub(crate) admission: Arc<Admission>,
    /// The upload limit.
    pub(crate) uplink: Arc<UploadLimit>,
    /// With certificates, the port accepts both HTTPS and plain HTTP. Relays use the latter.
    pub(crate) tls: Option<Certificate>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            admission: Arc::new(Admission::new(None, false)),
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
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.borrow().accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        // Closing at once lets a player try the next relay without a timeout.
        let Some(admitted) = options.admission.admit(from.ip()) else {
            continue;
        };
        if !from.ip().to_canonical().is_loopback() {
            crate::sys::prefer_bbr(&stream);
        }

        let caller = Arc::new(Caller::new(from.ip().to_canonical()));
        let socket = Socket::new(stream, Arc::clone(&caller), Arc::clone(&options.uplink));
        let (handler, tls) = (Arc::clone(&handler), options.tls.clone());
        connections.spawn(async move {
            tokio::select! {
                biased;
                result = connect(socket, &*handler, &caller, tls) => if let Err(error) = result {
                    tracing::trace!(%error, "connection failed");
                },
                () = caller.expired() => {}
            }
            drop(admitted);
        });
    }
}

async fn connect(
    mut socket: Socket,
    handler: &impl Handler,
    caller: &Caller,
    tls: Option<Certificate>,
) -> io::Result<()> {
    match tls {
        // The box keeps the state of TLS out of plain connections.
        Some(tls) if socket.peek().await? == opus_tls::HANDSHAKE => {
            Box::pin(answer_tls(socket, handler, caller, tls)).await
        }
        _ => answer(socket, handler, caller).await,
    }
}

async fn answer_tls(
    socket: Socket,
    handler: &impl Handler,
    caller: &Caller,
    tls: Certificate,
) -> io::Result<()> {
    let start = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
    match tls.accept(start).await? {
        Some(stream) => answer(stream, handler, caller).await,
        None => Ok(()),
    }
}

async fn answer(
    io: impl AsyncRead + AsyncWrite + Unpin,
    handler: &impl Handler,
    caller: &Caller,
) -> io::Result<()> {
    let service = service_fn(|request: Request| async move {
        caller.on_request();
        let response = match *request.method() {
            Method::GET | Method::HEAD => handler.handle(request, caller).await,
            Method::OPTIONS => reply::preflight(),
            _ => reply::wrong_method(),
        };
        caller.on_response();
        Ok::<_, Infallible>(response)
    });
    let connection = http1::Builder::new()
        .header_read_timeout(None)
        .max_buf_size(HEADERS_MAX)
        .half_close(true)
        .title_case_headers(true)
        .writev(true)
        .serve_connection(TokioIo::new(io), service);
    connection.await.map_err(io::Error::other)
}
