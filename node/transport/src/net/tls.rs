//! libp2p's TLS 1.3 handshake (`/tls/1.0.0`), with AES-GCM as the preferred cipher.
//!
//! libp2p's own configuration prefers `ChaCha20`, which is no faster than Noise, and offers no way
//! to change that. This module therefore configures rustls itself. libp2p still generates, parses
//! and verifies the certificates, which bind a session to a peer id.
//!
//! The key exchange is X25519, as in Noise. A post-quantum one would double the handshake's size.

mod stream;
#[cfg(test)]
mod tests;

use std::{io, net::Ipv4Addr, sync::Arc};

use futures::{AsyncRead, AsyncWrite};
use libp2p::{PeerId, identity::Keypair, tls::certificate};
use rustls::{
    ClientConfig, ClientConnection, Connection, DigitallySignedStruct, DistinguishedName, Error,
    PeerIncompatible, ServerConfig, ServerConnection, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        NoServerSessionStorage,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::{CertifiedKey, SingleCertAndKey},
    version::TLS13,
};

pub(super) use self::stream::TlsStream;

/// The name in protocol negotiation.
pub(super) const PROTOCOL: &str = "/tls/1.0.0";
/// The application protocol that libp2p's specification requires.
const ALPN: &[u8] = b"libp2p";

/// An error while preparing TLS for an identity.
#[derive(Debug, thiserror::Error)]
pub(super) enum SetupError {
    /// The identity could not sign a certificate.
    #[error(transparent)]
    Certificate(#[from] certificate::GenError),
    /// The certificate is not valid at the system's time, as with a clock that was never set.
    #[error("the system's clock may be wrong: {0}")]
    Invalid(#[from] certificate::ParseError),
    /// rustls refused the key or the configuration.
    #[error(transparent)]
    Config(#[from] Error),
}

/// The TLS configuration of one identity, for both roles.
#[derive(Clone, Debug)]
pub(super) struct Tls {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
}

impl Tls {
    pub(super) fn new(keypair: &Keypair) -> Result<Self, SetupError> {
        let (certificate, key) = certificate::generate(keypair)?;
        certificate::parse(&certificate)?;
        let key = ring::sign::any_supported_type(&key)?;
        Ok(Self::with_key(CertifiedKey::new(vec![certificate], key))?)
    }

    /// QUIC has no Noise to fall back on. Its certificate is therefore kept even if the clock is
    /// not set yet, and a processor without AES insists on `ChaCha20`.
    pub(super) fn for_quic(keypair: &Keypair) -> Result<Self, SetupError> {
        let (certificate, key) = certificate::generate(keypair)?;
        let key = CertifiedKey::new(vec![certificate], ring::sign::any_supported_type(&key)?);

        let mut provider = provider();
        if !has_aes() {
            provider.cipher_suites = vec![ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256];
        }
        Ok(Self::with_provider(key, provider)?)
    }

    /// Runs the handshake as the dialler. Returns the authenticated peer, which the swarm compares
    /// with the expected one.
    pub(super) async fn connect<T>(&self, socket: T) -> io::Result<(PeerId, TlsStream<T>)>
    where
        T: AsyncRead + AsyncWrite + Unpin,
    {
        // With an address, rustls sends no server name, as the specification requires.
        let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
        let session = ClientConnection::new(Arc::clone(&self.client), name);
        handshake(socket, session.map_err(io::Error::other)?.into()).await
    }

    /// Runs the handshake as the listener. Returns the authenticated peer.
    pub(super) async fn accept<T>(&self, socket: T) -> io::Result<(PeerId, TlsStream<T>)>
    where
        T: AsyncRead + AsyncWrite + Unpin,
    {
        let session = ServerConnection::new(Arc::clone(&self.server));
        handshake(socket, session.map_err(io::Error::other)?.into()).await
    }

    fn with_key(key: CertifiedKey) -> Result<Self, Error> {
        Self::with_provider(key, provider())
    }

    fn with_provider(key: CertifiedKey, provider: CryptoProvider) -> Result<Self, Error> {
        let key = Arc::new(SingleCertAndKey::from(key));
        let provider = Arc::new(provider);
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(PeerVerifier))
            .with_client_cert_resolver(Arc::<SingleCertAndKey>::clone(&key));
        client.alpn_protocols = vec![ALPN.to_vec()];
        client.resumption = Resumption::disabled();
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(PeerVerifier))
            .with_cert_resolver(key);
        server.alpn_protocols = vec![ALPN.to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        // libp2p's own diallers prefer ChaCha20.
        server.ignore_client_order = true;
        Ok(Self {
            client: Arc::new(client),
            server: Arc::new(server),
        })
    }
}

/// Whether the processor has instructions for AES-GCM.
pub(super) fn has_aes() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    return false;
}

/// The algorithms, fastest first. They come from `ring`, which uses vector AES without AVX-512.
#[expect(
    deprecated,
    reason = "a post-quantum exchange would add 2 kB to each handshake"
)]
fn provider() -> CryptoProvider {
    CryptoProvider {
        cipher_suites: vec![
            ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
            ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![ring::kx_group::X25519, ring::kx_group::SECP256R1],
        ..ring::default_provider()
    }
}

async fn handshake<T>(socket: T, session: Connection) -> io::Result<(PeerId, TlsStream<T>)>
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let stream = TlsStream::handshake(socket, session).await?;
    let Some([certificate]) = stream.session().peer_certificates() else {
        return Err(io::Error::other("the peer sent no certificate"));
    };
    let certificate = certificate::parse(certificate).map_err(io::Error::other)?;
    Ok((certificate.peer_id(), stream))
}

/// Accepts any peer that proves an identity with exactly one libp2p certificate.
#[derive(Debug)]
struct PeerVerifier;

impl PeerVerifier {
    const SCHEMES: [SignatureScheme; 3] = [
        SignatureScheme::ECDSA_NISTP256_SHA256,
        SignatureScheme::ECDSA_NISTP384_SHA384,
        SignatureScheme::ED25519,
    ];

    /// Checks the certificate's own signature, and the identity's signature over its key.
    fn chain(first: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Result<(), Error> {
        if !others.is_empty() {
            return Err(Error::General("more than one certificate".into()));
        }
        certificate::parse(first)?;
        Ok(())
    }

    /// Checks that the peer holds the certificate's key.
    fn signature(
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = certificate::parse(certificate)?;
        certificate.verify_signature(signed.scheme, message, signed.signature())?;
        Ok(HandshakeSignatureValid::assertion())
    }
}

/// The methods that the verifiers of both roles share.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Self::signature(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            Self::SCHEMES.to_vec()
        }
    };
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        first: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Self::chain(first, others).map(|()| ServerCertVerified::assertion())
    }

    signature_checks!();
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        first: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Self::chain(first, others).map(|()| ClientCertVerified::assertion())
    }

    signature_checks!();
}
