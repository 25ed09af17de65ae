//! Feature `shares`: servers away from the node's addresses, and the commands that a node keeps.

use std::{fmt, net::Ipv6Addr};

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::{app::PORTS_MAX, route::app_or_host};
use crate::body::bodies;

/// Maximum size of the words of a [`ShareKeep`], each with a separator, bytes.
pub const KEPT_BYTES_MAX: usize = 8_192;

/// Maximum length of a socket's path on Linux, bytes.
const PATH_MAX: usize = 107;

/// Maximum length of a host name, bytes (RFC 1035).
const HOST_MAX: usize = 253;

/// The place of the server behind one port of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum ServerHost {
    /// Any address of the node's machine. Its text is empty.
    #[default]
    Local,
    /// An IP address, or a name that is resolved for each client.
    Named(String),
    /// The absolute path of a Unix stream socket. Its text is `unix:PATH`.
    Unix(String),
}

impl ServerHost {
    /// Describes the server at `port` of this host, such as `[::1]:80`.
    pub fn with_port(&self, port: u16) -> String {
        match self {
            Self::Local => format!("127.0.0.1:{port}"),
            Self::Named(host) if host.contains(':') => format!("[{host}]:{port}"),
            Self::Named(host) => format!("{host}:{port}"),
            Self::Unix(path) => format!("unix:{path}"),
        }
    }
}

impl TryFrom<String> for ServerHost {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if let Some(path) = text.strip_prefix("unix:") {
            if !path.starts_with('/') || path.len() > PATH_MAX || path.contains(char::is_control) {
                return Err(format!(
                    "{path:?} is no absolute path of at most {PATH_MAX} bytes"
                ));
            }
            return Ok(Self::Unix(path.to_owned()));
        }
        let is_name = |it: &str| {
            it.bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
        };
        let (ip, zone) = text.split_once('%').unwrap_or((&text, ""));
        let is_ipv6 = ip.parse::<Ipv6Addr>().is_ok() && is_name(zone);
        // The system's resolver would read a misplaced port as an IPv4 address.
        let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
        if text.is_empty() {
            Ok(Self::Local)
        } else if text.len() <= HOST_MAX && !is_number && (is_ipv6 || is_name(&text)) {
            Ok(Self::Named(text))
        } else {
            Err(format!("{text:?} is no host name or IP address"))
        }
    }
}

impl From<ServerHost> for String {
    fn from(host: ServerHost) -> Self {
        match host {
            ServerHost::Local => Self::new(),
            ServerHost::Named(host) => host,
            ServerHost::Unix(path) => format!("unix:{path}"),
        }
    }
}

/// `share.keep`: the node runs a command now and at each start. It replaces the commands of the
/// same kind and service that have one of its ports for clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareKeep {
    /// `share` or `forward`.
    pub kind: String,
    /// `name.owner`.
    pub app: String,
    /// The command's ports, without ranges, such as `80:8080`.
    pub ports: Vec<String>,
    /// Its options, such as `--check=none`.
    pub options: Vec<String>,
}

/// `share.stop`: ends a kept command, and removes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareStop {
    /// [`ShareLine::name`], or the full name of a service that has only one command.
    pub name: String,
}

/// Result of `share.list`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shares {
    /// The kept commands, sorted by name.
    pub shares: Vec<ShareLine>,
}

/// A kept command, and the result of `share.keep`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShareLine {
    /// The service's short name, with a number if another command has that name.
    pub name: String,
    /// See [`ShareKeep::kind`].
    pub kind: String,
    /// `name.owner`.
    pub app: String,
    /// See [`ShareKeep::ports`].
    pub ports: Vec<String>,
    /// Its state.
    pub state: ShareState,
    /// The cause of the states `unhealthy` and `failed`.
    pub why: Option<String>,
    /// The path of a forward's latest clients, such as `direct` or `relay`.
    pub path: Option<String>,
    /// The addresses on which a forward listens.
    pub listen: Vec<String>,
}

/// The state of a kept command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ShareState {
    /// It has no result yet.
    #[default]
    Starting,
    /// It takes clients.
    Ready,
    /// It runs, and a port fails its check.
    Unhealthy,
    /// It has ended with an error, and the node keeps starting it again.
    Failed,
}

impl fmt::Display for ShareState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

bodies!(ShareKeep => keep, ShareStop, Shares, ShareLine);

fn keep(params: &ShareKeep) -> Result<(), Malformed> {
    let words = || params.ports.iter().chain(&params.options);
    let rule = if !matches!(params.kind.as_str(), "share" | "forward") {
        "kind is share or forward"
    } else if !(1..=PORTS_MAX).contains(&params.ports.len()) {
        "a kept command has 1 to 16 ports"
    } else if words().map(|word| word.len() + 1).sum::<usize>() > KEPT_BYTES_MAX
        || words().any(|word| word.contains(char::is_control))
    {
        "ports and options have at most 8192 bytes and no control characters"
    } else {
        return app_or_host(&params.app);
    };
    Err(Malformed::Invalid(rule))
}
