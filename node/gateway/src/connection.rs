//! One connection at a shared port: HTTP, HTTPS, TLS that passes through, or another node.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use futures::FutureExt;
use hyper_util::rt::TokioIo;
use opus_http::{Dialect, Terms};
use opus_runtime::tunnel::{EndStream, Target, Tunnels};
use opus_transport::{
    net::shared_port,
    task::lock,
    traffic::{Counted, metered_socket},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_rustls::{
    StartHandshake,
    rustls::server::{Accepted, Acceptor},
};

use super::{
    host::{VirtualHost, VirtualHosts},
    replicas::{BUFFER_MAX, Pool},
    upstream::ServiceView,
    visitor::{AcceptedWebsocket, Visitor},
};

/// Timeout for the first byte, and for each half of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

const TERMS: Terms = Terms {
    dialect: Dialect::Both,
    head_bytes: 64 << 10,
    head: Duration::from_secs(20),
    // As in nginx. A reader's next click then needs no handshake.
    idle: Duration::from_secs(75),
    stall: Duration::from_secs(90),
    quiet: None,
    tick: Duration::from_secs(1),
};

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
    if port == shared_port::PORT && first != [opus_tls::HANDSHAKE] {
        let node = tunnels.handle().ask(|core| core.shared_port()).await;
        if let Some(node) = node.ok().filter(|node| node.accepts(first[0])) {
            node.hand_over(socket);
            return Ok(());
        }
    }

    let traffic = tunnels.handle().traffic();
    let (socket, is_remote) = metered_socket(socket, traffic)?;
    let visitor = Arc::new(Visitor {
        address,
        port,
        is_tls: first == [opus_tls::HANDSHAKE],
        hosts,
        is_remote,
        tunnels: tunnels.clone(),
        gateway: OnceLock::new(),
        pool: Pool::default(),
        latest: None.into(),
        place: Semaphore::new(1).into(),
        exchanges: Mutex::default(),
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
    served.await
}

async fn serve_tls(
    mut stream: EndStream,
    visitor: &Arc<Visitor>,
    tunnels: &Tunnels,
) -> io::Result<()> {
    let (hello, received) = timeout(HANDSHAKE_TIMEOUT, read_hello(&mut stream)).await??;
    let name = hello
        .client_hello()
        .server_name()
        .unwrap_or_default()
        .to_owned();
    let named = visitor.find(|host| host.serves(&name, visitor.port, true));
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
    let ServiceView::Server(server) = host.upstream.view().await? else {
        return Err(io::ErrorKind::Unsupported.into());
    };
    let service = &server.service;
    visitor.enter(&host, service.overlay);
    let target = Target::tcp(service.overlay, host.upstream.port(&server).await?);
    let replica = tunnels.connect(service, target, Some(visitor.address));
    let mut replica = replica.await.map_err(io::Error::other)?.into_stream();
    replica.write_all(&received).await?;
    replica.flush().await?;
    let app = Some(target.service);
    super::until_ended(
        tunnels,
        &host.gate,
        tunnels.carry_streams(stream, replica, app).boxed(),
    )
    .await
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
    visitor: &Arc<Visitor>,
    tunnels: &Tunnels,
) -> io::Result<()> {
    let quiet = tunnels.clients().idle_timeout();
    let terms = Terms {
        quiet,
        stall: quiet.unwrap_or(TERMS.stall),
        ..TERMS
    };
    opus_http::serve(stream, terms, Arc::clone(visitor)).await?;

    let Some(AcceptedWebsocket {
        ends: [near, far],
        cookie,
    }) = lock(&visitor.websocket).take()
    else {
        return Ok(());
    };
    let (near, far) = tokio::try_join!(near, far).map_err(io::Error::other)?;
    let [near, far] = [near, far].map(TokioIo::new);
    let (gate, app) = lock(&visitor.latest)
        .clone()
        .ok_or(io::ErrorKind::NotFound)?;
    let carried = tunnels.carry_streams(near, far, Some(app)).boxed();
    let Some(cookie) = cookie else {
        return super::until_ended(tunnels, &gate, carried).await;
    };

    let revoked = async {
        while visitor.has_login(&gate, cookie) {
            sleep(TERMS.tick).await;
        }
    };
    tokio::select! {
        result = super::until_ended(tunnels, &gate, carried) => result,
        () = revoked => Err(io::Error::other("the login has ended")),
    }
}
