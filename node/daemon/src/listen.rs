//! Listen addresses, checked before the network starts.
//!
//! libp2p opens TCP listeners with `SO_REUSEPORT`, so two nodes of one user could listen on the
//! same port and each receive a part of the connections. Therefore each TCP port is reserved first,
//! by a listener without this option. The reservation ends once libp2p listens too, so two nodes
//! that start at the same moment cannot both pass. UDP ports need no reservation: libp2p does not
//! share them.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_config::Config;
use socket2::{Domain, Socket, Type};

use crate::sys::Errno;

/// Connections that wait at a reserved port until libp2p listens there. They are reset.
const BACKLOG: i32 = 1;

/// Listen addresses that this system can use. Their TCP ports stay reserved until it is dropped.
#[derive(Debug)]
pub(super) struct Reserved {
    /// In the order of the configuration.
    pub(super) addresses: Vec<Multiaddr>,
    _ports: Vec<Socket>,
}

/// Why the node cannot listen on an address.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Another program has the port.
    #[error(
        "cannot listen on {address}: {transport} port {port} is in use by another program, perhaps \
         another node; stop that program, or choose another port with --listen (0 is any free port)"
    )]
    InUse {
        /// The configured address.
        address: Multiaddr,
        /// TCP or UDP.
        transport: &'static str,
        /// The port.
        port: u16,
    },
    /// The system lacks the address family.
    #[error(
        "cannot listen on {address}: this system does not support {family}; remove the address \
         from `listen`"
    )]
    Unsupported {
        /// The configured address.
        address: Multiaddr,
        /// IPv4 or IPv6.
        family: &'static str,
    },
    /// QUIC in a private network.
    #[error(
        "cannot listen on {address}: QUIC cannot use the key in `psk_file`; remove the address \
         from `listen`, or listen on TCP"
    )]
    Private {
        /// The configured address.
        address: Multiaddr,
    },
    /// No interface has the IP address.
    #[error(
        "cannot listen on {address}: no network interface of this machine has this IP address; \
         choose one that it has, or 0.0.0.0 for all"
    )]
    Foreign {
        /// The configured address.
        address: Multiaddr,
    },
    /// The port is reserved for privileged programs.
    #[error(
        "cannot listen on {address}: this user may not open port {port}; choose a port from 1024 on"
    )]
    Privileged {
        /// The configured address.
        address: Multiaddr,
        /// The port.
        port: u16,
    },
    /// Any other error of the system.
    #[error("cannot listen on {address}: {error}; choose another address with --listen")]
    System {
        /// The configured address.
        address: Multiaddr,
        /// The system's error.
        error: io::Error,
    },
    /// An address for clients, from another key than `listen`.
    #[error("cannot listen on {address}: {error}; choose another address for `{key}`")]
    Setting {
        /// The key of the configuration.
        key: &'static str,
        /// The configured address.
        address: SocketAddr,
        /// The system's error.
        error: io::Error,
    },
    /// The system supports none of the default addresses.
    #[error("this system supports neither IPv4 nor IPv6; check its network settings")]
    NoneLeft,
}

impl ListenError {
    /// Explains why `address`, the value of `key`, cannot be used.
    pub(super) fn of(key: &'static str, address: SocketAddr) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Setting {
            key,
            address,
            error,
        }
    }
}

/// A socket that a listener needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Endpoint {
    udp: bool,
    at: SocketAddr,
}

/// Checks all listen addresses and reserves their TCP ports.
///
/// Default addresses that the system does not support, or that `psk_file` excludes, are left out.
/// Errors: the first configured address that cannot be used, and any port in use.
pub(super) fn reserve(config: &Config) -> Result<Reserved, ListenError> {
    let endpoints: BTreeSet<Endpoint> = config.net.listen.iter().filter_map(endpoint_of).collect();
    let (mut addresses, mut ports) = (Vec::new(), Vec::new());
    for address in &config.net.listen {
        let checked = check(address, config.net.psk_file.is_some(), &endpoints);
        match checked {
            Ok(port) => {
                addresses.push(address.clone());
                ports.extend(port);
            }
            Err(ListenError::Unsupported { .. } | ListenError::Private { .. })
                if config.net.listen_is_default =>
            {
                tracing::info!(%address, "skipped a default listen address that is unusable here");
            }
            Err(error) => return Err(error),
        }
    }
    if addresses.is_empty() {
        return Err(ListenError::NoneLeft);
    }
    // From here on libp2p's listeners may join; programs without the option still may not.
    for port in &ports {
        if let Err(error) = port.set_reuse_port(true) {
            tracing::debug!(%error, "failed to share a reserved port with libp2p");
        }
    }
    Ok(Reserved {
        addresses,
        _ports: ports,
    })
}

/// Opens the socket of one address. `None`: nothing to reserve.
fn check(
    address: &Multiaddr,
    private: bool,
    all: &BTreeSet<Endpoint>,
) -> Result<Option<Socket>, ListenError> {
    let Some(endpoint) = endpoint_of(address) else {
        // libp2p reports the fault.
        return Ok(None);
    };
    if endpoint.udp && private {
        return Err(ListenError::Private {
            address: address.clone(),
        });
    }
    if is_covered(endpoint, all) {
        return Ok(None);
    }
    let opened = open(endpoint).map_err(|error| explain(address, endpoint, error))?;
    Ok((!endpoint.udp && endpoint.at.port() != 0).then_some(opened))
}

/// Whether another configured address covers this one: all interfaces, the same port.
fn is_covered(endpoint: Endpoint, all: &BTreeSet<Endpoint>) -> bool {
    let Endpoint { udp, at } = endpoint;
    let any = match at.ip() {
        IpAddr::V4(_) => IpAddr::from([0; 4]),
        IpAddr::V6(_) => IpAddr::from([0; 16]),
    };
    let wider = Endpoint {
        udp,
        at: SocketAddr::new(any, at.port()),
    };
    at.ip() != any && at.port() != 0 && all.contains(&wider)
}

/// Binds without sharing the port. On TCP, `SO_REUSEADDR` ignores closed connections (`TIME_WAIT`),
/// but not listeners.
fn open(endpoint: Endpoint) -> io::Result<Socket> {
    let kind = if endpoint.udp {
        Type::DGRAM
    } else {
        Type::STREAM
    };
    let opened = Socket::new(Domain::for_address(endpoint.at), kind, None)?;
    if endpoint.at.is_ipv6() {
        opened.set_only_v6(true)?;
    }
    if !endpoint.udp {
        opened.set_reuse_address(true)?;
    }
    opened.bind(&endpoint.at.into())?;
    if !endpoint.udp {
        opened.listen(BACKLOG)?;
    }
    Ok(opened)
}

fn explain(address: &Multiaddr, endpoint: Endpoint, error: io::Error) -> ListenError {
    let (address, port) = (address.clone(), endpoint.at.port());
    let is_any = endpoint.at.ip().is_unspecified();
    match Errno::from_io_error(&error).unwrap_or(Errno::IO) {
        Errno::ADDRINUSE => ListenError::InUse {
            address,
            transport: if endpoint.udp { "UDP" } else { "TCP" },
            port,
        },
        Errno::ADDRNOTAVAIL if !is_any => ListenError::Foreign { address },
        Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::ADDRNOTAVAIL => {
            ListenError::Unsupported {
                address,
                family: if endpoint.at.is_ipv4() {
                    "IPv4"
                } else {
                    "IPv6"
                },
            }
        }
        Errno::ACCESS if port < 1_024 => ListenError::Privileged { address, port },
        _ => ListenError::System { address, error },
    }
}

/// The socket of a listener for TCP or QUIC.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "libp2p listens with these protocols only"
)]
fn endpoint_of(address: &Multiaddr) -> Option<Endpoint> {
    let mut parts = address.iter();
    let ip = match parts.next()? {
        Protocol::Ip4(ip) => IpAddr::V4(ip),
        Protocol::Ip6(ip) => IpAddr::V6(ip),
        _ => return None,
    };
    let (udp, port) = match parts.next()? {
        Protocol::Tcp(port) => (false, port),
        Protocol::Udp(port) => (true, port),
        _ => return None,
    };
    let at = SocketAddr::new(ip, port);
    Some(Endpoint { udp, at })
}

#[cfg(test)]
mod tests;
