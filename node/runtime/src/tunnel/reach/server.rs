//! The serving machine's end: it applies the rules, and connects to its own port or into its LAN.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use futures::future::OptionFuture;
use opus_apps::overlay_of;
use opus_core::NodeId;
use opus_reach::{HostDirectory, HostId, Protocol};
use opus_site::routes::{Target, Unreached};
use opus_transport::net::addr::{is_link_local, own_subnets};
use tokio::{
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::{LAN, MACHINE, client::CONNECT_TIMEOUT, device::DeviceFlow, local_subnets};
use crate::{
    runtime::Level,
    tunnel::{
        ClientOrigin, Tunnels,
        datagrams::Datagrams,
        dial::payload_for,
        end::{End, cut},
        muxer::Channel,
        program,
        proxy::proxy,
        socket::prepare,
    },
};

/// ICMP would need a capability. A host that refuses TCP's echo port has answered too.
const ECHO_PORT: u16 = 7;

/// What another machine asks for.
#[derive(Clone, Copy, Debug)]
struct Visit {
    peer: NodeId,
    /// `None`: this machine.
    host: Option<Ipv4Addr>,
    /// `None`: an echo.
    port: Option<(Protocol, u16)>,
}

impl Tunnels {
    /// Redirects a port of this machine to the service of its name, if a replica here has that.
    pub(in crate::tunnel) async fn redirect(&self, target: Target) -> Target {
        if target.service != MACHINE || target.port.is_none() {
            return target;
        }
        let own = HostDirectory::service_of(&self.handle.roster().borrow(), self.handle.me());
        let Some(service) = own.and_then(|app| Some(overlay_of(&app.name, &app.owner?))) else {
            return target;
        };

        let shared = Target { service, ..target };
        let has_port = self
            .handle
            .ask(move |core| core.replicas().has_port(shared));
        if has_port.await == Ok(true) {
            shared
        } else {
            target
        }
    }

    /// Whether this TCP port of the machine leads to the service of its name, whatever the rules.
    pub async fn is_shared(&self, port: u16) -> bool {
        let target = Target {
            service: MACHINE,
            port: Some(port),
            is_udp: false,
        };
        self.redirect(target).await.service != MACHINE
    }

    /// Serves a channel for [`MACHINE`] or [`LAN`], for as long as the rules allow it.
    pub(in crate::tunnel) async fn serve_visit(
        &self,
        peer: NodeId,
        channel: Channel,
        target: Target,
        address: Option<SocketAddr>,
    ) -> io::Result<()> {
        let host = match address.map(|at| at.ip()) {
            _ if target.service == MACHINE => None,
            Some(IpAddr::V4(ip)) => Some(ip),
            Some(IpAddr::V6(_)) | None => return Err(cut()),
        };
        let port = port_of(target);
        let visit = Visit { peer, host, port };

        let connected = tokio::select! {
            biased;
            // Any node may already measure its round trip to this one.
            () = async {}, if host.is_none() && port.is_none() => Err(Unreached::NoPort),
            () = self.until_denied(visit) => {
                self.log_refusal(visit);
                Err(Unreached::Denied)
            }
            error = channel.until_cut() => return Err(error),
            connected = timeout(CONNECT_TIMEOUT, self.connect_for(visit)) => {
                connected.unwrap_or_else(|late| Err(late.into())).map_err(|it| refusal_of(&it))
            }
        };
        channel.reply(connected.as_ref().map(drop).map_err(|why| *why));
        let (mut server, flow) = connected.map_err(io::Error::other)?;

        let mut client = channel.counted(self.handle.traffic(), payload_for(peer));
        let device_ends = OptionFuture::from(flow.as_ref().map(DeviceFlow::until_device_ends));
        tokio::select! {
            carried = proxy(&mut client, &mut *server, self.clients(), || ()) => carried,
            () = self.until_denied(visit) => Err(cut()),
            Some(()) = device_ends => Err(cut()),
        }
    }

    /// Connects a local client to this machine. It could do that itself, and so needs no rule.
    pub(super) async fn connect_own(
        &self,
        target: Target,
        address: Option<SocketAddr>,
    ) -> Result<Box<dyn End>, Unreached> {
        let target = self.redirect(target).await;
        if target.service == LAN {
            return Err(Unreached::Denied);
        } else if target.service != MACHINE {
            let node = self.handle.me();
            return program::reach(&self.handle, target, ClientOrigin { node, address }).await;
        }

        let (protocol, port) = port_of(target).ok_or(Unreached::NoPort)?;
        let connected = async { connect(protocol, (outer_address()?, port).into()).await };
        connected.await.map_err(|error| refusal_of(&error))
    }

    async fn connect_for(&self, visit: Visit) -> io::Result<(Box<dyn End>, Option<DeviceFlow>)> {
        let (protocol, port) = visit.port.unwrap_or((Protocol::Tcp, ECHO_PORT));
        let ip = match (visit.host, self.device()) {
            (Some(host), _) if self.is_beyond_lan(host) => {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            (Some(host), _) => host.into(),
            (None, None) => outer_address()?,
            (None, Some(device)) => {
                let client = self.address_of(visit.peer).await.ok_or_else(cut)?;
                let (end, flow) = device.connect(protocol, client, port).await?;
                return Ok((end, Some(flow)));
            }
        };

        let end = connect(protocol, SocketAddr::new(ip, port)).await?;
        if visit.port.is_none() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok((end, None))
    }

    /// The address with which the clients of `machine` appear at the device.
    pub(super) async fn address_of(&self, machine: NodeId) -> Option<Ipv4Addr> {
        // In an open network, `anyone` includes as many ids as a stranger cares to make.
        let is_trusted = self.handle.gatekeeper().is_some()
            || self.with_hosts(|hosts| {
                hosts
                    .rules
                    .all()
                    .iter()
                    .any(|it| it.who.machines.contains(&machine))
            });
        let slot = self.with_addresses(|book| book.assign(HostId::Machine(machine), is_trusted));
        Some(self.block().address(slot.await?))
    }

    /// A rule for a LAN must lend neither this machine's ports nor its rights at other machines.
    pub fn is_beyond_lan(&self, ip: Ipv4Addr) -> bool {
        let is_special = ip.is_loopback() || ip.is_link_local() || ip.octets()[0] == 0;
        let is_for_many = ip.is_multicast() || ip.is_broadcast();
        let is_ours = self.block().slot(ip).is_some()
            || self.with_hosts(|hosts| hosts.lans.locate(ip).is_some());
        let is_listed = || local_subnets().iter().any(|net| net.addr() == ip);
        // Only an address of this machine is its own source. That also finds those on loopback.
        let is_own = || {
            let Ok(socket) = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)) else {
                return true;
            };
            let source = socket
                .connect((ip, ECHO_PORT))
                .and_then(|()| socket.local_addr());
            source.is_ok_and(|source| source.ip() == ip)
        };
        is_special || is_for_many || is_ours || is_listed() || is_own()
    }

    async fn until_denied(&self, Visit { peer, host, port }: Visit) {
        let (mut rules, mut roster) =
            (self.reach_state().changes.subscribe(), self.handle.roster());
        loop {
            let view = roster.borrow_and_update().clone();
            if !self.with_hosts(|hosts| hosts.rules.allow(peer, &view, host, port)) {
                return;
            }
            tokio::select! {
                _ = rules.changed() => {}
                _ = roster.changed() => {}
            }
        }
    }

    fn log_refusal(&self, visit: Visit) {
        if let Some((protocol, port)) = visit.port
            && self.reach_state().refusals.is_due()
        {
            let who = self.handle.roster().borrow().word_for(visit.peer);
            let host = visit.host.map_or_default(|host| format!("{host} "));
            let suffix = if protocol == Protocol::Udp {
                "/udp"
            } else {
                ""
            };
            let msg =
                format!("refused {who}, which has no rule `allow {who} {host}{port}{suffix}`");
            self.handle.event_log().record(Level::Info, "peer", msg);
        }
    }
}

fn port_of(target: Target) -> Option<(Protocol, u16)> {
    let protocol = if target.is_udp {
        Protocol::Udp
    } else {
        Protocol::Tcp
    };
    Some((protocol, target.port?))
}

/// The address at which a node without a device connects to this machine. Never loopback, which
/// servers trust.
pub fn outer_address() -> io::Result<IpAddr> {
    let own = own_subnets().into_iter().map(|net| net.addr());
    let outer = own.filter(|&ip| !ip.is_loopback() && !is_link_local(ip));
    let first = outer.min_by_key(IpAddr::is_ipv6);
    first.ok_or_else(|| io::ErrorKind::AddrNotAvailable.into())
}

async fn connect(protocol: Protocol, to: SocketAddr) -> io::Result<Box<dyn End>> {
    if protocol == Protocol::Tcp {
        let socket = TcpStream::connect(to).await?;
        prepare(&socket)?;
        return Ok(Box::new(socket));
    }

    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(to).await?;
    Ok(Box::new(Datagrams::of_socket(socket)))
}

fn refusal_of(error: &io::Error) -> Unreached {
    if error.kind() == io::ErrorKind::ConnectionRefused {
        Unreached::NoPort
    } else if error.kind() == io::ErrorKind::PermissionDenied {
        Unreached::Denied
    } else {
        Unreached::Unavailable
    }
}
