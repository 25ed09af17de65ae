//! Keeps the node's ports mapped at a `UPnP` router, and removes the mappings when the node ends.
//!
//! libp2p's own behaviour searches for the router once, and leaves its mappings behind.

use std::{collections::BTreeSet, error::Error, net::SocketAddr, time::Duration};

use igd_next::{
    AddPortError, PortMappingProtocol, SearchOptions,
    aio::{
        Gateway,
        tokio::{Tokio, search_gateway},
    },
};
use libp2p::Multiaddr;
use tokio::{net::UdpSocket, sync::watch, time::timeout};

use super::addr::{Stack, ip_of, is_global, port_of};

/// Interval between searches, and between renewals. A router that restarts forgets its mappings.
const INTERVAL: Duration = Duration::from_secs(30);
/// The mappings of a node that crashed end after this time, seconds.
const LEASE_S: u32 = 300;
/// Longest wait for the router. It can delay the end of the node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

type Failure = Box<dyn Error + Send + Sync>;

/// The state of the mappings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mappings {
    /// The public addresses that the router forwards.
    pub external: BTreeSet<Multiaddr>,
    /// Why a port is not mapped.
    pub failure: Option<String>,
}

/// Maps the ports of `listeners` until their sender is dropped. Then removes the mappings.
pub async fn keep_mapped(
    mut listeners: watch::Receiver<BTreeSet<Multiaddr>>,
    report: watch::Sender<Mappings>,
) {
    let mut gateway = None;
    let mut mappings = Mappings::default();
    loop {
        let wanted = listeners.borrow_and_update().clone();
        // A router that restarted may have another URL.
        if !wanted.is_empty() && (gateway.is_none() || mappings.failure.is_some()) {
            let search = search_gateway(SearchOptions::default());
            tokio::select! {
                found = search => gateway = found.ok().or(gateway),
                change = listeners.changed() => match change {
                    Ok(()) => continue,
                    Err(_) => break,
                },
            }
        }
        let had_failed = mappings.failure.is_some();
        if let Some(gateway) = &gateway {
            let outcome = renew(gateway, &wanted, &mut mappings.external).await;
            mappings.failure = outcome.err().map(|error| error.to_string());
            if mappings.failure.is_some() && !had_failed {
                continue;
            }
            report.send_replace(mappings.clone());
        }
        if let Ok(Err(_)) = timeout(INTERVAL, listeners.changed()).await {
            break;
        }
    }
    if let Some(gateway) = &gateway {
        let removals = mappings.external.iter().map(|at| remove(gateway, at));
        futures::future::join_all(removals).await;
    }
}

/// Maps the listeners in the router's network, and removes all other mappings in `mapped`.
async fn renew(
    gateway: &Gateway<Tokio>,
    listeners: &BTreeSet<Multiaddr>,
    mapped: &mut BTreeSet<Multiaddr>,
) -> Result<(), Failure> {
    let public = timeout(REQUEST_TIMEOUT, gateway.get_external_ip()).await??;
    if !is_global(&public.into()) {
        return Err(format!("its address {public} is behind another router").into());
    }
    // Connecting sends nothing, but selects the interface that leads to the router.
    let socket = UdpSocket::bind(SocketAddr::from(([0; 4], 0))).await?;
    socket.connect(gateway.addr).await?;
    let local = socket.local_addr()?.ip();
    let facing = listeners.iter().filter(|at| ip_of(at) == Some(local));
    let wanted = facing.filter_map(|at| at.replace(0, |_| Some(public.into())));
    let wanted: BTreeSet<Multiaddr> = wanted.collect();
    for address in mapped.difference(&wanted) {
        remove(gateway, address).await;
    }
    mapped.retain(|address| wanted.contains(address));
    let mut outcome = Ok(());
    for address in wanted {
        let (protocol, port) = mapping_of(&address);
        let target = SocketAddr::new(local, port);
        let add = |lease_s| gateway.add_port(protocol, port, target, lease_s, "opus-node");
        let mut added = timeout(REQUEST_TIMEOUT, add(LEASE_S)).await?;
        if let Err(AddPortError::OnlyPermanentLeasesSupported) = added {
            added = timeout(REQUEST_TIMEOUT, add(0)).await?;
        }
        if let Err(error) = added {
            // The port may belong to another host, whose mapping must stay.
            mapped.remove(&address);
            outcome = Err(format!("{protocol} port {port}: {error}").into());
        } else {
            mapped.insert(address);
        }
    }
    outcome
}

async fn remove(gateway: &Gateway<Tokio>, address: &Multiaddr) {
    let (protocol, port) = mapping_of(address);
    let outcome = timeout(REQUEST_TIMEOUT, gateway.remove_port(protocol, port)).await;
    if !matches!(outcome, Ok(Ok(()))) {
        tracing::info!(%address, ?outcome, "failed to remove a UPnP mapping");
    }
}

fn mapping_of(address: &Multiaddr) -> (PortMappingProtocol, u16) {
    let port = port_of(address).unwrap_or_default();
    if Stack::of(address).is_some_and(|stack| stack.is_udp) {
        (PortMappingProtocol::UDP, port)
    } else {
        (PortMappingProtocol::TCP, port)
    }
}
