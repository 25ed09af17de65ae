//! Whether an address is on this machine, in its local network, or elsewhere.

use std::{
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use ipnet::IpNet;
use libp2p::Multiaddr;
use opus_swarm::meter::Zone;
use web_time::Instant;

use crate::net::addr::{Reach, own_subnets, reach_of};

/// The interfaces are read again after this time.
const AGE_MAX: Duration = Duration::from_secs(30);

/// The subnets of this machine's interfaces, and when they were read.
#[derive(Debug, Default)]
pub(super) struct Zones(Mutex<Option<(Instant, Vec<IpNet>)>>);

impl Zones {
    pub(super) fn of(&self, ip: IpAddr) -> Zone {
        if ip.is_loopback() {
            return Zone::Loopback;
        }
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        cached.take_if(|(read, _)| read.elapsed() > AGE_MAX);
        let (_, subnets) = cached.get_or_insert_with(|| (Instant::now(), own_subnets()));
        zone_of(ip, subnets)
    }
}

fn zone_of(ip: IpAddr, own: &[IpNet]) -> Zone {
    let is_private = reach_of(&Multiaddr::from(ip)) == Some(Reach::Private);
    if own.iter().any(|subnet| subnet.addr() == ip) {
        // The kernel delivers packets for its own addresses over loopback.
        Zone::Loopback
    } else if is_private && own.iter().any(|subnet| subnet.contains(&ip)) {
        Zone::Local
    } else {
        Zone::Remote
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_private_addresses_in_own_subnets_are_local() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let own = ["192.168.1.5", "203.0.113.5"].map(|at| IpNet::new(ip(at), 24).unwrap());
        let cases = [
            ("192.168.1.5", Zone::Loopback),
            ("192.168.1.9", Zone::Local),
            ("192.168.2.9", Zone::Remote),
            ("203.0.113.9", Zone::Remote),
        ];
        for (address, zone) in cases {
            assert_eq!(zone_of(ip(address), &own), zone, "{address}");
        }
    }
}
