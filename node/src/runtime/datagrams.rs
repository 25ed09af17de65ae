//! What the probe says to peers that are not connected, on its way to the socket and back.

use libp2p::identity;
use opus_core::NodeId;
use opus_probe::Command;
use opus_swarm::Clock;
use tokio::sync::mpsc;

use super::Core;
use crate::net::{
    Guard, NetOptions,
    datagrams::{Datagrams, Heard, Line},
};

/// Runs the line, if there is one; without it nothing is ever heard.
pub(super) fn start(
    line: Option<Box<dyn Line>>,
    keypair: &identity::Keypair,
    options: &NetOptions,
    guard: &Guard,
    clock: Clock,
) -> (Option<Datagrams>, mpsc::Receiver<Heard>) {
    let guard = guard.clone().with_lists(options.lists.clone());
    let started =
        line.and_then(|line| Datagrams::start(line, keypair, &options.network, guard, clock));
    match started {
        Some((datagrams, heard)) => (Some(datagrams), heard),
        None => (None, mpsc::channel(1).1),
    }
}

impl Core {
    /// Sends what the probe says to a stranger, as far as it is known where that is.
    pub(super) fn throw(&mut self, to: NodeId, message: Vec<u8>) {
        let book = &self.swarm.behaviour().links.peers.book;
        let places = book.places(&opus_swarm::peer_id(&to)).to_vec();
        let unknown = places.is_empty();
        if let Some(datagrams) = &self.datagrams {
            // An answer goes back to where its question came from.
            datagrams.send(to, places, message);
        }
        if unknown || self.datagrams.is_none() {
            self.behaviour().opus.probe.command(Command::NoWay(to));
        }
    }

    pub(super) fn on_heard(&mut self, (from, message): Heard) {
        self.behaviour().opus.probe.hear(from, &message);
    }
}
