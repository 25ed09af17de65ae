//! The rules of a gateway entry: whether it may serve, and the one port to which it leads.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use opus_apps::AppRef;
use opus_config::{
    Gate, GateAccess,
    state::{StateDir, StateError},
};
use opus_core::OverlayId;
use opus_ipc::message::Check;
use opus_site::{
    Refusal,
    routes::{ReplicaSource, Target, Unreached},
};

use super::Tunnels;
use crate::{
    permits::PermitScope,
    runtime::{Core, Subscription},
};

/// How long a client of an entry without a port waits for a replica, and for a leased one.
const REPLICA_WAIT: Duration = Duration::from_secs(8);
const LEASE_WAIT: Duration = Duration::from_secs(20);

/// The state of a gateway entry.
#[derive(Clone, Debug, PartialEq)]
pub struct GateState {
    pub gate: Gate,
    /// Whether it has its port, its host name and its files.
    pub is_open: bool,
    /// Whether [`Tunnels::admit_entry`] denies it, which also cuts its connections.
    pub is_denied: bool,
    pub check: Check,
}

/// The service of an entry that may serve.
#[derive(Clone, Debug)]
pub struct EntryService {
    /// `name.owner`.
    pub app: AppRef,
    pub overlay: OverlayId,
    /// `None` until the service has had a replica.
    pub port: Option<u16>,
}

/// The part of a spec that decides on an entry.
struct EntryTerms {
    app: AppRef,
    overlay: OverlayId,
    is_narrow: bool,
    is_hosted: bool,
}

impl Tunnels {
    /// Reads what the entries have stored. Returns a warning if that was corrupt.
    pub fn open_entries(
        &self,
        dir: &StateDir,
        network: &str,
    ) -> Result<Option<String>, StateError> {
        self.shared
            .logins
            .network
            .get_or_init(|| network.to_owned());
        self.shared.entries.open(dir)
    }

    /// Errors: the service is unknown, this node is outside its audience, the audience is too
    /// narrow for the entry's visitors, or the service cannot have the entry's port.
    pub async fn admit_entry(&self, gate: &Gate) -> Result<EntryService, Refusal> {
        let (name, tunnels) = (gate.app.clone(), self.clone());
        let terms = self.handle.ask(move |core| tunnels.terms_of(core, &name));
        let terms = terms.await.map_err(|_| Refusal::Draining)??;
        let (app, url) = (&gate.app, &gate.url);

        if terms.is_narrow && gate.access() == GateAccess::WhileWide {
            return Err(Refusal::Denied(format!(
                "{app} has a narrow audience, but everyone could visit {url}; repeat `opus-node \
                 gateway add {app} {url}` with --login, or with --public"
            )));
        }

        let mut port = self.port_of_entry(gate, terms.overlay);
        if terms.is_hosted && port.is_none() {
            port = Some(self.bind(gate, terms.overlay, Target::HOSTED_PORT).await);
        }
        if let Some(port) = port.filter(|&port| terms.is_hosted && port != Target::HOSTED_PORT) {
            return Err(Refusal::Denied(format!(
                "the entry leads to port {port}, but {app} is hosted and has only port 80; repeat \
                 `opus-node gateway add {app} {url}` with --port 80"
            )));
        }
        Ok(EntryService {
            app: terms.app,
            overlay: terms.overlay,
            port,
        })
    }

    /// The port in the entry's setting, or else the one that it has got for `service`.
    pub fn port_of_entry(&self, gate: &Gate, service: OverlayId) -> Option<u16> {
        gate.port().or_else(|| {
            let &(bound, port) = self.shared.entries.content().ports.get(&key_of(gate))?;
            (bound == service).then_some(port)
        })
    }

    /// Returns the entry's port. An entry without one gets that of the present replicas, for good.
    ///
    /// Errors: their nodes differ in their ports.
    pub async fn bind_entry(
        &self,
        gate: &Gate,
        service: &Subscription,
    ) -> Result<Option<u16>, Refusal> {
        if let Some(port) = self.port_of_entry(gate, service.overlay) {
            return Ok(Some(port));
        }

        // The earliest replica at a node is the one for which a waiting entry was added.
        let replicas = Arc::clone(&service.watch().borrow().replicas);
        let earliest = replicas
            .iter()
            .filter_map(|replica| replica.first_ports.first().copied());
        Ok(match only_port(gate, &earliest.collect())? {
            Some(port) => Some(self.bind(gate, service.overlay, port).await),
            None => None,
        })
    }

    /// Like [`Self::bind_entry`] for a client, which waits for the first replica.
    pub async fn await_entry_port(
        &self,
        gate: &Gate,
        service: &Subscription,
    ) -> std::io::Result<u16> {
        if self.port_of_entry(gate, service.overlay).is_none() {
            let is_leased = service.watch().borrow().source == ReplicaSource::Market;
            let limit = if is_leased { LEASE_WAIT } else { REPLICA_WAIT };
            // Only demand starts a leased replica.
            service.count(1);
            service.wait(limit).await;
        }

        let port = self.bind_entry(gate, service).await;
        port.map_err(std::io::Error::other)?
            .ok_or_else(|| std::io::Error::other(Unreached::Unavailable))
    }

    /// Forgets the ports of all entries but `gates`.
    pub async fn retain_entries(&self, gates: &[Gate]) {
        let keys: BTreeSet<_> = gates.iter().map(key_of).collect();
        let removed = {
            let ports = &mut self.shared.entries.content().ports;
            ports.extract_if(.., |key, _| !keys.contains(key)).count()
        };
        if removed > 0 {
            self.save_ports().await;
        }
    }

    fn terms_of(&self, core: &mut Core, name: &AppRef) -> Result<EntryTerms, Refusal> {
        core.use_name(name);
        let known = core.site().app(name)?.app;
        let terms = EntryTerms {
            app: known.app.clone(),
            overlay: known.overlay,
            is_narrow: known.spec.is_private(),
            is_hosted: known.spec.content.is_some(),
        };

        let permits = self.permits.of_service(terms.overlay, PermitScope::All);
        core.admit_client(&terms.app, &permits)?;
        Ok(terms)
    }

    /// Returns `port`, unless a concurrent call has given the entry another.
    async fn bind(&self, gate: &Gate, service: OverlayId, port: u16) -> u16 {
        let port = {
            let ports = &mut self.shared.entries.content().ports;
            let bound = ports.entry(key_of(gate)).or_insert((service, port));
            if bound.0 != service {
                *bound = (service, port);
            }
            bound.1
        };

        tracing::info!(url = %gate.url, app = %gate.app, port, "bound a gateway to a port");
        self.save_ports().await;
        port
    }

    async fn save_ports(&self) {
        if let Err(error) = self.shared.entries.save().await {
            self.warn_of_name(|| format!("failed to store the ports of gateways: {error}"));
        }
    }
}

/// Errors: there are several `ports`, and a guess could publish the wrong one.
pub fn only_port(gate: &Gate, ports: &BTreeSet<u16>) -> Result<Option<u16>, Refusal> {
    if ports.len() <= 1 {
        return Ok(ports.first().copied());
    }

    let (app, url) = (&gate.app, &gate.url);
    let ports: Vec<_> = ports.iter().map(u16::to_string).collect();
    Err(Refusal::Denied(format!(
        "{app} has the ports {}; choose one with `opus-node gateway add {app} {url} --port PORT`",
        ports.join(" and ")
    )))
}

fn key_of(gate: &Gate) -> String {
    format!("{}={}", gate.app, gate.url)
}
