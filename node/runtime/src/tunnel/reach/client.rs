//! The client's end of a connection to a machine, a host in its LAN, or a service by name.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use opus_apps::{AppRef, PeerName};
use opus_core::{NodeId, OverlayId};
use opus_reach::{NamedHost, PortSet, Protocol};
use opus_site::routes::{Port, Target, Unreached};
use opus_transport::task::lock;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{Destination, LAN, MACHINE};
use crate::{
    permits::PermitScope,
    runtime::{ReplicaSet, Subscription},
    tunnel::{Reached, Tunnels, Via},
};

/// The first connection between two homes can take seconds.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// Time for which `doctor` explains a failed connection.
const REPORT_TIME: Duration = Duration::from_secs(600);

/// One client's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostRequest {
    pub to: Destination,
    /// Only a service has a first port.
    pub port: Option<u16>,
    pub is_udp: bool,
}

/// Why a client has not reached its host, in words.
#[derive(Clone, Debug)]
pub struct HostFailure {
    pub why: Unreached,
    pub cause: String,
    pub fix: String,
}

pub(super) type RecentFailure = (Instant, HostRequest, HostFailure);

impl HostRequest {
    const fn target(&self, service: OverlayId) -> Target {
        Target {
            service,
            port: self.port,
            is_udp: self.is_udp,
        }
    }

    fn is_announced(&self, found: &ReplicaSet) -> bool {
        let udp = self.is_udp;
        (self.port).is_none_or(|port| has_port(found, Port { udp, port }))
    }
}

impl Tunnels {
    /// Connects a client that may use the stored permits of `scope`.
    pub async fn connect_host(
        &self,
        request: &HostRequest,
        client: Option<SocketAddr>,
        scope: PermitScope,
    ) -> Result<Reached, HostFailure> {
        let reached = match &request.to {
            Destination::Named(host) => self.connect_named(host, request, client, scope).await,
            Destination::Lan { via, host } => {
                let host = SocketAddr::from((*host, 0));
                self.connect_node(*via, request.target(LAN), Some(host))
                    .await
            }
        };

        let last_failure = &self.reach_state().last_failure;
        reached
            .inspect(|_| drop(lock(last_failure).take_if(|(_, failed, _)| failed == request)))
            .map_err(|why| {
                let failure = self.explain(request, why);
                *lock(last_failure) = Some((Instant::now(), request.clone(), failure.clone()));
                failure
            })
    }

    /// The last connection that has failed, unless a later one like it has succeeded.
    pub fn recent_failure(&self) -> Option<HostFailure> {
        let (at, _, failure) = lock(&self.reach_state().last_failure).clone()?;
        (at.elapsed() < REPORT_TIME).then_some(failure)
    }

    /// Whether the replicas of `service` are known to have all these ports.
    pub async fn announces(&self, service: &AppRef, ports: &PortSet) -> bool {
        let Ok(service) = self.follow(service).await else {
            return false;
        };
        service.settle().await;

        let found = service.watch().borrow().clone();
        ports.each().all(|(protocol, port)| {
            let udp = protocol == Protocol::Udp;
            has_port(&found, Port { udp, port })
        })
    }

    /// Makes a round trip to the far node. A host in a LAN must answer that node too.
    pub(super) async fn echo(&self, to: &Destination) -> Option<()> {
        let (node, service, host) = match to {
            Destination::Lan { via, host } => (*via, LAN, Some((*host, 0).into())),
            Destination::Named(NamedHost { machine, service }) => {
                let node = if let Some(node) = machine {
                    *node
                } else {
                    let service = self.follow(service.as_ref()?).await.ok()?;
                    service.wait(Subscription::FIRST_WAIT).await;
                    service.watch().borrow().replicas.first()?.contact.id
                };
                (node, MACHINE, None)
            }
        };

        let reply = self
            .connect_node(node, Target::first_of(service), host)
            .await;
        matches!(reply, Err(Unreached::NoPort | Unreached::Full)).then_some(())
    }

    /// The machine knows its own replicas sooner, and passes their ports on to them.
    async fn connect_named(
        &self,
        host: &NamedHost,
        request: &HostRequest,
        client: Option<SocketAddr>,
        scope: PermitScope,
    ) -> Result<Reached, Unreached> {
        let to_machine = |node| self.connect_node(node, request.target(MACHINE), client);
        let Some(app) = &host.service else {
            return to_machine(host.machine.ok_or(Unreached::Unavailable)?).await;
        };
        let service = self.follow(app).await?;
        let permits = self.permits.of_service(service.overlay, scope);
        let is_permitted = self.authorize(&service, permits).await.is_ok();
        let to_service = || self.connect(&service, request.target(service.overlay), client);

        let mut found = service.watch();
        if let Some(node) = host.machine {
            let announced = async { drop(found.wait_for(|it| request.is_announced(it)).await) };
            tokio::select! {
                biased;
                () = announced => {}
                reached = to_machine(node) => {
                    if reached.is_err() {
                        service.settle().await;
                    }
                    if reached.is_ok() || !request.is_announced(&service.watch().borrow()) {
                        return reached;
                    }
                }
            }
        }

        if !is_permitted {
            return Err(Unreached::Denied);
        }
        to_service().await
    }

    /// Unlike that of a replica, the first refusal is final.
    async fn connect_node(
        &self,
        node: NodeId,
        target: Target,
        address: Option<SocketAddr>,
    ) -> Result<Reached, Unreached> {
        let connecting = async {
            if node != self.handle.me() {
                return self.open_channel(node, target, address, false).await;
            }
            Ok(Reached {
                node,
                path: watch::channel(Via::Direct).1,
                end: self.connect_own(target, address).await?,
                service: None,
            })
        };
        let reached = timeout(CONNECT_TIMEOUT, Box::pin(connecting)).await;
        reached.unwrap_or(Err(Unreached::Unavailable))
    }

    async fn follow(&self, app: &AppRef) -> Result<Arc<Subscription>, Unreached> {
        let app = app.clone();
        let service = self.handle.ask(move |core| core.subscribe(&app).ok()).await;
        service.ok().flatten().ok_or(Unreached::Unavailable)
    }

    fn explain(&self, request: &HostRequest, why: Unreached) -> HostFailure {
        let roster = self.handle.roster().borrow().clone();
        let suffix = if request.is_udp { "/udp" } else { "" };
        let port = request
            .port
            .map_or_default(|port| format!("{port}{suffix}"));
        let me = roster.word_for(self.handle.me());

        let (node, host) = match &request.to {
            Destination::Lan { via, host } => (*via, format!("{host} ")),
            Destination::Named(NamedHost {
                machine: Some(node),
                ..
            }) => (*node, String::new()),
            Destination::Named(NamedHost { service, .. }) => {
                let app = service.as_ref().map_or_default(ToString::to_string);
                let fix = if why == Unreached::Denied {
                    format!("its owner admits this machine: opus-node app access {app} --add {me}")
                } else {
                    format!("opus-node resolve {app}")
                };
                let cause = format!("port {port} of {app} is out of reach: {why}");
                return HostFailure { why, cause, fix };
            }
        };

        let name = if roster.guests.contains(&self.handle.me()) {
            PeerName(node).to_string()
        } else {
            roster.word_for(node)
        };
        let place = if host.is_empty() {
            name.clone()
        } else {
            format!("{host}behind {name}")
        };
        let (cause, fix) = match why {
            Unreached::Denied => (
                format!("this machine is not allowed at port {port} of {place}"),
                format!("at {name}: opus-node allow {me} {host}{port}"),
            ),
            Unreached::NoPort => (
                format!("port {port} of {place} is closed"),
                "start its server; one that listens only on loopback needs `opus-node share`"
                    .into(),
            ),
            Unreached::Full => (
                format!("{name} has reached its limit on clients"),
                format!("at {name}: raise limits.clients"),
            ),
            Unreached::Unavailable => (
                format!("port {port} of {place} does not answer"),
                format!("opus-node ping {name}; if that works, run `opus-node doctor` there"),
            ),
        };
        HostFailure { why, cause, fix }
    }
}

fn has_port(found: &ReplicaSet, port: Port) -> bool {
    found.replicas.iter().any(|replica| replica.has_port(port))
}
