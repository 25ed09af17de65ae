//! The entry points for clients of services: DNS, gateways, and tunnels to local replicas.

use std::{net::SocketAddr, time::Duration};

use futures::FutureExt;
use opus_config::{Config, Gate, keys, settings::Settings};
use opus_runtime::{
    Level,
    tunnel::{self, Tunnels},
};
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
};

use super::{ListenError, RunError};
use crate::{
    gateway,
    names::{self, Server},
};

/// Time between two attempts to open a gateway.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Serves clients until dropped.
#[derive(Debug)]
pub(super) struct Frontends {
    _names: Option<Server>,
    _tasks: JoinSet<()>,
}

/// The gateways that are open. They close when this is dropped.
#[derive(Debug)]
struct Gateways {
    tunnels: Tunnels,
    open: Vec<(Gate, SocketAddr, JoinHandle<()>)>,
}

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
    };
    gateways.set(&config.frontends.gateway).await?;
    tasks.spawn(
        async move {
            let mut failure = None;
            while is_due(&mut changes, failure.is_some()).await {
                let config = changes.borrow_and_update().clone();
                limit_clients(&gateways.tunnels, &config);
                let result = gateways.set(&config.frontends.gateway).await;
                let latest = result.err().map(|error| error.to_string());
                if let Some(error) = latest.as_ref().filter(|_| latest != failure) {
                    let tellers = gateways.tunnels.handle().event_log();
                    tellers.record(
                        Level::Warn,
                        "life",
                        format!("{error}; the node keeps retrying"),
                    );
                }
                failure = latest;
            }
        }
        .boxed(),
    );
    Ok(Frontends {
        _names: names,
        _tasks: tasks,
    })
}

fn limit_clients(tunnels: &Tunnels, config: &Config) {
    let (clients, limits) = (tunnels.clients(), &config.frontends);
    clients.configure(limits.clients_max, limits.idle_timeout);
}

/// Waits for a change, or for the next attempt after a failure. `false`: the node has ended.
async fn is_due<T>(changes: &mut watch::Receiver<T>, has_failed: bool) -> bool {
    tokio::select! {
        result = changes.changed() => result.is_ok(),
        () = tokio::time::sleep(RETRY_INTERVAL), if has_failed => true,
    }
}

impl Gateways {
    /// Opens and closes listeners until they match `gates`. Connected clients stay.
    ///
    /// Errors: the first address that cannot be bound. The other gateways are open.
    async fn set(&mut self, gates: &[Gate]) -> Result<(), ListenError> {
        let removed = self.open.extract_if(.., |(gate, ..)| !gates.contains(gate));
        for (gate, address, task) in removed.collect::<Vec<_>>() {
            task.abort();
            // The port is free only when the task has ended, and another gateway may need it.
            drop(task.await);
            tracing::info!(app = %gate.app, %address, "closed gateway");
        }
        let mut result = Ok(());
        for gate in gates {
            if !self.open.iter().any(|(open, ..)| open == gate) {
                let opened = self.open_one(gate);
                result =
                    result.and(opened.map_err(ListenError::of(keys::GATEWAY.name, gate.listen)));
            }
        }
        let addresses = self.open.iter().map(|(_, address, _)| *address).collect();
        self.tunnels
            .handle()
            .order(|core| core.replicas().set_gateways(addresses));
        result
    }

    fn open_one(&mut self, gate: &Gate) -> std::io::Result<()> {
        let listener = gateway::bind(gate)?;
        let address = listener.local_addr()?;
        let tunnels = self.tunnels.clone();
        let task = opus_transport::task::spawn(gateway::run(listener, gate.app.clone(), tunnels));
        self.open.push((gate.clone(), address, task));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_failure_is_retried_without_a_change() {
        let (_sender, mut changes) = watch::channel(());
        for has_failed in [true, false] {
            let due = tokio::time::timeout(2 * RETRY_INTERVAL, is_due(&mut changes, has_failed));
            assert_eq!(due.await.ok(), has_failed.then_some(true));
        }
    }
}
