//! Explains failed dials to bootstrap addresses, for `status` and `doctor`.

use std::error::Error;

use libp2p::{Multiaddr, PeerId, swarm::DialError};
use opus_transport::net::addr::{Reach, reach_of, without_peer};

use super::other_wires::OtherWire;

const PUBLIC_NODE: &str = "nodes in different homes need one public node: ask for a code from a \
    server, or from a node whose router forwards port 4801 (TCP and UDP)";

/// The newest failure of a dial to a configured bootstrap address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BootstrapFailure {
    /// No connection was established.
    Unreachable {
        address: Multiaddr,
        /// The innermost error.
        why: String,
    },
    /// The node ends connections before it has identified itself.
    Closes { address: Multiaddr },
    /// Another node answered.
    Identity {
        address: Multiaddr,
        obtained: PeerId,
    },
    /// The node belongs to another network.
    Network { address: Multiaddr, theirs: String },
    /// The node belongs to this network, but has another wire.
    Wire {
        address: Multiaddr,
        other: OtherWire,
    },
}

impl BootstrapFailure {
    /// Classifies a dial error; `None` unless the remote side of a wanted address caused it.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "all other errors are decisions of this node"
    )]
    pub(super) fn of(error: &DialError, is_wanted: impl Fn(&Multiaddr) -> bool) -> Option<Self> {
        match error {
            DialError::WrongPeerId { obtained, address } if is_wanted(address) => {
                Some(Self::Identity {
                    address: address.clone(),
                    obtained: *obtained,
                })
            }
            DialError::Transport(errors) => {
                let mut latest_first = errors.iter().rev();
                let (address, error) = latest_first.find(|(address, _)| is_wanted(address))?;
                Some(Self::Unreachable {
                    address: address.clone(),
                    why: innermost(error),
                })
            }
            _ => None,
        }
    }

    pub(super) const fn address(&self) -> &Multiaddr {
        match self {
            Self::Unreachable { address, .. }
            | Self::Closes { address }
            | Self::Identity { address, .. }
            | Self::Network { address, .. }
            | Self::Wire { address, .. } => address,
        }
    }

    /// Returns the cause and the remedy.
    pub(super) fn explain(&self, network: &str, me: PeerId) -> (String, String) {
        let (cause, fix) = self.describe(network, me);
        let scope = match (self, reach_of(self.address())) {
            (Self::Closes { .. } | Self::Network { .. } | Self::Wire { .. }, _) => {
                return (cause, fix);
            }
            (_, Some(Reach::Private)) => "private, so it works only in its own local network",
            (_, Some(Reach::Loopback)) => "loopback, so it works only on its own machine",
            // A home also has global addresses, which its router blocks.
            (Self::Unreachable { .. }, _) => return (cause, format!("{fix}; {PUBLIC_NODE}")),
            (Self::Identity { .. }, _) => return (cause, fix),
        };
        let cause = format!("{cause}; that address is {scope}");
        (cause, format!("{fix}; {PUBLIC_NODE}"))
    }

    /// Like [`Self::explain`], for a node that has worked with this server.
    pub(super) fn explain_loss(
        &self,
        network: &str,
        me: PeerId,
        is_alone: bool,
    ) -> (String, String) {
        let (at, effect) = (
            without_peer(self.address().clone()),
            if is_alone {
                "no peer is connected"
            } else {
                "machines in other homes are out of reach"
            },
        );
        match self {
            Self::Unreachable { why, .. } => (
                format!("{effect}; the server at {at} does not answer ({why})"),
                "check this machine's line, and that the server runs; if it has a new address, \
                 stop this node and run `opus-node join CODE` with a new code from it"
                    .to_owned(),
            ),
            Self::Closes { .. }
            | Self::Identity { .. }
            | Self::Network { .. }
            | Self::Wire { .. } => self.explain(network, me),
        }
    }

    fn describe(&self, network: &str, me: PeerId) -> (String, String) {
        let at = without_peer(self.address().clone());
        match self {
            Self::Unreachable { why, .. } => (
                format!("no peer is connected; the bootstrap node at {at} does not answer ({why})"),
                "check that it runs, that its port is open, and that both nodes have the same \
                 `psk_file` or none; or add another bootstrap address"
                    .to_owned(),
            ),
            Self::Closes { .. } => (
                format!(
                    "no peer is connected; the bootstrap node at {at} ends each connection: its \
                     network is closed, or it is full or denies this node"
                ),
                "ask its operator for an invitation, and run `opus-node join CODE`".to_owned(),
            ),
            Self::Identity { obtained, .. } if *obtained == me => (
                format!(
                    "no peer is connected; the bootstrap address {at} leads to this node itself"
                ),
                "use an address at which other machines reach the bootstrap node: its first in \
                 `opus-node status --json`"
                    .to_owned(),
            ),
            Self::Identity { obtained, .. } => (
                format!(
                    "no peer is connected; the node at {at} has another identity than the \
                     bootstrap address names"
                ),
                format!("if you trust that node: --bootstrap {at}/p2p/{obtained}"),
            ),
            Self::Wire { other, .. } => other.explain(&format!("the bootstrap node at {at}")),
            Self::Network { theirs, .. } => (
                format!(
                    "no peer is connected; the bootstrap node at {at} belongs to the network \
                     {theirs:?}, and this node to {network:?}"
                ),
                // The peer chooses the name, and the user may paste this command into a shell.
                format!(
                    "to join that network: opus-node run --network {}",
                    theirs.replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', "_")
                ),
            ),
        }
    }
}

/// The message of the root cause of `error`.
pub(super) fn innermost(error: &dyn Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost
        .to_string()
        .lines()
        .last()
        .unwrap_or_default()
        .trim()
        .to_owned()
}

#[cfg(test)]
mod tests {
    use std::io;

    use libp2p::core::transport::TransportError;

    use super::*;

    #[test]
    fn each_failure_has_its_own_cause() {
        let address: Multiaddr = "/ip4/192.0.2.1/tcp/4801".parse().unwrap();
        let refused = io::Error::other(io::Error::from(io::ErrorKind::ConnectionRefused));
        let refused = vec![(address.clone(), TransportError::Other(refused))];
        let errors = [
            DialError::Transport(refused),
            DialError::WrongPeerId {
                obtained: PeerId::random(),
                address: address.clone(),
            },
        ];
        let me = PeerId::random();
        let explain = |failure: &BootstrapFailure| failure.explain("lab", me).0;
        let [closed, identity] =
            errors.map(|error| explain(&BootstrapFailure::of(&error, |_| true).unwrap()));
        assert!(
            closed.contains("does not answer (connection refused)"),
            "{closed}"
        );
        assert!(identity.contains("another identity"), "{identity}");
        let theirs = "main".to_owned();
        let own = BootstrapFailure::Identity {
            address: address.clone(),
            obtained: me,
        };
        assert!(explain(&own).contains("leads to this node itself"));
        let cause = explain(&BootstrapFailure::Network { address, theirs });
        assert!(
            cause.contains("network \"main\", and this node to \"lab\""),
            "{cause}"
        );
        assert_eq!(BootstrapFailure::of(&DialError::Aborted, |_| true), None);
    }
}
