//! The entry points for clients of services: DNS, gateways, and tunnels to local replicas.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use opus_config::{
    Config, Gate, GateScheme, keys, preflight::check, settings::Settings, state::StateDir,
};
use opus_gateway::{
    Entrance, GatewayGroups, Mirrors, ServiceView, Upstream, VirtualHost,
    names::{self, Server},
};
use opus_ipc::message::Check;
use opus_runtime::{
    Level,
    tunnel::{self, GateState, Tunnels},
};
use opus_site::Refusal;
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
};

use super::{ListenError, RunError};

/// Interval at which the gateways are checked, and failed ones opened again.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The remedy for an entry that cannot serve.
const SERVICE_FIX: &str = "check the service with opus-node app show, or remove its gateway";
/// The remedy for a certificate that is missing or bad.
const CERTIFICATE_FIX: &str = "for --cert and --cert-key, give PEM files that the node's user can \
                               read; for ACME, check its options and the host's DNS record; to try \
                               again at once, remove the entry and add it";

/// Serves clients until dropped.
#[derive(Debug)]
pub(super) struct Frontends {
    _names: Option<Server>,
    _tasks: JoinSet<()>,
    groups: GatewayGroups,
}

impl Frontends {
    /// Serves until resolvers have forgotten this gateway, if others share its names.
    /// Returns the rest of `limit`.
    pub(super) async fn hand_over(self, limit: Duration) -> Duration {
        if !self.groups.leave() {
            return limit;
        }

        tracing::info!("sending visitors to the other gateways; a second signal stops at once");
        let time = limit.min(names::DELEGATED_TTL + 2 * CHECK_INTERVAL);
        tokio::time::sleep(time).await;
        limit.saturating_sub(time)
    }
}

/// The gateways that are open. They close when this is dropped.
struct Gateways {
    tunnels: Tunnels,
    open: Vec<(GatePort, SocketAddr, JoinHandle<()>)>,
    hosts: watch::Sender<Vec<Arc<VirtualHost>>>,
    mirrors: Mirrors,
    groups: GatewayGroups,
    /// For entries with `--dns`. A local resolver may have the port at other addresses.
    name_servers: BTreeMap<IpAddr, Server>,
}

/// A listen address, and its entry unless the port is shared.
type GatePort = (SocketAddr, Option<Gate>);

/// Opens all entry points. The gateways then follow the configuration.
///
/// Errors: an address cannot be bound, or the file of the entries is unreadable.
pub(super) async fn open(
    settings: &Settings,
    dir: &StateDir,
    tunnels: Tunnels,
) -> Result<Frontends, RunError> {
    let mut changes = settings.watch();
    let config = changes.borrow_and_update().clone();
    let warnings = [
        tunnels.open_entries(dir, &config.network)?,
        tunnels.open_hosts(dir, config.frontends.reach_block)?,
    ];
    for warning in warnings.into_iter().flatten() {
        tracing::warn!("{warning}");
    }
    tunnel::raise_file_limit();
    let names = match &config.frontends.names {
        Some(names) => {
            let server = names::start(names.clone(), tunnels.handle().clone()).await;
            let server = server.map_err(ListenError::of(keys::NAMES_LISTEN.name, names.listen))?;
            tracing::info!("names in {} at {}", names.zone, server.address);
            Some(server)
        }
        None => None,
    };
    limit_clients(&tunnels, &config);
    let mut tasks = JoinSet::new();
    tasks.spawn(tunnel::serve(tunnels.clone()).boxed());
    tasks.spawn(tunnel::verify(tunnels.clone()).boxed());
    let groups = GatewayGroups::new(tunnels.clone());
    let mut gateways = Gateways {
        mirrors: Mirrors::new(tunnels.clone()),
        groups: groups.clone(),
        name_servers: BTreeMap::new(),
        tunnels,
        open: Vec::new(),
        hosts: watch::Sender::default(),
    };
    // Other entries must not prevent the start: only a running node can remove an added one.
    for gate in &config.frontends.gateway {
        if gate.url.scheme == GateScheme::Tcp && !config.frontends.gateway_added.contains(gate) {
            let bound = gateways.bind(port_of(gate));
            bound.map_err(ListenError::of(keys::GATEWAY.name, gate.url.listen))?;
        }
    }
    gateways.set(&config, false).await;
    tasks.spawn(groups.clone().run(gateways.hosts.subscribe()).boxed());
    tasks.spawn(gateways.follow(changes).boxed());
    Ok(Frontends {
        _names: names,
        _tasks: tasks,
        groups,
    })
}

fn limit_clients(tunnels: &Tunnels, config: &Config) {
    let (clients, limits) = (tunnels.clients(), &config.frontends);
    clients.configure(limits.clients_max, limits.idle_timeout);
}

impl Gateways {
    async fn follow(mut self, mut changes: watch::Receiver<Arc<Config>>) {
        let mut specs = self.tunnels.handle().hosting().mirrored_specs().subscribe();
        loop {
            let has_any = !self.tunnels.gateways().borrow().is_empty();
            tokio::select! {
                result = changes.changed() => if result.is_err() { return },
                () = tokio::time::sleep(CHECK_INTERVAL), if has_any => {}
                Ok(()) = specs.changed() => {}
            }
            let config = changes.borrow_and_update().clone();
            limit_clients(&self.tunnels, &config);
            self.set(&config, true).await;
        }
    }

    /// Opens and closes entries to match `config`, and reports them.
    /// Their services can be checked only once the event loop `is_running`.
    async fn set(&mut self, config: &Config, is_running: bool) {
        let gates = &config.frontends.gateway;
        let https = gates.iter().find(|it| it.url.scheme == GateScheme::Https);
        let redirect = https
            .filter(|_| gates.iter().all(|it| it.url.listen.port() != 80))
            .map(|it| (SocketAddr::new(it.url.listen.ip(), 80), None));
        let ports: Vec<_> = gates.iter().map(port_of).chain(redirect.clone()).collect();
        self.close_except(&ports).await;
        self.tunnels.retain_entries(gates).await;

        let before = self.tunnels.gateways().borrow().clone();
        let (mut hosts, mut states) = (Vec::new(), Vec::new());
        let dns = self
            .serve_dns(is_running && gates.iter().any(Gate::has_dns))
            .await;
        for gate in gates {
            let first = hosts.len();
            let was_open = before
                .iter()
                .any(|state| state.gate == *gate && state.is_open);
            let no_dns = dns
                .as_ref()
                .err()
                .filter(|_| gate.has_dns())
                .map(|error| unbound(gate, 53, error));
            let opened = match &no_dns {
                Some(check) if !was_open => Err(check.clone()),
                Some(_) | None => self.open_one(gate, config, &mut hosts),
            };
            let is_open = opened.is_ok();
            let (check, is_denied) = match opened {
                Ok(()) if is_running => self.review(gate, &hosts[first..]).await,
                Ok(()) => (check("", None, ""), false),
                Err(check) => {
                    hosts.truncate(first);
                    (check, false)
                }
            };
            let mut check = no_dns.filter(|_| is_open).unwrap_or(check);
            check.name = format!("gateway {}={}", gate.app, gate.url);
            if let Some(cause) = check.cause.clone().filter(|_| !check.ok)
                && !before.iter().any(|it| it.check == check)
            {
                let log = self.tunnels.handle().event_log();
                log.record(Level::Warn, "life", cause);
            }
            let gate = gate.clone();
            states.push(GateState {
                gate,
                is_open,
                is_denied,
                check,
            });
        }
        // Further attempts would take the port from a web server that restarts.
        let is_changed = before.iter().map(|it| &it.gate).ne(gates);
        if let Some(Err(error)) = redirect.filter(|_| is_changed).map(|it| self.bind(it)) {
            tracing::info!(%error, "port 80 does not redirect to HTTPS");
        }
        self.announce_addresses();
        self.hosts.send_replace(hosts);
        if is_running {
            self.erase_unused_mirrors(&states).await;
        }
        // Each change wakes all connections.
        if states != before {
            self.tunnels.gateways().send_replace(states);
        }
    }

    fn announce_addresses(&self) {
        let addresses = self.open.iter().map(|(_, address, _)| *address).collect();
        let handle = self.tunnels.handle();
        handle.order(|core| core.replicas().set_gateways(addresses));
    }

    async fn close_except(&mut self, ports: &[GatePort]) {
        let removed = self.open.extract_if(.., |(port, ..)| !ports.contains(port));
        for (_, address, task) in removed.collect::<Vec<_>>() {
            task.abort();
            // The port is free only when the task has ended, and another gateway may need it.
            drop(task.await);
            tracing::info!(%address, "closed gateway");
        }
    }

    /// An entry keeps its mirror while its port or its certificate fails.
    async fn erase_unused_mirrors(&self, states: &[GateState]) {
        let mut of_closed = Vec::new();
        for state in states
            .iter()
            .filter(|state| !state.is_open && state.gate.url.scheme != GateScheme::Tcp)
        {
            let upstream = Upstream::new(&state.gate, &self.mirrors);
            upstream.refresh().await.ok();
            of_closed.extend(upstream.mirrored());
        }

        let in_use = || {
            let hosts = self.hosts.borrow();
            hosts
                .iter()
                .filter_map(|host| host.upstream.mirrored())
                .chain(of_closed)
                .collect()
        };
        self.mirrors.retain(in_use).await;
    }

    /// Opens an entry or keeps it open. Its host names are added to `hosts`.
    fn open_one(
        &mut self,
        gate: &Gate,
        config: &Config,
        hosts: &mut Vec<Arc<VirtualHost>>,
    ) -> Result<(), Check> {
        self.bind(port_of(gate))
            .map_err(|error| unbound(gate, gate.url.listen.port(), &error))?;
        if gate.url.scheme == GateScheme::Tcp {
            return Ok(());
        }

        for name in [&*gate.url.host]
            .into_iter()
            .chain(gate.list("redirect-from"))
        {
            if let Some(other) = hosts.iter().find(|other| other.collides_with(gate, name)) {
                let cause = format!("the host is taken by {}", other.gate.app);
                let fix = format!("opus-node gateway remove {}", other.gate.url);
                return Err(failed(gate, &cause, &fix));
            }
            let host = self.open_host(gate, name, config, hosts);
            hosts.push(host.map_err(|cause| failed(gate, &cause, CERTIFICATE_FIX))?);
        }
        Ok(())
    }

    /// The entries for one name share their certificate, unless they have different options.
    fn open_host(
        &self,
        gate: &Gate,
        name: &str,
        config: &Config,
        hosts: &[Arc<VirtualHost>],
    ) -> Result<Arc<VirtualHost>, String> {
        let siblings = config.frontends.gateway.iter().filter(|other| {
            opus_gateway::covers_host(&other.url.host, name) && other.url.listen == gate.url.listen
        });
        let options = [gate]
            .into_iter()
            .chain(siblings)
            .map(Gate::tls_options)
            .find(|options| !options.is_empty())
            .unwrap_or_default();
        let open = self.hosts.borrow();
        let mut alike = open
            .iter()
            .chain(hosts)
            .filter(|host| host.name == name && host.tls_options == options);
        if let Some(same) = alike.clone().find(|host| *host.gate == *gate) {
            return Ok(Arc::clone(same));
        }

        let mut host = VirtualHost::new(gate.clone(), name, Upstream::new(gate, &self.mirrors));
        host.tls_options.clone_from(&options);
        if gate.url.scheme == GateScheme::Https {
            let shared = alike.find_map(|other| other.certificate.clone());
            host.certificate =
                Some(shared.map_or_else(|| host.new_certificate(&config.data_dir), Ok)?);
        }
        Ok(host.into())
    }

    /// Answers DNS at this node's addresses while that `is_wanted`. Errors: it can at none.
    async fn serve_dns(&mut self, is_wanted: bool) -> io::Result<()> {
        let handle = self.tunnels.handle();
        let mut ips = Vec::new();
        if is_wanted {
            ips = handle
                .ask(|core| core.ips().listening)
                .await
                .unwrap_or_default();
        }
        if !ips.iter().all(IpAddr::is_loopback) {
            ips.retain(|ip| !ip.is_loopback());
        }
        self.name_servers.retain(|ip, _| ips.contains(ip));
        ips.retain(|ip| !self.name_servers.contains_key(ip));

        let mut result = Ok(());
        for ip in ips {
            match names::start_delegated(ip, self.groups.clone(), handle.clone()).await {
                Ok(server) => drop(self.name_servers.insert(ip, server)),
                Err(error) => result = result.and(Err(error)),
            }
        }
        if self.name_servers.is_empty() {
            result
        } else {
            Ok(())
        }
    }

    /// Checks an open entry. Also returns whether it is denied.
    async fn review(&self, gate: &Gate, hosts: &[Arc<VirtualHost>]) -> (Check, bool) {
        if gate.url.scheme != GateScheme::Tcp {
            let check = self.check_entry(hosts).await;
            return (check, hosts.iter().any(|host| host.upstream.is_denied()));
        }

        if let Err(Refusal::Denied(cause)) = opus_gateway::review(gate, &self.tunnels).await {
            (failed(gate, &cause, SERVICE_FIX), true)
        } else {
            (check("", None, ""), false)
        }
    }

    /// The worst finding among the names of one entry.
    async fn check_entry(&self, hosts: &[Arc<VirtualHost>]) -> Check {
        let mut checks = vec![check("", None, "")];
        for host in hosts {
            checks.push(check_host(host).await);
        }
        let worst = checks
            .into_iter()
            .min_by_key(|check| (check.ok, check.cause.is_none()))
            .expect("there is one");

        let silent = hosts
            .first()
            .and_then(|host| Some((host, self.groups.silent_peer(&host.name)?)));
        match silent {
            Some((host, peer)) if worst.cause.is_none() => {
                let cause = format!(
                    "it serves, but its peer {} is silent",
                    opus_swarm::peer_id(&peer)
                );
                failed(
                    &host.gate,
                    &cause,
                    "start that node, and name this one there with --with",
                )
            }
            Some(_) | None => worst,
        }
    }

    fn bind(&mut self, port: GatePort) -> io::Result<()> {
        if self.open.iter().any(|(open, ..)| *open == port) {
            return Ok(());
        }
        let listener = tunnel::listen(port.0)?;
        let address = listener.local_addr()?;
        let entrance = if let Some(gate) = &port.1 {
            tracing::info!("clients of {} at {address}", gate.app);
            Entrance::Service(gate.clone())
        } else {
            Entrance::Shared(self.hosts.subscribe())
        };
        let tunnels = self.tunnels.clone();
        let task = opus_transport::task::spawn(opus_gateway::run(listener, entrance, tunnels));
        self.open.push((port, address, task));
        Ok(())
    }
}

impl Drop for Gateways {
    fn drop(&mut self) {
        for (.., task) in &self.open {
            task.abort();
        }
    }
}

fn port_of(gate: &Gate) -> GatePort {
    let is_own = gate.url.scheme == GateScheme::Tcp;
    (gate.url.listen, is_own.then(|| gate.clone()))
}

async fn check_host(host: &VirtualHost) -> Check {
    let view = host.upstream.refresh().await;
    if let Some(cause) = view
        .as_ref()
        .err()
        .map(ToString::to_string)
        .or(host.failure())
    {
        return failed(&host.gate, &cause, SERVICE_FIX);
    }
    let certificate = host.certificate.as_ref();
    let mut passed = check("", None, "");
    passed.cause = certificate.and_then(opus_tls::Certificate::problem);
    if let Some(cause) = certificate.and_then(opus_tls::Certificate::failure) {
        return failed(&host.gate, &passed.cause.unwrap_or(cause), CERTIFICATE_FIX);
    }

    if let Ok(ServiceView::Site(mirror)) = view
        && let Some((cause, fix)) = mirror.problem()
    {
        if let Some(fix) = fix {
            return failed(&host.gate, &cause, fix);
        }
        passed.cause.get_or_insert(cause);
    }
    passed
}

fn unbound(gate: &Gate, port: u16, error: &io::Error) -> Check {
    let fix = if error.kind() == io::ErrorKind::PermissionDenied {
        let lowest = port.min(80);
        let other = if port == 53 {
            "omit --dns"
        } else {
            "use a port from 1024 on"
        };
        &format!("{other}, or: sudo sysctl net.ipv4.ip_unprivileged_port_start={lowest}")
    } else {
        "stop the program or the gateway that has the port, or choose another port"
    };
    failed(gate, &format!("cannot listen on port {port}: {error}"), fix)
}

fn failed(gate: &Gate, cause: &str, fix: &str) -> Check {
    check("", Some(format!("gateway {}: {cause}", gate.url)), fix)
}
