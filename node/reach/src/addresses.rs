//! The addresses of machines and services.
//!
//! An address follows from its host's id, so only colliding ones differ between nodes. A node never
//! gives an address to another host, because servers and clients come to trust it.

use core::net::Ipv4Addr;
use std::collections::BTreeMap;

use ipnet::Ipv4Net;
use opus_core::{NodeId, OverlayId};
use serde::{Deserialize, Serialize};

use crate::lans::is_private;

/// The slot to which the node connects its own sockets.
const MIRROR: u16 = 1;
/// Hosts that get an address. Overflow: further ones have none.
const HOSTS_MAX: usize = 60_000;
/// From this number on, only trusted hosts get one. Anyone can make ids of the others.
const STRANGERS_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HostId {
    Machine(NodeId),
    Service(OverlayId),
}

/// A private block with a prefix of 16 bits. The other bits of an address are its *slot*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressBlock(Ipv4Net);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u16, HostId)>", into = "Vec<(u16, HostId)>")]
pub struct AddressBook {
    hosts: BTreeMap<u16, HostId>,
    slots: BTreeMap<HostId, u16>,
}

impl HostId {
    pub const fn machine(self) -> Option<NodeId> {
        match self {
            Self::Machine(node) => Some(node),
            Self::Service(_) => None,
        }
    }
}

impl AddressBlock {
    /// The default of the setting `reach.block`.
    pub const DEFAULT: &str = "10.119.0.0/16";

    pub fn new(net: Ipv4Net) -> Option<Self> {
        (net.prefix_len() == 16 && is_private(net)).then(|| Self(net.trunc()))
    }

    pub const fn net(self) -> Ipv4Net {
        self.0
    }

    pub fn address(self, slot: u16) -> Ipv4Addr {
        self.0.network() | Ipv4Addr::from_bits(slot.into())
    }

    pub fn slot(self, ip: Ipv4Addr) -> Option<u16> {
        let [.., high, low] = ip.octets();
        (self.0.contains(&ip)).then_some(u16::from_be_bytes([high, low]))
    }

    pub fn mirror(self) -> Ipv4Addr {
        self.address(MIRROR)
    }
}

impl Default for AddressBlock {
    fn default() -> Self {
        Self(Self::DEFAULT.parse().expect("the default is a block"))
    }
}

impl AddressBook {
    /// Returns the slot of `host`, and gives it one if necessary and possible.
    pub fn assign(&mut self, host: HostId, is_trusted: bool) -> Option<u16> {
        let room = if is_trusted { HOSTS_MAX } else { STRANGERS_MAX };
        if self.slots.contains_key(&host) || self.hosts.len() >= room {
            return self.slot_of(host);
        }

        let hash = match host {
            HostId::Machine(node) => blake3::hash(&node.0),
            HostId::Service(overlay) => blake3::hash(&overlay.0.to_be_bytes()),
        };
        let first = u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]]);
        // Some programs take an address that ends in 0 or 255 for that of a network.
        let is_usable = |slot: &u16| *slot != MIRROR && !matches!(slot % 256, 0 | 255);
        let mut slots = (first..=u16::MAX).chain(0..first).filter(is_usable);
        let slot = slots.find(|slot| !self.hosts.contains_key(slot))?;

        self.hosts.insert(slot, host);
        self.slots.insert(host, slot);
        Some(slot)
    }

    pub fn slot_of(&self, host: HostId) -> Option<u16> {
        self.slots.get(&host).copied()
    }

    pub fn host_at(&self, slot: u16) -> Option<HostId> {
        self.hosts.get(&slot).copied()
    }

    pub fn hosts(&self) -> impl ExactSizeIterator<Item = HostId> {
        self.slots.keys().copied()
    }
}

impl From<Vec<(u16, HostId)>> for AddressBook {
    fn from(hosts: Vec<(u16, HostId)>) -> Self {
        Self {
            slots: hosts.iter().map(|&(slot, host)| (host, slot)).collect(),
            hosts: hosts.into_iter().collect(),
        }
    }
}

impl From<AddressBook> for Vec<(u16, HostId)> {
    fn from(book: AddressBook) -> Self {
        book.hosts.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn an_address_follows_from_the_id() {
        let slot = AddressBook::default().assign(HostId::Machine(NodeId([7; 32])), true);
        let address = AddressBlock::default().address(slot.unwrap());
        assert_eq!(address.to_string(), "10.119.235.175");
        assert_eq!(AddressBlock::default().slot(address), slot);
    }

    #[test]
    fn strangers_neither_take_an_address_over_nor_use_up_the_block() {
        let (mut book, nas) = (AddressBook::default(), HostId::Machine(NodeId([1; 32])));
        let first = book.assign(nas, true);

        let strangers = (0..20_000).map(|id| HostId::Service(OverlayId(id)));
        let slots: BTreeSet<_> = strangers.filter_map(|it| book.assign(it, false)).collect();
        assert_eq!(slots.len(), STRANGERS_MAX - 1);
        assert!(!slots.contains(&MIRROR) && !slots.contains(&first.unwrap()));

        assert_eq!(book.assign(nas, false), first);
        assert!((book.assign(HostId::Machine(NodeId([2; 32])), true)).is_some());
    }
}
