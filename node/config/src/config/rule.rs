//! Allow and deny lists: a peer, or a block of addresses.

use std::{fmt, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use libp2p::PeerId;

/// One entry of `allow` or `deny`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// One peer, at any address.
    Peer(PeerId),
    /// Every peer at an address of this block.
    Block(Block),
}

/// An address block in CIDR notation: `203.0.113.0/24`, `2001:db8::/32`, or one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Block(IpNet);

/// A text is neither a peer id nor an address block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be a peer id (12D3KooW..), an IP address or a block (203.0.113.0/24)")]
pub struct NotARule;

impl Rule {
    /// The peer, if the rule is about one.
    pub fn peer(&self) -> Option<PeerId> {
        match self {
            Self::Peer(peer) => Some(*peer),
            Self::Block(_) => None,
        }
    }

    /// Whether a connection with `peer` at `ip` falls under this rule.
    pub fn matches(&self, peer: Option<PeerId>, ip: Option<IpAddr>) -> bool {
        match self {
            Self::Peer(own) => peer == Some(*own),
            Self::Block(block) => ip.is_some_and(|ip| block.contains(ip)),
        }
    }
}

impl Block {
    /// Whether `ip` is in the block. An IPv4-mapped IPv6 address counts as IPv4.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.0.contains(&ip.to_canonical())
    }
}

impl FromStr for Rule {
    type Err = NotARule;

    fn from_str(text: &str) -> Result<Self, NotARule> {
        if let Ok(peer) = text.parse() {
            return Ok(Self::Peer(peer));
        }
        text.parse().map(Self::Block)
    }
}

impl FromStr for Block {
    type Err = NotARule;

    fn from_str(text: &str) -> Result<Self, NotARule> {
        // The parser of `IpNet` rejects valid settings, such as `10.0.0.1` and `10.0.0.0/008`.
        let (ip, bits) = match text.split_once('/') {
            Some((ip, bits)) => (ip, Some(bits.parse::<u8>().map_err(|_| NotARule)?)),
            None => (text, None),
        };
        let ip: IpAddr = ip.parse().map_err(|_| NotARule)?;

        match bits {
            Some(bits) => IpNet::new(ip, bits).map(Self).map_err(|_| NotARule),
            None => Ok(Self(ip.into())),
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(peer) => write!(f, "{peer}"),
            Self::Block(Block(block)) => write!(f, "{block}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block_contains(block: &str, ip: &str) -> bool {
        let rule: Rule = block.parse().unwrap();
        rule.matches(None, Some(ip.parse().unwrap()))
    }

    #[test]
    fn block_contains_only_its_addresses() {
        assert!(block_contains("203.0.113.0/24", "203.0.113.255"));
        assert!(!block_contains("203.0.113.0/24", "203.0.114.0"));
        assert!(block_contains("203.0.113.7", "::ffff:203.0.113.7"));
        assert!(block_contains("0.0.0.0/0", "8.8.8.8"));
        assert!(!block_contains("0.0.0.0/0", "2001:db8::1"));
        assert!(block_contains("2001:db8::/32", "2001:db8:ffff::1"));
        assert!(!block_contains("2001:db8::/32", "2001:db9::1"));
        assert!(block_contains("::/0", "2001:db8::1"));
    }

    #[test]
    fn block_prints_its_address_and_prefix_length() {
        for (text, printed) in [
            ("203.0.113.7", "203.0.113.7/32"),
            ("203.0.113.7/24", "203.0.113.7/24"),
            ("10.0.0.0/008", "10.0.0.0/8"),
            ("10.0.0.0/+8", "10.0.0.0/8"),
            ("2001:DB8::1", "2001:db8::1/128"),
        ] {
            assert_eq!(text.parse::<Rule>().unwrap().to_string(), printed);
        }
    }

    #[test]
    fn peer_rule_matches_only_that_peer() {
        let peer = PeerId::random();
        let rule: Rule = peer.to_string().parse().unwrap();
        assert!(rule.matches(Some(peer), None));
        assert!(!rule.matches(Some(PeerId::random()), None));
        assert_eq!(rule.to_string(), peer.to_string());
    }

    #[test]
    fn rejects_malformed_rules() {
        for text in ["", "bob", "1.2.3.4/33", "::/129", "1.2.3/8", "1.2.3.4/x"] {
            assert_eq!(text.parse::<Rule>(), Err(NotARule), "{text}");
        }
    }
}
