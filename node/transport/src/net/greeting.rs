//! What a node states in identify: its network, its wire and its version.
//!
//! These formats are the same for all wires, so that any two nodes can name what divides them.

use opus_core::wire;

/// This program, as identify's agent version.
pub const AGENT: &str = concat!("opus-node/", env!("CARGO_PKG_VERSION"));

/// Longest text of a peer that is kept, in characters.
const TEXT_MAX: usize = 64;

/// The network and the wire of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// As the peer states it. For a program other than Opus, its whole protocol version.
    pub network: String,
    /// `None` for a program other than Opus.
    pub wire: Option<u8>,
}

impl Greeting {
    /// Reads identify's protocol version.
    pub fn parse(protocol_version: &str) -> Self {
        let parts = protocol_version.strip_prefix("/opus/").and_then(|rest| {
            if let Some(network) = rest.strip_suffix("/1") {
                return Some((network, 1));
            }
            let (network, rest) = rest.split_once(" (wire ")?;
            Some((network, rest.split_once(':')?.0.parse().ok()?))
        });

        let network = parts.map_or(protocol_version, |(network, _)| network);
        Self {
            network: network.chars().take(TEXT_MAX).collect(),
            wire: parts.map(|(_, wire)| wire),
        }
    }
}

/// Identify's protocol version for `network`.
///
/// Nodes of wire 1 print it as the name of a foreign network, so it is their only advice.
pub fn protocol_version(network: &str) -> String {
    format!("/opus/{network} (wire {}: upgrade opus-node)", wire::NUMBER)
}

/// The version in a peer's agent version, if it has the form of one.
pub fn version_of(agent: &str) -> Option<&str> {
    let version = agent.strip_prefix("opus-node/")?;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".+-".contains(&byte);
    let is_version = (1..=TEXT_MAX).contains(&version.len()) && version.bytes().all(is_plain);
    is_version.then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_network_and_wire_of_any_node() {
        assert_eq!(
            protocol_version("lab"),
            "/opus/lab (wire 2: upgrade opus-node)"
        );
        for (text, network, wire) in [
            ("/opus/main/1", "main", Some(1)),
            (&protocol_version("lab"), "lab", Some(wire::NUMBER)),
            ("/opus/lab (wire 17: other advice)", "lab", Some(17)),
            ("/opus/lab (wire x: y)", "/opus/lab (wire x: y)", None),
            ("ipfs/0.1.0", "ipfs/0.1.0", None),
        ] {
            let network = network.to_owned();
            assert_eq!(Greeting::parse(text), Greeting { network, wire });
        }
    }

    #[test]
    fn takes_only_plain_text_for_a_version() {
        assert_eq!(version_of(AGENT), Some(env!("CARGO_PKG_VERSION")));
        for agent in [
            "opus-node/",
            "opus-node/1; run this",
            "opus-node/\x1b[2J",
            "kubo/1.0",
        ] {
            assert_eq!(version_of(agent), None);
        }
    }
}
