//! Builds the runtime from the configuration.

use std::path::Path;

use libp2p::{identity::Keypair, multiaddr::Protocol, pnet::PreSharedKey};
use opus_config::{Config, PrivateAddresses, Profile, settings::Settings, wall_clock::since_1970};
use opus_core::Seed;
use opus_model::money::micro;
use opus_runtime::{Handle, MachineConfigs, Parts, Runtime, admission::Gatekeeper, limits};
use opus_transport::net::{
    Guard, NetOptions,
    addr::Policy,
    datagrams::{DatagramTransport, Socket},
    limits::{AddressLimits, Lists},
    peers::MeshConfig,
    transport,
};
use rand::{TryRng, rngs::SysRng};

use super::{RunError, error::system, files::Files, listen};

/// Neighbours that a node with a narrow uplink dials. Each new connection fills such an uplink for
/// half a second; its cluster and its overlays give the node further neighbours.
const MESH_MIN_NARROW: usize = 2;

/// Builds a node that listens, but does not run yet.
pub(super) fn build(
    config: &Config,
    files: &Files,
    gatekeeper: Option<Gatekeeper>,
) -> Result<(Runtime, Handle), RunError> {
    let mut entropy = [0; 32];
    SysRng
        .try_fill_bytes(&mut entropy)
        .map_err(|error| system("draw random numbers")(std::io::Error::other(error.to_string())))?;
    let keypair: Keypair = files.identity.keypair();
    let psk = config.net.psk_file.as_deref().map(read_psk).transpose()?;
    let reserved = listen::reserve(config)?;
    let mut options = net_options(config);
    options.listen.clone_from(&reserved.addresses);
    options.known = files.anchors.saved().to_vec();
    let guard = Guard::new(policy(config), &config.net.bootstrap).with_lists(options.lists.clone());
    limits::set_rates(guard.traffic().meter(), &config.limits);
    if guard.traffic().is_narrow() {
        options.mesh.mesh_min = MESH_MIN_NARROW;
    }
    guard.limit_window(limits::receive_window(&config.limits));
    let (connections, relay_client) =
        transport::real(&keypair, psk, config.net.nat.relay_client, guard.clone())?;
    let line = config
        .net
        .ping_port
        .and_then(|port| open_line(config, port));
    let parts = Parts {
        keypair,
        transport: connections,
        line,
        relay_client,
        guard,
        gatekeeper,
        options,
        machines: MachineConfigs {
            prices: config.prices.clone(),
            probe: opus_probe::Config {
                epoch: since_1970(),
                ..opus_probe::Config::default()
            },
            site: opus_site::Config {
                cost_price: config.cost_price,
                apps_max: config.limits.apps,
                ..opus_site::Config::default()
            },
            fetch: opus_fetch::module::Config {
                bytes_max: limits::share_for_buffers(config.limits.memory_bytes),
                ..opus_fetch::module::Config::default()
            },
            authority: config.market.authority,
            trader: opus_market::cell::Config {
                slots: config.market.slots,
                reserve: opus_market::Money(micro(config.market.reserve)),
                ..opus_market::cell::Config::default()
            },
            ..MachineConfigs::default()
        },
        boots: files.boots,
        seed: Seed::from_entropy(entropy),
    };
    let started = Runtime::new(parts)?;
    drop(reserved);
    Ok(started)
}

/// Passes each change of the network options to the running node. Never ends.
pub(super) async fn follow(settings: &Settings, handle: &Handle) {
    let mut changes = settings.watch();
    // A reload during the start would otherwise be missed.
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        let options = net_options(&changes.borrow_and_update());
        handle.order(move |core| core.reconfigure(options));
    }
}

/// The socket for datagrams. A node without one measures by dials.
fn open_line(config: &Config, port: u16) -> Option<Box<dyn DatagramTransport>> {
    // A listener that the operator configured at that port comes first.
    let is_taken = |address: &libp2p::Multiaddr| address.iter().any(|it| it == Protocol::Udp(port));
    let port = if config.net.listen.iter().any(is_taken) {
        0
    } else {
        port
    };
    match Socket::open(&config.net.listen, port) {
        Ok(socket) => Some(Box::new(socket)),
        Err(error) => {
            tracing::warn!(%error, "failed to open the ping socket; measuring by dialling instead");
            None
        }
    }
}

/// The policy for dialling addresses learned from other nodes.
fn policy(config: &Config) -> Policy {
    if config.is_loopback_only() {
        return Policy::LoopbackOnly;
    }
    match config.net.private_addresses {
        PrivateAddresses::Any => Policy::Any,
        PrivateAddresses::Own => Policy::GlobalAndOwn(Vec::new()),
        PrivateAddresses::Never => Policy::GlobalOnly,
    }
}

fn net_options(config: &Config) -> NetOptions {
    use libp2p::kad::Mode;
    NetOptions {
        network: config.network.clone(),
        site: config.site.clone().filter(|site| !site.is_empty()),
        listen: config.net.listen.clone(),
        bootstrap: config.net.bootstrap.clone(),
        mesh: MeshConfig::default(),
        connections_max: config.limits.connections,
        address_limits: AddressLimits {
            per_address: config.limits.per_address,
            per_block: config.limits.per_block,
            share: config.limits.connections as usize * 3 / 4,
            ..AddressLimits::default()
        },
        kademlia: match config.net.kademlia {
            opus_config::Kademlia::Off => None,
            opus_config::Kademlia::Auto => Some(None),
            opus_config::Kademlia::Client => Some(Some(Mode::Client)),
            opus_config::Kademlia::Server => Some(Some(Mode::Server)),
        },
        mdns: config.net.mdns,
        upnp: config.net.nat.upnp,
        autonat_client: config.net.nat.autonat_client,
        autonat_server: config.net.nat.autonat_server,
        relay_client: config.net.nat.relay_client,
        relay_server: config.net.nat.relay_server,
        home: config.net.private_addresses == PrivateAddresses::Own,
        hide_listen_addresses: config.profile == Profile::Home && !config.is_loopback_only(),
        lists: Lists {
            allow: config.net.allow.clone(),
            deny: config.net.deny.clone(),
        },
        ..NetOptions::isolated()
    }
}

fn read_psk(path: &Path) -> Result<PreSharedKey, RunError> {
    let failed = |why: String| RunError::Psk {
        path: path.display().to_string(),
        why,
    };
    let key = opus_config::identity::read_psk(path).map_err(|error| failed(error.to_string()))?;
    let mode = std::fs::metadata(path).map_or(0, |it| opus_keys::sys::mode(&it));
    if mode & 0o077 != 0 {
        let path = path.display();
        tracing::warn!("other users can read the private network key; run: chmod 600 {path}");
    }
    Ok(PreSharedKey::new(key))
}
