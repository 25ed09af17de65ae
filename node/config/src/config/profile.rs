//! Profiles: defaults for a node at home, on a public address or in a lab.

use std::fmt;

/// A set of defaults for one kind of deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Behind a router; the default.
    Home,
    /// On a public address.
    Server,
    /// In a lab, a company network or a test.
    Isolated,
}

impl Profile {
    /// All names.
    pub const NAMES: [&'static str; 3] = ["home", "server", "isolated"];

    /// Parses a profile's name.
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "home" => Some(Self::Home),
            "server" => Some(Self::Server),
            "isolated" => Some(Self::Isolated),
            _ => None,
        }
    }

    /// The profile's name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Home => "home",
            Self::Server => "server",
            Self::Isolated => "isolated",
        }
    }

    /// The profile's values, in the syntax of a configuration file.
    pub(crate) const fn values(self) -> &'static str {
        match self {
            Self::Home => HOME,
            Self::Server => SERVER,
            Self::Isolated => ISOLATED,
        }
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Defaults that all profiles share, unless they override them.
pub(crate) const DEFAULTS: &str = r#"
network = "main"
profile = "home"
listen = [
  "/ip4/0.0.0.0/udp/4801/quic-v1", "/ip6/::/udp/4801/quic-v1",
  "/ip4/0.0.0.0/tcp/4801", "/ip6/::/tcp/4801",
]
ping = true
ping_port = 4802
bootstrap = []
allow = []
deny = []
drain_ms = 30000
gateway = []
metrics = "on"
metrics_allow = []
[limits]
per_address = 128
per_block = 256
clients = 4096
idle_s = 0
apps = 1024
[market]
slots = 4
reserve = 0.001
[apps]
run = "relay"
port_first = 0
port_last = 0
[names]
zone = "opus."
rate = 100

[overlay]
cost_price = 0.002
[log]
filter = "info"
format = "text"
"#;

const HOME: &str = r#"
mdns = true
upnp = true
kademlia = "auto"
autonat_client = true
autonat_server = true
relay_client = true
relay_server = true
private_addresses = "own"
[limits]
memory = "512 MiB"
connections = 100
disk = "1 GiB"
up = "10 Mbit/s"
down = "50 Mbit/s"
month = "500 GiB"
"#;

const SERVER: &str = r#"
mdns = false
upnp = false
kademlia = "server"
autonat_client = true
autonat_server = true
relay_client = true
relay_server = true
private_addresses = "never"
[limits]
memory = "2 GiB"
connections = 500
disk = "10 GiB"
up = "100 Mbit/s"
down = "100 Mbit/s"
[market]
slots = 16
"#;

const ISOLATED: &str = r#"
mdns = false
upnp = false
kademlia = "off"
autonat_client = false
autonat_server = false
relay_client = false
relay_server = false
private_addresses = "any"
[limits]
memory = "512 MiB"
connections = 100
disk = "1 GiB"
"#;
