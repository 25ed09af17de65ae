//! Nodes that exchange datagrams over loopback sockets.

use opus_config::Rule;

use super::*;
use crate::net::addr::Policy;
use crate::net::limits::Lists;

struct Node {
    id: NodeId,
    datagrams: Datagrams,
    inbound: mpsc::Receiver<InboundDatagram>,
}

impl Node {
    fn new(key: u8, network: &str, policy: Policy, lists: Lists) -> Self {
        let keypair = identity::Keypair::ed25519_from_bytes([key; 32]).unwrap();
        let line = Socket::open(&["/ip4/127.0.0.1/tcp/0".parse().unwrap()], 0).unwrap();
        let guard = Guard::new(policy, &[]).with_lists(lists);
        let started = Datagrams::start(Box::new(line), &keypair, network, guard, Clock::new());
        let (datagrams, heard) = started.unwrap();
        Self {
            id: opus_swarm::node_id(&keypair.public().to_peer_id()).unwrap(),
            datagrams,
            inbound: heard,
        }
    }

    fn friendly(key: u8) -> Self {
        Self::new(key, "main", Policy::LoopbackOnly, Lists::default())
    }

    fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.datagrams.port()).into()
    }

    fn send(&self, to: &Self, message: &[u8]) {
        let places = vec![to.address()];
        self.datagrams.send(to.id, places, message.to_vec());
    }
}

#[tokio::test]
async fn reply_goes_to_the_source_address() {
    let (a, mut b) = (Node::friendly(1), Node::friendly(2));
    a.send(&b, b"how far?");
    assert_eq!(b.inbound.recv().await, Some((a.id, b"how far?".to_vec())));
    b.datagrams.send(a.id, Vec::new(), b"so far".to_vec());
    let mut a = a;
    assert_eq!(a.inbound.recv().await, Some((b.id, b"so far".to_vec())));
}

#[tokio::test]
async fn ignores_other_networks_forbidden_addresses_and_denied_peers() {
    let mut b = Node::friendly(2);
    let mut c = Node::new(3, "main", Policy::GlobalOnly, Lists::default());
    let deny = |peer: &Node| Lists {
        allow: Vec::new(),
        deny: vec![Rule::Peer(opus_swarm::peer_id(&peer.id))],
    };
    let a = Node::friendly(1);
    let mut d = Node::new(4, "main", Policy::LoopbackOnly, deny(&a));
    let foreign = Node::new(5, "other", Policy::LoopbackOnly, Lists::default());
    foreign.send(&b, b"never");
    a.send(&c, b"never");
    a.send(&d, b"never");
    c.send(&b, b"never");
    // Loopback keeps the order of one sender's datagrams, and of these the last is awaited.
    foreign.send(&b, b"never");
    a.send(&b, b"heard");
    assert_eq!(b.inbound.recv().await, Some((a.id, b"heard".to_vec())));
    let friend = Node::friendly(6);
    friend.send(&d, b"heard");
    assert_eq!(d.inbound.recv().await, Some((friend.id, b"heard".to_vec())));
    assert!(c.inbound.try_recv().is_err());
}

#[test]
fn derives_symmetric_key_and_rejects_weak_identities() {
    let secret = |key, network| {
        let keypair = identity::Keypair::ed25519_from_bytes([key; 32]).unwrap();
        Secret::new(&keypair, network).unwrap()
    };
    let (a, b) = (secret(1, "main"), secret(2, "main"));
    assert_eq!(a.agree(b.me), b.agree(a.me));
    assert_ne!(a.agree(b.me), a.agree(secret(3, "main").me));
    assert_ne!(a.agree(b.me), secret(1, "lab").agree(b.me));
    let mut neutral = [0; 32];
    neutral[0] = 1;
    assert_eq!(a.agree(NodeId(neutral)), None);
    assert_eq!(a.agree(NodeId([0; 32])), None);
}

#[test]
fn the_socket_opens_where_the_node_listens() {
    let ip = |listen: &[&str]| {
        let listen: Vec<Multiaddr> = listen.iter().map(|text| text.parse().unwrap()).collect();
        ip_for(&listen).to_string()
    };
    assert_eq!(ip(&["/ip4/127.0.0.1/tcp/1"]), "127.0.0.1");
    assert_eq!(ip(&["/ip4/0.0.0.0/tcp/1", "/ip6/::/tcp/1"]), "::");
    assert_eq!(ip(&["/ip4/0.0.0.0/tcp/1"]), "0.0.0.0");
}
