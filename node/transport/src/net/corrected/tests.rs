//! The corrections, with libp2p's real behaviours.

#![expect(
    unreachable_code,
    reason = "libp2p's derive wraps events that never occur"
)]

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    task::Waker,
    time::Duration,
};

use futures::StreamExt;
use libp2p::{
    Swarm,
    core::{ConnectedPoint, transport::MemoryTransport},
    identify,
    identity::Keypair,
    ping, relay,
    swarm::{
        Config, ConnectionClosed, NewExternalAddrCandidate, NotifyHandler, SwarmEvent,
        behaviour::ConnectionEstablished,
    },
};
use opus_core::Seed;
use opus_site::circuits::RelayQuota;
use opus_swarm::{Clock, Quiet};
use tokio::time::{sleep, timeout};

use super::*;
use crate::net::{
    Connections, Guard,
    addr::Policy,
    behaviour::circuit_client,
    book::AddressBook,
    peers,
    transport::{real, secure},
};

fn swarm<B: NetworkBehaviour>(key: &Keypair, transport: Connections, behaviour: B) -> Swarm<B> {
    let config =
        Config::with_tokio_executor().with_idle_connection_timeout(Duration::from_secs(600));
    Swarm::new(transport, behaviour, key.public().to_peer_id(), config)
}

/// Runs a swarm in the background, and returns its address.
async fn serve<B: NetworkBehaviour<ToSwarm: Send> + Send>(
    mut swarm: Swarm<B>,
    at: &str,
) -> Multiaddr {
    swarm.listen_on(at.parse().unwrap()).unwrap();
    let Some(SwarmEvent::NewListenAddr { address, .. }) = swarm.next().await else {
        panic!("no listener");
    };
    swarm.add_external_address(address.clone());
    let address = address.with_p2p(*swarm.local_peer_id()).unwrap();
    crate::task::spawn(swarm.count());
    address
}

/// Starts a relay for one peer, and returns the address of its circuits.
async fn start_relay(reservation_duration: Duration) -> Multiaddr {
    let key = Keypair::generate_ed25519();
    let config = relay::Config {
        reservation_duration,
        circuit_src_rate_limiters: Vec::new(),
        ..relay::Config::default()
    };
    let mut relay = BoundedRelay::relay(key.public().to_peer_id(), config);
    relay.set_quota(RelayQuota {
        members: 1,
        ..RelayQuota::default()
    });
    let (transport, _) = real(&key, None, false, Guard::new(Policy::Any, &[])).unwrap();
    let address = serve(swarm(&key, transport, relay), "/ip4/127.0.0.1/tcp/0").await;
    format!("{address}/p2p-circuit").parse().unwrap()
}

fn relay_client(circuits: &Multiaddr) -> Swarm<Quiet<Corrected<QuicFirst>>> {
    let key = Keypair::generate_ed25519();
    let (transport, client) = real(&key, None, true, Guard::new(Policy::Any, &[])).unwrap();
    let mut client = swarm(&key, transport, circuit_client(client.unwrap()));
    client.listen_on(circuits.clone()).unwrap();
    client
}

/// Waits for the relay's next reply.
async fn is_accepted(client: &mut Swarm<Quiet<Corrected<QuicFirst>>>) -> bool {
    loop {
        let event = timeout(Duration::from_secs(30), client.select_next_some())
            .await
            .unwrap();
        if let SwarmEvent::Behaviour(_) | SwarmEvent::ListenerClosed { .. } = event {
            return matches!(event, SwarmEvent::Behaviour(_));
        }
    }
}

async fn skip_to_renewal() {
    tokio::time::pause();
    sleep(Duration::from_secs(46 * 60)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn full_relay_renews_its_holder_and_refuses_others() {
    let circuits = start_relay(Duration::from_secs(3_600)).await;
    let mut holder = relay_client(&circuits);
    assert!(is_accepted(&mut holder).await);
    assert!(!is_accepted(&mut relay_client(&circuits)).await);
    skip_to_renewal().await;
    assert!(is_accepted(&mut holder).await);
    drop(holder);
    assert!(is_accepted(&mut relay_client(&circuits)).await);
}

#[tokio::test]
async fn renews_in_time_although_the_expiry_seems_distant() {
    let mut client = relay_client(&start_relay(Duration::from_secs(86_400)).await);
    assert!(is_accepted(&mut client).await);
    skip_to_renewal().await;
    assert!(is_accepted(&mut client).await);
}

#[tokio::test]
async fn accepts_all_circuits_that_arrive_together() {
    let circuits = start_relay(Duration::from_secs(3_600)).await;
    let mut holder = relay_client(&circuits);
    assert!(is_accepted(&mut holder).await);
    let address = circuits.clone().with_p2p(*holder.local_peer_id()).unwrap();
    crate::task::spawn(holder.count());

    // Both the requests of one caller and those of all callers exceed libp2p's ten. The holder's
    // connection carries a stream for each.
    let mut callers = Vec::new();
    for _ in 0..4 {
        let mut caller = relay_client(&circuits);
        assert!(!is_accepted(&mut caller).await);
        for _ in 0..36 {
            caller.dial(address.clone()).unwrap();
        }
        callers.push(caller);
    }

    let mut events = futures::stream::select_all(callers);
    let mut established = 0;
    while established < 4 * 36 {
        let event = events.select_next_some().await;
        assert!(
            !matches!(event, SwarmEvent::OutgoingConnectionError { .. }),
            "{event:?}"
        );
        established += u32::from(matches!(event, SwarmEvent::ConnectionEstablished { .. }));
    }
}

#[test]
fn circuit_relay_sends_its_status_only_to_direct_connections() {
    let mut relay = BoundedRelay::relay(PeerId::random(), relay::Config::default());
    for (id, local) in [(1, "/memory/1/p2p-circuit"), (2, "/memory/1")] {
        relay.on_swarm_event(FromSwarm::ConnectionEstablished(ConnectionEstablished {
            peer_id: PeerId::random(),
            connection_id: ConnectionId::new_unchecked(id),
            endpoint: &ConnectedPoint::Listener {
                local_addr: local.parse().unwrap(),
                send_back_addr: Multiaddr::empty(),
            },
            failed_addresses: &[],
            other_established: 0,
        }));
    }
    relay.set_status(Some(relay::Status::Enable));
    let (mut cx, mut notified) = (Context::from_waker(Waker::noop()), Vec::new());
    while let Poll::Ready(ToSwarm::NotifyHandler { handler, .. }) = relay.poll(&mut cx) {
        notified.push(handler);
    }
    let direct = ConnectionId::new_unchecked(2);
    assert!(matches!(notified[..], [NotifyHandler::One(id)] if id == direct));
}

#[test]
fn hole_punching_forgets_old_entries() {
    let mut dcutr = BoundedPunches::dcutr(PeerId::random());
    let peer_id = PeerId::random();
    let connection_id = ConnectionId::new_unchecked(1);
    let at = Multiaddr::empty();
    dcutr
        .handle_established_inbound_connection(connection_id, peer_id, &at, &at)
        .unwrap();
    let endpoint = &ConnectedPoint::Listener {
        local_addr: at.clone(),
        send_back_addr: at,
    };
    let closed = FromSwarm::ConnectionClosed(ConnectionClosed {
        peer_id,
        connection_id,
        endpoint,
        cause: None,
        remaining_established: 0,
    });
    for _ in 0..=dcutr::ENTRIES_MAX {
        dcutr.on_swarm_event(closed);
        assert!(
            dcutr
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
    }
    // libp2p reveals its entries only by a panic for a missing one.
    assert!(catch_unwind(AssertUnwindSafe(|| dcutr.inner.on_swarm_event(closed))).is_err());
}

#[test]
fn first_punch_offers_quic_where_the_router_keeps_ports() {
    let address = |text: &str| text.parse::<Multiaddr>().unwrap();
    let mut dcutr = BoundedPunches::dcutr(PeerId::random());
    dcutr.on_swarm_event(FromSwarm::NewListenAddr(NewListenAddr {
        listener_id: ListenerId::next(),
        addr: &address("/ip4/192.168.1.2/udp/4801/quic-v1"),
    }));

    let kept = address("/ip4/11.7.0.1/tcp/4801");
    let changed = address("/ip4/11.7.0.2/tcp/50000");
    for addr in [&kept, &changed] {
        let observed = NewExternalAddrCandidate { addr };
        dcutr.on_swarm_event(FromSwarm::NewExternalAddrCandidate(observed));
    }

    let quic = address("/ip4/11.7.0.1/udp/4801/quic-v1");
    assert_eq!(dcutr.correction.candidates, [changed, kept, quic]);
}

#[test]
fn identify_sends_public_and_used_addresses_among_hundreds() {
    let config = identify::Config::new(String::new(), Keypair::generate_ed25519().public());
    let mut identify = Corrected::new(identify::Behaviour::new(config), BestListeners::default());
    let wanted = [
        "/ip4/10.0.0.1/tcp/1",
        "/ip4/203.0.113.1/tcp/1",
        "/ip6/3fff::1/tcp/1",
    ];
    let wanted: [Multiaddr; 3] = wanted.map(|at| at.parse().unwrap());
    let containers = (1..100).flat_map(|n| {
        [
            format!("/ip4/172.17.{n}.1/tcp/1"),
            format!("/ip6/fe80::{n}/tcp/1"),
        ]
    });
    for addr in containers
        .map(|at| at.parse().unwrap())
        .chain(wanted.clone())
    {
        identify.on_swarm_event(FromSwarm::NewListenAddr(NewListenAddr {
            listener_id: ListenerId::next(),
            addr: &addr,
        }));
    }
    identify.on_swarm_event(FromSwarm::NewExternalAddrCandidate(
        NewExternalAddrCandidate { addr: &wanted[0] },
    ));
    let sent = identify.correction.shown.0;
    assert!(
        sent.len() == 8 && wanted.iter().all(|at| sent.contains(at)),
        "{sent:?}"
    );
}

#[derive(NetworkBehaviour)]
struct CheckedPings {
    ping: ping::Behaviour,
    peers: peers::Behaviour,
}

#[tokio::test(start_paused = true)]
async fn liveness_checks_disturb_no_periodic_ping() {
    let [server, mut client] = [(); 2].map(|()| {
        let key = Keypair::generate_ed25519();
        let book = AddressBook::new(key.public().to_peer_id(), Policy::Any);
        let rng = Seed::from_entropy([1; 32]).rng();
        let behaviour = CheckedPings {
            ping: ping::Behaviour::default(),
            peers: peers::Behaviour::new(
                book,
                &[],
                peers::MeshConfig::default(),
                Clock::new(),
                rng,
            ),
        };
        swarm(
            &key,
            secure(MemoryTransport::default(), &key).unwrap(),
            behaviour,
        )
    });
    client.dial(serve(server, "/memory/0").await).unwrap();
    let mut pings = 0;
    while pings < 4 {
        let event = timeout(Duration::from_secs(16), client.select_next_some()).await;
        if let SwarmEvent::Behaviour(CheckedPingsEvent::Ping(ping)) =
            event.expect("a ping every 15 s")
        {
            ping.result.unwrap();
            pings += 1;
            client.behaviour_mut().peers.check_all();
        }
    }
}
