//! Public hosts, homes and carriers, and the lines between them.
//!
//! ```text
//! core --+-- p1, p2, ..          public hosts: 11.N.0.2 and 3fff:N::2
//!        +-- a --+-- a1, a2, ..  a home: 192.168.1.11, .. behind its router's public address
//!        +-- isp --+-- b -- b1   a carrier's NAT: its homes have addresses in 100.64.0.0/10
//! ```
//!
//! Each site has a /16 of its own, because nodes trust reports more if they come from different
//! address blocks. libp2p treats the usual test ranges as private networks, so none is used here.

use std::{
    collections::BTreeMap,
    fmt::Write,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use anyhow::{Context, ensure};

use crate::{Nat, Space, line};

/// Namespace that routes between all sites.
const CORE: &str = "core";

/// Port on which nodes listen by default, for TCP and QUIC.
pub(crate) const PORT: u16 = 4_801;

/// Largest packet on a line without faults, bytes.
pub(crate) const MTU: u16 = 1_500;

/// Line from a site to its provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Line {
    /// Whether the site has IPv4.
    pub v4: bool,
    /// Whether the site has IPv6.
    pub v6: bool,
    /// Delay in each direction.
    pub delay: Duration,
}

impl Line {
    /// IPv4 alone, without a delay.
    pub const V4: Self = Self {
        v4: true,
        v6: false,
        delay: Duration::ZERO,
    };
    /// IPv6 alone, without a delay.
    pub const V6: Self = Self {
        v4: false,
        v6: true,
        delay: Duration::ZERO,
    };
    /// IPv4 and IPv6, without a delay.
    pub const BOTH: Self = Self {
        v4: true,
        v6: true,
        delay: Duration::ZERO,
    };
}

/// Description of a home: a router, and hosts named after it, from `a1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Home {
    /// Name of the home; at most 8 characters.
    pub name: &'static str,
    /// Kind of its router.
    pub nat: Nat,
    /// Number of hosts.
    pub hosts: u8,
    /// Line to the provider.
    pub line: Line,
    /// Name of the carrier that the home is behind, if any.
    pub carrier: Option<&'static str>,
    /// Third byte of the private network 192.168.X.0/24.
    pub subnet: u8,
}

impl Home {
    /// A home with IPv4 alone and the private network that most routers use.
    pub const fn new(name: &'static str, nat: Nat, hosts: u8) -> Self {
        Self {
            name,
            nat,
            hosts,
            line: Line::V4,
            carrier: None,
            subnet: 1,
        }
    }
}

/// A network and its sites.
#[derive(Debug)]
pub struct Internet {
    pub(crate) core: Space,
    sites: BTreeMap<String, Site>,
    hosts: BTreeMap<String, Host>,
    /// Number of the last address block in use.
    blocks: u8,
}

#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) space: Space,
    /// Own end of the line; the other end is named after the site.
    pub(crate) interface: &'static str,
    pub(crate) provider: Space,
    block: Block,
    line: Line,
    /// Third byte of the private network of a home.
    pub(crate) subnet: u8,
}

#[derive(Debug)]
struct Host {
    space: Space,
    /// Name of the public host itself, or of the host's home.
    site: String,
}

/// Addresses of a line: the provider has the first, the site the second.
#[derive(Clone, Copy, Debug)]
struct Block {
    number: u8,
    behind_carrier: bool,
}

impl Block {
    fn v4(self, host: u8) -> Ipv4Addr {
        if self.behind_carrier {
            Ipv4Addr::new(100, 64, self.number, host)
        } else {
            Ipv4Addr::new(11, self.number, 0, host)
        }
    }

    fn v6(self, rest: &str) -> String {
        format!("3fff:{}:{rest}", self.number)
    }
}

impl Internet {
    /// A network without sites.
    pub(crate) fn new() -> anyhow::Result<Self> {
        let core = Space::new(CORE)?;
        forward(&core)?;
        Ok(Self {
            core,
            sites: BTreeMap::new(),
            hosts: BTreeMap::new(),
            blocks: 0,
        })
    }

    /// Adds a host with a public address.
    pub fn public(&mut self, name: &str, line: Line) -> anyhow::Result<()> {
        let space = Space::new(name)?;
        self.connect(&space, "eth0", None, line)?;
        let site = name.to_owned();
        self.hosts.insert(name.to_owned(), Host { space, site });
        Ok(())
    }

    /// Adds a carrier's NAT. Homes behind it share its public address.
    pub fn carrier(&mut self, name: &str, nat: Nat) -> anyhow::Result<()> {
        let space = Space::new(name)?;
        forward(&space)?;
        self.connect(&space, "wan", None, Line::V4)?;
        self.set_nat(name, nat)
    }

    /// Adds a home with its router and hosts.
    pub fn home(&mut self, home: &Home) -> anyhow::Result<()> {
        let Home { name, line, .. } = *home;
        let router = Space::new(name)?;
        forward(&router)?;
        self.connect(&router, "wan", home.carrier, line)?;
        let site = self.sites.get_mut(name).expect("it was just connected");
        site.subnet = home.subnet;
        let mut lan =
            String::from("link add name lan type bridge mcast_snooping 0 forward_delay 0\n");
        if line.v4 {
            writeln!(lan, "addr add 192.168.{}.1/24 dev lan", home.subnet)?;
        }
        if line.v6 {
            writeln!(lan, "addr add {}/64 dev lan", site.block.v6("1::1"))?;
            let (to, via) = (site.block.v6("1::"), site.block.v6(":2"));
            self.core.ip(&format!("route add {to}/64 via {via}"))?;
        }
        router.ip(&(lan + "link set lan up\n"))?;
        self.set_nat(name, home.nat)?;
        for number in 1..=home.hosts {
            let host = format!("{name}{number}");
            let space = Space::new(&host)?;
            self.plug(&space, name, 10 + number)?;
            let site = name.to_owned();
            self.hosts.insert(host, Host { space, site });
        }
        Ok(())
    }

    /// Names of all hosts: public hosts and those in homes, but no routers.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        self.hosts.keys().map(String::as_str)
    }

    /// Whether the host has a public address.
    pub(crate) fn is_public(&self, host: &str) -> bool {
        self.hosts.get(host).is_some_and(|found| found.site == host)
    }

    /// Namespace of a host.
    pub fn host(&self, name: &str) -> anyhow::Result<&Space> {
        let host = self.hosts.get(name);
        Ok(&host.with_context(|| format!("no host {name}"))?.space)
    }

    /// Makes the new TCP connections of a public host use BBR.
    pub(crate) fn use_bbr(&self, host: &str) -> anyhow::Result<()> {
        let via = self.site_of(host)?.block.v4(1);

        self.host(host)?
            .ip(&format!("route change default via {via} congctl bbr"))
    }

    /// Whether the host has IPv4.
    pub(crate) fn has_v4(&self, host: &str) -> anyhow::Result<bool> {
        Ok(self.site_of(host)?.line.v4)
    }

    /// Public address of the host, or of its outermost router.
    pub fn address(&self, host: &str, v4: bool) -> anyhow::Result<IpAddr> {
        let mut site = self.site_of(host)?;
        while let Some(carrier) = self.sites.get(site.provider.name()) {
            site = carrier;
        }
        if v4 {
            return Ok(site.block.v4(2).into());
        }
        ensure!(
            self.is_public(host),
            "{host}: only public hosts are known by IPv6 addresses"
        );
        Ok(site.block.v6(":2").parse()?)
    }

    pub(crate) fn site_of(&self, host: &str) -> anyhow::Result<&Site> {
        let host = self
            .hosts
            .get(host)
            .with_context(|| format!("no host {host}"))?;
        self.site(&host.site)
    }

    /// The provider gives a home another address block. Packets to the former one disappear.
    pub fn renumber(&mut self, home: &str) -> anyhow::Result<()> {
        let number = self.next_block()?;
        let site = self
            .sites
            .get_mut(home)
            .with_context(|| format!("no site {home}"))?;
        ensure!(
            !site.line.v6,
            "only homes with IPv4 alone get another address"
        );
        let old = site.block;
        site.block.number = number;
        site.provider.ip(&format!(
            "addr del {}/24 dev {home}\nroute add blackhole {}/24\naddr add {}/24 dev {home}",
            old.v4(1),
            old.v4(0),
            site.block.v4(1)
        ))?;
        site.space.ip(&format!(
            "addr del {}/24 dev wan\naddr add {}/24 dev wan\nroute replace default via {}",
            old.v4(2),
            site.block.v4(2),
            site.block.v4(1)
        ))
    }

    /// Unplugs a host from its home.
    pub fn unplug(&self, host: &str) -> anyhow::Result<()> {
        self.host(host)?.ip("link del eth0")
    }

    /// Connects an unplugged host to another home, where it gets the address that ends in `last`.
    pub fn move_to(&mut self, host: &str, home: &str, last: u8) -> anyhow::Result<()> {
        self.plug(self.host(host)?, home, last)?;
        let host = self.hosts.get_mut(host).expect("it was just found");
        home.clone_into(&mut host.site);
        Ok(())
    }

    pub(crate) fn site(&self, name: &str) -> anyhow::Result<&Site> {
        let site = self.sites.get(name);
        site.with_context(|| format!("no site {name}"))
    }

    fn next_block(&mut self) -> anyhow::Result<u8> {
        self.blocks = self
            .blocks
            .checked_add(1)
            .context("no address block is left")?;
        Ok(self.blocks)
    }

    /// Connects a site to its carrier or to the core, with addresses and routes.
    fn connect(
        &mut self,
        space: &Space,
        interface: &'static str,
        carrier: Option<&str>,
        line: Line,
    ) -> anyhow::Result<()> {
        let name = space.name();
        let provider = match carrier {
            Some(carrier) => self.site(carrier)?.space.clone(),
            None => self.core.clone(),
        };
        let block = Block {
            number: self.next_block()?,
            behind_carrier: carrier.is_some(),
        };
        if line.delay.is_zero() {
            cable((&provider, name), (space, interface))?;
        } else {
            line::connect((&provider, name), (space, interface), line.delay)?;
        }
        for (end, device, host) in [(&provider, name, 1), (space, interface, 2)] {
            let mut lines = format!("link set dev {device} up\n");
            if line.v4 {
                writeln!(lines, "addr add {}/24 dev {device}", block.v4(host))?;
            }
            if line.v6 {
                let address = block.v6(&format!(":{host}"));
                writeln!(lines, "addr add {address}/64 dev {device}")?;
            }
            end.ip(&lines)?;
        }
        let v4 = line.v4.then(|| block.v4(1).to_string());
        let v6 = line.v6.then(|| block.v6(":1"));
        route(space, v4, v6)?;
        let site = Site {
            space: space.clone(),
            interface,
            provider,
            block,
            line,
            subnet: 1,
        };
        self.sites.insert(name.to_owned(), site);
        Ok(())
    }

    /// Connects a host to the network of a home.
    fn plug(&self, host: &Space, home: &str, last: u8) -> anyhow::Result<()> {
        let site = self.site(home)?;
        let port = format!("port{last}");
        cable((&site.space, &port), (host, "eth0"))?;
        site.space
            .ip(&format!("link set dev {port} master lan up"))?;
        let mut lines = String::from("link set eth0 up\n");
        let network = format!("192.168.{}", site.subnet);
        if site.line.v4 {
            writeln!(lines, "addr add {network}.{last}/24 dev eth0")?;
        }
        if site.line.v6 {
            let address = site.block.v6(&format!("1::{last}"));
            writeln!(lines, "addr add {address}/64 dev eth0")?;
        }
        host.ip(&lines)?;
        let v4 = site.line.v4.then(|| format!("{network}.1"));
        route(host, v4, site.line.v6.then(|| site.block.v6("1::1")))
    }
}

fn forward(router: &Space) -> anyhow::Result<()> {
    router.set("ipv4/ip_forward", "1")?;
    router.set("ipv6/conf/all/forwarding", "1")
}

fn cable(a: (&Space, &str), b: (&Space, &str)) -> anyhow::Result<()> {
    a.0.ip(&format!(
        "link add name {} type veth peer name {} netns {}",
        a.1,
        b.1,
        b.0.name()
    ))
}

/// Most systems use CUBIC. BBR on the machine of the tests would hide the effects of loss.
fn route(space: &Space, v4: Option<String>, v6: Option<String>) -> anyhow::Result<()> {
    for via in v4.into_iter().chain(v6) {
        space.ip(&format!("route add default via {via} congctl cubic"))?;
    }
    Ok(())
}
