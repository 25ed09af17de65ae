//! Negotiates the encryption and the muxer of a byte stream: Noise or TLS, and then yamux.
//!
//! With AES instructions, TLS takes a third of the processor time of Noise for each byte. However,
//! its handshake is a round trip longer and about 1 kB larger. It is therefore used only if both
//! ends have these instructions and a fast link.

use std::io;

use futures::{AsyncRead, AsyncWrite};
use libp2p::{
    PeerId,
    core::{
        ConnectedPoint, Endpoint, Negotiated,
        muxing::StreamMuxerBox,
        upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, Version},
    },
    noise, yamux,
};
use multistream_select::{dialer_select_proto, listener_select_proto};
use opus_swarm::meter::Direction;

use super::{
    ahead::ReadAhead,
    gather::Gathered,
    repoll::Repolled,
    tls::{self, Tls},
};
use crate::traffic::Traffic;

const NOISE: &str = "/noise";
const YAMUX: &str = "/yamux/1.0.0";

/// Maximum yamux streams per connection. Each circuit takes one, and a further stream would end the
/// connection.
const YAMUX_STREAMS_MAX: usize = 512;

/// Lowest upload limit at which TLS is used, bytes per second: 100 Mbit/s. Below it, Noise takes
/// under 1 % of a core, and its smaller handshake matters more.
const TLS_RATE_MIN: u64 = 12_500_000;

/// The handshakes of one identity.
#[derive(Clone)]
pub(super) struct Security {
    pub(super) noise: noise::Config,
    /// TLS, and the limits that decide whether it is used. `None`: only Noise is used.
    pub(super) tls: Option<(Tls, Traffic)>,
}

impl Security {
    /// Authenticates, encrypts and multiplexes `socket`. The caller limits the time.
    pub(super) async fn upgrade<T>(
        self,
        socket: T,
        end: ConnectedPoint,
    ) -> io::Result<(PeerId, StreamMuxerBox)>
    where
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let role = match end {
            // After hole punching both ends dialled; the roles were agreed on beforehand.
            ConnectedPoint::Dialer { role_override, .. } => role_override,
            ConnectedPoint::Listener { .. } => Endpoint::Listener,
        };
        let tls = self.tls.filter(|(_, traffic)| wants_tls(&end, traffic));
        let tls = tls.map(|(tls, _)| tls);
        let names: &[_] = match tls {
            Some(_) => &[tls::PROTOCOL, NOISE],
            None => &[NOISE],
        };
        let (name, socket) = select(ReadAhead::new(socket), role, names).await?;
        if let Some(tls) = tls.filter(|_| name == tls::PROTOCOL) {
            let (peer, stream) = match role {
                Endpoint::Dialer => tls.connect(socket).await?,
                Endpoint::Listener => tls.accept(socket).await?,
            };
            return Ok((peer, multiplex(stream, role).await?));
        }
        let secured = match role {
            Endpoint::Dialer => self.noise.upgrade_outbound(socket, NOISE).await,
            Endpoint::Listener => self.noise.upgrade_inbound(socket, NOISE).await,
        };
        let (peer, stream) = secured.map_err(io::Error::other)?;
        Ok((peer, multiplex(stream, role).await?))
    }
}

/// Whether a connection may carry enough bytes to profit from TLS. Dials from a new port are tests
/// of reachability.
fn wants_tls(end: &ConnectedPoint, traffic: &Traffic) -> bool {
    let is_main = !opus_swarm::is_dial_back(end);
    let limit = traffic.meter().rate(Direction::Up);
    let zone = traffic.route_of(end.get_remote_address()).zone;
    let is_fast = limit.is_none_or(|it| !it.applies(zone) || it.bytes_per_s >= TLS_RATE_MIN);
    tls::has_aes() && is_main && is_fast
}

/// Agrees on one of `names`. The dialler does not wait for the confirmation of its last proposal.
async fn select<T: AsyncRead + AsyncWrite + Unpin>(
    socket: T,
    role: Endpoint,
    names: &'static [&'static str],
) -> io::Result<(&'static str, Negotiated<T>)> {
    let names = names.to_vec();
    Ok(match role {
        Endpoint::Dialer => dialer_select_proto(socket, names, Version::V1Lazy).await?,
        Endpoint::Listener => listener_select_proto(socket, names).await?,
    })
}

async fn multiplex<T>(stream: T, role: Endpoint) -> io::Result<StreamMuxerBox>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let stream = Gathered::new(select(stream, role, &[YAMUX]).await?.1);
    let mut config = yamux::Config::default();
    config.set_max_num_streams(YAMUX_STREAMS_MAX);
    let muxer = match role {
        Endpoint::Dialer => config.upgrade_outbound(stream, YAMUX).await?,
        Endpoint::Listener => config.upgrade_inbound(stream, YAMUX).await?,
    };
    Ok(StreamMuxerBox::new(Repolled(muxer)))
}

#[cfg(test)]
mod tests {
    use libp2p::{
        Multiaddr,
        core::{muxing::StreamMuxerExt, transport::PortUse},
        identity::Keypair,
    };
    use opus_swarm::meter::RateLimit;
    use tokio_util::compat::TokioAsyncReadCompatExt;

    use super::*;

    const REMOTE: &str = "/ip4/203.0.113.1/tcp/4801";

    fn dialled(address: &str, port_use: PortUse) -> ConnectedPoint {
        ConnectedPoint::Dialer {
            address: address.parse().unwrap(),
            role_override: Endpoint::Dialer,
            port_use,
        }
    }

    /// Returns handshakes with a different identity each, and the identity of TLS.
    fn security(has_tls: bool) -> (Security, PeerId) {
        let keypair = Keypair::generate_ed25519();
        let security = Security {
            noise: noise::Config::new(&Keypair::generate_ed25519()).unwrap(),
            tls: has_tls.then(|| (Tls::new(&keypair).unwrap(), Traffic::default())),
        };
        (security, keypair.public().to_peer_id())
    }

    #[tokio::test]
    async fn uses_tls_only_if_both_ends_have_it() {
        for (dialler_has, listener_has) in [(true, true), (true, false), (false, true)] {
            let ((dialler, dialler_id), (listener, _)) =
                (security(dialler_has), security(listener_has));
            let (out, back) = tokio::io::duplex(1 << 16);
            let accepted = ConnectedPoint::Listener {
                local_addr: Multiaddr::empty(),
                send_back_addr: Multiaddr::empty(),
            };
            let dial = async {
                let end = dialled(REMOTE, PortUse::Reuse);
                let (_, mut muxer) = dialler.upgrade(out.compat(), end).await.unwrap();
                // The proposal of the muxer leaves with the first poll.
                std::future::poll_fn(|cx| muxer.poll_unpin(cx)).await
            };
            let (peer, _) = tokio::select! {
                upgraded = listener.upgrade(back.compat(), accepted) => upgraded.unwrap(),
                ended = dial => panic!("{ended:?}"),
            };
            let expects_tls = dialler_has && listener_has && tls::has_aes();
            assert_eq!(peer == dialler_id, expects_tls);
        }
    }

    #[test]
    fn slow_links_and_dial_backs_get_noise() {
        let traffic = Traffic::default();
        let offers = |address, port| wants_tls(&dialled(address, port), &traffic);
        assert_eq!(offers(REMOTE, PortUse::Reuse), tls::has_aes());
        assert!(!offers(REMOTE, PortUse::New));
        let limit = RateLimit {
            bytes_per_s: TLS_RATE_MIN / 2,
            is_default: false,
        };
        traffic.meter().set_rate(Direction::Up, Some(limit));
        assert!(!offers(REMOTE, PortUse::Reuse));
        let loopback = offers("/ip4/127.0.0.1/tcp/1", PortUse::Reuse);
        assert_eq!(loopback, tls::has_aes());
    }
}
