//! Where this node stands in the network, as its probe tells others: nodes of one subnet or one
//! provider may fail together though they never did yet (Opus 3.4, topology hints).

use std::net::IpAddr;

use libp2p::Multiaddr;
use opus_probe::hint::Hint;

use crate::{config::prices::label_of, net::addr::ip_of};

/// Hints of `addresses`, under which others reach this node, and of its `provider`, as its
/// operator calls it. Those of private addresses are left out by the probe.
pub(super) fn hints(addresses: &[Multiaddr], provider: Option<&str>) -> Vec<Hint> {
    let subnet = |ip: IpAddr| {
        let ip = match ip {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        Hint::subnet(ip.octets())
    };
    let mut hints: Vec<Hint> = addresses.iter().filter_map(ip_of).map(subnet).collect();
    hints.sort_unstable();
    hints.dedup();
    // First, for the probe takes eight.
    hints.splice(0..0, provider.map(label_of).map(Hint::System));
    hints
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subnet_is_named_once_and_a_provider_however_it_is_written() {
        let addresses = [
            "/ip4/8.8.4.1/tcp/1",
            "/ip4/8.8.4.2/udp/1/quic-v1",
            "/dns/a.org/tcp/1",
        ];
        let addresses = addresses.map(|address| address.parse().unwrap());
        let all = hints(&addresses, Some("Example Net"));
        assert_eq!(all.len(), 2);
        assert!(all.iter().all(|hint| hint.is_public()), "{all:?}");
        assert_eq!(hints(&[], Some(" example net ")), all[..1]);
        assert_eq!(hints(&[], None), []);
    }
}
