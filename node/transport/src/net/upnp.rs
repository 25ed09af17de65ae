//! Keeps the node's ports mapped at a `UPnP` router, and removes the mappings when the node ends.
//!
//! libp2p's own behaviour searches for the router once, and leaves its mappings behind.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    net::SocketAddr,
    time::Duration,
};

use igd_next::{
    AddPortError, PortMappingProtocol, SearchOptions,
    aio::{
        Gateway,
        tokio::{Tokio, search_gateway},
    },
};
use libp2p::{Multiaddr, multiaddr::Protocol};
use tokio::{
    net::UdpSocket,
    sync::watch,
    time::{error::Elapsed, timeout},
};

use super::addr::{Stack, ip_of, is_global, port_of};

/// Interval between searches, and between renewals. A router that restarts forgets its mappings.
const INTERVAL: Duration = Duration::from_secs(30);
/// The mappings of a node that crashed end after this time, seconds.
const LEASE_S: u32 = 300;
/// Longest wait for the router. It can delay the end of the node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Outer ports that a listener tries, from its own upwards. Other nodes in the home have some.
const PORTS_TRIED: usize = 16;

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
    let mut mapped = BTreeMap::new();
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
            let outcome = renew(gateway, &wanted, &mut mapped).await;
            mappings.external = mapped.values().cloned().collect();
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

/// Maps the listeners in the router's network, and removes all other mappings in `mapped`. That
/// has the public address of each listener.
async fn renew(
    gateway: &Gateway<Tokio>,
    listeners: &BTreeSet<Multiaddr>,
    mapped: &mut BTreeMap<Multiaddr, Multiaddr>,
) -> Result<(), Failure> {
    let public = timeout(REQUEST_TIMEOUT, gateway.get_external_ip()).await??;
    if !is_global(&public.into()) {
        return Err(format!("its address {public} is behind another router").into());
    }
    // Connecting sends nothing, but selects the interface that leads to the router.
    let socket = UdpSocket::bind(SocketAddr::from(([0; 4], 0))).await?;
    socket.connect(gateway.addr).await?;
    let local = socket.local_addr()?.ip();

    let facing: BTreeSet<_> = listeners
        .iter()
        .filter(|at| ip_of(at) == Some(local))
        .collect();
    for (listener, address) in mapped.clone() {
        if !facing.contains(&listener) {
            remove(gateway, &address).await;
            mapped.remove(&listener);
        }
    }

    let mut outcome = Ok(());
    for listener in facing {
        let (protocol, port) = mapping_of(listener);
        let earlier = mapped.get(listener).and_then(port_of);
        match add(gateway, protocol, SocketAddr::new(local, port), earlier).await? {
            Ok(outer) => {
                mapped.insert(
                    listener.clone(),
                    moved(listener, SocketAddr::new(public, outer)),
                );
            }
            Err(error) => {
                // The port may belong to another host, whose mapping must stay.
                mapped.remove(listener);
                outcome = Err(format!("{protocol} port {port}: {error}").into());
            }
        }
    }
    outcome
}

/// Maps the `earlier` outer port or the first free one to `target`, and returns it.
async fn add(
    gateway: &Gateway<Tokio>,
    protocol: PortMappingProtocol,
    target: SocketAddr,
    earlier: Option<u16>,
) -> Result<Result<u16, AddPortError>, Elapsed> {
    for outer in earlier
        .into_iter()
        .chain(target.port()..=u16::MAX)
        .take(PORTS_TRIED)
    {
        let add = |lease_s| gateway.add_port(protocol, outer, target, lease_s, "opus-node");
        let mut added = timeout(REQUEST_TIMEOUT, add(LEASE_S)).await?;
        if let Err(AddPortError::OnlyPermanentLeasesSupported) = added {
            added = timeout(REQUEST_TIMEOUT, add(0)).await?;
        }

        if !matches!(added, Err(AddPortError::PortInUse)) {
            return Ok(added.map(|()| outer));
        }
    }
    Ok(Err(AddPortError::PortInUse))
}

/// The address of `listener` outside its router.
fn moved(listener: &Multiaddr, outer: SocketAddr) -> Multiaddr {
    let port = match mapping_of(listener) {
        (PortMappingProtocol::UDP, _) => Protocol::Udp(outer.port()),
        (PortMappingProtocol::TCP, _) => Protocol::Tcp(outer.port()),
    };
    [outer.ip().into(), port]
        .into_iter()
        .chain(listener.iter().skip(2))
        .collect()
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

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    #[test]
    fn public_address_has_the_outer_port() {
        let listener = "/ip4/192.168.1.2/udp/4801/quic-v1".parse().unwrap();
        let public = moved(&listener, ([192, 0, 2, 1], 4802).into());
        assert_eq!(public.to_string(), "/ip4/192.0.2.1/udp/4802/quic-v1");
    }

    /// A DSL router whose first port belongs to another host.
    async fn serve_router(listener: TcpListener) {
        const SERVICE: &str = "urn:schemas-upnp-org:service:WANPPPConnection:1";
        while let Ok((mut client, _)) = listener.accept().await {
            let mut request = String::new();
            while !request.ends_with(if request.starts_with("GET") {
                "\r\n\r\n"
            } else {
                "Envelope>"
            }) {
                request.push(client.read_u8().await.unwrap().into());
            }

            let fault = |code| {
                format!(
                    "<Body><Fault><detail><UPnPError><errorCode>{code}</errorCode>\
                 <errorDescription>no</errorDescription></UPnPError></detail></Fault></Body>"
                )
            };
            let body = match request.split(' ').nth(1).unwrap() {
                "/" => format!(
                    "<device><serviceList><service><serviceType>{SERVICE}</serviceType>\
                     <SCPDURL>/actions</SCPDURL><controlURL>/control</controlURL>\
                     </service></serviceList></device>"
                ),
                "/actions" => "<actionList><action><name>AddPortMapping</name><argumentList>\
                    <argument><name>NewExternalPort</name><direction>in</direction></argument>\
                    </argumentList></action></actionList>"
                    .to_owned(),
                _ if !request.contains(SERVICE) => fault(401),
                _ if request.contains(">4801<") => fault(718),
                _ => "<Body><AddPortMappingResponse/></Body>".to_owned(),
            };
            client
                .write_all(format!("HTTP/1.0 200 OK\r\n\r\n<root>{body}</root>").as_bytes())
                .await
                .unwrap();
            client.shutdown().await.unwrap();
            drop(client.read_to_string(&mut request).await);
        }
    }

    #[tokio::test]
    async fn dsl_router_maps_the_next_free_port() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let reply = format!(
            "HTTP/1.1 200 OK\r\nLOCATION: http://{}/\r\n\r\n",
            listener.local_addr().unwrap()
        );
        let discovery = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut options = SearchOptions::default();
        options.broadcast_address = discovery.local_addr().unwrap();
        options.allowed_gateway_ips.push([127, 0, 0, 1].into());
        tokio::spawn(async move {
            let (_, asker) = discovery.recv_from(&mut [0; 512]).await.unwrap();
            discovery.send_to(reply.as_bytes(), asker).await.unwrap();
            serve_router(listener).await;
        });

        let gateway = search_gateway(options).await.unwrap();
        let outer = add(
            &gateway,
            PortMappingProtocol::TCP,
            ([127, 0, 0, 1], 4801).into(),
            None,
        )
        .await;
        assert_eq!(outer.unwrap().unwrap(), 4802);
    }
}
