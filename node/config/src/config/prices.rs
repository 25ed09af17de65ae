//! The operator's link prices: the keys `overlay.*`.

use std::collections::BTreeMap;

use libp2p::PeerId;
use opus_overlay::{
    Command, Provider,
    price::{COST_US_MAX, HALF_US_MAX, LINKS_MAX},
};

/// Domain separation for the hash of a provider's name.
const PROVIDER_CONTEXT: &str = "opus overlay provider 1";

/// Maximum price of one end of a link, milliseconds.
pub const HALF_MS_MAX: f64 = HALF_US_MAX as f64 / 1e3;
/// Maximum cost of a link, milliseconds.
pub const COST_MS_MAX: f64 = COST_US_MAX as f64 / 1e3;

/// Prices of links; by default a link costs its round trip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkPrices {
    /// Price of this node's end of each link, microseconds.
    pub half_us: u32,
    /// Name of this node's provider. `None`: no link counts as inside a provider.
    pub provider: Option<String>,
    /// Cost of links inside the provider, in thousandths of their round trip.
    pub inside_permille: u32,
    /// Costs of links to individual peers, microseconds; at most [`LINKS_MAX`].
    pub links: BTreeMap<PeerId, u32>,
}

impl Default for LinkPrices {
    fn default() -> Self {
        Self {
            half_us: 0,
            provider: None,
            inside_permille: 1_000,
            links: BTreeMap::new(),
        }
    }
}

impl LinkPrices {
    /// The overlay commands that change the prices from `before` to these.
    ///
    /// A new overlay starts with `default()`. Peers without an ed25519 key are skipped, since they
    /// cannot be nodes.
    pub fn commands(&self, before: &Self) -> Vec<Command> {
        let half_us = self.half_us;
        let price = (half_us != before.half_us).then_some(Command::Price { half_us });
        let inside = self.inside();
        let provider = (inside != before.inside()).then_some(Command::Provider(inside));
        let ended = before
            .links
            .keys()
            .filter(|&peer| !self.links.contains_key(peer));
        let ended = ended.map(|peer| (peer, None));
        let other = self
            .links
            .iter()
            .filter(|&(peer, us)| before.links.get(peer) != Some(us));
        let other = other.map(|(peer, &us)| (peer, Some(us)));
        // Removals come first, because the overlay's table is bounded.
        let links = ended.chain(other).filter_map(|(peer, cost_us)| {
            let peer = opus_swarm::node_id(peer)?;
            Some(Command::LinkCost { peer, cost_us })
        });
        price.into_iter().chain(provider).chain(links).collect()
    }

    fn inside(&self) -> Option<Provider> {
        self.provider.as_deref().map(|provider| Provider {
            label: label_of(provider),
            permille: self.inside_permille,
        })
    }
}

/// Trims a provider's name. Returns `None` if it is empty.
pub fn named(provider: &str) -> Option<String> {
    let name = provider.trim();
    (!name.is_empty()).then(|| name.to_owned())
}

/// The numeric label of a provider: a truncated hash of its name, which needs no registry.
///
/// Case and surrounding spaces are ignored. Among 1,000 providers, the chance of a collision is one
/// in 10,000. Links between two colliding providers count as inside.
pub fn label_of(provider: &str) -> u32 {
    let name = provider.trim().to_lowercase();
    let hash = blake3::derive_key(PROVIDER_CONTEXT, name.as_bytes());
    let [a, b, c, d, ..] = hash;
    u32::from_le_bytes([a, b, c, d]).max(1)
}

/// Parses an entry of `overlay.link`: `{ peer = "12D3KooW..", cost_ms = 40 }`. Returns the cost in
/// microseconds.
///
/// Errors: a message with the cause.
pub(super) fn link(entry: &toml::Value) -> Result<(PeerId, u32), String> {
    const EXPECTED: &str = "must be a table with peer and cost_ms";
    let table = entry.as_table().ok_or(EXPECTED)?;
    if let Some(other) = table
        .keys()
        .find(|key| !["peer", "cost_ms"].contains(&key.as_str()))
    {
        return Err(format!("has an unknown key {other}, {EXPECTED}"));
    }
    let peer = table.get("peer").and_then(toml::Value::as_str);
    let peer = peer.ok_or(EXPECTED)?;
    let id: PeerId = opus_apps::pasted::parse(peer)
        .map_err(|error| format!("{peer:?} is not a peer id: {error}"))?;
    let cost_ms = table.get("cost_ms").and_then(number).ok_or(EXPECTED)?;
    Ok((id, cost_us(cost_ms)?))
}

/// Converts a link cost to microseconds. Errors: it is out of range.
pub fn cost_us(cost_ms: f64) -> Result<u32, String> {
    if (0.001..=COST_MS_MAX).contains(&cost_ms) {
        Ok(thousandths(cost_ms))
    } else {
        Err(format!("cost_ms must be from 0.001 to {COST_MS_MAX}"))
    }
}

/// Parses `overlay.link`; the last entry for a peer wins. Errors: see [`link`], or too many
/// entries.
pub(super) fn links(value: &toml::Value) -> Result<BTreeMap<PeerId, u32>, String> {
    let list = value
        .as_array()
        .ok_or("must be tables with peer and cost_ms")?;
    if list.len() > LINKS_MAX {
        return Err(format!("must be at most {LINKS_MAX} peers"));
    }
    list.iter().map(link).collect()
}

/// Parses an entry from an environment variable: `12D3KooW..=40`. Other text is left unchanged.
pub(super) fn read_link(text: &str) -> toml::Value {
    let Some((peer, cost_ms)) = text.split_once('=') else {
        return text.into();
    };
    let Ok(cost_ms) = cost_ms.parse::<f64>() else {
        return text.into();
    };
    let pairs = [
        ("peer".to_owned(), peer.into()),
        ("cost_ms".to_owned(), cost_ms.into()),
    ];
    toml::Table::from_iter(pairs).into()
}

/// Reads an integer or a float.
#[expect(
    clippy::cast_precision_loss,
    reason = "no key accepts integers beyond 2^53"
)]
pub(super) fn number(value: &toml::Value) -> Option<f64> {
    let whole = value.as_integer().map(|number| number as f64);
    value.as_float().or(whole)
}

/// Multiplies a validated value by 1,000 and rounds it.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "checked: not negative, and small"
)]
pub fn thousandths(value: f64) -> u32 {
    (value * 1e3).round() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provider_label_ignores_case_and_spaces() {
        assert_eq!(label_of("AS1234"), label_of(" as1234 "));
        assert_ne!(label_of("AS1234"), label_of("AS1235"));
    }

    #[test]
    fn commands_cover_only_changed_prices() {
        let before = LinkPrices::default();
        assert_eq!(before.commands(&before), []);
        let peer = libp2p::identity::Keypair::generate_ed25519()
            .public()
            .to_peer_id();
        let after = LinkPrices {
            half_us: 2_500,
            provider: Some("AS1234".to_owned()),
            inside_permille: 300,
            links: BTreeMap::from([(peer, 40_000)]),
        };
        let link = |cost_us| Command::LinkCost {
            peer: opus_swarm::node_id(&peer).unwrap(),
            cost_us,
        };
        let inside = Provider {
            label: label_of("as1234"),
            permille: 300,
        };
        let all = [
            Command::Price { half_us: 2_500 },
            Command::Provider(Some(inside)),
            link(Some(40_000)),
        ];
        assert_eq!(after.commands(&before), all);
        assert_eq!(after.commands(&after), []);
        let back = [
            Command::Price { half_us: 0 },
            Command::Provider(None),
            link(None),
        ];
        assert_eq!(before.commands(&after), back);
    }

    #[test]
    fn rejects_invalid_link_entries() {
        let peer = PeerId::random();
        let entry = |text: &str| -> toml::Value { text.parse::<toml::Table>().unwrap().into() };
        let valid = entry(&format!("peer = \"{peer}\"\ncost_ms = 40"));
        assert_eq!(link(&valid), Ok((peer, 40_000)));
        let bad = [
            format!("peer = \"{peer}\""),
            "peer = \"bob\"\ncost_ms = 1".to_owned(),
            format!("peer = \"{peer}\"\ncost_ms = -1"),
            format!("peer = \"{peer}\"\ncost_ms = 1\nprice = 2"),
        ];
        for text in bad {
            assert!(link(&entry(&text)).is_err(), "{text}");
        }
        let many = toml::Value::Array(vec![valid; LINKS_MAX + 1]);
        assert!(links(&many).is_err());
    }
}
