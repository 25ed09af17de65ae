//! One connection at a shared port: HTTP, HTTPS, or TLS that passes through.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::FutureExt;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use opus_runtime::tunnel::{EndStream, Target, Tunnels};
use opus_transport::{
    task::lock,
    traffic::{Counted, Payload, SendReason, metered_socket},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, timeout},
};
use tokio_rustls::{
    StartHandshake,
    rustls::server::{Accepted, Acceptor},
};

use super::{
    host::VirtualHosts,
    upstream::{BUFFER_MAX, Pool},
    visitor::Visitor,
};

/// Timeout for the first byte, and for each half of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the complete headers of the next request.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(20);
/// Time without traffic after which a body is cut.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// Serves a visitor until its connection ends.
pub(super) async fn serve(
    socket: TcpStream,
    address: SocketAddr,
    hosts: VirtualHosts,
    tunnels: &Tunnels,
) -> io::Result<()> {
    // HTTP and TLS mark their own ends, and a reset would discard the rest of a response.
    socket2::SockRef::from(&socket).set_linger(None)?;
    let mut first = [0];
    timeout(HANDSHAKE_TIMEOUT, socket.peek(&mut first)).await??;
    let visitor = Arc::new(Visitor {
        address,
        port: socket.local_addr()?.port(),
        is_tls: first == [opus_tls::HANDSHAKE],
        hosts,
        gateway: tunnels.handle().me(),
        pool: Pool::default(),
        service: None.into(),
        active_at: Instant::now().into(),
        websocket: None.into(),
    });
    let traffic = tunnels.handle().traffic().clone();
    let (socket, is_remote) = metered_socket(socket, &traffic)?;
    let socket = Counted::new(socket, &traffic, None);
    let observed = Arc::clone(&visitor);
    let on_traffic = move |sent: usize| {
        *lock(&observed.active_at) = Instant::now();
        if let Some(service) = lock(&observed.service).filter(|_| is_remote && sent > 0) {
            let mut payload = Payload::own(service, SendReason::Gateway, None);
            payload.bytes = sent as u64;
            traffic.note(payload);
        }
    };
    let stream = EndStream::of_client(socket, Box::new(on_traffic));
    if visitor.is_tls {
        serve_tls(stream, &visitor, tunnels).boxed().await
    } else {
        serve_http(stream, &visitor, tunnels).await
    }
}

async fn serve_tls(mut stream: EndStream, visitor: &Visitor, tunnels: &Tunnels) -> io::Result<()> {
    let (hello, received) = timeout(HANDSHAKE_TIMEOUT, read_hello(&mut stream)).await??;
    let named = visitor.host(hello.client_hello().server_name().unwrap_or_default());
    // An unknown name gets any certificate of the port, and then a 404.
    let host = named.or_else(|| {
        visitor.find(|it| it.certificate.is_some() && it.gate.url.listen.port() == visitor.port)
    });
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
    *lock(&visitor.service) = Some(view.service.overlay);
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
        .title_case_headers(true)
        .serve_connection(TokioIo::new(stream), service);
    let idle_timeout = tunnels.clients().idle_timeout().unwrap_or(STALL_TIMEOUT);
    tokio::select! {
        ended = connection.with_upgrades() => ended.map_err(io::Error::other)?,
        () = visitor.is_silent_for(idle_timeout) => return Err(io::ErrorKind::TimedOut.into()),
    }
    let Some([near, far]) = lock(&visitor.websocket).take() else {
        return Ok(());
    };
    let (near, far) = tokio::try_join!(near, far).map_err(io::Error::other)?;
    let [near, far] = [near, far].map(TokioIo::new);
    let app = *lock(&visitor.service);
    tunnels.carry_streams(near, far, app).await
}
