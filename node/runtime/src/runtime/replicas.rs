//! The service replicas that run on this node: their clients and their sockets.
//!
//! [`opus_site::routes::HostedReplicas`] decides what is announced, and which one gets a client.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};

use opus_core::{NodeId, OverlayId, Time};
use opus_ipc::message::ServerHost;
use opus_site::{
    Command, access,
    routes::{
        Accepted, ClientKey, HostedChoice, NewReplica, Port, ProbeAddress, Target, Unreached,
    },
};
use opus_stack::wiring::{WiredNode, Wiring};
use tokio_util::sync::CancellationToken;

pub use self::shared::{LOOP_CAUSE, RecentChoices, ReplicaChoice, SharedPort};
pub use self::shared::{ReplicaClient, SharedReplica};
use super::{ctx::RuntimeCtx, event_log::Level};

mod shared;

/// The connection of replicas that the node attaches itself. Those of programs start at 1.
pub(crate) const NODE_CONN: u64 = 0;
/// A browser opens many connections, so the log names a client's node only once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(600);
const LOGGED_MAX: usize = 1_024;

/// The shared ends of the replicas on this node.
#[derive(Debug, Default)]
pub(super) struct Replicas {
    /// By attachment. Bounded by the site manager's limit on attachments.
    serving: BTreeMap<u32, Arc<SharedReplica>>,
    /// The local addresses at which each of them listens, including unpublished ones.
    listening: BTreeMap<u32, Accepted>,
    /// Replicas that have detached and still have clients.
    detached: Vec<Weak<SharedReplica>>,
    /// Listen addresses of this node's gateways.
    gateways: Vec<SocketAddr>,
    /// The service and the address of each listener that a program has passed.
    forwards: Vec<Weak<(String, SocketAddr)>>,
    /// The token that cuts the clients of one service from one node. Bounded by `limits.clients`.
    admitted: BTreeMap<(OverlayId, NodeId), Weak<CancellationToken>>,
    /// The nodes that the log has named as clients of a service since `logged_at`. At most
    /// [`LOGGED_MAX`]; overflow: further ones are not logged.
    logged: BTreeSet<(OverlayId, NodeId)>,
    logged_at: Option<Time>,
}

/// Operations on the local replicas, with the parts of the event loop that they need.
pub struct ReplicaControl<'a> {
    replicas: &'a mut Replicas,
    ctx: &'a mut RuntimeCtx,
    wiring: &'a mut Wiring,
}

/// A port of a replica that refuses connections at some addresses of its node.
#[derive(Debug)]
pub struct RefusingPort {
    /// The service's full name.
    pub app: String,
    pub port: Port,
    pub addresses: Vec<SocketAddr>,
    /// Whether it accepts at another address, so that tunnels reach it.
    pub is_reachable: bool,
    /// Whether `addresses` belong to a router, and the program accepts at all others.
    pub is_external: bool,
}

impl Replicas {
    pub(super) const fn control<'a>(
        &'a mut self,
        ctx: &'a mut RuntimeCtx,
        wiring: &'a mut Wiring,
    ) -> ReplicaControl<'a> {
        ReplicaControl {
            replicas: self,
            ctx,
            wiring,
        }
    }

    fn ports_of(&self, att: u32) -> impl Iterator<Item = &Arc<SharedPort>> {
        self.serving.get(&att).into_iter().flat_map(|it| &it.ports)
    }

    fn local_ports_of(&self, att: u32) -> impl Iterator<Item = Port> {
        self.ports_of(att)
            .filter(|it| it.host == ServerHost::Local)
            .map(|it| it.port)
    }

    /// Whether a gateway listens at a TCP address. Connecting there would create a loop.
    fn is_gateway(&self, port: Port, address: SocketAddr) -> bool {
        !port.udp && self.gateways.iter().any(|&it| listens_at(it, address))
    }
}

impl ReplicaControl<'_> {
    /// Adds a replica of the program with the connection `conn`.
    pub fn insert(&mut self, conn: u64, replica: NewReplica, ports: Vec<SharedPort>) {
        let shared = Arc::new(SharedReplica::new(replica.att, conn, ports));
        self.replicas.serving.insert(replica.att, shared);
        self.wiring.replicas.insert(replica);
        self.wiring.announce(self.ctx);
    }

    /// Sets whether a replica takes new clients, unless `is_ready` is `None`. Returns the number of
    /// its clients, or `None` if the attachment is not a replica.
    pub fn set_ready(&mut self, att: u32, is_ready: Option<bool>) -> Option<usize> {
        let replica = self.replicas.serving.get(&att)?;
        if let Some(is_ready) = is_ready.filter(|&it| it != replica.is_ready()) {
            replica.set_ready(is_ready);
            self.wiring.replicas.set_ready(att, is_ready);
            self.wiring.announce(self.ctx);
        }
        Some(replica.clients())
    }

    /// Sets the indices of a replica's ports that take no new clients.
    pub fn set_down(&mut self, att: u32, down: Vec<usize>) {
        self.wiring.replicas.set_down(att, down);
        self.wiring.announce(self.ctx);
    }

    /// Stores the result of testing the addresses of a replica.
    pub fn set_accepted(&mut self, att: u32, mut accepted: Accepted) {
        let replicas = &mut *self.replicas;
        accepted.retain(|&(port, ip)| !replicas.is_gateway(port, (ip, port.port).into()));
        replicas.listening.insert(att, accepted.clone());
        replicas
            .listening
            .retain(|att, _| replicas.serving.contains_key(att));
        // Clients that connect directly would send no header.
        for shared in replicas.ports_of(att).filter(|it| it.has_proxy_header) {
            accepted.retain(|(port, _)| *port != shared.port);
        }
        self.wiring.replicas.set_accepted(att, accepted);
        self.wiring.announce(self.ctx);
    }

    /// Derives the addresses of a replica from that of its listener. Returns its service.
    pub(crate) fn set_bound(&mut self, att: u32, bound: IpAddr) -> Option<OverlayId> {
        let mut own = self.probe_addresses(att)?;
        own.retain(|at| !at.is_external && (bound.is_ipv6() || at.ip.is_ipv4()));
        own.retain(|at| bound.is_unspecified() || bound == at.ip);
        let accepted = own.iter().map(|at| (at.port, at.ip)).collect();
        if self.replicas.listening.get(&att) != Some(&accepted) {
            self.set_accepted(att, accepted);
        }
        Some(self.wiring.replicas.get(att)?.overlay)
    }

    /// Sets the addresses of the gateways, which never count as addresses of a replica.
    pub fn set_gateways(&mut self, gateways: Vec<SocketAddr>) {
        self.replicas.gateways = gateways;
    }

    /// Keeps the replicas of a service from connecting to a listener for its own clients.
    pub fn add_forward(&mut self, forward: Weak<(String, SocketAddr)>) {
        self.replicas.forwards.retain(|it| it.strong_count() > 0);
        self.replicas.forwards.push(forward);
    }

    /// Removes a replica that has detached. Its clients stay until its program is gone.
    pub(super) fn detach(&mut self, att: u32) {
        self.wiring.replicas.remove(att);
        self.replicas.detached.retain(|it| it.strong_count() > 0);
        if let Some(replica) = self.replicas.serving.remove(&att) {
            replica.set_ready(false);
            self.replicas.detached.push(Arc::downgrade(&replica));
        }
    }

    /// Resets the clients of a replica that the wiring has removed, because its attachment ended.
    pub(super) fn end(&mut self, att: u32) {
        if let Some(replica) = self.replicas.serving.remove(&att) {
            replica.died.cancel();
        }
    }

    /// Resets the clients of the replicas of a closed connection.
    pub(super) fn end_program(&mut self, conn: u64) {
        let detached = self.replicas.detached.iter().filter_map(Weak::upgrade);
        let all = self.replicas.serving.values().cloned().chain(detached);
        for replica in all.filter(|it| it.conn == conn) {
            replica.died.cancel();
            self.wiring.replicas.remove(replica.att);
        }
        self.replicas.serving.retain(|_, it| it.conn != conn);
        self.wiring.announce(self.ctx);
    }

    /// Cuts the clients that may no longer connect, and renews the permits of the others.
    pub(super) fn review_clients(&mut self, service: OverlayId) {
        self.replicas.admitted.retain(|&(overlay, node), denied| {
            let Some(denied) = denied.upgrade() else {
                return false;
            };
            if overlay == service && !may_connect(self.ctx, service, node) {
                denied.cancel();
            }
            !denied.is_cancelled()
        });
    }

    /// Returns the token that cuts the clients of `node`. Errors: it may not connect.
    fn admit(
        &mut self,
        service: OverlayId,
        node: NodeId,
    ) -> Result<Arc<CancellationToken>, Unreached> {
        if !self.wiring.replicas.ready().any(|it| it.overlay == service) {
            return Err(Unreached::Unavailable);
        }
        if !may_connect(self.ctx, service, node) {
            return Err(Unreached::Denied);
        }
        self.log_client(service, node);

        let admitted = &mut self.replicas.admitted;
        let known = admitted.get(&(service, node)).and_then(Weak::upgrade);
        Ok(known.unwrap_or_else(|| {
            let denied = Arc::default();
            admitted.retain(|_, it| it.strong_count() > 0);
            admitted.insert((service, node), Arc::downgrade(&denied));
            denied
        }))
    }

    fn log_client(&mut self, service: OverlayId, node: NodeId) {
        let Replicas {
            logged, logged_at, ..
        } = &mut *self.replicas;
        let now = RuntimeCtx::now(self.ctx);
        if logged_at.is_none_or(|at| now.since(at) >= LOG_INTERVAL) {
            *logged_at = Some(now);
            logged.clear();
        }

        if node != self.ctx.me && logged.len() < LOGGED_MAX && logged.insert((service, node)) {
            let machine = self.ctx.site().roster().name_of(node);
            let msg = format!("{machine} connected to {}", self.ctx.name_of(service));
            self.ctx.log.record(Level::Info, "app", msg);
        }
    }

    pub(crate) fn has_port(&self, target: Target) -> bool {
        self.wiring.replicas.has_port(target)
    }

    /// Chooses a ready replica that is not among `tried`, and counts the client of `node` there.
    pub(crate) fn choose(
        &mut self,
        target: Target,
        node: NodeId,
        client: Option<ClientKey>,
        tried: &[u32],
    ) -> Result<(Arc<ReplicaChoice>, ReplicaClient), Unreached> {
        let denied = self.admit(target.service, node)?;
        let (serving, hosted) = (&self.replicas.serving, &mut self.wiring.replicas);
        let clients = |att| serving.get(&att).map_or(0, |it| it.clients());
        let HostedChoice {
            att,
            port,
            port_index,
            is_last,
        } = hosted.choose_for(RuntimeCtx::now(self.ctx), target, client, tried, clients)?;
        // An ended attachment is private no more, and the event of its end may still be queued.
        let replica = self.ctx.site().program_id(att).and(serving.get(&att));
        let replica = replica.ok_or(Unreached::Unavailable)?;
        let listening = self.replicas.listening.get(&att).into_iter().flatten();
        let listening: Vec<_> = listening.filter(|it| it.0 == port).map(|it| it.1).collect();
        let mut ips = self.ctx.addresses().own();
        if !ips.iter().any(|ip| listening.contains(ip)) {
            ips.extend(&listening);
        }
        ips.sort_by_key(|ip| !listening.contains(ip));
        let addresses = ips.into_iter().map(|ip| SocketAddr::new(ip, port.port));
        let addresses = addresses.filter(|&at| !self.replicas.is_gateway(port, at));
        let forwards = self.replicas.forwards.iter().filter_map(Weak::upgrade);
        let forwards = forwards
            .filter(|it| it.1.port() == port.port && it.0 == self.ctx.name_of(target.service));
        let choice = Arc::new(ReplicaChoice {
            denied,
            forwards: forwards.map(|it| it.1.ip()).collect(),
            replica: Arc::clone(replica),
            port: Arc::clone(&replica.ports[port_index]),
            addresses: addresses.collect(),
            is_last,
        });
        let client = ReplicaClient::of(&choice);
        Ok((choice, client))
    }

    /// The addresses to test for a replica, or `None` if it has ended.
    pub(crate) fn probe_addresses(&self, att: u32) -> Option<Vec<ProbeAddress>> {
        let node = self.ctx.addresses();
        let ports = self
            .replicas
            .local_ports_of(self.wiring.replicas.get(att)?.att);
        let all = ports.flat_map(|port| node.to_probe(port));
        let is_gateway = |at: &ProbeAddress| {
            self.replicas
                .is_gateway(at.port, (at.ip, at.port.port).into())
        };
        Some(all.filter(|at| !is_gateway(at)).collect())
    }

    /// Describes a recent failure to reach a server, unless [`Self::refusing_ports`] covers it.
    pub fn unreachable_server(&self) -> Option<String> {
        self.wiring.replicas.ready().find_map(|replica| {
            let mut ports = self.replicas.ports_of(replica.att).filter(|it| {
                it.host != ServerHost::Local || it.failure().as_deref() == Some(LOOP_CAUSE)
            });
            let (port, error) = ports.find_map(|it| Some((it, it.failure()?)))?;
            let app = self.ctx.name_of(replica.overlay);
            let server = port.host.with_port(port.port.port);
            Some(format!(
                "{app}: the node cannot connect to {server}: {error}"
            ))
        })
    }

    /// The ports of ready replicas that refuse connections at addresses of this node.
    pub fn refusing_ports(&self) -> Vec<RefusingPort> {
        let ips = self.ctx.addresses().for_clients();
        let own = self.ctx.addresses().own();
        let mut refusing = Vec::new();
        for replica in self.wiring.replicas.ready() {
            let Some(accepted) = self.replicas.listening.get(&replica.att) else {
                continue;
            };
            for port in self.replicas.local_ports_of(replica.att) {
                let is_reachable = accepted.iter().any(|(it, _)| *it == port);
                let shared = self.replicas.serving.get(&replica.att);
                let is_managed = shared.is_some_and(|it| it.conn == NODE_CONN);
                if is_reachable && (is_managed || self.ctx.site().is_private(replica.overlay)) {
                    continue;
                }
                let closed = ips.iter().filter(|&&ip| !accepted.contains(&(port, ip)));
                let is_external = !closed.clone().any(|ip| own.contains(ip));
                let closed = closed.filter(|ip| is_external || own.contains(ip));
                refusing.push(RefusingPort {
                    is_external,
                    app: self.ctx.name_of(replica.overlay),
                    port,
                    addresses: closed.map(|&ip| SocketAddr::new(ip, port.port)).collect(),
                    is_reachable,
                });
            }
        }
        refusing.retain(|port| !port.addresses.is_empty());
        refusing
    }
}

impl std::fmt::Debug for ReplicaControl<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.replicas.fmt(f)
    }
}

/// The site manager's verdict on the clients of `node`. It requests a permit that it lacks.
fn may_connect(ctx: &mut RuntimeCtx, overlay: OverlayId, node: NodeId) -> bool {
    if ctx.site().is_private(overlay) {
        ctx.site_command(Command::Access(access::Input::Client { overlay, node }));
    }
    ctx.site().may_connect(overlay, node)
}

/// Whether a listener bound to `gateway` accepts connections to `address`.
fn listens_at(gateway: SocketAddr, address: SocketAddr) -> bool {
    gateway.port() == address.port()
        && (gateway.ip().is_unspecified() || gateway.ip() == address.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_matches_its_address_or_any_if_unspecified() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        assert!(listens_at(at("0.0.0.0:80"), at("127.0.0.1:80")));
        assert!(listens_at(at("127.0.0.1:80"), at("127.0.0.1:80")));
        assert!(!listens_at(at("10.0.0.1:80"), at("127.0.0.1:80")));
        assert!(!listens_at(at("0.0.0.0:80"), at("127.0.0.1:81")));
    }
}
