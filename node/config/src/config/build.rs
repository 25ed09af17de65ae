//! Builds the typed configuration from merged values, and applies the rules between keys.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use libp2p::multiaddr::Protocol;
use opus_site::Carry;

use super::{
    Apps, BaseDirectories, CarryConfig, Config, ConfigError, DnsConfig, Frontends, Kademlia,
    Limits, LinkPrices, Log, LogFormat, MarketOffer, MergedConfig, Metrics, NatConfig, NetConfig,
    Origin, PrivateAddresses, Profile, ProfileLimits, RunPolicy, Trusted, is_loopback,
    kind::domain,
    paths,
    prices::{self, named, number, thousandths},
    programs::{self, public_key},
    units,
};

/// Origin of values that are disabled because the node listens on loopback only.
const LOOPBACK: &str = "listens on loopback only";

/// Builds the configuration, and adds derived values to `merged`.
///
/// Errors: [`ConfigError::NoHome`], and [`ConfigError::Value`] for a node without a listener.
pub(super) fn build(
    merged: &mut MergedConfig,
    directories: &BaseDirectories,
) -> Result<Config, ConfigError> {
    quiet_on_loopback(merged);
    derive_ping(merged);
    derive_slots(merged);
    derive_carry(merged);
    warn_of_metrics(merged);
    default_paths(merged, directories)?;
    let read = TypedValues(merged);
    let listen = read.list("listen");
    if listen.is_empty() {
        return Err(merged.invalid("listen", "needs at least one address".to_owned()));
    }
    Ok(Config {
        network: read.text("network"),
        site: read.get("site").map(|_| read.text("site")),
        data_dir: read.path("data_dir"),
        socket: read.path("socket"),
        profile: Profile::parse(&read.text("profile")).expect("checked: a profile"),
        net: net(&read, listen),
        limits: limits(&read),
        prices: prices(&read),
        cost_price: read.number("overlay.cost_price").unwrap_or(0.0),
        market: market(&read),
        apps: apps(&read)?,
        frontends: frontends(&read),
        carry: carry(&read),
        log: Log {
            filter: read.text("log.filter"),
            format: match read.text("log.format").as_str() {
                "json" => LogFormat::Json,
                _ => LogFormat::Text,
            },
        },
        drain: Duration::from_millis(read.count("drain_ms")),
    })
}

/// Disables everything that would send beyond loopback, overriding the profile.
fn quiet_on_loopback(merged: &mut MergedConfig) {
    let listen: Vec<libp2p::Multiaddr> = TypedValues(merged).list("listen");
    if !listen.iter().all(is_loopback) {
        return;
    }
    for name in [
        "mdns",
        "upnp",
        "autonat_client",
        "autonat_server",
        "relay_client",
        "relay_server",
    ] {
        if TypedValues(merged).flag(name) {
            merged.set(name, false.into(), LOOPBACK);
        }
    }
}

/// Disables ping in a private network, whose nodes must be invisible to outsiders. A node that
/// listens only on ephemeral ports also uses one for ping.
fn derive_ping(merged: &mut MergedConfig) {
    let read = TypedValues(merged);
    let private = read.get("psk_file").is_some() && read.flag("ping");
    let listen: Vec<libp2p::Multiaddr> = read.list("listen");
    let by_default = matches!(merged.values["ping_port"].1, Origin::Default);
    if private {
        merged.set("ping", false.into(), "follows from psk_file");
    }
    if by_default && listen.iter().all(is_on_any_port) {
        merged.set("ping_port", 0.into(), "follows from listen");
    }
}

/// A node that runs nothing for applications has no slots to offer.
fn derive_slots(merged: &mut MergedConfig) {
    if RunPolicy::parse(&TypedValues(merged).text("apps.run")) == RunPolicy::Off {
        merged.set("market.slots", 0.into(), "follows from apps.run");
    }
}

/// By default, a node that runs nothing for others forwards only for attached applications.
fn derive_carry(merged: &mut MergedConfig) {
    if merged.values.contains_key("carry") {
        return;
    }
    if RunPolicy::parse(&TypedValues(merged).text("apps.run")) == RunPolicy::Off {
        merged.set(
            "carry",
            Carry::Attached.name().into(),
            "follows from apps.run",
        );
    } else {
        let all = (Carry::All.name().into(), Origin::Default);
        merged.values.insert("carry", all);
    }
}

/// A listener on a network address and `metrics_allow` each have no effect without the other.
fn warn_of_metrics(merged: &mut MergedConfig) {
    let read = TypedValues(merged);
    let address = read.text("metrics").parse::<SocketAddr>().ok();
    let public = address.filter(|address| !address.ip().is_loopback());
    let warning = match (public, read.list::<String>("metrics_allow").is_empty()) {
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

fn is_on_any_port(address: &libp2p::Multiaddr) -> bool {
    address
        .iter()
        .any(|part| matches!(part, Protocol::Tcp(0) | Protocol::Udp(0)))
}

/// Sets the default data directory and socket, unless a source sets them.
pub(super) fn default_paths(
    merged: &mut MergedConfig,
    directories: &BaseDirectories,
) -> Result<(), ConfigError> {
    let network = TypedValues(merged).text("network");
    if !merged.values.contains_key("data_dir") {
        let data_dir = directories.data_dir(&network).ok_or(ConfigError::NoHome)?;
        let variable = match directories.service_state {
            Some(_) => "STATE_DIRECTORY",
            None => "XDG_DATA_HOME or HOME",
        };
        let data_dir = checked("data_dir", &data_dir, variable, directories)?;
        merged.set("data_dir", data_dir, "follows from network");
    }
    if !merged.values.contains_key("socket") {
        let socket = directories.socket(&network, &TypedValues(merged).path("data_dir"));
        let variable = match directories.service_runtime {
            Some(_) => "RUNTIME_DIRECTORY",
            None => "XDG_RUNTIME_DIR",
        };
        let socket = checked("socket", &socket, variable, directories)?;
        merged.set("socket", socket, "follows from network");
    }
    Ok(())
}

/// Checks a default path, which follows from `variable`.
fn checked(
    key: &str,
    path: &Path,
    variable: &str,
    directories: &BaseDirectories,
) -> Result<toml::Value, ConfigError> {
    let resolved = paths::resolve(&path.to_string_lossy(), directories.home.as_deref());
    resolved
        .map(Into::into)
        .map_err(|problem| ConfigError::Value {
            key: key.to_owned(),
            origin: Origin::Variable(variable.to_owned()),
            line: None,
            problem,
        })
}

fn net(read: &TypedValues<'_>, listen: Vec<libp2p::Multiaddr>) -> NetConfig {
    NetConfig {
        listen,
        listen_is_default: matches!(read.0.values["listen"].1, Origin::Default),
        ping_port: read
            .flag("ping")
            .then(|| u16::try_from(read.count("ping_port")).unwrap_or(0)),
        psk_file: read.get("psk_file").map(|_| read.path("psk_file")),
        bootstrap: read.list("bootstrap"),
        mdns: read.flag("mdns"),
        kademlia: kademlia(&read.text("kademlia")),
        private_addresses: private_addresses(&read.text("private_addresses")),
        allow: read.list("allow"),
        deny: read.list("deny"),
        nat: NatConfig {
            upnp: read.flag("upnp"),
            autonat_client: read.flag("autonat_client"),
            autonat_server: read.flag("autonat_server"),
            relay_client: read.flag("relay_client"),
            relay_server: read.flag("relay_server"),
        },
    }
}

fn frontends(read: &TypedValues<'_>) -> Frontends {
    Frontends {
        names: names(read),
        gateway: read.list("gateway"),
        clients_max: usize::try_from(read.count("limits.clients")).unwrap_or(usize::MAX),
        idle_timeout: Some(Duration::from_secs(read.count("limits.idle_s")))
            .filter(|timeout| !timeout.is_zero()),
        metrics: match read.text("metrics").as_str() {
            "off" => Metrics::Off,
            address => address.parse().map_or(Metrics::Default, Metrics::At),
        },
        metrics_allow: read.list("metrics_allow"),
    }
}

fn carry(read: &TypedValues<'_>) -> CarryConfig {
    CarryConfig {
        policy: Carry::parse(&read.text("carry")).expect("checked: a policy"),
        owners: read.get("carry_owners").map(|_| {
            let owners = read.list::<String>("carry_owners");
            owners.iter().filter_map(|text| public_key(text)).collect()
        }),
    }
}

fn kademlia(word: &str) -> Kademlia {
    match word {
        "auto" => Kademlia::Auto,
        "client" => Kademlia::Client,
        "server" => Kademlia::Server,
        _ => Kademlia::Off,
    }
}

fn private_addresses(word: &str) -> PrivateAddresses {
    match word {
        "own" => PrivateAddresses::Own,
        "any" => PrivateAddresses::Any,
        _ => PrivateAddresses::Never,
    }
}

fn limits(read: &TypedValues<'_>) -> Limits {
    let connections = read.count("limits.connections");
    let many = |name| usize::try_from(read.count(name)).unwrap_or(usize::MAX);
    Limits {
        memory_bytes: read.size("limits.memory").unwrap_or(u64::MAX),
        connections: u32::try_from(connections).unwrap_or(u32::MAX),
        per_address: many("limits.per_address"),
        per_block: many("limits.per_block"),
        apps: many("limits.apps"),
        disk_bytes: read.size("limits.disk").unwrap_or(u64::MAX),
        up_bits_per_s: read.rate("limits.up"),
        down_bits_per_s: read.rate("limits.down"),
        month_bytes: read.size("limits.month"),
        from_profile: ProfileLimits {
            up: read.is_from_profile("limits.up"),
            down: read.is_from_profile("limits.down"),
            month: read.is_from_profile("limits.month"),
        },
    }
}

fn prices(read: &TypedValues<'_>) -> LinkPrices {
    let links = read.get("overlay.link");
    LinkPrices {
        half_us: thousandths(read.number("overlay.link_price_ms").unwrap_or(0.0)),
        provider: named(&read.text("overlay.provider")),
        inside_permille: thousandths(read.number("overlay.inside").unwrap_or(1.0)),
        links: links
            .and_then(|value| prices::links(value).ok())
            .unwrap_or_default(),
    }
}

fn market(read: &TypedValues<'_>) -> MarketOffer {
    MarketOffer {
        slots: u32::try_from(read.count("market.slots")).unwrap_or(0),
        reserve: read.number("market.reserve").unwrap_or(0.0),
        authority: public_key(&read.text("market.authority")),
    }
}

fn apps(read: &TypedValues<'_>) -> Result<Apps, ConfigError> {
    let port = |name| u16::try_from(read.count(name)).unwrap_or(0);
    let (first, last) = (port("apps.port_first"), port("apps.port_last"));
    let last = if last == 0 { first } else { last };
    if last < first || (first == 0 && last > 0) {
        let problem = format!("{last} is not a valid last port for a range that begins at {first}");
        return Err(read.0.invalid("apps.port_last", problem));
    }
    let run = RunPolicy::parse(&read.text("apps.run"));
    let wasm = Trusted::of(&read.list::<String>("apps.wasm"));
    if wasm != Trusted::NoOwner && run != RunPolicy::Approved {
        let problem = "requires apps.run = \"approved\"".to_owned();
        return Err(read.0.invalid("apps.wasm", problem));
    }
    let approved = read.get("apps.approved");
    let only = read.get("apps.only");
    Ok(Apps {
        only: only
            .and_then(|value| programs::only(value).ok())
            .unwrap_or_default(),
        run,
        wasm,
        host: read.get("apps.host").map(|_| read.path("apps.host")),
        approved: approved
            .and_then(|value| programs::programs(value).ok())
            .unwrap_or_default(),
        ports: (first, last),
    })
}

fn names(read: &TypedValues<'_>) -> Option<DnsConfig> {
    Some(DnsConfig {
        listen: read.text("names.listen").parse().ok()?,
        zone: domain(&read.text("names.zone"))?,
        rate: u32::try_from(read.count("names.rate")).unwrap_or(u32::MAX),
    })
}

/// Typed access to values that [`super::keys::Key::accept`] has validated.
struct TypedValues<'a>(&'a MergedConfig);

impl TypedValues<'_> {
    fn get(&self, name: &str) -> Option<&toml::Value> {
        self.0.values.get(name).map(|(value, _)| value)
    }

    fn is_from_profile(&self, name: &str) -> bool {
        matches!(self.0.values.get(name), Some((_, Origin::Profile(_))))
    }

    fn text(&self, name: &str) -> String {
        let text = self.get(name).and_then(toml::Value::as_str);
        text.unwrap_or_default().to_owned()
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from(self.text(name))
    }

    fn flag(&self, name: &str) -> bool {
        let flag = self.get(name).and_then(toml::Value::as_bool);
        flag.unwrap_or_default()
    }

    fn count(&self, name: &str) -> u64 {
        let count = self.get(name).and_then(toml::Value::as_integer);
        count
            .and_then(|n| u64::try_from(n).ok())
            .unwrap_or_default()
    }

    fn number(&self, name: &str) -> Option<f64> {
        number(self.get(name)?)
    }

    /// `None` for the value `none`, as in [`Self::rate`].
    fn size(&self, name: &str) -> Option<u64> {
        units::size(&self.text(name)).ok()
    }

    fn rate(&self, name: &str) -> Option<u64> {
        units::rate(&self.text(name)).ok()
    }

    fn list<T: std::str::FromStr>(&self, name: &str) -> Vec<T> {
        let list = self.get(name).and_then(toml::Value::as_array);
        let items = list.into_iter().flatten();
        items
            .filter_map(|item| item.as_str()?.parse().ok())
            .collect()
    }
}
