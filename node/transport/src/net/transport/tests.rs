//! Address rules above and below DNS, over real connections on loopback.

use futures::{StreamExt, future};
use libp2p::core::{Endpoint, transport::PortUse};

use super::*;

/// Dials a listener on loopback by the name `localhost`, which needs no DNS server.
async fn dial(policy: Policy, configured: bool, lists: Lists) -> Result<PeerId, String> {
    dial_for("", policy, configured, lists).await
}

/// Like [`dial`], with a `suffix` that names the expected peer.
async fn dial_for(
    suffix: &str,
    policy: Policy,
    configured: bool,
    lists: Lists,
) -> Result<PeerId, String> {
    let keypair = identity::Keypair::generate_ed25519();
    let any = Guard::new(Policy::Any, &[]);
    let (mut server, _) = real(&keypair, None, false, any).unwrap();
    let at = "/ip4/127.0.0.1/tcp/0".parse().unwrap();
    server.listen_on(ListenerId::next(), at).unwrap();
    let Some(TransportEvent::NewAddress { listen_addr, .. }) = server.next().await else {
        panic!("no listener");
    };
    let named: String = listen_addr
        .to_string()
        .replace("ip4/127.0.0.1", "dns4/localhost");
    let named: Multiaddr = (named + suffix).parse().unwrap();
    let addresses = if configured {
        vec![named.clone()]
    } else {
        Vec::new()
    };
    let guard = Guard::new(policy, &addresses).with_lists(lists);
    let client = identity::Keypair::generate_ed25519();
    let (mut client, _) = real(&client, None, false, guard).unwrap();
    let opts = DialOpts {
        role: Endpoint::Dialer,
        port_use: PortUse::New,
    };
    let dial = client.dial(named, opts).unwrap();
    let accept = async {
        while let Some(event) = server.next().await {
            if let TransportEvent::Incoming { upgrade, .. } = event {
                drop(crate::task::spawn(upgrade));
            }
        }
    };
    match future::select(dial, std::pin::pin!(accept)).await {
        future::Either::Left((Ok((peer, _)), _)) => Ok(peer),
        future::Either::Left((Err(error), _)) => Err(error.to_string()),
        future::Either::Right(_) => panic!("the listener ended"),
    }
}

fn deny(rule: &str) -> Lists {
    Lists {
        deny: vec![rule.parse().unwrap()],
        ..Lists::default()
    }
}

fn allow(rule: &str) -> Lists {
    Lists {
        allow: vec![rule.parse().unwrap()],
        ..Lists::default()
    }
}

#[tokio::test]
async fn policy_applies_to_resolved_addresses() {
    let refused = dial(Policy::GlobalOnly, false, Lists::default()).await;
    assert!(refused.unwrap_err().contains("private_addresses"));
    dial(Policy::GlobalOnly, true, Lists::default())
        .await
        .unwrap();
    dial(Policy::LoopbackOnly, false, Lists::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn address_fails_if_another_node_answers_there() {
    let other = format!("/p2p/{}", PeerId::random());
    let refused = dial_for(&other, Policy::Any, false, Lists::default()).await;
    assert!(refused.unwrap_err().contains("another node answered"));
    let configured = dial_for(&other, Policy::Any, true, Lists::default()).await;
    configured.expect("the swarm reports who answered");
}

#[tokio::test]
async fn lists_apply_to_resolved_addresses() {
    let refused = dial(Policy::Any, true, deny("127.0.0.0/8")).await;
    assert!(refused.unwrap_err().contains("deny"));
    dial(Policy::Any, true, deny("203.0.113.0/24"))
        .await
        .unwrap();
    dial(Policy::Any, false, allow("127.0.0.0/8"))
        .await
        .unwrap();
    let other = PeerId::random().to_string();
    for rule in ["203.0.113.0/24", &other] {
        assert!(
            dial(Policy::Any, true, allow(rule)).await.is_err(),
            "{rule}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn dial_to_a_silent_listener_times_out() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let address: Multiaddr = format!("/ip4/127.0.0.1/tcp/{port}").parse().unwrap();
    let client = identity::Keypair::generate_ed25519();
    let (mut client, _) = real(&client, None, true, Guard::new(Policy::Any, &[])).unwrap();
    let opts = DialOpts {
        role: Endpoint::Dialer,
        port_use: PortUse::New,
    };
    let dialled = client.dial(address, opts).unwrap().await;
    assert!(dialled.err().unwrap().to_string().contains("imeout"));
}

#[test]
fn configured_addresses_pass_the_guard() {
    let addresses: Multiaddr = "/ip4/10.0.0.1/tcp/4801".parse().unwrap();
    let peer = Protocol::P2p(PeerId::random());
    let guard = Guard::new(Policy::GlobalOnly, &[addresses.clone().with(peer.clone())]);
    assert!(guard.is_configured(&addresses));
    let other: Multiaddr = "/ip4/10.0.0.1/tcp/22".parse().unwrap();
    assert!(!guard.is_configured(&other) && guard.check_address(&other).is_err());
    guard.set_policy(Policy::Any);
    assert!(guard.check_address(&other).is_ok());
    let circuit = addresses
        .clone()
        .with(peer.clone())
        .with(Protocol::P2pCircuit);
    let guard = Guard::new(Policy::GlobalOnly, &[circuit.with(peer.clone())]);
    assert!(
        guard.is_configured(&addresses.with(peer)),
        "the relay of a circuit"
    );
}
