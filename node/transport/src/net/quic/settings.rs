//! The limits, timeouts and keys of QUIC, and the sockets that use them.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use libp2p::identity::Keypair;
use quinn::{
    ClientConfig, Endpoint, EndpointConfig, ServerConfig, TokioRuntime, TransportConfig, VarInt,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;
use rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
use socket2::{Domain, Socket, Type};

use super::{EmulatedHost, congestion::RateControllers};
use crate::net::tls::Tls;

pub(super) const NO_ERROR: VarInt = VarInt::from_u32(0);

/// Maximum streams per connection, as in yamux. Each circuit takes one.
const STREAMS_MAX: u32 = 512;

/// Timed streams until the first receiver raises the limit, which costs memory.
const TIMED_STREAMS_FIRST: u32 = 16;

/// Queued datagrams in each direction. Overflow: the oldest is dropped.
const DATAGRAM_BYTES_MAX: usize = 256 << 10;

/// Bounds of a substream's receive window: a dozen packets, and 330 Mbit/s at 100 ms.
const STREAM_WINDOW_MIN: u32 = 16 << 10;
const STREAM_WINDOW_MAX: u32 = 4 << 20;
const CONNECTION_WINDOW_MAX: u32 = 6 << 20;

/// As in all releases. The lower timeout of the two ends applies.
const IDLE_TIMEOUT_MS: u32 = 10_000;
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// All peers share a socket, and Linux's default holds 8 ms at 200 Mbit/s.
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;

/// Handshakes that wait for the swarm, and their bytes. Overflow: the packets are dropped.
const WAITING_MAX: usize = 1_024;
const WAITING_BYTES_MAX: u64 = 4 << 20;

/// Derives the secret of stateless resets from the identity.
const RESET_KEY_LABEL: &[u8] = b"libp2p quic stateless reset key";

/// What differs between nodes.
#[derive(Clone, Debug)]
pub(in crate::net) struct QuicOptions {
    /// Limits the receive window of a substream.
    pub(in crate::net) window_bytes: Option<u64>,
    pub(in crate::net) probes_mtu: bool,
    /// `None`: this machine.
    pub(in crate::net) host: Option<Arc<dyn EmulatedHost>>,
}

#[derive(Debug)]
pub(in crate::net) struct QuicSettings {
    reset_secret: Option<[u8; 32]>,
    client: ClientConfig,
    server: ServerConfig,
    host: Option<Arc<dyn EmulatedHost>>,
}

impl QuicSettings {
    pub(in crate::net) fn new(keypair: &Keypair, options: QuicOptions) -> io::Result<Self> {
        let tls = Tls::for_quic(keypair).map_err(io::Error::other)?;
        let transport = Arc::new(transport_config(&options));

        let crypto = QuicClientConfig::with_initial(tls.client, initial_suite());
        let mut client = ClientConfig::new(Arc::new(crypto.map_err(io::Error::other)?));
        client.transport_config(Arc::clone(&transport));

        let crypto = QuicServerConfig::with_initial(tls.server, initial_suite());
        let mut server = ServerConfig::with_crypto(Arc::new(crypto.map_err(io::Error::other)?));
        server.transport_config(transport);
        server.max_incoming(WAITING_MAX);
        server.incoming_buffer_size_total(WAITING_BYTES_MAX);
        // `QuicPaths` then closes the connection, which tells a peer that its address has changed.
        server.migration(true);

        Ok(Self {
            reset_secret: keypair.derive_secret(RESET_KEY_LABEL),
            client,
            server,
            host: options.host,
        })
    }

    /// An endpoint that dials and accepts.
    pub(super) fn bind_listener(&self, local: SocketAddr) -> io::Result<Endpoint> {
        self.bind(local, Some(self.server.clone()))
    }

    /// An endpoint that accepts no connections.
    pub(super) fn bind_dialler(&self, local: SocketAddr) -> io::Result<Endpoint> {
        self.bind(local, None)
    }

    fn bind(&self, local: SocketAddr, server: Option<ServerConfig>) -> io::Result<Endpoint> {
        let (config, runtime) = (self.endpoint_config(local), Arc::new(TokioRuntime));
        let mut endpoint = match &self.host {
            Some(host) => {
                Endpoint::new_with_abstract_socket(config, server, host.bind(local)?, runtime)?
            }
            None => Endpoint::new(config, server, bind_socket(local)?, runtime)?,
        };

        endpoint.set_default_client_config(self.client.clone());
        Ok(endpoint)
    }

    /// An endpoint at a fixed port has the same keys in each run, so it recognises and resets the
    /// connections of its previous one. With shared keys, one endpoint would reveal the reset
    /// tokens of another (RFC 9000, 21.11).
    fn endpoint_config(&self, local: SocketAddr) -> EndpointConfig {
        let mut config = EndpointConfig::default();
        config.supported_versions(vec![1]);
        config.rng_seed(self.host.as_ref().map(|host| host.seed()));

        if let Some(secret) = self.reset_secret
            && local.port() != 0
        {
            let secret = hmac::Key::new(hmac::HMAC_SHA256, &secret);
            let derive = |usage| hmac::sign(&secret, format!("{usage} {local}").as_bytes());
            let reset_key = hmac::Key::new(hmac::HMAC_SHA256, derive("resets").as_ref());
            let id_key = derive("ids").as_ref().first_chunk().copied();
            let id_key = u64::from_le_bytes(id_key.expect("a digest has 32 bytes"));

            config.reset_key(Arc::new(reset_key));
            config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
        }
        config
    }
}

fn bind_socket(local: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(local), Type::DGRAM, None)?;
    if local.is_ipv6() {
        // IPv4 has its own listener at the same port.
        socket.set_only_v6(true)?;
    }
    if let Err(error) = socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES) {
        tracing::debug!(%error, "QUIC keeps the system's receive buffer");
    }

    socket.bind(&local.into())?;
    Ok(socket.into())
}

/// QUIC prescribes this cipher for the first packets, whichever one the handshake chooses.
fn initial_suite() -> rustls::quic::Suite {
    let suite = TLS13_AES_128_GCM_SHA256.tls13();
    let suite = suite.and_then(rustls::Tls13CipherSuite::quic_suite);
    suite.expect("ring implements this suite for QUIC")
}

fn transport_config(options: &QuicOptions) -> TransportConfig {
    let limit = options
        .window_bytes
        .and_then(|bytes| u32::try_from(bytes).ok());
    let stream_window = limit
        .unwrap_or(u32::MAX)
        .clamp(STREAM_WINDOW_MIN, STREAM_WINDOW_MAX);
    // It is larger, so that paced substreams cannot block control messages.
    let connection_window = (12 * stream_window).min(CONNECTION_WINDOW_MAX);

    let epoch = options.host.as_ref().map(|host| host.epoch());
    let mut config = TransportConfig::default();
    config
        .congestion_controller_factory(Arc::new(RateControllers { epoch }))
        .stream_receive_window(stream_window.into())
        .receive_window(connection_window.into())
        .max_concurrent_bidi_streams(STREAMS_MAX.into())
        .max_concurrent_uni_streams(TIMED_STREAMS_FIRST.into())
        .datagram_receive_buffer_size(Some(DATAGRAM_BYTES_MAX))
        .datagram_send_buffer_size(DATAGRAM_BYTES_MAX)
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT_MS).into()))
        .keep_alive_interval(Some(KEEP_ALIVE))
        .allow_spin(false);

    if !options.probes_mtu {
        config.mtu_discovery_config(None);
    }
    config
}
