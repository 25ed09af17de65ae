//! Gives the nodes of a town the settings of a daemon without a configuration.

use std::{sync::Arc, time::Duration};

use libp2p::{
    core::{Transport, transport::timeout::TransportTimeout},
    identity::Keypair,
    relay,
};
use opus_config::{BaseDirectories, Config, ConfigError, Layers};
use opus_runtime::{Handle, Permits, limits};
use opus_site::Lending;
use opus_transport::{
    net::{
        Connections, Guard, NetOptions,
        addr::Policy,
        limits::AddressLimits,
        transport::{emulated_quic, secure, with_circuits},
    },
    traffic::{Ports, metered},
};

use super::{Town, transport::TownTransport};
use crate::{Wires, packets::LabHost};

/// Longest time to establish a connection, as in the daemon.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// Interval at which the daemon passes its limits to the event loop.
const LIMITS_INTERVAL: Duration = Duration::from_secs(1);

/// The network layer of one node.
pub(crate) struct NetParts {
    pub(crate) transport: Connections,
    pub(crate) relay_client: Option<relay::client::Behaviour>,
    pub(crate) guard: Guard,
    pub(crate) options: NetOptions,
    /// The result of the default limits; `None` for a node without limits.
    pub(crate) permits: Option<Permits>,
}

/// Builds the network layer of a node in a town. `base` has its addresses, its mesh and its limit
/// on connections. With a `host`, the node has QUIC instead of TCP.
pub(crate) fn net_parts(
    town: Town,
    node: usize,
    wires: &Wires,
    keypair: &Keypair,
    base: NetOptions,
    host: Option<LabHost>,
) -> anyhow::Result<NetParts> {
    let config = default_config()?;
    let guard = Guard::new(Policy::GlobalAndOwn(Vec::new()), &base.bootstrap);
    limits::set_rates(guard.traffic().meter(), &config.limits);

    let direct = if let Some(host) = host {
        emulated_quic(keypair, &guard, Arc::new(host))?
    } else {
        let tcp = TownTransport::new(town, node, wires.clone(), guard.clone());
        let direct = TransportTimeout::new(secure(tcp, keypair)?, CONNECT_MAX).boxed();
        metered(direct, guard.traffic().clone(), Ports::emulated(), false)
    };
    let (transport, relay_client) = with_circuits(direct, keypair)?;

    Ok(NetParts {
        transport,
        relay_client: Some(relay_client),
        guard,
        options: options(&config, base),
        permits: Some(permits(&config)),
    })
}

/// Applies `permits` until the node stops. The daemon's limiter would measure the memory of the
/// whole lab, and needs a data directory.
pub(crate) async fn apply_limits(handle: Handle, permits: Permits) {
    loop {
        let permits = permits.clone();
        if handle.ask(|core| core.apply_limits(permits)).await.is_err() {
            return;
        }
        tokio::time::sleep(LIMITS_INTERVAL).await;
    }
}

fn default_config() -> Result<Config, ConfigError> {
    // A configuration needs a data directory, but the lab never opens this one.
    let directories = BaseDirectories {
        data_home: Some("/nonexistent".into()),
        ..BaseDirectories::default()
    };
    Ok(Config::of_layers(Layers::default(), &directories)?.0)
}

/// mDNS and `UPnP` stay off, because they would use real sockets.
fn options(config: &Config, base: NetOptions) -> NetOptions {
    NetOptions {
        address_limits: AddressLimits {
            per_address: config.limits.per_address,
            per_block: config.limits.per_block,
            share: base.connections_max as usize * 3 / 4,
            ..AddressLimits::default()
        },
        kademlia: Some(None),
        autonat_client: config.net.nat.autonat_client,
        autonat_server: config.net.nat.autonat_server,
        relay_client: config.net.nat.relay_client,
        relay_server: config.net.nat.relay_server,
        home: true,
        hide_listen_addresses: true,
        ..base
    }
}

fn permits(config: &Config) -> Permits {
    Permits {
        lending: Lending {
            carry: config.carry.policy,
            ..Lending::default()
        },
        accepts_connections: true,
        programs_may_send: true,
        ring_bytes: limits::share_for_buffers(config.limits.memory_bytes),
    }
}
