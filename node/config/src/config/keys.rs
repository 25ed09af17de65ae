//! The table of all configuration keys.

use opus_site::Carry;

use super::{Profile, kind::fold, prices::HALF_MS_MAX, programs::RunPolicy};
pub use super::{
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

/// One key of a configuration file.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Its name with dots between tables.
    pub name: &'static str,
    /// Type and range of its values.
    pub kind: ValueKind,
    /// One line for `config show` and `env`.
    pub doc: &'static str,
    /// Whether a running node applies a new value. Other keys need a restart.
    pub is_live: bool,
}

/// All keys, in the order in which they are shown.
pub const KEYS: &[Key] = &[
    key(
        "network",
        ValueKind::Label,
        "name of the network; part of the default data_dir and socket",
    ),
    key(
        "profile",
        ValueKind::Choice(&Profile::NAMES),
        "set of defaults: home, server or isolated",
    ),
    key(
        "site",
        ValueKind::Text,
        "name of the site; nodes of one site share clusters, regardless of delays",
    ),
    key("data_dir", ValueKind::Path, "identity and state"),
    key("socket", ValueKind::Path, "Unix socket for programs"),
    key("listen", ValueKind::Addresses, "listen addresses"),
    key(
        "ping",
        ValueKind::Flag,
        "measure delays to unconnected nodes with datagrams, not dials; off with psk_file",
    ),
    key(
        "ping_port",
        ValueKind::Count(0, 65_535),
        "UDP port for ping; any free port if 0 or in use",
    ),
    live(
        "bootstrap",
        ValueKind::Addresses,
        "addresses of the nodes to dial first",
    ),
    key("mdns", ValueKind::Flag, "find nodes in the local network"),
    key("upnp", ValueKind::Flag, "ask the router for a port"),
    key(
        "kademlia",
        ValueKind::Choice(&["off", "auto", "client", "server"]),
        "role in the distributed hash table",
    ),
    key(
        "autonat_client",
        ValueKind::Flag,
        "ask other nodes whether they can reach this one",
    ),
    key(
        "autonat_server",
        ValueKind::Flag,
        "test for other nodes whether they can be reached",
    ),
    key(
        "relay_client",
        ValueKind::Flag,
        "accept connections through circuit relays, and hole punching",
    ),
    key(
        "relay_server",
        ValueKind::Flag,
        "serve as a circuit relay for others, while this node is publicly reachable",
    ),
    key(
        "private_addresses",
        ValueKind::Choice(&["own", "never", "any"]),
        "private addresses from other nodes that this node dials",
    ),
    live(
        "allow",
        ValueKind::Rules,
        "if not empty, connect only to these peers and address blocks",
    ),
    live(
        "deny",
        ValueKind::Rules,
        "never connect to these peers and address blocks",
    ),
    key(
        "psk_file",
        ValueKind::Path,
        "key of a private network, from `id new --psk`; turns QUIC off",
    ),
    key(
        "drain_ms",
        ValueKind::Count(0, 3_600_000),
        "longest time for a drain, milliseconds",
    ),
    live(
        "carry",
        ValueKind::Choice(&Carry::NAMES),
        "applications to forward traffic for: all, attached, own or nothing",
    ),
    live(
        "carry_owners",
        ValueKind::PublicKeys,
        "owners that carry = own covers; by default the owners of specs deployed through this node",
    ),
    live(
        "limits.memory",
        ValueKind::Size(MEMORY_MIN),
        "resident memory of the node, or none",
    ),
    live(
        "limits.connections",
        ValueKind::Count(4, 100_000),
        "established connections",
    ),
    live(
        "limits.per_address",
        ValueKind::Count(1, 100_000),
        "connections with one IP address; raise it if many nodes share one behind a router",
    ),
    live(
        "limits.per_block",
        ValueKind::Count(1, 100_000),
        "connections with one address block: a /24 of IPv4, a /56 of IPv6",
    ),
    live(
        "limits.clients",
        ValueKind::Count(1, 1_000_000),
        "concurrent clients of gateways, tunnels and local replicas",
    ),
    live(
        "limits.idle_s",
        ValueKind::Count(0, 31_536_000),
        "seconds without traffic after which a client is disconnected; 0 is never",
    ),
    key(
        "limits.apps",
        ValueKind::Count(1, 65_536),
        "known applications; the node searches Kademlia for further services",
    ),
    live(
        "limits.disk",
        ValueKind::Size(DISK_MIN),
        "size of the data directory, or none",
    ),
    live(
        "limits.up",
        ValueKind::Rate(RATE_MIN),
        "upload rate, or none",
    ),
    live(
        "limits.down",
        ValueKind::Rate(RATE_MIN),
        "download rate, or none",
    ),
    live(
        "limits.month",
        ValueKind::Size(MONTH_MIN),
        "bytes sent and received in a calendar month (UTC), or none",
    ),
    live(
        "overlay.link_price_ms",
        ValueKind::Number(0.0, HALF_MS_MAX),
        "cost of each link at this node, added to its round trip, milliseconds",
    ),
    key(
        "overlay.cost_price",
        ValueKind::Number(0.0, 1e6),
        "price per second of a millisecond of link cost, for automatic knobs",
    ),
    live(
        "overlay.provider",
        ValueKind::Text,
        "Internet provider, such as AS1234; the same text on all its nodes",
    ),
    live(
        "overlay.inside",
        ValueKind::Number(0.001, 10.0),
        "factor on the round trip of links within the provider",
    ),
    live(
        "overlay.link",
        ValueKind::Links,
        "costs of links to single peers: tables of peer and cost_ms",
    ),
    live(
        "market.slots",
        ValueKind::Count(0, 4_096),
        "slots that this node offers to applications; a slot is a share of the node",
    ),
    live(
        "market.reserve",
        ValueKind::Number(0.0, 1e6),
        "reserve price per slot-second",
    ),
    key(
        "market.authority",
        ValueKind::PublicKey,
        "public key of the authority that grants weight to applications; the same on all nodes",
    ),
    live(
        "apps.run",
        ValueKind::Choice(&RunPolicy::NAMES),
        "programs that run in slots: the node's own relay, also approved programs, or none",
    ),
    live(
        "apps.approved",
        ValueKind::Programs,
        "programs that applications may run here: tables of path, digest, owners and args",
    ),
    live(
        "apps.wasm",
        ValueKind::Owners,
        "owners whose WebAssembly programs may run in a sandbox: public keys, or any",
    ),
    live(
        "apps.only",
        ValueKind::Apps,
        "the only applications that get slots here, as name.owner; all unless set",
    ),
    live(
        "apps.host",
        ValueKind::Path,
        "program that runs WebAssembly; opus-apphost in the same folder unless set",
    ),
    live(
        "apps.port_first",
        ValueKind::Count(0, 65_535),
        "first port for services; 0 is any free port",
    ),
    live(
        "apps.port_last",
        ValueKind::Count(0, 65_535),
        "last port for services; 0 is port_first",
    ),
    key(
        "names.listen",
        ValueKind::Socket,
        "address that answers DNS queries for services, over UDP and TCP; off unless set",
    ),
    key(
        "names.zone",
        ValueKind::Domain,
        "DNS zone of services: NAME.OWNER.ZONE",
    ),
    key(
        "names.rate",
        ValueKind::Count(0, 1_000_000),
        "DNS responses per second for each address block; 0 is no limit",
    ),
    live(
        "gateway",
        ValueKind::Gates,
        "addresses at which clients reach services through this node, such as kv=0.0.0.0:8080",
    ),
    key(
        "metrics",
        ValueKind::Listener,
        "address of the page and of /metrics; on is 127.0.0.1:4880 or the next free port; or off",
    ),
    live(
        "metrics_allow",
        ValueKind::Blocks,
        "addresses and blocks that may read /metrics at a network address",
    ),
    live(
        "log.filter",
        ValueKind::Filter,
        "log filter, such as info,opus_overlay=debug",
    ),
    live(
        "log.format",
        ValueKind::Choice(&["text", "json"]),
        "format of log lines",
    ),
];

const fn key(name: &'static str, kind: ValueKind, doc: &'static str) -> Key {
    Key {
        name,
        kind,
        doc,
        is_live: false,
    }
}

const fn live(name: &'static str, kind: ValueKind, doc: &'static str) -> Key {
    Key {
        is_live: true,
        ..key(name, kind, doc)
    }
}

/// Variables with the prefix `OPUS_` that are not configuration: some of the node's own, and those
/// of tests and of the testnet, which may start a node in their environment.
pub const OTHER_VARIABLES: &[&str] = &[
    "OPUS_APP",
    "OPUS_CONFIG",
    "OPUS_LEASE",
    "OPUS_SLOTS",
    "OPUS_STRICT",
    "OPUS_DATA",
    "OPUS_LOG",
    "OPUS_NODE",
    "OPUS_RELEASES",
    "OPUS_REQUIRE_CLIENTS",
    "OPUS_REQUIRE_DATA",
    "OPUS_REQUIRE_FFMPEG",
    "OPUS_REQUIRE_LIVE",
    "OPUS_REQUIRE_NETNS",
    "OPUS_SEED",
    "OPUS_TIME_FACTOR",
];

impl Key {
    /// The key of this name, in any letter case and with `-` or `_` between words.
    pub fn find(name: &str) -> Option<&'static Self> {
        let name = fold(name);
        KEYS.iter().find(|key| key.name == name)
    }

    /// Its environment variable.
    pub fn variable(&self) -> String {
        format!("OPUS_{}", self.name.to_uppercase().replace('.', "_"))
    }

    /// Checks `value` and returns its normal form. The error names the valid values.
    pub fn accept(&self, value: &toml::Value) -> Result<toml::Value, String> {
        self.kind.accept(value)
    }

    /// Converts the text of a variable or a flag to a value, without validating it.
    pub fn read(&self, text: &str) -> toml::Value {
        self.kind.read(text)
    }
}

/// The name in `known` that is closest to `name`, if it is close enough to be a typo.
pub fn nearest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let distance = |other: &str| edits(name.as_bytes(), other.as_bytes());
    let nearest = known.into_iter().min_by_key(|other| distance(other))?;
    (distance(nearest) <= (name.len() / 3).max(2)).then_some(nearest)
}

/// Levenshtein distance: insertions, deletions and replacements.
fn edits(a: &[u8], b: &[u8]) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.iter().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, y) in b.iter().enumerate() {
            let replaced = diagonal + usize::from(x != y);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[b.len()]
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
    fn computes_levenshtein_distance() {
        assert_eq!(edits(b"kitten", b"sitting"), 3);
        assert_eq!(edits(b"", b"abc"), 3);
        assert_eq!(edits(b"same", b"same"), 0);
    }

    #[test]
    fn names_and_variables_are_unique() {
        let names: std::collections::BTreeSet<_> = KEYS.iter().map(Key::variable).collect();
        assert_eq!(names.len(), KEYS.len());
        assert!(OTHER_VARIABLES.iter().all(|other| !names.contains(*other)));
    }
}
