//! The datagram socket over which the probe reaches unconnected peers.

use libp2p::identity;
use opus_swarm::Clock;
use opus_transport::net::{
    Guard, NetOptions,
    datagrams::{DatagramTransport, Datagrams, InboundDatagram},
};
use tokio::sync::mpsc;

/// Starts the socket, if there is one. Otherwise the returned receiver is already closed.
pub(super) fn start(
    line: Option<Box<dyn DatagramTransport>>,
    keypair: &identity::Keypair,
    options: &NetOptions,
    guard: &Guard,
    clock: Clock,
) -> (Option<Datagrams>, mpsc::Receiver<InboundDatagram>) {
    let guard = guard.clone().with_lists(options.lists.clone());
    let started =
        line.and_then(|line| Datagrams::start(line, keypair, &options.network, guard, clock));
    match started {
        Some((datagrams, heard)) => (Some(datagrams), heard),
        None => (None, mpsc::channel(1).1),
    }
}
