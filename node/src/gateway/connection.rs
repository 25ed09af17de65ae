//! One connection at a shared port: HTTP, HTTPS, or TLS that passes through.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use opus_runtime::tunnel::{EndStream, Target, Tunnels};
use opus_transport::{
    task::lock,
    traffic::{Counted, metered_socket},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, interval_at, timeout},
};
use tokio_rustls::{
    StartHandshake,
    rustls::server::{Accepted, Acceptor},
};

use super::{
    host::{VirtualHost, VirtualHosts},
    upstream::{BUFFER_MAX, Pool},
    visitor::Visitor,
};

/// Timeout for the first byte, and for each half of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the complete headers of the next request.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval of the checks for silence. At a full node, that much of it ends an idle connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time without traffic after which a body is cut.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// Serves a visitor until its connection ends.
pub(super) async fn serve(
    socket: TcpStream,
    address: SocketAddr,
    hosts: VirtualHosts,
    tunnels: &Tunnels,
) -> io::Result<()> {
    let mut first = [0];
    timeout(HANDSHAKE_TIMEOUT, socket.peek(&mut first)).await??;

    let port = socket.local_addr()?.port();
    let traffic = tunnels.handle().traffic();
    let (socket, is_remote) = metered_socket(socket, traffic)?;
    let visitor = Arc::new(Visitor {
        address,
        port,
        is_tls: first == [opus_tls::HANDSHAKE],
        hosts,
        gateway: tunnels.handle().me(),
        pool: Pool::default(),
        traffic: is_remote.then(|| traffic.clone()),
        entry: None.into(),
        service: None.into(),
        active_at: Instant::now().into(),
        is_unframed: false.into(),
        websocket: None.into(),
    });

    let stream = EndStream::of_client(
        Counted::new(socket, traffic, None),
        Arc::<Visitor>::clone(&visitor),
    );
    let served = if visitor.is_tls {
        serve_tls(stream, &visitor, tunnels).boxed()
    } else {
        serve_http(stream, &visitor, tunnels).boxed()
    };
    let entry = || lock(&visitor.entry).as_deref().cloned();
    super::until_removed(tunnels, entry, served).await
}

async fn serve_tls(mut stream: EndStream, visitor: &Visitor, tunnels: &Tunnels) -> io::Result<()> {
    let (hello, received) = timeout(HANDSHAKE_TIMEOUT, read_hello(&mut stream)).await??;
    let named = visitor.host(hello.client_hello().server_name().unwrap_or_default());
    // An unknown name gets any certificate of the port, and then a 404.
    let has_certificate = |host: &VirtualHost| {
        host.certificate.is_some() && host.gate.url.listen.port() == visitor.port
    };
    let host = named
        // Clients state no name for a URL with an address.
        .or_else(|| {
            visitor
                .find(|host| has_certificate(host) && host.gate.url.host.parse::<IpAddr>().is_ok())
        })
        .or_else(|| visitor.find(has_certificate));
    let host = host.ok_or(io::ErrorKind::NotFound)?;
    if let Some(certificate) = &host.certificate {
        let handshake = certificate.accept(StartHandshake::from_parts(hello, stream));
        let Some(stream) = timeout(HANDSHAKE_TIMEOUT, handshake).await?? else {
            return Ok(());
        };
        drop(host);
        return serve_http(stream, visitor, tunnels).await;
    }
    let view = host.upstream.view().await?;
    visitor.enter(&host, &view);
    let target = Target::first_of(view.service.overlay);
    let replica = tunnels.connect(&view.service, target, Some(visitor.address));
    let mut replica = replica.await.map_err(io::Error::other)?.into_stream();
    replica.write_all(&received).await?;
    replica.flush().await?;
    let app = Some(target.service);
    tunnels.carry_streams(stream, replica, app).await
}

/// Reads the first message of a handshake. Also returns all bytes that were received.
async fn read_hello(stream: &mut EndStream) -> io::Result<(Accepted, Vec<u8>)> {
    let mut acceptor = Acceptor::default();
    let mut received = Vec::with_capacity(2_048);
    let mut parsed = 0;
    while received.len() < BUFFER_MAX && stream.read_buf(&mut received).await? > 0 {
        while parsed < received.len() {
            parsed += acceptor.read_tls(&mut &received[parsed..])?.max(1);
        }
        if let Some(hello) = acceptor.accept().map_err(|(it, _)| io::Error::other(it))? {
            return Ok((hello, received));
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    visitor: &Visitor,
    tunnels: &Tunnels,
) -> io::Result<()> {
    let service = service_fn(|request| visitor.respond(request).map(io::Result::Ok).boxed());
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS_TIMEOUT)
        .max_buf_size(BUFFER_MAX)
        .half_close(true)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(stream), service);
    let idle_timeout = tunnels.clients().idle_timeout().unwrap_or(STALL_TIMEOUT);
    let mut connection = pin!(connection.with_upgrades());
    let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
    loop {
        tokio::select! {
            ended = &mut connection => break ended.map_err(io::Error::other)?,
            _ = checks.tick() => visitor.pool.expire(),
        }

        let silence = visitor.silence();
        if silence >= idle_timeout {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if silence >= CHECK_INTERVAL && tunnels.clients().is_crowded() {
            connection.as_mut().graceful_shutdown();
        }
    }

    let Some([near, far]) = lock(&visitor.websocket).take() else {
        return Ok(());
    };
    let (near, far) = tokio::try_join!(near, far).map_err(io::Error::other)?;
    let [near, far] = [near, far].map(TokioIo::new);
    let app = *lock(&visitor.service);
    tunnels.carry_streams(near, far, app).await
}
