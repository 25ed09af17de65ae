//! Shares a limited number of *places*, such as connections, so that no client can keep others out.
//!
//! While places are free, any client takes as many as it wants. Once all are taken, a newcomer
//! displaces the newest place of a client that has far more. The rule applies first between
//! [`Door`]s, and then between the addresses at one door. Many addresses at one door therefore
//! cannot displace all clients of another.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use opus_core::NodeId;
use tokio_util::sync::CancellationToken;

pub use self::admission::{Admission, ClientPermit};

mod admission;

/// The way by which a client has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Door {
    /// A port for visitors without a node.
    Public,
    /// A program on this machine, or a port that it forwards.
    Program,
    /// The tunnel from another node, which may state any address.
    Node(NodeId),
}

/// A client, as far as a listener can tell it from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claimant {
    door: Door,
    address: Option<IpAddr>,
}

/// The places of one limit. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Places(Arc<Mutex<PlaceTable>>);

/// One place. It becomes free when it is dropped.
#[derive(Debug)]
pub struct HeldPlace {
    places: Places,
    claimant: Claimant,
    number: u64,
    displaced: CancellationToken,
}

#[derive(Debug, Default)]
struct PlaceTable {
    count: usize,
    last_number: u64,
    doors: BTreeMap<Door, DoorTable>,
}

#[derive(Debug, Default)]
struct DoorTable {
    count: usize,
    /// The places of each address by number, so the newest is the last.
    addresses: BTreeMap<Option<IpAddr>, BTreeMap<u64, CancellationToken>>,
}

impl Claimant {
    /// IPv6 addresses count by their /56, the usual prefix of a home.
    pub fn new(door: Door, address: Option<IpAddr>) -> Self {
        let address = address.map(|ip| match ip.to_canonical() {
            IpAddr::V6(ip) if ip.is_loopback() => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 72)).into(),
            ip @ IpAddr::V4(_) => ip,
        });
        Self { door, address }
    }

    /// A client at [`Door::Public`].
    pub fn visitor(address: IpAddr) -> Self {
        Self::new(Door::Public, Some(address))
    }

    /// Whether its address is `127.0.0.1` or `::1`.
    pub fn is_localhost(self) -> bool {
        self.address == Some(Ipv4Addr::LOCALHOST.into())
    }
}

impl Places {
    /// Takes one of `limit` places, from a greedy client if none is free.
    pub fn take(&self, claimant: Claimant, limit: usize) -> Option<HeldPlace> {
        let mut table = self.table();
        let has_room = table.count < limit || limit > 0 && table.displace_for(claimant).is_some();
        has_room.then(|| self.insert(&mut table, claimant))
    }

    /// Adds a place, for a resource whose limit the caller enforces.
    pub fn add(&self, claimant: Claimant) -> HeldPlace {
        self.insert(&mut self.table(), claimant)
    }

    /// Displaces one place of a client that has far more than `claimant`. Returns whether it did.
    pub fn displace_for(&self, claimant: Claimant) -> bool {
        self.table().displace_for(claimant).is_some()
    }

    /// The number of places that are taken.
    pub fn count(&self) -> usize {
        self.table().count
    }

    /// The number of places that `claimant` has.
    pub fn count_of(&self, claimant: Claimant) -> usize {
        self.table().count_of(claimant)
    }

    fn insert(&self, table: &mut PlaceTable, claimant: Claimant) -> HeldPlace {
        table.count += 1;
        table.last_number += 1;
        let number = table.last_number;
        let displaced = CancellationToken::new();

        let door = table.doors.entry(claimant.door).or_default();
        door.count += 1;
        door.addresses
            .entry(claimant.address)
            .or_default()
            .insert(number, displaced.clone());

        HeldPlace {
            places: self.clone(),
            claimant,
            number,
            displaced,
        }
    }

    fn table(&self) -> MutexGuard<'_, PlaceTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HeldPlace {
    /// Is cancelled when another client takes the place.
    pub const fn displaced(&self) -> &CancellationToken {
        &self.displaced
    }

    /// Runs `work`. Errors: its own, or another client has taken the place first.
    pub async fn during<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let cause = "a limit is reached, and this client has more than its share";
        let result = self.displaced.run_until_cancelled(work).await;
        result.unwrap_or_else(|| Err(io::Error::other(cause)))
    }
}

impl Drop for HeldPlace {
    fn drop(&mut self) {
        self.places.table().remove(self.claimant, self.number);
    }
}

impl PlaceTable {
    fn count_of(&self, claimant: Claimant) -> usize {
        let places = self
            .doors
            .get(&claimant.door)
            .and_then(|door| door.addresses.get(&claimant.address));
        places.map_or(0, BTreeMap::len)
    }

    fn displace_for(&mut self, claimant: Claimant) -> Option<()> {
        let at_own_door = self.doors.get(&claimant.door).map_or(0, |door| door.count);
        let (&fullest, places) = self.doors.iter().max_by_key(|(_, door)| door.count)?;
        let door = if is_far_more(places.count, at_own_door) {
            fullest
        } else {
            claimant.door
        };

        let addresses = self.doors.get(&door)?.addresses.iter();
        let (&address, places) = addresses.max_by_key(|(_, places)| places.len())?;
        if door == claimant.door && !is_far_more(places.len(), self.count_of(claimant)) {
            return None;
        }

        let (&newest, _) = places.last_key_value()?;
        self.remove(Claimant { door, address }, newest)?.cancel();
        Some(())
    }

    fn remove(&mut self, claimant: Claimant, number: u64) -> Option<CancellationToken> {
        let door = self.doors.get_mut(&claimant.door)?;
        let places = door.addresses.get_mut(&claimant.address)?;
        let token = places.remove(&number)?;

        self.count -= 1;
        door.count -= 1;
        if places.is_empty() {
            door.addresses.remove(&claimant.address);
        }
        if door.count == 0 {
            self.doors.remove(&claimant.door);
        }
        Some(token)
    }
}

/// The margin keeps two busy clients from cutting each other's connections in turn.
const fn is_far_more(count: usize, other: usize) -> bool {
    count >= 2 * (other + 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visitor(ip: &str) -> Claimant {
        Claimant::visitor(ip.parse().unwrap())
    }

    fn fill(places: &Places, claimant: Claimant) -> Vec<HeldPlace> {
        std::iter::from_fn(|| places.take(claimant, 90)).collect()
    }

    #[test]
    fn newcomer_displaces_the_newest_places_of_a_greedy_client() {
        let places = Places::default();
        let greedy = fill(&places, visitor("192.0.2.1"));
        assert_eq!(greedy.len(), 90);

        let second = fill(&places, visitor("192.0.2.2"));
        assert_eq!((second.len(), places.count()), (29, 90));
        assert_eq!(
            greedy
                .iter()
                .position(|place| place.displaced.is_cancelled()),
            Some(61)
        );
        assert!(fill(&places, visitor("192.0.2.1")).is_empty());

        drop((greedy, second));
        assert_eq!(places.count(), 0);
        assert!(places.table().doors.is_empty());
    }

    #[test]
    fn many_addresses_leave_a_share_to_another_door() {
        let places = Places::default();
        let program = Claimant::new(Door::Program, None);
        let _tunnels = fill(&places, program);

        let crowd = (0..=255).map(|host| Claimant::visitor([192, 0, 2, host].into()));
        let _visitors: Vec<_> = crowd
            .filter_map(|visitor| places.take(visitor, 90))
            .collect();
        assert_eq!(places.count_of(program), 61);
    }

    #[test]
    fn addresses_of_one_home_are_one_client() {
        assert_eq!(visitor("2001:db8:0:1::1"), visitor("2001:db8:0:ff::2"));
        assert_ne!(visitor("2001:db8::1"), visitor("2001:db8:0:100::1"));
        assert_eq!(visitor("::ffff:192.0.2.1"), visitor("192.0.2.1"));
        assert!(visitor("::1").is_localhost());
    }

    #[test]
    fn limit_of_zero_displaces_no_client() {
        let places = Places::default();
        let _greedy = fill(&places, visitor("192.0.2.1"));
        assert!(places.take(visitor("192.0.2.2"), 0).is_none());
    }
}
