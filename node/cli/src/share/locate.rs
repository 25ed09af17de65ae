//! Finds the servers that are named by a port alone, by the same rule as the node.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use opus_ipc::{
    client::Client,
    message::{NodeStatus, Proto, ServerHost},
};
use opus_runtime::tunnel::Listeners;
use tokio::time::{Instant, timeout};

use super::port::{PortMap, ServerPort};

pub(super) const LOOPBACK: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];

/// Age up to which the ports share one list of listeners, which takes milliseconds to read.
const LIST_AGE_MAX: Duration = Duration::from_millis(200);

/// Minimum time between two queries for the node's addresses.
const QUERY_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout of such a query, after which the last answer counts.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// The search for the servers of one command.
#[derive(Debug)]
pub(super) struct Locator {
    client: Client,
    /// The ports of a kept share are settled from the start.
    is_kept: bool,
    /// By number, and whether it is UDP. See [`Listeners::find_server`].
    settled: BTreeMap<(u16, bool), bool>,
    /// The node's addresses.
    own: Vec<IpAddr>,
    next_query: Instant,
    /// The latest lists for TCP and for UDP, each with its time.
    lists: [Option<(Instant, Arc<Listeners>)>; 2],
}

impl Locator {
    pub(super) fn new(client: &Client, is_kept: bool) -> Self {
        Self {
            client: client.clone(),
            is_kept,
            settled: BTreeMap::new(),
            own: LOOPBACK.into(),
            next_query: Instant::now(),
            lists: [None, None],
        }
    }

    pub(super) async fn listeners(&mut self, is_udp: bool) -> Option<Arc<Listeners>> {
        let latest = &mut self.lists[usize::from(is_udp)];
        if latest
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() > LIST_AGE_MAX)
        {
            *latest = Some((Instant::now(), Arc::new(Listeners::read(is_udp).await?)));
        }
        latest.as_ref().map(|(_, list)| Arc::clone(list))
    }

    /// The addresses of a local server. `None`: it is not listed.
    pub(super) async fn find(&mut self, port: PortMap) -> Option<Vec<IpAddr>> {
        let is_udp = port.proto == Proto::Udp;
        let list = self.listeners(is_udp).await?;
        let is_unknown = |ip: IpAddr| !ip.is_unspecified() && !self.own.contains(&ip);
        if list.ips(port.target).any(is_unknown) && Instant::now() >= self.next_query {
            self.query_node().await;
        }
        let is_settled = self
            .settled
            .entry((port.target, is_udp))
            .or_insert(self.is_kept);
        let found = list.find_server(port.target, &self.own, is_settled);
        (!found.is_empty()).then_some(found)
    }

    /// Adds its server's address to `port`, if that is none of the node's.
    pub(super) async fn pin(&mut self, port: &mut ServerPort) {
        if port.host == ServerHost::Local
            && let Some(ips) = self.find(port.map).await
            && !self.own.contains(&ips[0])
        {
            port.host = ServerHost::Named(ips[0].to_string());
        }
    }

    /// The address of each port's server, as text.
    pub(super) async fn servers(
        &mut self,
        ports: impl Iterator<Item = &ServerPort>,
    ) -> Vec<String> {
        let mut servers = Vec::new();
        for mut port in ports.cloned() {
            if port.host == ServerHost::Local
                && let Some(ips) = self.find(port.map).await
            {
                port.host = ServerHost::Named(ips[0].to_string());
            }
            servers.push(port.server());
        }
        servers
    }

    async fn query_node(&mut self) {
        self.next_query = Instant::now() + QUERY_INTERVAL;
        if let Ok(Ok(status)) = timeout(QUERY_TIMEOUT, self.client.call(&NodeStatus {})).await {
            let direct = status
                .listen
                .iter()
                .filter(|it| !it.contains("/p2p-circuit"));
            let ips = direct.filter_map(|it| it.split('/').nth(2)?.parse::<IpAddr>().ok());
            let ips = ips.filter(|&ip| is_local((ip, 0).into()));
            self.own = opus_site::routes::unique(LOOPBACK.into_iter().chain(ips));
        }
    }
}

/// Whether `address` belongs to this machine.
pub(super) fn is_local(mut address: SocketAddr) -> bool {
    address.set_port(0);
    address.ip().is_loopback() || UdpSocket::bind(address).is_ok()
}
