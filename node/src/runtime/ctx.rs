//! The state that all parts of the event loop share: the swarm, the data plane and the peers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use libp2p::{Multiaddr, PeerId, Swarm};
use opus_core::{Contact, Hint, NodeId, OverlayId, Time};
use opus_dicast::{Command, Dicast};
use opus_market::cell::Trader;
use opus_overlay::Overlay;
use opus_probe::Probe;
use opus_site::{Site, plans::Job};
use opus_stack::MachineCommand;
use opus_swarm::{Clock, Event as SwarmOutput};
use tokio::sync::mpsc;

use super::{
    event_log::{Level, Tellers},
    peers::PeerTable,
    prices::Prices,
};
use crate::{
    data::Data,
    net::{
        Behaviour, Guard, NetOptions,
        addr::{self, ip_of},
        book::{Book, Source},
        datagrams::Datagrams,
    },
};

/// The id of all dicast commands except measurements and those of programs. Their refusals need no
/// reply.
pub(super) const COMMAND_ID: u64 = 0;

/// The shared part of the event loop's state.
pub(super) struct Ctx {
    pub(super) me: NodeId,
    pub(super) clock: Clock,
    /// The system time at [`Time::ZERO`], since the Unix epoch.
    pub(super) epoch: Duration,
    pub(super) log: Tellers,
    pub(super) options: NetOptions,
    pub(super) prices: Prices,
    pub(super) swarm: Swarm<Behaviour>,
    pub(super) data: Arc<Data>,
    pub(super) guard: Guard,
    pub(super) datagrams: Option<Datagrams>,
    pub(super) peers: PeerTable,
    /// The addresses at which other nodes can dial this one.
    pub(super) hint: Hint,
    pub(super) draining: bool,
    /// The last id of a request to the site manager or the trader.
    pub(super) ids: u64,
    /// Returns the results of planning jobs to the event loop.
    pub(super) plans: mpsc::Sender<opus_site::Command>,
}

impl Ctx {
    pub(super) fn now(&self) -> Time {
        self.clock.now()
    }

    pub(super) fn now_s(&self) -> u64 {
        let running = self.now().since(Time::ZERO);
        self.epoch.saturating_add(running).as_secs()
    }

    pub(super) fn peer_id(&self) -> PeerId {
        *self.swarm.local_peer_id()
    }

    pub(super) fn site(&self) -> &Site {
        self.swarm.behaviour().opus.site.machine()
    }

    pub(super) fn overlay(&self) -> &Overlay {
        self.swarm.behaviour().opus.overlay.machine()
    }

    pub(super) fn probe(&self) -> &Probe {
        self.swarm.behaviour().opus.probe.machine()
    }

    pub(super) fn dicast(&self) -> &Dicast {
        self.swarm.behaviour().opus.dicast.machine()
    }

    pub(super) fn trader(&self) -> &Trader {
        self.swarm.behaviour().opus.trader.machine()
    }

    /// Whether this node has a seat in a tree, be it one of its own.
    pub(super) fn is_seated(&self) -> bool {
        self.dicast().leaf().is_some()
    }

    /// Whether `peer` is connected.
    fn is_connected(&self, peer: NodeId) -> bool {
        self.peers.has(&opus_swarm::peer_id(&peer))
    }

    /// A peer and where it may be dialled, as far as it is known.
    pub(super) fn contact_of(&self, peer: &PeerId) -> Option<Contact> {
        let id = opus_swarm::node_id(peer)?;
        // Others hear of it.
        let known = self.book().shareable(peer);
        let places = self.book().places(peer);
        let port = places.first().map(SocketAddr::port);
        let hint = addr::hint_of(&known, port);
        Some(Contact { id, hint })
    }

    pub(super) fn name_of(&self, app: OverlayId) -> String {
        let mut apps = self.site().apps();
        let known = apps.find(|row| row.app.overlay == app);
        known.map_or_else(|| format!("{app:?}"), |row| row.app.app.to_string())
    }

    pub(super) fn book(&self) -> &Book {
        &self.swarm.behaviour().links.peers.book
    }

    pub(super) fn behaviour(&mut self) -> &mut Behaviour {
        self.swarm.behaviour_mut()
    }

    /// Delivers a command to its machine.
    pub(super) fn command(&mut self, command: MachineCommand) {
        let opus = &mut self.swarm.behaviour_mut().opus;
        match command {
            MachineCommand::Probe(command) => opus.probe.command(command),
            MachineCommand::Dicast(command) => opus.dicast.command(command),
            MachineCommand::Trader(command) => opus.trader.command(command),
            MachineCommand::Overlay(command) => opus.overlay.command(command),
            MachineCommand::Relay(command) => self.data.command(command),
            MachineCommand::Site(command) => opus.site.command(command),
            MachineCommand::Help(command) => opus.help.command(command),
        }
    }

    pub(super) fn book_mut(&mut self) -> &mut Book {
        &mut self.behaviour().links.peers.book
    }

    pub(super) fn site_command(&mut self, command: opus_site::Command) {
        self.behaviour().opus.site.command(command);
    }

    pub(super) fn dicast_command(&mut self, command: Command) {
        self.behaviour().opus.dicast.command(command);
    }

    pub(super) fn trader_command(&mut self, command: opus_market::cell::Command) {
        self.behaviour().opus.trader.command(command);
    }

    /// Deployments and attachments share one rising count, so that a refusal names one of them.
    pub(super) fn next_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    /// Has a plan reckoned beside the loop, which has messages to carry.
    pub(super) fn plan(&self, job: Box<Job>) {
        let answers = self.plans.clone();
        // Without a loop that listens the node has ended.
        tokio::task::spawn_blocking(move || drop(answers.blocking_send(job.answer())));
    }

    /// The machine's own event; an adapter's report about a peer is told and ends here.
    pub(super) fn unwrap_adapted<E>(
        &mut self,
        machine: &'static str,
        event: SwarmOutput<E>,
    ) -> Option<E> {
        match event {
            SwarmOutput::Machine(event) => Some(event),
            SwarmOutput::Datagram { to, .. } => {
                tracing::error!(?to, machine, "only the probe speaks by datagrams");
                None
            }
            SwarmOutput::Penalised {
                peer,
                offence,
                score,
                ban,
            } => {
                // A banned peer is refused by the adapter until half of its score has faded.
                let reason = if ban { "banned" } else { machine };
                self.log_abuse(&peer, &format!("{reason}:{offence:?}"), score);
                None
            }
        }
    }

    /// The line that ban tools read (docs/operations.md).
    pub(super) fn log_abuse(&mut self, peer: &NodeId, reason: &str, score: u32) {
        let peer = opus_swarm::peer_id(peer);
        let mut addresses = self
            .peers
            .get(&peer)
            .into_iter()
            .flat_map(|link| link.connections.values());
        let ip = addresses.find_map(|end| ip_of(&end.address));
        let ip = ip.map_or_else(|| "unknown".to_owned(), |ip| ip.to_string());
        let msg = format!("PEER_ABUSE peer={peer} ip={ip} reason={reason} score={score}");
        self.log.tell(Level::Warn, "peer", msg);
    }

    /// Takes an address that somebody told. Returns whether it is good for dialling.
    pub(super) fn learn(&mut self, peer: PeerId, address: &Multiaddr, source: Source) -> bool {
        let now = self.clock.now();
        let book = &mut self.behaviour().links.peers.book;
        book.learn(now, peer, address.clone(), source)
    }

    pub(super) fn learn_hint(&mut self, contact: &Contact) -> bool {
        let peer = opus_swarm::peer_id(&contact.id);
        let mut known = false;
        for address in addr::addresses_of(&contact.hint) {
            known |= self.learn(peer, &address, Source::Told);
        }
        let (now, places) = (self.clock.now(), addr::places_of(&contact.hint));
        self.book_mut().learn_places(now, peer, places);
        known
    }

    /// Takes the addresses of one who is about to be dialled; looks for some if there are none.
    pub(super) fn prepare_dial(&mut self, contact: &Contact) {
        let peer = opus_swarm::peer_id(&contact.id);
        if !self.learn_hint(contact)
            && !self.is_connected(contact.id)
            && self.book().addresses(&peer).is_empty()
        {
            self.seek(peer);
        }
    }

    pub(super) fn seek(&mut self, near: PeerId) {
        if let Some(kad) = self.behaviour().reach.kad.as_mut() {
            kad.get_closest_peers(near);
        }
    }

    /// Sends what the probe says to a stranger, as far as it is known where that is.
    pub(super) fn send_datagram(&mut self, to: NodeId, message: Vec<u8>) {
        let book = &self.swarm.behaviour().links.peers.book;
        let places = book.places(&opus_swarm::peer_id(&to)).to_vec();
        let unknown = places.is_empty();
        if let Some(datagrams) = &self.datagrams {
            // An answer goes back to where its question came from.
            datagrams.send(to, places, message);
        }
        if unknown || self.datagrams.is_none() {
            self.behaviour()
                .opus
                .probe
                .command(opus_probe::Command::NoWay(to));
        }
    }
}
