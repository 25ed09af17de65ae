//! The node's transports: TCP (with an optional private network key), QUIC, circuit relay and DNS.
//! A guard below DNS applies the address policy and the operator's lists to resolved addresses.

use std::{
    io,
    net::IpAddr,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use futures::FutureExt;
use futures_timer::Delay;
use libp2p::{
    Multiaddr, PeerId,
    core::{
        Transport,
        muxing::StreamMuxerBox,
        transport::{
            DialOpts, ListenerId, PortUse, TransportError, TransportEvent,
            timeout::TransportTimeout,
        },
    },
    identity,
    multiaddr::Protocol,
    noise,
    pnet::{PnetConfig, PreSharedKey},
    relay, tcp,
};
use opus_swarm::meter::{Transport::Quic, Zone};

use self::names::Resolvers;
use super::{
    addr::{Policy, ip_of, is_global, is_name, peer_of, without_peer},
    circuit_dials::CircuitDials,
    connections::{Connections, Dial},
    contacts::{DialledHosts, ResolvedPeers},
    limits::Lists,
    quic::{EmulatedHost, QuicOptions, QuicSettings, QuicTransport},
    security::Security,
    shared_port::{SharedPort, fallback_of},
    tls::Tls,
};
use crate::{
    task::lock,
    traffic::{Ports, Traffic, metered},
};

mod names;

/// Longest time to establish a connection, with its handshake. 10 s, as in libp2p: a silent peer,
/// or one with another private network key, would otherwise block all further dials to it.
const CONNECT_MAX: Duration = Duration::from_secs(10);

/// Under a narrow upload limit, a dial or a punch over QUIC waits this long, so that TCP wins.
const QUIC_DELAY_NARROW: Duration = Duration::from_millis(1_500);

tokio::task_local! {
    /// Set during a dial to an address from the configuration. The dial may resolve a name, and the
    /// guard below DNS sees only the resolved address.
    static CONFIGURED: ();
    /// Set during a dial to a name.
    static NAMED: ();
}

/// Address rules and the meter, shared by the transports and the node, which changes them while
/// it runs.
#[derive(Clone, Debug)]
pub struct Guard {
    rules: Arc<Mutex<Rules>>,
    traffic: Traffic,
    dialled: Arc<Mutex<DialledHosts>>,
    resolved: Arc<Mutex<ResolvedPeers>>,
    shared_port: SharedPort,
}

#[derive(Debug)]
struct Rules {
    policy: Policy,
    /// Addresses from the configuration, without their final peer.
    configured: Vec<Multiaddr>,
    lists: Arc<Lists>,
    /// See [`Guard::limit_window`].
    window: Option<u64>,
}

impl Guard {
    /// Allows the addresses that `policy` allows, and those in `configured`.
    pub fn new(policy: Policy, configured: &[Multiaddr]) -> Self {
        let rules = Rules {
            policy,
            configured: dialled_for(configured),
            lists: Arc::default(),
            window: None,
        };
        Self {
            rules: Arc::new(Mutex::new(rules)),
            traffic: Traffic::default(),
            dialled: Arc::default(),
            resolved: Arc::default(),
            shared_port: SharedPort::default(),
        }
    }

    /// Also applies the operator's lists to all dials.
    #[must_use]
    pub fn with_lists(self, lists: Lists) -> Self {
        self.rules().lists = Arc::new(lists);
        self
    }

    /// Replaces the operator's addresses and lists.
    pub fn reconfigure(&self, configured: &[Multiaddr], lists: Lists) {
        let mut rules = self.rules();
        rules.configured = dialled_for(configured);
        rules.lists = Arc::new(lists);
    }

    /// Limits the QUIC receive window of a substream. Applies only to transports built afterwards,
    /// because quinn cannot change the windows of a running one.
    pub fn limit_window(&self, bytes: Option<u64>) {
        self.rules().window = bytes;
    }

    /// The operator's lists.
    pub fn lists(&self) -> Arc<Lists> {
        Arc::clone(&self.rules().lists)
    }

    /// The meter and the accounts of the node.
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// The public hosts that this node has recently dialled from its listening ports.
    pub fn dialled_hosts(&self) -> MutexGuard<'_, DialledHosts> {
        self.dialled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces a name in the `address` of a connection to `peer` by the IP address that answered.
    pub fn resolve(&self, peer: &PeerId, address: &Multiaddr) -> Multiaddr {
        lock(&self.resolved).resolve(peer, address)
    }

    /// The entrance for connections that arrive at a gateway's port.
    pub const fn shared_port(&self) -> &SharedPort {
        &self.shared_port
    }

    /// Replaces the policy.
    pub fn set_policy(&self, policy: Policy) {
        self.rules().policy = policy;
    }

    /// The policy in force.
    pub fn policy(&self) -> Policy {
        self.rules().policy.clone()
    }

    /// Whether datagrams are exchanged with this address: one that may be dialled, at any port.
    pub fn admits(&self, ip: IpAddr) -> bool {
        let rules = self.rules();
        let configured = || {
            rules
                .configured
                .iter()
                .any(|known| ip_of(known) == Some(ip))
        };
        rules.policy.allows(&Multiaddr::from(ip)) || configured()
    }

    fn rules(&self) -> MutexGuard<'_, Rules> {
        self.rules.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_configured(&self, address: &Multiaddr) -> bool {
        let address = without_peer(address.clone());
        self.rules().configured.contains(&address)
    }

    /// Checks a resolved address before it is dialled. Returns the lists, to check the peer after
    /// the handshake.
    fn check_address(&self, address: &Multiaddr) -> Result<Arc<Lists>, Refused> {
        let rules = self.rules();
        let is_configured = CONFIGURED.try_with(|()| ()).is_ok();
        if !is_configured && !rules.policy.allows(address) {
            return Err(Refused::Policy(address.clone()));
        }
        if !rules.lists.may_admit(peer_of(address), address) {
            return Err(Refused::Listed(address.clone()));
        }
        if self.traffic.is_offline() && self.traffic.route_of(address).zone != Zone::Loopback {
            return Err(Refused::Offline);
        }
        Ok(Arc::clone(&rules.lists))
    }
}

/// The addresses actually dialled for the configured ones. For a circuit, that is its relay.
fn dialled_for(configured: &[Multiaddr]) -> Vec<Multiaddr> {
    let direct = |address: &Multiaddr| {
        let parts = address.iter();
        parts
            .take_while(|part| !matches!(part, Protocol::P2pCircuit))
            .collect()
    };
    let dialled = configured.iter().map(direct).map(without_peer);
    dialled
        .flat_map(|address| fallback_of(&address).into_iter().chain([address]))
        .collect()
}

/// Why an address is not dialled.
#[derive(Debug, thiserror::Error)]
enum Refused {
    /// Only `bootstrap` may name such an address.
    #[error("not dialled: {0} came from another node, and `private_addresses` excludes it")]
    Policy(Multiaddr),
    /// On `deny`, or missing on `allow`.
    #[error("not dialled: `allow` and `deny` exclude {0}")]
    Listed(Multiaddr),
    #[error("another node answered at {0}")]
    OtherPeer(Multiaddr),
    #[error("not dialled: limits.month is used up")]
    Offline,
}

/// An error while building the transport.
#[derive(Debug, thiserror::Error)]
pub enum TransportFailure {
    /// The noise keys could not be derived from the identity.
    #[error("the identity key does not fit the Noise handshake: {0}")]
    Noise(#[from] noise::Error),
    /// The identity could not sign a certificate.
    #[error("the identity key does not fit the QUIC handshake: {0}")]
    Quic(io::Error),
}

/// TCP, QUIC, DNS and, if `relayed`, the circuit relay client, for the given identity.
///
/// A private network key closes TCP to outsiders and disables QUIC, which cannot use such a key.
pub fn real(
    keypair: &identity::Keypair,
    psk: Option<PreSharedKey>,
    relayed: bool,
    guard: Guard,
) -> Result<(Connections, Option<relay::client::Behaviour>), TransportFailure> {
    let probes_mtu = !guard.traffic.is_narrow();
    let direct = direct(keypair, psk, &guard, probes_mtu)?;
    let direct = TransportTimeout::new(direct, CONNECT_MAX).boxed();
    let ports = Ports::default();
    let inner = metered(direct, guard.traffic.clone(), ports.clone(), probes_mtu);
    let guarded = Guarded {
        inner,
        guard: guard.clone(),
        ports,
    };
    let mut resolvers = Resolvers::new(guarded.boxed());
    let inner = resolvers.read();
    let transport = Marked {
        inner,
        guard,
        resolvers,
    }
    .boxed();
    if !relayed {
        return Ok((transport, None));
    }

    let (transport, client) = with_circuits(transport, keypair)?;
    Ok((transport, Some(client)))
}

/// The node's QUIC and its meter on `host`. It opens no socket of this machine.
pub fn emulated_quic(
    keypair: &identity::Keypair,
    guard: &Guard,
    host: Arc<dyn EmulatedHost>,
) -> Result<Connections, TransportFailure> {
    let quic = quic(keypair, guard, true, Some(host))?;
    let direct = TransportTimeout::new(quic, CONNECT_MAX).boxed();

    Ok(metered(
        direct,
        guard.traffic.clone(),
        Ports::emulated(),
        true,
    ))
}

/// Adds connections through circuit relays to `transport`.
pub fn with_circuits(
    transport: Connections,
    keypair: &identity::Keypair,
) -> Result<(Connections, relay::client::Behaviour), TransportFailure> {
    let (circuits, client) = relay::client::new(keypair.public().to_peer_id());
    let circuits = secure(CircuitDials::new(circuits), keypair)?;

    let both = TransportTimeout::new(circuits, CONNECT_MAX)
        .or_transport(transport)
        .map(|either, _| either.into_inner());
    Ok((both.boxed(), client))
}

/// TCP, and QUIC unless a private network key excludes it.
fn direct(
    keypair: &identity::Keypair,
    psk: Option<PreSharedKey>,
    guard: &Guard,
    probes_mtu: bool,
) -> Result<Connections, TransportFailure> {
    let tls = Tls::new(keypair);
    let tls = tls.inspect_err(|error| tracing::warn!(%error, "no TLS: TCP uses only Noise"));
    let security = Security {
        noise: noise::Config::new(keypair)?,
        tls: tls.ok().map(|tls| (tls, guard.traffic.clone())),
    };
    let tcp = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true));
    let tcp = guard.shared_port.extend(tcp, psk.is_some());
    let paths = guard.traffic.tcp_paths().clone();
    let upgrade = move |socket, end| {
        let (socket, listing) = paths.watch(socket);
        let upgrading = async move {
            let (peer, muxer) = match psk {
                Some(key) => {
                    let private = PnetConfig::new(key).handshake(socket).await;
                    let private = private.map_err(io::Error::other)?;
                    security.upgrade(private, end).await?
                }
                None => security.upgrade(socket, end).await?,
            };
            listing.publish(peer);
            io::Result::Ok((peer, muxer))
        };
        upgrading.boxed()
    };

    let tcp = tcp.and_then(upgrade).boxed();
    if psk.is_some() {
        return Ok(tcp);
    }
    let both = tcp.or_transport(quic(keypair, guard, probes_mtu, None)?);
    Ok(both.map(|either, _| either.into_inner()).boxed())
}

fn quic(
    keypair: &identity::Keypair,
    guard: &Guard,
    probes_mtu: bool,
    host: Option<Arc<dyn EmulatedHost>>,
) -> Result<QuicTransport, TransportFailure> {
    let options = QuicOptions {
        window_bytes: guard.rules().window,
        probes_mtu,
        host,
    };
    let settings = QuicSettings::new(keypair, options).map_err(TransportFailure::Quic)?;

    Ok(QuicTransport::new(
        settings,
        guard.traffic.quic_paths().clone(),
    ))
}

/// Adds Noise and yamux to a byte stream transport that has no use for TLS: circuits, whose relay
/// bounds their speed, and emulated links.
pub fn secure<T>(transport: T, keypair: &identity::Keypair) -> Result<Connections, TransportFailure>
where
    T: Transport + Send + Unpin + 'static,
    T::Output: futures::AsyncRead + futures::AsyncWrite + Unpin + Send + 'static,
    T::Error: Send + Sync,
    T::Dial: Send,
    T::ListenerUpgrade: Send,
{
    let noise = noise::Config::new(keypair)?;
    let security = Security { noise, tls: None };
    let upgrade = move |socket, end| security.upgrade(socket, end).boxed();
    Ok(transport.and_then(upgrade).boxed())
}

/// Marks dials to configured addresses. Wraps the DNS transport, so that it sees unresolved names.
struct Marked {
    inner: Connections,
    guard: Guard,
    resolvers: Resolvers,
}

/// Applies the address rules. It is below DNS and the circuit relay client, so it sees resolved
/// addresses and the relay's address.
struct Guarded {
    inner: Connections,
    guard: Guard,
    ports: Ports,
}

impl Marked {
    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Dial, TransportError<io::Error>> {
        if !is_name(&address) {
            return self.dial_marked(address, opts);
        }

        if self.resolvers.is_stale() {
            self.inner = self.resolvers.read();
        }
        let dial = NAMED.sync_scope((), || self.dial_marked(address, opts))?;
        Ok(NAMED.scope((), dial).boxed())
    }

    fn dial_marked(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Dial, TransportError<io::Error>> {
        if !self.guard.is_configured(&address) {
            return self.inner.dial(address, opts);
        }
        let dial = CONFIGURED.sync_scope((), || self.inner.dial(address, opts))?;
        Ok(CONFIGURED.scope((), dial).boxed())
    }
}

impl Guarded {
    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Dial, TransportError<io::Error>> {
        let refuse = |refused| TransportError::Other(io::Error::other(refused));
        let lists = self.guard.check_address(&address).map_err(refuse)?;
        let dial = self.inner.dial(address.clone(), opts)?;
        if opts.port_use == PortUse::Reuse && is_global(&address) {
            self.guard.dialled_hosts().insert(&address);
        }
        let (traffic, ports) = (self.guard.traffic.clone(), self.ports.clone());
        let is_configured = CONFIGURED.try_with(|()| ()).is_ok();
        let resolved = NAMED.try_with(|()| Arc::clone(&self.guard.resolved)).ok();
        let checked = async move {
            let route = traffic.route_of(&address);
            let is_costly = route.transport == Quic && route.zone != Zone::Loopback;
            if is_costly && traffic.is_narrow() {
                Delay::new(QUIC_DELAY_NARROW).await;
            }
            let count = || traffic.meter().count_dial(route);
            count();
            let is_direct = route.zone != Zone::Remote;
            let (peer, muxer) = tokio::select! {
                biased;
                // A failed dial has retransmitted its first packet about three times.
                dialled = dial => dialled.inspect_err(|_| (0..3).for_each(|_| count()))?,
                refusal = ports.refusal_of_dial(&address, is_direct) => return Err(refusal),
            };
            // A router may pass this address to another node of the same home. libp2p would notice
            // only after it has dropped the dials to all other addresses. For a bootstrap address,
            // `doctor` needs libp2p's error, which names the node that answered.
            if !is_configured && peer_of(&address).is_some_and(|wanted| wanted != peer) {
                return Err(io::Error::other(Refused::OtherPeer(address)));
            }
            if lists.admit(peer, &address) {
                if let Some(resolved) = resolved {
                    lock(&resolved).insert(peer, &address);
                }
                return Ok((peer, muxer));
            }
            Err(io::Error::other(Refused::Listed(address)))
        };
        Ok(checked.boxed())
    }
}

/// Both wrappers change dials only.
macro_rules! wrapper {
    ($name:ident) => {
        impl Transport for $name {
            type Output = (PeerId, StreamMuxerBox);
            type Error = io::Error;
            type ListenerUpgrade = <Connections as Transport>::ListenerUpgrade;
            type Dial = Dial;

            fn listen_on(
                &mut self,
                id: ListenerId,
                address: Multiaddr,
            ) -> Result<(), TransportError<io::Error>> {
                self.inner.listen_on(id, address)
            }

            fn remove_listener(&mut self, id: ListenerId) -> bool {
                self.inner.remove_listener(id)
            }

            fn dial(
                &mut self,
                address: Multiaddr,
                opts: DialOpts,
            ) -> Result<Dial, TransportError<io::Error>> {
                Self::dial(self, address, opts)
            }

            fn poll(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
            ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
                Pin::new(&mut self.inner).poll(cx)
            }
        }
    };
}

wrapper!(Marked);
wrapper!(Guarded);

#[cfg(test)]
mod tests;
