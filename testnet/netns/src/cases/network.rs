//! Checks of the testbed itself: each router, line and fault matches its name.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context, ensure};
use tokio::time::Instant;

use crate::{
    Bed, Fault, Home, Internet, Line,
    Nat::{Forwarding, RandomPort, SamePort},
    internet::PORT,
};

/// Limit for the arrival of a packet. Only tests of lost packets wait for all of it.
const ARRIVAL: Duration = Duration::from_millis(400);

/// Limit for a router to forget the mappings of an address that it has lost.
const UNMAPPING: Duration = Duration::from_secs(20);

/// Delay of the slow line, in each direction.
const DELAY: Duration = Duration::from_millis(50);

/// Size of a packet that every line carries, bytes.
const SMALL: usize = 100;

pub(super) async fn network(bed: &mut Bed, _limit: Duration) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    let net = &mut bed.net;
    net.public("p1", Line::BOTH)?;
    net.public("p2", Line::BOTH)?;
    net.carrier("isp", SamePort)?;
    let behind = Home {
        carrier: Some("isp"),
        ..Home::new("d", SamePort, 1)
    };
    let modern = Home {
        line: Line::BOTH,
        ..Home::new("a", SamePort, 2)
    };
    let homes = [
        modern,
        Home::new("b", RandomPort, 1),
        Home::new("c", Forwarding, 1),
        behind,
    ];
    homes.iter().try_for_each(|home| net.home(home))?;
    let server = Peer::new(net, "p1")?;
    let other = Peer::new(net, "p2")?;
    // Sockets block here. Another thread passes the packets of slow lines.
    tokio::task::block_in_place(|| {
        routers(net, &server, &other)?;
        firewall(net)?;
        faults(net, &server)?;
        moves(net, &server)
    })?;
    Ok(begun.elapsed())
}

/// A socket on the nodes' port of a host.
struct Peer {
    at: SocketAddr,
    socket: UdpSocket,
}

impl Peer {
    fn new(net: &Internet, host: &str) -> anyhow::Result<Self> {
        let any = (Ipv4Addr::UNSPECIFIED, PORT);
        let socket = net.host(host)?.enter(|| UdpSocket::bind(any))??;
        socket.set_read_timeout(Some(ARRIVAL))?;
        let at = (net.address(host, true)?, PORT).into();
        Ok(Self { at, socket })
    }

    /// Sends a packet. Returns the address from which `to` receives it, if it arrives.
    fn reaches(&self, to: &Self, bytes: usize) -> Option<SocketAddr> {
        // The kernel refuses packets that are larger than the line is known to carry.
        self.socket.send_to(&vec![0; bytes], to.at).ok()?;
        to.receives(bytes)
    }

    fn receives(&self, bytes: usize) -> Option<SocketAddr> {
        let mut packet = [0; 2_000];
        let (length, from) = self.socket.recv_from(&mut packet).ok()?;
        (length == bytes).then_some(from)
    }
}

fn routers(net: &Internet, server: &Peer, other: &Peer) -> anyhow::Result<()> {
    let [a, b, c, d] = ["a1", "b1", "c1", "d1"].map(|host| Peer::new(net, host));
    let (a, b, c, d) = (a?, b?, c?, d?);
    ensure!(
        server.reaches(&a, SMALL).is_none(),
        "a router lets a stranger in"
    );
    ensure!(
        server.reaches(&c, SMALL).is_some(),
        "a forwarded port does not lead to its host"
    );
    ensure!(
        a.reaches(server, SMALL) == Some(a.at),
        "the router of a changes the port"
    );
    ensure!(
        server.reaches(&a, SMALL).is_some(),
        "a router drops an answer"
    );
    ensure!(
        other.reaches(&a, SMALL).is_none(),
        "a router lets in strangers after one packet"
    );
    ensure!(
        d.reaches(server, SMALL) == Some(d.at),
        "a carrier's NAT changes the port"
    );
    let seen = [server, other].map(|peer| b.reaches(peer, SMALL));
    let ports = seen.map(|from| from.map(|from| from.port()));
    ensure!(
        ports[0].is_some() && ports[0] != ports[1],
        "the router of b keeps its port: {ports:?}"
    );
    Ok(())
}

/// IPv6 addresses of homes are public, but their routers drop unsolicited packets too.
fn firewall(net: &Internet) -> anyhow::Result<()> {
    let open = |host| {
        let socket = net.host(host)?.enter(|| UdpSocket::bind(("::", 0)))??;
        socket.set_read_timeout(Some(ARRIVAL))?;
        anyhow::Ok(socket)
    };
    let (home, stranger) = (open("a1")?, open("p1")?);
    home.connect((net.address("p1", false)?, stranger.local_addr()?.port()))?;
    let at = home.local_addr()?;
    let receives = |socket: &UdpSocket| socket.recv(&mut [0]).is_ok();
    stranger.send_to(&[0], at)?;
    ensure!(!receives(&home), "a router lets a stranger in by IPv6");
    home.send(&[0])?;
    ensure!(receives(&stranger), "IPv6 does not work");
    stranger.send_to(&[0], at)?;
    ensure!(receives(&home), "a router drops an answer by IPv6");
    Ok(())
}

fn faults(net: &Internet, server: &Peer) -> anyhow::Result<()> {
    let a = Peer::new(net, "a2")?;
    let dial = |v4| {
        let at: SocketAddr = (net.address("p1", v4)?, PORT).into();
        let dialled = net
            .host("a2")?
            .enter(|| TcpStream::connect_timeout(&at, ARRIVAL))?;
        // A refusal is an answer too.
        let refused = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        anyhow::Ok(dialled.map_or_else(|error| refused(&error), |_| true))
    };
    let state = || {
        anyhow::Ok((
            a.reaches(server, SMALL).is_some(),
            dial(true)?,
            dial(false)?,
        ))
    };
    ensure!(
        state()? == (true, true, true),
        "a healthy line: UDP, TCP, IPv6: {:?}",
        state()?
    );
    let expected = [
        (Fault::Cut, (false, false, false)),
        (Fault::NoUdp, (false, true, true)),
        (Fault::NoTcp, (true, false, false)),
        (Fault::NoV6, (true, true, false)),
    ];
    for (fault, expected) in expected {
        net.fault("a", fault)?;
        let found = state()?;
        ensure!(
            found == expected,
            "{fault:?}: UDP, TCP, IPv6 are {found:?}, not {expected:?}"
        );
        net.heal("a")?;
    }
    net.fault("a", Fault::Loss(50))?;
    for _ in 0..200 {
        a.socket.send_to(&[0; SMALL], server.at)?;
    }
    let arrived = std::iter::from_fn(|| server.receives(SMALL)).count();
    // At least 5 standard deviations on either side.
    ensure!(
        (60..140).contains(&arrived),
        "half of 200 packets are lost, but {arrived} arrive"
    );
    net.heal("a")?;
    sizes(net, server, &a)
}

fn sizes(net: &Internet, server: &Peer, a: &Peer) -> anyhow::Result<()> {
    const LARGE: usize = 1_400;
    ensure!(
        a.reaches(server, LARGE).is_some(),
        "a healthy line loses large packets"
    );
    for (fault, reported) in [(Fault::SilentMtu(1_280), false), (Fault::Mtu(1_280), true)] {
        net.fault("a", fault)?;
        ensure!(
            a.reaches(server, SMALL).is_some(),
            "{fault:?}: small packets are lost"
        );
        ensure!(
            a.reaches(server, LARGE).is_none(),
            "{fault:?}: a large packet arrives"
        );
        // After a report, the kernel of the sender splits further packets.
        let split = a.reaches(server, LARGE).is_some();
        ensure!(
            split == reported,
            "{fault:?}: the sender learns of it: {split}"
        );
        net.heal("a")?;
    }
    Ok(())
}

fn moves(net: &mut Internet, server: &Peer) -> anyhow::Result<()> {
    let before = Peer::new(net, "b1")?;
    net.renumber("b")?;
    let new = net.address("b1", true)?;
    // The kernel removes the router's mappings for the old address in the background.
    let deadline = Instant::now() + UNMAPPING;
    let from = loop {
        let from = before.reaches(server, SMALL);
        if from.is_some_and(|from| from.ip() == new) || Instant::now() >= deadline {
            break from.context("a new address does not work")?;
        }
        #[expect(clippy::disallowed_methods, reason = "the kernel sends no event")]
        std::thread::sleep(UNMAPPING / 200);
    };
    ensure!(from.ip() == new, "packets come from {from}");
    ensure!(from.ip() != before.at.ip(), "the home keeps its address");
    drop(before);
    net.unplug("b1")?;
    net.move_to("b1", "c", 99)?;
    let from = Peer::new(net, "b1")?.reaches(server, SMALL);
    let ip = from.context("a moved host has no connection")?.ip();
    ensure!(
        ip == net.address("c1", true)?,
        "a moved host sends from {ip}"
    );
    Ok(())
}

pub(super) async fn delay(bed: &mut Bed, _limit: Duration) -> anyhow::Result<Duration> {
    let line = Line {
        delay: DELAY,
        ..Line::V4
    };
    bed.build(2, line, &[])?;
    let [p1, p2] = [Peer::new(&bed.net, "p1")?, Peer::new(&bed.net, "p2")?];
    let begun = Instant::now();
    let arrives = tokio::task::block_in_place(|| p1.reaches(&p2, SMALL).is_some());
    let took = begun.elapsed();
    ensure!(arrives, "a packet is lost");
    // The packet passes two lines.
    ensure!(took >= 2 * DELAY, "a packet arrives after {took:?}");
    Ok(took)
}
