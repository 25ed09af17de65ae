//! Faults of lines, as rules of the provider and of the site's router.

use std::time::Duration;

use crate::{
    Internet, Space,
    internet::{MTU, Site},
    line,
};

/// The usual queue of a modem.
const QUEUE_MS: u32 = 100;

/// Fault of a site's line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// No packet passes.
    Cut,
    /// Percentage of packets that are lost, in each direction.
    Loss(u8),
    /// The same, but five packets in a row at regular intervals.
    Bursts(u8),
    /// UDP is blocked.
    NoUdp,
    /// TCP is blocked.
    NoTcp,
    /// Only packets to and from this port pass.
    OnlyPort(u16),
    /// The site has IPv6 addresses, but no IPv6 packet passes.
    NoV6,
    /// Largest packet, bytes. ICMP reports the size to senders of larger packets.
    Mtu(u16),
    /// Largest packet, bytes. Larger packets disappear without a report, and the router lowers the
    /// segment size of TCP, as routers on such lines do.
    SilentMtu(u16),
}

impl Internet {
    /// Adds a fault to the line of a public host, a home or a carrier.
    pub fn fault(&self, site: &str, fault: Fault) -> anyhow::Result<()> {
        let found = self.site(site)?;
        if let Fault::Loss(_) | Fault::Bursts(_) = fault {
            self.send_single_packets()?;
        }

        let rule = match fault {
            Fault::Cut => "drop".to_owned(),
            Fault::Loss(percent) => format!("numgen random mod 100 < {percent} drop"),
            Fault::Bursts(percent) => format!(
                "numgen inc mod {} < 5 drop",
                500 / u16::from(percent.max(1))
            ),
            Fault::NoUdp => "meta l4proto udp drop".to_owned(),
            Fault::NoTcp => "meta l4proto tcp drop".to_owned(),
            // nft 1.0.6 merges two plain comparisons into a wrong one, so the second has a set.
            Fault::OnlyPort(port) => format!("th sport != {port} th dport != {{ 0, {port} }} drop"),
            Fault::NoV6 => "meta nfproto ipv6 drop".to_owned(),
            Fault::Mtu(bytes) => return found.set_mtu(site, bytes),
            Fault::SilentMtu(bytes) => {
                found.set_mtu(site, bytes)?;
                return found.silence(site, bytes);
            }
        };
        found.provider.nft(&format!(
            "table inet fault_{site} {{
              chain line {{
                type filter hook forward priority 0
                iifname \"{site}\" {rule}
                oifname \"{site}\" {rule}
              }}
            }}"
        ))
    }

    /// Gives the upload of a site's line a rate, and a queue of 100 ms as modems have. `None`
    /// removes them.
    pub fn set_upload(&self, site: &str, kbit_per_s: Option<u32>) -> anyhow::Result<()> {
        let found = self.site(site)?;
        set_rate(&found.space, found.interface, kbit_per_s, QUEUE_MS)
    }

    /// The same with another queue.
    pub(crate) fn set_upload_queue(
        &self,
        site: &str,
        kbit_per_s: u32,
        queue_ms: u32,
    ) -> anyhow::Result<()> {
        let found = self.site(site)?;

        // A queued batch that exceeds the new burst would block the line for good.
        self.set_upload(site, None)?;
        set_rate(&found.space, found.interface, Some(kbit_per_s), queue_ms)
    }

    /// The same for the download.
    pub(crate) fn set_download(&self, site: &str, kbit_per_s: u32) -> anyhow::Result<()> {
        set_rate(&self.site(site)?.provider, site, Some(kbit_per_s), QUEUE_MS)
    }

    /// Ends all faults of a line.
    pub fn heal(&self, site: &str) -> anyhow::Result<()> {
        let found = self.site(site)?;
        found.set_mtu(site, MTU)?;
        let removed = format!("table inet fault_{site}\ndelete table inet fault_{site}");
        found.provider.nft(&removed)?;
        found.space.nft(&removed)
    }

    /// Loses a percentage of the packets from the sites of `side` to all others, and another one of
    /// those towards them. Each separation has its own number, so several may overlap.
    pub(crate) fn separate(
        &self,
        number: usize,
        side: &[&str],
        [outgoing, incoming]: [u8; 2],
    ) -> anyhow::Result<()> {
        if [outgoing, incoming]
            .iter()
            .any(|percent| (1..100).contains(percent))
        {
            self.send_single_packets()?;
        }

        let side = format!("{{ \"{}\" }}", side.join("\", \""));
        self.core.nft(&format!(
            "table inet separation_{number} {{
              chain between {{
                type filter hook forward priority 0
                iifname {side} oifname != {side} numgen random mod 100 offset 1 <= {outgoing} drop
                oifname {side} iifname != {side} numgen random mod 100 offset 1 <= {incoming} drop
              }}
            }}"
        ))
    }

    /// Like [`Self::separate`], for only the path between two sites.
    pub(crate) fn spoil_path(
        &self,
        number: usize,
        [one, other]: [&str; 2],
        percent: u8,
    ) -> anyhow::Result<()> {
        self.send_single_packets()?;

        let ends = format!("{{ \"{one}\", \"{other}\" }}");
        self.core.nft(&format!(
            "table inet separation_{number} {{
                chain between {{
                    type filter hook forward priority 0
                    iifname {ends} oifname {ends} numgen random mod 100 offset 1 <= {percent} drop
                }}
            }}"
        ))
    }

    /// Delays the packets between two hosts in each direction. Works once in a case.
    pub(crate) fn slow_path(&self, [one, other]: [&str; 2], delay: Duration) -> anyhow::Result<()> {
        let (one, other) = (self.address(one, true)?, self.address(other, true)?);
        line::connect((&self.core, "slow-in"), (&self.core, "slow-out"), delay)?;
        for interface in ["all", "slow-out"] {
            self.core
                .set(&format!("ipv4/conf/{interface}/rp_filter"), "0")?;
        }

        self.core.ip(&format!(
            "link set slow-in up
            link set slow-out up
            route add default dev slow-in table 7
            rule add iif slow-out lookup main pref 10
            rule add from {one} to {other} lookup 7 pref 20
            rule add from {other} to {one} lookup 7 pref 20"
        ))
    }

    pub(crate) fn end_slow_path(&self) -> anyhow::Result<()> {
        self.core.ip("route flush table 7")
    }

    /// With segmentation offload, a rule drops whole batches: far fewer events than on real lines.
    fn send_single_packets(&self) -> anyhow::Result<()> {
        self.hosts()
            .try_for_each(|host| self.host(host)?.ip("link set eth0 gso_max_segs 1"))
    }

    /// Ends the separation with this number, if there is one.
    pub(crate) fn reunite(&self, number: usize) -> anyhow::Result<()> {
        let table = format!("table inet separation_{number}");
        self.core.nft(&format!("{table}\ndelete {table}"))
    }
}

fn set_rate(
    space: &Space,
    interface: &str,
    kbit_per_s: Option<u32>,
    queue_ms: u32,
) -> anyhow::Result<()> {
    let queue = kbit_per_s.map_or("pfifo".to_owned(), |rate| {
        // The burst adds to the queue, so a short queue gets only 4 ms of it.
        let burst = if queue_ms < QUEUE_MS {
            (rate / 2).max(3_000)
        } else {
            32 << 10
        };
        format!("tbf rate {rate}kbit burst {burst} latency {queue_ms}ms")
    });
    let line = format!("qdisc replace dev {interface} root {queue}");
    crate::space::feed(space.command("tc").args(["-batch", "-"]), &line)
}

impl Site {
    fn set_mtu(&self, name: &str, bytes: u16) -> anyhow::Result<()> {
        self.provider
            .ip(&format!("link set dev {name} mtu {bytes}"))?;
        self.space
            .ip(&format!("link set dev {} mtu {bytes}", self.interface))
    }

    /// Drops reports of large packets at both ends of the line.
    fn silence(&self, name: &str, bytes: u16) -> anyhow::Result<()> {
        // An IPv6 header has 40 bytes, a TCP header 20.
        let segment = bytes - 60;
        let rules = format!(
            "table inet fault_{name} {{
              chain reports {{
                type filter hook output priority 0
                icmp type destination-unreachable drop
                icmpv6 type packet-too-big drop
              }}
            "
        );
        self.provider.nft(&format!("{rules} }}"))?;
        self.space.nft(&format!(
            "{rules}
              chain segments {{
                type filter hook forward priority 0
                tcp flags syn tcp option maxseg size set {segment}
              }}
            }}"
        ))
    }
}
