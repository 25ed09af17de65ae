//! The Rust client's sealed attachments through real nodes.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use opus_ipc::{
    client::{Attachment, SendOptions},
    message::{As, Frame, MemberEvent},
    seal::SharedKey,
};

use super::{COMPLETE, GAME, fixture::Network};
use crate::bench::{ends, noise};

async fn join(network: &Network, node: usize) -> Attachment {
    let client = network.connect(node).await;
    let attachment = client.attach_with(network.params(As::Peer)).await.unwrap();
    attachment.sealed(Arc::new(SharedKey::new(&[7; 32])))
}

/// Waits until `peer` lists `count` members.
async fn sees(peer: &Attachment, count: usize) {
    let mut events = peer.watch_members().await.unwrap();
    let mut ids = BTreeSet::new();
    while ids.len() < count {
        let event = ends("a member", events.next()).await.unwrap().unwrap();
        if let MemberEvent::Member(member) = event {
            ids.insert(member.id);
        }
    }
}

/// Two programs at one node and one at another send a long and a direct message each.
/// `has_echo`: a peer also receives what it sends to all.
async fn exchange(tables: &str, has_echo: bool) {
    let network = Network::start(2, "multi-sender", tables).await;
    let mut peers = Vec::new();
    for node in [0, 0, 1] {
        peers.push(join(&network, node).await);
    }
    for peer in &peers {
        sees(peer, peers.len()).await;
    }
    let (long, direct) = (Bytes::from(noise(200_000)), Bytes::from(noise(100_000)));
    let id = |index: usize| peers[index % peers.len()].attached().id;
    let play = async |index: usize| {
        let peer = &peers[index];
        let send = async {
            let (all, next) = (SendOptions::default(), SendOptions::to(id(index + 1)));
            peer.send_message(long.clone(), all).await.unwrap();
            peer.send_message(direct.clone(), next).await.unwrap();
        };
        let receive = async {
            let (mut messages, mut senders) = (peer.messages(Some(0), 64), Vec::new());
            for _ in 0..peers.len() + usize::from(has_echo) {
                let message = messages.next().await.unwrap().unwrap();
                if message.flags & Frame::DIRECT == 0 {
                    assert!(message.data == long);
                    senders.push(message.src);
                } else {
                    assert!(message.data == direct && message.src == id(index + 2));
                }
            }
            for other in 0..peers.len() {
                assert_eq!(senders.contains(&id(other)), has_echo || other != index);
            }
        };
        tokio::join!(biased; receive, send);
        assert_eq!(peer.refused(), 0);
    };
    let all = futures::future::join_all((0..peers.len()).map(play));
    ends("the messages", all).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn timed_group_carries_sealed_long_and_direct_messages() {
    exchange(GAME, true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn reliable_group_carries_sealed_long_and_direct_messages() {
    exchange(COMPLETE, false).await;
}
