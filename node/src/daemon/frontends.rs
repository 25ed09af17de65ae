//! The entry points for clients of services: DNS, gateways, and tunnels to local replicas.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::FutureExt;
use opus_config::{Config, Gate, GateScheme, keys, preflight::check, settings::Settings};
use opus_ipc::message::Check;
use opus_runtime::{
    Level,
    tunnel::{self, GateState, Tunnels},
};
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
};

use super::{ListenError, RunError};
use crate::{
    gateway::{self, Entrance, VirtualHost},
    names::{self, Server},
};

/// Interval at which the gateways are checked, and failed ones opened again.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The remedy for a certificate that is missing or bad.
const CERTIFICATE_FIX: &str = "for --cert and --cert-key, give PEM files that the node's user can \
                               read; for ACME, check its options and the host's DNS record; to try \
                               again at once, remove the entry and add it";

/// Serves clients until dropped.
#[derive(Debug)]
pub(super) struct Frontends {
    _names: Option<Server>,
    _tasks: JoinSet<()>,
}

/// The gateways that are open. They close when this is dropped.
struct Gateways {
    tunnels: Tunnels,
    open: Vec<(GatePort, SocketAddr, JoinHandle<()>)>,
    hosts: watch::Sender<Vec<Arc<VirtualHost>>>,
}

/// A listen address, and its entry unless the port is shared.
type GatePort = (SocketAddr, Option<Gate>);

/// Opens all entry points. The gateways then follow the configuration.
///
/// Errors: an address cannot be bound.
pub(super) async fn open(settings: &Settings, tunnels: Tunnels) -> Result<Frontends, RunError> {
    tunnel::raise_file_limit();
    let mut changes = settings.watch();
    let config = changes.borrow_and_update().clone();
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
    let mut gateways = Gateways {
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
    tasks.spawn(gateways.follow(changes).boxed());
    Ok(Frontends {
        _names: names,
        _tasks: tasks,
    })
}

fn limit_clients(tunnels: &Tunnels, config: &Config) {
    let (clients, limits) = (tunnels.clients(), &config.frontends);
    clients.configure(limits.clients_max, limits.idle_timeout);
}

impl Gateways {
    async fn follow(mut self, mut changes: watch::Receiver<Arc<Config>>) {
        loop {
            let has_any = !self.tunnels.gateways().borrow().is_empty();
            tokio::select! {
                result = changes.changed() => if result.is_err() { return },
                () = tokio::time::sleep(CHECK_INTERVAL), if has_any => {}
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
        let removed = self.open.extract_if(.., |(port, ..)| !ports.contains(port));
        for (_, address, task) in removed.collect::<Vec<_>>() {
            task.abort();
            // The port is free only when the task has ended, and another gateway may need it.
            drop(task.await);
            tracing::info!(%address, "closed gateway");
        }
        let before = self.tunnels.gateways().borrow().clone();
        let (mut hosts, mut states) = (Vec::new(), Vec::new());
        for gate in gates {
            let (is_open, mut check) = match self.open_one(gate, config, &mut hosts) {
                Ok(Some(host)) if is_running => (true, check_host(&host).await),
                Ok(_) => (true, check("", None, "")),
                Err(check) => (false, check),
            };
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
                check,
            });
        }
        // Further attempts would take the port from a web server that restarts.
        let is_changed = before.iter().map(|it| &it.gate).ne(gates);
        if let Some(Err(error)) = redirect.filter(|_| is_changed).map(|it| self.bind(it)) {
            tracing::info!(%error, "port 80 does not redirect to HTTPS");
        }
        let addresses = self.open.iter().map(|(_, address, _)| *address).collect();
        let handle = self.tunnels.handle();
        handle.order(|core| core.replicas().set_gateways(addresses));
        self.hosts.send_replace(hosts);
        // Each change wakes all connections.
        if states != before {
            self.tunnels.gateways().send_replace(states);
        }
    }

    /// Opens an entry or keeps it open. One with a host name is added to `hosts`, and returned.
    fn open_one(
        &mut self,
        gate: &Gate,
        config: &Config,
        hosts: &mut Vec<Arc<VirtualHost>>,
    ) -> Result<Option<Arc<VirtualHost>>, Check> {
        let (url, port) = (&gate.url, gate.url.listen.port());
        self.bind(port_of(gate)).map_err(|error| {
            let fix = if error.kind() == io::ErrorKind::PermissionDenied {
                "use a port from 1024 on, or: sudo sysctl net.ipv4.ip_unprivileged_port_start=80"
            } else {
                "stop the program or the gateway that has the port, or choose another port"
            };
            failed(gate, &format!("cannot listen on port {port}: {error}"), fix)
        })?;
        if url.scheme == GateScheme::Tcp {
            return Ok(None);
        }
        let is_tls = url.scheme != GateScheme::Http;
        if let Some(other) = hosts.iter().find(|it| it.serves(&url.host, port, is_tls)) {
            let cause = format!("the host is taken by {}", other.gate.app);
            let fix = format!("opus-node gateway remove {}", other.gate.url);
            return Err(failed(gate, &cause, &fix));
        }
        hosts.push(
            match self.hosts.borrow().iter().find(|it| *it.gate == *gate) {
                Some(open) => Arc::clone(open),
                None => VirtualHost::new(gate.clone(), self.tunnels.clone(), &config.data_dir)
                    .map_err(|cause| failed(gate, &cause, CERTIFICATE_FIX))?
                    .into(),
            },
        );
        Ok(hosts.last().cloned())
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
        let task = opus_transport::task::spawn(gateway::run(listener, entrance, tunnels));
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
    let refusal = host.upstream.refresh().await.err();
    if let Some(cause) = refusal.map(|it| it.to_string()).or(host.failure()) {
        let fix = "check the service with opus-node app show, or remove its gateway";
        return failed(&host.gate, &cause, fix);
    }
    let certificate = host.certificate.as_ref();
    let mut passed = check("", None, "");
    passed.cause = certificate.and_then(opus_tls::Certificate::problem);
    match certificate.and_then(opus_tls::Certificate::failure) {
        Some(cause) => failed(&host.gate, &passed.cause.unwrap_or(cause), CERTIFICATE_FIX),
        None => passed,
    }
}

fn failed(gate: &Gate, cause: &str, fix: &str) -> Check {
    check("", Some(format!("gateway {}: {cause}", gate.url)), fix)
}
