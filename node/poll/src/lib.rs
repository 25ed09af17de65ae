//! Polls the node's swarm.
//!
//! The code of a swarm and its connections is generic, so the crate that polls it compiles it. With
//! this crate, that happens once instead of in each program. A development build can also optimise
//! this code, where a node spends most of its time, without the large crates around it.

use std::task::{Context, Poll};

use futures::StreamExt;
use libp2p::{Swarm, swarm::SwarmEvent};
use opus_transport::net::behaviour::{Behaviour, BehaviourEvent};

/// Advances `swarm` until its next event.
#[inline(never)]
pub fn poll_swarm(
    swarm: &mut Swarm<Behaviour>,
    cx: &mut Context<'_>,
) -> Poll<SwarmEvent<BehaviourEvent>> {
    let polled = swarm.poll_next_unpin(cx);
    polled.map(|event| event.expect("a swarm's events never end"))
}
