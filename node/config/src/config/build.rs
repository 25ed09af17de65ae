//! Builds the typed configuration from merged values, and applies the rules between keys.

use std::{path::Path, time::Duration};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_site::Carry;

use super::{
    Apps, BaseDirectories, CarryConfig, Config, ConfigError, DnsConfig, Frontends, HostingScope,
    Limits, LinkPrices, Log, MarketOffer, MergedConfig, Metrics, NatConfig, NetConfig, Origin,
    ProfileLimits, RunPolicy, Trusted, is_loopback,
    keys::{self, Key},
    paths,
    prices::{named, thousandths},
    programs::public_key,
};

/// Builds the configuration, and adds derived values to `merged`.
///
/// Errors: [`ConfigError::NoHome`], and [`ConfigError::Value`] for a node without a listener.
pub(super) fn build(
    merged: &mut MergedConfig,
    directories: &BaseDirectories,
) -> Result<Config, ConfigError> {
    quiet_on_loopback(merged);
    derive_ping(merged);
    derive_lending(merged);
    derive_connections(merged);
    warn_of_metrics(merged);
    default_paths(merged, directories)?;
    let owners = merged.get(&keys::CARRY_OWNERS);
    Ok(Config {
        network: merged.of(&keys::NETWORK),
        site: merged.get(&keys::SITE),
        data_dir: merged.of(&keys::DATA_DIR),
        socket: merged.of(&keys::SOCKET),
        profile: merged.of(&keys::PROFILE),
        net: net(merged)?,
        limits: limits(merged),
        prices: LinkPrices {
            half_us: merged
                .get(&keys::OVERLAY_LINK_PRICE_MS)
                .map_or(0, thousandths),
            provider: merged
                .get(&keys::OVERLAY_PROVIDER)
                .and_then(|it| named(&it)),
            inside_permille: merged.get(&keys::OVERLAY_INSIDE).map_or(1_000, thousandths),
            links: merged.get(&keys::OVERLAY_LINK).unwrap_or_default(),
        },
        cost_price: merged.of(&keys::OVERLAY_COST_PRICE),
        market: MarketOffer {
            slots: merged.of(&keys::MARKET_SLOTS),
            reserve: merged.of(&keys::MARKET_RESERVE),
            authority: merged.get(&keys::MARKET_AUTHORITY),
        },
        apps: apps(merged)?,
        outbound: merged.of(&keys::OUTBOUND),
        frontends: frontends(merged),
        carry: CarryConfig {
            policy: merged.of(&keys::CARRY),
            owners: owners.map(|texts| texts.iter().filter_map(|it| public_key(it)).collect()),
        },
        log: Log {
            filter: merged.of(&keys::LOG_FILTER),
            format: merged.of(&keys::LOG_FORMAT),
        },
        drain: Duration::from_millis(merged.of(&keys::DRAIN_MS)),
    })
}

/// Disables everything that would send beyond loopback, overriding the profile.
fn quiet_on_loopback(merged: &mut MergedConfig) {
    if !merged.of(&keys::LISTEN).iter().all(is_loopback) {
        return;
    }
    for key in [
        keys::MDNS,
        keys::UPNP,
        keys::AUTONAT_CLIENT,
        keys::AUTONAT_SERVER,
        keys::RELAY_CLIENT,
        keys::RELAY_SERVER,
    ] {
        if merged.of(&key) {
            merged.set(&key, false, "listens on loopback only");
        }
    }
}

/// Disables ping in a private network, whose nodes must be invisible to outsiders. A node that
/// listens only on ephemeral ports also uses one for ping.
fn derive_ping(merged: &mut MergedConfig) {
    if merged.get(&keys::PSK_FILE).is_some() && merged.of(&keys::PING) {
        merged.set(&keys::PING, false, "follows from psk_file");
    }
    if is_default(merged, &keys::PING_PORT) && merged.of(&keys::LISTEN).iter().all(is_on_any_port) {
        merged.set(&keys::PING_PORT, 0, "follows from listen");
    }
}

/// A node that runs nothing for applications has no slots to offer. By default, it forwards only
/// for attached applications.
fn derive_lending(merged: &mut MergedConfig) {
    const WHY: &str = "follows from apps.run";
    if merged.of(&keys::APPS_RUN) == RunPolicy::Off {
        if merged.of(&keys::HOSTING) == HostingScope::None {
            merged.set(&keys::MARKET_SLOTS, 0, WHY);
        }
        if is_default(merged, &keys::CARRY) {
            merged.set(&keys::CARRY, Carry::Attached.name(), WHY);
        }
    }
}

/// A connection takes up to 256 KiB with its buffers and circuits. An agent needs 100 of them.
fn derive_connections(merged: &mut MergedConfig) {
    if merged.is_from_profile(&keys::LIMITS_CONNECTIONS)
        && !merged.is_from_profile(&keys::LIMITS_MEMORY)
    {
        let memory = merged.get(&keys::LIMITS_MEMORY).unwrap_or(u64::MAX);
        let connections = u32::try_from(memory / (256 << 10))
            .unwrap_or(u32::MAX)
            .clamp(100, 16_384);
        merged.set(
            &keys::LIMITS_CONNECTIONS,
            connections,
            "follows from limits.memory",
        );
    }
}

/// A listener on a network address and `metrics_allow` each have no effect without the other.
fn warn_of_metrics(merged: &mut MergedConfig) {
    let public = match merged.of(&keys::METRICS) {
        Metrics::At(address) if !address.ip().is_loopback() => Some(address),
        Metrics::At(_) | Metrics::Default | Metrics::Off => None,
    };
    let warning = match (public, merged.of(&keys::METRICS_ALLOW).is_empty()) {
        (Some(address), true) => format!(
            "no other machine may read the metrics at {address}; add its address to metrics_allow"
        ),
        (None, false) => "metrics_allow has no effect, because the metrics are not served at a \
                          network address; set metrics = \"0.0.0.0:4880\""
            .to_owned(),
        (Some(_), false) | (None, true) => return,
    };
    merged.warnings.push(warning);
}

fn is_default(merged: &MergedConfig, key: &Key) -> bool {
    merged.origin(key) == Some(&Origin::Default)
}

fn is_on_any_port(address: &Multiaddr) -> bool {
    address
        .iter()
        .any(|part| matches!(part, Protocol::Tcp(0) | Protocol::Udp(0)))
}

/// Sets the default data directory and socket, unless a source sets them.
pub(super) fn default_paths(
    merged: &mut MergedConfig,
    directories: &BaseDirectories,
) -> Result<(), ConfigError> {
    let network = merged.of(&keys::NETWORK);
    let home = directories.home.as_deref();
    if merged.value(&keys::DATA_DIR).is_none() {
        let data_dir = directories.data_dir(&network).ok_or(ConfigError::NoHome)?;
        set_path(merged, &keys::DATA_DIR, &data_dir, home).map_err(|problem| {
            let variable = match directories.service_state {
                Some(_) => "STATE_DIRECTORY",
                None => "XDG_DATA_HOME or HOME",
            };
            ConfigError::Value {
                key: keys::DATA_DIR.to_string(),
                origin: Origin::Variable(variable.to_owned()),
                line: None,
                problem,
            }
        })?;
    }
    if merged.value(&keys::SOCKET).is_none() {
        let socket = directories.socket(&network, &merged.of(&keys::DATA_DIR));
        set_path(merged, &keys::SOCKET, &socket, home)
            .map_err(|problem| merged.invalid(&keys::SOCKET, problem))?;
    }
    Ok(())
}

fn set_path(
    merged: &mut MergedConfig,
    key: &Key,
    path: &Path,
    home: Option<&Path>,
) -> Result<(), String> {
    let path = paths::resolve(&path.to_string_lossy(), home)?;
    merged.set(key, path, "follows from network");
    Ok(())
}

fn net(merged: &MergedConfig) -> Result<NetConfig, ConfigError> {
    let mut listen = Vec::new();
    for address in merged.of(&keys::LISTEN) {
        // A repeated address would find its port in use.
        if is_on_any_port(&address) || !listen.contains(&address) {
            listen.push(address);
        }
    }
    if listen.is_empty() {
        return Err(merged.invalid(&keys::LISTEN, "needs at least one address".to_owned()));
    }
    Ok(NetConfig {
        listen,
        listen_is_default: is_default(merged, &keys::LISTEN),
        ping_port: merged.of(&keys::PING).then(|| merged.of(&keys::PING_PORT)),
        psk_file: merged.get(&keys::PSK_FILE),
        network_key: merged.get(&keys::NETWORK_KEY),
        ticket_file: merged.get(&keys::TICKET_FILE),
        bootstrap: merged.of(&keys::BOOTSTRAP),
        mdns: merged.of(&keys::MDNS),
        kademlia: merged.of(&keys::KADEMLIA),
        private_addresses: merged.of(&keys::PRIVATE_ADDRESSES),
        allow: merged.of(&keys::ALLOW),
        deny: merged.of(&keys::DENY),
        nat: NatConfig {
            upnp: merged.of(&keys::UPNP),
            autonat_client: merged.of(&keys::AUTONAT_CLIENT),
            autonat_server: merged.of(&keys::AUTONAT_SERVER),
            relay_client: merged.of(&keys::RELAY_CLIENT),
            relay_server: merged.of(&keys::RELAY_SERVER),
        },
    })
}

fn frontends(merged: &MergedConfig) -> Frontends {
    Frontends {
        names: merged.get(&keys::NAMES_LISTEN).map(|listen| DnsConfig {
            listen,
            zone: merged.of(&keys::NAMES_ZONE),
            rate: merged.of(&keys::NAMES_RATE),
        }),
        reach_block: merged.of(&keys::REACH_BLOCK),
        gateway: [merged.of(&keys::GATEWAY), merged.of(&keys::GATEWAY_ADDED)].concat(),
        gateway_added: merged.of(&keys::GATEWAY_ADDED),
        clients_max: merged.of(&keys::LIMITS_CLIENTS),
        idle_timeout: Some(Duration::from_secs(merged.of(&keys::LIMITS_IDLE_S)))
            .filter(|timeout| !timeout.is_zero()),
        metrics: merged.of(&keys::METRICS),
        metrics_allow: merged.of(&keys::METRICS_ALLOW),
    }
}

fn limits(merged: &MergedConfig) -> Limits {
    Limits {
        memory_bytes: merged.get(&keys::LIMITS_MEMORY).unwrap_or(u64::MAX),
        connections: merged.of(&keys::LIMITS_CONNECTIONS),
        per_address: merged.of(&keys::LIMITS_PER_ADDRESS),
        per_block: merged.of(&keys::LIMITS_PER_BLOCK),
        apps: merged.of(&keys::LIMITS_APPS),
        disk_bytes: merged.get(&keys::LIMITS_DISK).unwrap_or(u64::MAX),
        up_bits_per_s: merged.get(&keys::LIMITS_UP),
        down_bits_per_s: merged.get(&keys::LIMITS_DOWN),
        month_bytes: merged.get(&keys::LIMITS_MONTH),
        from_profile: ProfileLimits {
            up: merged.is_from_profile(&keys::LIMITS_UP),
            down: merged.is_from_profile(&keys::LIMITS_DOWN),
            month: merged.is_from_profile(&keys::LIMITS_MONTH),
        },
    }
}

fn apps(merged: &MergedConfig) -> Result<Apps, ConfigError> {
    let first = merged.of(&keys::APPS_PORT_FIRST);
    let last = merged.of(&keys::APPS_PORT_LAST);
    let last = if last == 0 { first } else { last };
    if last < first || (first == 0 && last > 0) {
        let problem = format!("{last} is not a valid last port for a range that begins at {first}");
        return Err(merged.invalid(&keys::APPS_PORT_LAST, problem));
    }
    let run = merged.of(&keys::APPS_RUN);
    let wasm = Trusted::of(&merged.get(&keys::APPS_WASM).unwrap_or_default());
    if wasm != Trusted::NoOwner && run != RunPolicy::Approved {
        let problem = "requires apps.run = \"approved\"".to_owned();
        return Err(merged.invalid(&keys::APPS_WASM, problem));
    }
    Ok(Apps {
        only: merged.get(&keys::APPS_ONLY).unwrap_or_default(),
        run,
        wasm,
        host: merged.get(&keys::APPS_HOST),
        approved: merged.get(&keys::APPS_APPROVED).unwrap_or_default(),
        ports: (first, last),
        hosting: merged.of(&keys::HOSTING),
        banned: merged.get(&keys::HOSTING_BANNED).unwrap_or_default(),
        lacks_host: false,
    })
}
