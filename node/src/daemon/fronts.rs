//! What clients of services see of a node: names, gateways, and the tunnels to its replicas.

use std::{net::SocketAddr, sync::Arc};

use tokio::{
    sync::Semaphore,
    task::{JoinHandle, JoinSet},
};

use super::{ListenError, RunError};
use crate::{
    gateway::{self, Gate},
    names::{self, Server},
    runtime::{Handle, Level},
    settings::Settings,
    tunnel::{self, Tunnels},
};

/// Answers clients until it is dropped.
#[derive(Debug)]
pub(super) struct Fronts {
    _names: Option<Server>,
    _tasks: JoinSet<()>,
}

/// The gateways that are open. They close when this is dropped.
#[derive(Debug)]
struct Gateways {
    tunnels: Tunnels,
    clients: Arc<Semaphore>,
    open: Vec<(Gate, SocketAddr, JoinHandle<()>)>,
}

/// Opens them all. The gateways then follow the configuration.
///
/// Errors: an address cannot be bound.
pub(super) async fn open(settings: &Settings, handle: &Handle) -> Result<Fronts, RunError> {
    let mut changes = settings.watch();
    let config = changes.borrow_and_update().clone();
    let names = match &config.names {
        Some(names) => {
            let server = names::start(names.clone(), handle.clone()).await;
            let server = server.map_err(ListenError::of("names.listen", names.listen))?;
            tracing::info!("names in {} at {}", names.zone, server.address);
            Some(server)
        }
        None => None,
    };
    let tunnels = Tunnels::new(handle.clone());
    let mut tasks = JoinSet::new();
    tasks.spawn(tunnel::serve(handle.clone()));
    tasks.spawn(tunnel::seek(tunnels.clone()));
    let mut gateways = Gateways {
        tunnels,
        clients: gateway::places_for_clients(),
        open: Vec::new(),
    };
    gateways.set(&config.gateway).await?;
    tasks.spawn(async move {
        while changes.changed().await.is_ok() {
            let config = changes.borrow_and_update().clone();
            if let Err(error) = gateways.set(&config.gateway).await {
                let tellers = gateways.tunnels.handle().tellers();
                tellers.tell(Level::Warn, "life", error.to_string());
            }
        }
    });
    Ok(Fronts {
        _names: names,
        _tasks: tasks,
    })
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
                let opened = self.open_one(gate).await;
                result = result.and(opened.map_err(ListenError::of("gateway", gate.listen)));
            }
        }
        let addresses = self.open.iter().map(|(_, address, _)| *address).collect();
        self.tunnels
            .handle()
            .order(|core| core.set_fronts(addresses));
        result
    }

    async fn open_one(&mut self, gate: &Gate) -> std::io::Result<()> {
        let listener = gateway::bind(gate).await?;
        let address = listener.local_addr()?;
        let (tunnels, clients) = (self.tunnels.clone(), Arc::clone(&self.clients));
        let task = tokio::spawn(gateway::run(listener, gate.app.clone(), tunnels, clients));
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
