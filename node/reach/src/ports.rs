//! Sets of TCP and UDP ports, as people write them: `22 6000-6010 53/udp`, or `all`.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::packet::Protocol;

/// The position of UDP's port 0, when the ports of both protocols stand in one line.
const UDP: u32 = 1 << 16;
const ALL: [(u32, u32); 2] = [(1, UDP - 1), (UDP + 1, 2 * UDP - 1)];

/// Inclusive ranges in ascending order, which neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PortSet(Vec<(u32, u32)>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no port; write 22, 6000-6010, 53/udp or all, with ports from 1 to 65535")]
pub struct PortError(String);

impl PortSet {
    pub fn all() -> Self {
        Self(ALL.to_vec())
    }

    pub fn is_all(&self) -> bool {
        self.0 == ALL
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, protocol: Protocol, port: u16) -> bool {
        let at = position(protocol, port);
        (self.0.iter()).any(|&(first, last)| (first..=last).contains(&at))
    }

    /// Whether the set has this port by itself, and not just within a range.
    pub fn names(&self, protocol: Protocol, port: u16) -> bool {
        let at = position(protocol, port);
        self.0.contains(&(at, at))
    }

    pub fn each(&self) -> impl Iterator<Item = (Protocol, u16)> {
        let positions = self.0.iter().flat_map(|&(first, last)| first..=last);
        positions.filter_map(|at| {
            let protocol = if at > UDP {
                Protocol::Udp
            } else {
                Protocol::Tcp
            };
            Some((protocol, u16::try_from(at % UDP).ok()?))
        })
    }

    pub(crate) const fn ranges(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.0.extend(&other.0);
        self.merge();
    }

    /// Returns whether the set had any of these ports.
    pub(crate) fn remove(&mut self, other: &Self) -> bool {
        let before = self.0.clone();
        for &(from, to) in &other.0 {
            let rests = (self.0.iter()).flat_map(|&(first, last)| {
                [(first, last.min(from - 1)), (first.max(to + 1), last)]
            });
            self.0 = rests.filter(|(first, last)| first <= last).collect();
        }
        self.0 != before
    }

    fn merge(&mut self) {
        self.0.sort_unstable();
        self.0.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1 + 1;
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
    }
}

fn position(protocol: Protocol, port: u16) -> u32 {
    u32::from(port) + if protocol == Protocol::Udp { UDP } else { 0 }
}

fn parse_range(word: &str) -> Option<(u32, u32)> {
    let (ports, protocol) = match word.split_once('/') {
        None => (word, Protocol::Tcp),
        Some((ports, "tcp")) => (ports, Protocol::Tcp),
        Some((ports, "udp")) => (ports, Protocol::Udp),
        Some(_) => return None,
    };
    let ports = if ports == "all" { "1-65535" } else { ports };
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);

    (0 < first && first <= last).then(|| (position(protocol, first), position(protocol, last)))
}

impl FromStr for PortSet {
    type Err = PortError;

    /// Spaces or commas separate the words.
    fn from_str(text: &str) -> Result<Self, PortError> {
        let mut set = Self::default();
        let words = text.split(|letter: char| letter == ',' || letter.is_whitespace());
        for word in words.filter(|word| !word.is_empty()) {
            match word.to_ascii_lowercase().as_str() {
                "all" => set.0.extend(ALL),
                range => (set.0).push(parse_range(range).ok_or_else(|| PortError(word.into()))?),
            }
        }
        if set.is_empty() {
            return Err(PortError(text.to_owned()));
        }

        set.merge();
        Ok(set)
    }
}

impl fmt::Display for PortSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_all() {
            return f.write_str("all");
        }

        let words = self.0.iter().map(|&(first, last)| {
            let suffix = if first > UDP { "/udp" } else { "" };
            match (first % UDP, last % UDP) {
                (first, last) if first == last => format!("{first}{suffix}"),
                (first, last) => format!("{first}-{last}{suffix}"),
            }
        });
        f.write_str(&words.collect::<Vec<_>>().join(" "))
    }
}

impl TryFrom<String> for PortSet {
    type Error = PortError;

    fn try_from(text: String) -> Result<Self, PortError> {
        text.parse()
    }
}

impl From<PortSet> for String {
    fn from(set: PortSet) -> Self {
        set.to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use opus_core::Seed;
    use rand::RngExt;

    use super::*;

    #[test]
    fn reads_ports_as_people_type_them() {
        for (text, shown) in [
            ("22", "22"),
            ("53/UDP, 80,22/tcp", "22 80 53/udp"),
            ("6000-6010 6005-6020 6021", "6000-6021"),
            ("65535 1/udp", "65535 1/udp"),
            ("22 All", "all"),
            ("all/udp", "1-65535/udp"),
        ] {
            assert_eq!(text.parse::<PortSet>().unwrap().to_string(), shown);
        }
        for text in ["", ",", "0", "65536", "9-8", "22/sctp", "ssh", "1:2", "-1"] {
            assert!(text.parse::<PortSet>().is_err(), "{text}");
        }
    }

    #[test]
    fn agrees_with_a_plain_set() {
        let mut rng = Seed::new(1).rng();
        let (mut set, mut model) = (PortSet::default(), BTreeSet::new());
        for _ in 0..2_000 {
            let first = rng.random_range(1..40_u16);
            let last = first + rng.random_range(0..6);
            let (protocol, suffix) =
                [(Protocol::Tcp, ""), (Protocol::Udp, "/udp")][rng.random_range(0..2)];
            let change: PortSet = format!("{first}-{last}{suffix}").parse().unwrap();
            let ports: BTreeSet<_> = (first..=last).map(|port| (protocol, port)).collect();

            if rng.random() {
                set.add(&change);
                model.extend(ports);
                assert_eq!(set.to_string().parse(), Ok(set.clone()));
            } else {
                assert_eq!(set.remove(&change), !model.is_disjoint(&ports));
                model = &model - &ports;
            }
            assert!(set.each().eq(model.iter().copied()));
            for port in 0..50 {
                for it in [(Protocol::Tcp, port), (Protocol::Udp, port)] {
                    assert_eq!(set.contains(it.0, it.1), model.contains(&it));
                }
            }
        }
    }
}
