//! The table of all configuration keys. Code names a key by its constant, never by a string.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};

use hickory_proto::rr::Name;
use libp2p::{Multiaddr, PeerId};
use opus_core::OverlayId;
use opus_reach::AddressBlock;
use opus_site::Carry;

use super::{
    Block, Gate, Kademlia, LogFormat, Metrics, PrivateAddresses, Profile, Rule,
    key::{UNSET, custom, list, plain, rate, size},
    kind::{
        ValueKind::{
            Addresses, Apps, Blocks, Choice, Count, Domain, Filter, Flag, Gates, Label, Links,
            Listener, Number, Owners, Path, PrivateBlock, Programs, PublicKey, PublicKeys, Rules,
            Socket, Text,
        },
        domain, fold, private_block,
    },
    prices::{self, HALF_MS_MAX},
    programs::{self, BANNED_MAX, HostingScope, ONLY_MAX, Program, RunPolicy},
};
pub use super::{
    key::{Key, TypedKey},
    kind::{NONE, ValueKind},
    programs::public_key,
};

/// Lowest rate limit, bit/s. Below it, a handshake takes longer than its timeout.
const RATE_MIN: u64 = 8_000;
/// Lowest limit for the month, bytes: about one handshake.
const MONTH_MIN: u64 = 10_000;
/// Lowest disk limit, bytes: the node's own files.
const DISK_MIN: u64 = 64 << 10;
/// Lowest memory limit, bytes. It catches a forgotten unit.
const MEMORY_MIN: u64 = 1_000_000;

const ALL_INTERFACES: &str = "/ip4/0.0.0.0/udp/4801/quic-v1, /ip6/::/udp/4801/quic-v1, \
                              /ip4/0.0.0.0/tcp/4801, /ip6/::/tcp/4801";

/// Declares a constant for each key, and [`KEYS`].
macro_rules! keys {
    ($($constant:ident: $type:ty = $key:expr, $doc:literal;)*) => {
        $(pub const $constant: TypedKey<$type> = TypedKey::described($key, $doc);)*

        /// All keys, in the order in which they are shown.
        pub const KEYS: &[Key] = &[$($constant.key),*];
    };
}

// `or` sets the default, and `profiles` the values of home, server and isolated.
keys! {
    NETWORK: String = plain("network", Label).or("main"),
        "name of the network; part of the default data_dir and socket";
    PROFILE: Profile = plain("profile", Choice(&Profile::NAMES)).or("home"),
        "set of defaults: home, server or isolated";
    SITE: String = plain("site", Text),
        "name of the site; nodes of one site share clusters, regardless of delays";
    DATA_DIR: PathBuf = plain("data_dir", Path),
        "identity and state";
    SOCKET: PathBuf = plain("socket", Path),
        "Unix socket for programs";
    LISTEN: Vec<Multiaddr> = list("listen", Addresses).or(ALL_INTERFACES),
        "listen addresses";
    PING: bool = plain("ping", Flag).or("true"),
        "measure delays to unconnected nodes with datagrams, not dials; off with psk_file";
    PING_PORT: u16 = plain("ping_port", Count(0, 65_535)).or("4802"),
        "UDP port for ping; any free port if 0 or in use";
    BOOTSTRAP: Vec<Multiaddr> = list("bootstrap", Addresses).or("[]").live(),
        "addresses of the nodes to dial first";
    MDNS: bool = plain("mdns", Flag).profiles("true", "false", "false"),
        "find nodes in the local network";
    UPNP: bool = plain("upnp", Flag).profiles("true", "false", "false"),
        "ask the router for a port";
    KADEMLIA: Kademlia = plain("kademlia", Choice(&["off", "auto", "client", "server"]))
        .profiles("auto", "server", "off"),
        "role in the distributed hash table";
    AUTONAT_CLIENT: bool = plain("autonat_client", Flag).profiles("true", "true", "false"),
        "ask other nodes whether they can reach this one";
    AUTONAT_SERVER: bool = plain("autonat_server", Flag).profiles("true", "true", "false"),
        "test for other nodes whether they can be reached";
    RELAY_CLIENT: bool = plain("relay_client", Flag).profiles("true", "true", "false"),
        "accept connections through circuit relays, and hole punching";
    RELAY_SERVER: bool = plain("relay_server", Flag).profiles("true", "true", "false"),
        "serve as a circuit relay for others, while this node is publicly reachable";
    PRIVATE_ADDRESSES: PrivateAddresses =
        plain("private_addresses", Choice(&["own", "never", "any"]))
        .profiles("own", "never", "any"),
        "private addresses from other nodes that this node dials";
    ALLOW: Vec<Rule> = list("allow", Rules).or("[]").live(),
        "if not empty, connect only to these peers and address blocks";
    DENY: Vec<Rule> = list("deny", Rules).or("[]").live(),
        "never connect to these peers and address blocks";
    PSK_FILE: PathBuf = plain("psk_file", Path),
        "key of a private network, from `id new --psk`; turns QUIC off";
    NETWORK_KEY: [u8; 32] = custom("network_key", PublicKey, |it| public_key(it.as_str()?)),
        "public key of a closed network; `create` and `join` set it";
    TICKET_FILE: PathBuf = plain("ticket_file", Path),
        "secret of the code with which this node joins a closed network; `join` sets it";
    ADDRESS: String = plain("address", Text),
        "DNS name or IP address of this node in its codes, with an optional port";
    DRAIN_MS: u64 = plain("drain_ms", Count(0, 3_600_000)).or("30000"),
        "longest time for a drain, milliseconds";
    CARRY: Carry = custom("carry", Choice(&Carry::NAMES), |it| Carry::parse(it.as_str()?))
        .or("all").live(),
        "applications to forward traffic for: all, attached, own or nothing";
    CARRY_OWNERS: Vec<String> = list("carry_owners", PublicKeys).live(),
        "owners for own in carry, hosting and outbound; by default those who deployed here";
    HOSTING: HostingScope = plain("hosting", Choice(&HostingScope::NAMES)).or("none").live(),
        "deployed sites and components to store and run: none, own or all";
    HOSTING_BANNED: Vec<OverlayId> =
        custom("hosting_banned", Apps(BANNED_MAX), |it| programs::overlays(it).ok()).live(),
        "applications that never run here, as name.owner; `app ban` adds one";
    OUTBOUND: HostingScope = plain("outbound", Choice(&HostingScope::NAMES)).or("none").live(),
        "hosted components that may call the HTTPS servers in their specs: none, own or all";
    LIMITS_MEMORY: u64 = size("limits.memory", MEMORY_MIN)
        .profiles("512 MiB", "2 GiB", "512 MiB").live(),
        "resident memory of the node, or none";
    LIMITS_CONNECTIONS: u32 = plain("limits.connections", Count(4, 100_000))
        .profiles("2048", "8192", "2048").live(),
        "established connections; unless set, four for each MiB of limits.memory";
    LIMITS_PER_ADDRESS: usize = plain("limits.per_address", Count(1, 100_000)).or("128").live(),
        "connections with one IP address; raise it if many nodes share one behind a router";
    LIMITS_PER_BLOCK: usize = plain("limits.per_block", Count(1, 100_000)).or("256").live(),
        "connections with one address block: a /24 of IPv4, a /56 of IPv6";
    LIMITS_CLIENTS: usize = plain("limits.clients", Count(1, 1_000_000)).or("4096").live(),
        "concurrent clients of gateways, tunnels and local replicas";
    LIMITS_IDLE_S: u64 = plain("limits.idle_s", Count(0, 31_536_000)).or("0").live(),
        "seconds without traffic after which a client is disconnected; 0 is never";
    LIMITS_APPS: usize = plain("limits.apps", Count(1, 65_536)).or("1024"),
        "known applications; the node searches Kademlia for further services";
    LIMITS_DISK: u64 = size("limits.disk", DISK_MIN).profiles("1 GiB", "10 GiB", "1 GiB").live(),
        "size of the data directory, or none";
    LIMITS_UP: u64 = rate("limits.up", RATE_MIN).profiles("10 Mbit/s", "100 Mbit/s", UNSET).live(),
        "upload rate, or none";
    LIMITS_DOWN: u64 = rate("limits.down", RATE_MIN)
        .profiles("50 Mbit/s", "100 Mbit/s", UNSET).live(),
        "download rate, or none";
    LIMITS_MONTH: u64 = size("limits.month", MONTH_MIN).profiles("500 GiB", UNSET, UNSET).live(),
        "bytes sent and received in a calendar month (UTC), or none";
    OVERLAY_LINK_PRICE_MS: f64 = plain("overlay.link_price_ms", Number(0.0, HALF_MS_MAX)).live(),
        "cost of each link at this node, added to its round trip, milliseconds";
    OVERLAY_COST_PRICE: f64 = plain("overlay.cost_price", Number(0.0, 1e6)).or("0.002"),
        "price per second of a millisecond of link cost, for automatic knobs";
    OVERLAY_PROVIDER: String = plain("overlay.provider", Text).live(),
        "Internet provider, such as AS1234; the same text on all its nodes";
    OVERLAY_INSIDE: f64 = plain("overlay.inside", Number(0.001, 10.0)).live(),
        "factor on the round trip of links within the provider";
    OVERLAY_LINK: BTreeMap<PeerId, u32> = custom("overlay.link", Links, |it| prices::links(it).ok())
        .live(),
        "costs of links to single peers: tables of peer and cost_ms";
    MARKET_SLOTS: u32 = plain("market.slots", Count(0, 4_096))
        .or("4").profiles(UNSET, "16", UNSET).live(),
        "slots that this node offers to applications; a slot is a share of the node";
    MARKET_RESERVE: f64 = plain("market.reserve", Number(0.0, 1e6)).or("0.001").live(),
        "reserve price per slot-second";
    MARKET_AUTHORITY: [u8; 32] =
        custom("market.authority", PublicKey, |it| public_key(it.as_str()?)),
        "public key of the authority that grants weight to applications; the same on all nodes";
    APPS_RUN: RunPolicy = plain("apps.run", Choice(&RunPolicy::NAMES)).or("relay").live(),
        "programs that run in slots: the node's own relay, also approved programs, or none";
    APPS_APPROVED: Vec<Program> =
        custom("apps.approved", Programs, |it| programs::programs(it).ok()).live(),
        "programs that applications may run here: tables of path, digest, owners and args";
    APPS_WASM: Vec<String> = list("apps.wasm", Owners).live(),
        "owners whose WebAssembly programs may run in a sandbox: public keys, or any";
    APPS_ONLY: Vec<OverlayId> =
        custom("apps.only", Apps(ONLY_MAX), |it| programs::overlays(it).ok()).live(),
        "the only applications that get slots here, as name.owner; all unless set";
    APPS_HOST: PathBuf = plain("apps.host", Path).live(),
        "program that runs WebAssembly; opus-apphost in the same folder unless set";
    APPS_PORT_FIRST: u16 = plain("apps.port_first", Count(0, 65_535)).or("0").live(),
        "first port for services; 0 is any free port";
    APPS_PORT_LAST: u16 = plain("apps.port_last", Count(0, 65_535)).or("0").live(),
        "last port for services; 0 is port_first";
    NAMES_LISTEN: SocketAddr = plain("names.listen", Socket),
        "address that answers DNS queries for services, over UDP and TCP; off unless set";
    NAMES_ZONE: Name = custom("names.zone", Domain, |it| domain(it.as_str()?)).or("opus."),
        "DNS zone of services: NAME.OWNER.ZONE";
    NAMES_RATE: u32 = plain("names.rate", Count(0, 1_000_000)).or("100"),
        "DNS responses per second for each address block; 0 is no limit";
    REACH_BLOCK: AddressBlock =
        custom("reach.block", PrivateBlock, |it| private_block(it.as_str()?))
            .or(AddressBlock::DEFAULT),
        "addresses that `reach on` gives to machines and services";
    GATEWAY: Vec<Gate> = list("gateway", Gates).or("[]").live(),
        "where clients reach services through this node: kv=0.0.0.0:8080, web=https://example.org";
    GATEWAY_ADDED: Vec<Gate> = list("gateway_added", Gates).or("[]").live(),
        "further such entries, which `opus-node gateway add` stores";
    METRICS: Metrics = custom("metrics", Listener, |it| it.as_str().map(Metrics::parse)).or("on"),
        "address of the page and of /metrics; on is 127.0.0.1:4880 or the next free port; or off";
    METRICS_ALLOW: Vec<Block> = list("metrics_allow", Blocks).or("[]").live(),
        "addresses and blocks that may read /metrics at a network address";
    LOG_FILTER: String = plain("log.filter", Filter).or("info").live(),
        "log filter, such as info,opus_overlay=debug";
    LOG_FORMAT: LogFormat = plain("log.format", Choice(&["text", "json"])).or("text").live(),
        "format of log lines";
}

/// Variables with the prefix `OPUS_` that are not configuration: some of the node's own, and those
/// of tests and of the testnet, which may start a node in their environment.
pub const OTHER_VARIABLES: &[&str] = &[
    "OPUS_APP",
    "OPUS_CONFIG",
    "OPUS_LEASE",
    "OPUS_SHARE_TO",
    "OPUS_SLOTS",
    "OPUS_STRICT",
    "OPUS_DATA",
    "OPUS_GOLDEN",
    "OPUS_LOG",
    "OPUS_NODE",
    "OPUS_REQUIRE_CLIENTS",
    "OPUS_REQUIRE_DATA",
    "OPUS_REQUIRE_FFMPEG",
    "OPUS_REQUIRE_LIVE",
    "OPUS_REQUIRE_NETNS",
    "OPUS_SEED",
    "OPUS_TIME_FACTOR",
];

/// The key that a user has named, in any letter case and with `-` or `_` between words.
pub fn find(name: &str) -> Option<Key> {
    let name = fold(name);
    KEYS.iter().find(|key| key.name == name).copied()
}

/// The name in `known` that is closest to `name`, if it is close enough to be a typo.
pub fn nearest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let distance = |other: &str| strsim::levenshtein(name, other);
    let nearest = known.into_iter().min_by_key(|other| distance(other))?;
    (distance(nearest) <= (name.len() / 3).max(2)).then_some(nearest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_similar_names() {
        let names = || KEYS.iter().map(|key| key.name);
        assert_eq!(nearest("limits.memroy", names()), Some("limits.memory"));
        assert_eq!(nearest("bootstraps", names()), Some("bootstrap"));
        assert_eq!(nearest("colour_of_the_sky", names()), None);
    }

    #[test]
    fn names_and_variables_are_unique() {
        let names: std::collections::BTreeSet<_> = KEYS.iter().map(Key::variable).collect();
        assert_eq!(names.len(), KEYS.len());
        assert!(OTHER_VARIABLES.iter().all(|other| !names.contains(*other)));
    }
}
