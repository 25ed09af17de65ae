//! Topology hints that the probe sends to its peers. Nodes in one subnet or at one provider form a
//! shared-risk group, even before a common failure is observed (Opus 3.4).

use std::net::IpAddr;

use libp2p::Multiaddr;
use opus_config::prices::label_of;
use opus_probe::hint::Hint;
use opus_transport::net::addr::ip_of;

/// The hints for the advertised `addresses` and the configured `provider`. The probe omits the
/// hints of private addresses.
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
    // The provider comes first, because the probe keeps only eight hints.
    hints.splice(0..0, provider.map(label_of).map(Hint::System));
    hints
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deduplicates_subnets_and_normalises_the_provider() {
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
