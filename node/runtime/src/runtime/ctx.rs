//! The state that all parts of the event loop share: the swarm, the data plane and the peers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use libp2p::{Multiaddr, PeerId, Swarm};
use opus_config::Apps;
use opus_core::{Contact, Hint, NodeId, OverlayId, Time};
use opus_dicast::{Command, Dicast};
use opus_market::cell::Trader;
use opus_member::{RosterCommand, RosterGossip};
use opus_overlay::Overlay;
use opus_probe::Probe;
use opus_site::{Site, plans::Job};
use opus_stack::MachineCommand;
pub(super) use opus_stack::wiring::COMMAND_ID;
use opus_swarm::{Clock, Event as SwarmOutput};
use opus_transport::{
    data::Data,
    net::{
        Behaviour, Guard, NetOptions,
        addr::{self, ip_of},
        book::{AddressBook, AddressSource},
        datagrams::Datagrams,
    },
};
use tokio::sync::{mpsc, watch};

use super::{
    event_log::{EventLog, Level},
    peers::PeerTable,
    prices::PriceSettings,
};

/// The shared part of the event loop's state.
pub(super) struct RuntimeCtx {
    pub(super) me: NodeId,
    pub(super) clock: Clock,
    /// The system time at [`Time::ZERO`], since the Unix epoch.
    pub(super) epoch: Duration,
    pub(super) log: EventLog,
    pub(super) options: NetOptions,
    pub(super) prices: PriceSettings,
    /// Public key that signs valid grants.
    pub(super) authority: Option<[u8; 32]>,
    /// The programs that the operator allows. With `None`, slots are open to any application.
    pub(super) programs: Option<Apps>,
    pub(super) hosting: crate::hosting::Hosting,
    pub(super) swarm: Swarm<Behaviour>,
    pub(super) data: Arc<Data>,
    pub(super) guard: Guard,
    pub(super) gatekeeper: Option<crate::admission::Gatekeeper>,
    /// The revision of the roster that the site manager has.
    pub(super) roster_revision: Option<(u64, u64)>,
    /// That roster, for other tasks.
    pub(super) roster_view: watch::Sender<Arc<opus_apps::RosterView>>,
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

impl RuntimeCtx {
    /// The connected circuit relays, in the order in which detours try them. Two ends most likely
    /// have their bootstrap nodes in common.
    pub(super) fn nearest_relays(&self) -> Vec<(PeerId, Option<Duration>, Option<Multiaddr>)> {
        let mut relays: Vec<_> = self.peers.relays().collect();
        relays.sort_by_key(|(relay, rtt, _)| {
            (
                self.is_lossy(*relay),
                !self.book().is_configured(relay),
                rtt.unwrap_or(Duration::MAX),
            )
        });

        relays
    }

    /// Whether the direct path to `peer` loses more packets than repairs cope with.
    pub(super) fn is_lossy(&self, peer: PeerId) -> bool {
        let path = self.guard.traffic().path_towards(self.now(), peer);
        path.is_some_and(|path| path.needs_detour)
    }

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

    /// `None` in an open network.
    pub(super) fn roster(&self) -> Option<&RosterGossip> {
        Some(self.swarm.behaviour().opus.roster.as_ref()?.machine())
    }

    /// Whether this node is a member of a cluster, which can be a cluster of one.
    pub(super) fn is_in_cluster(&self) -> bool {
        self.dicast().leaf().is_some()
    }

    /// Whether a local user has deployed the content of `app` at this node.
    pub(super) fn is_origin(&self, app: OverlayId) -> bool {
        let holding = self.swarm.behaviour().opus.spread.machine().holding(app);
        holding.is_some_and(|it| it.duty() == opus_fetch::HolderDuty::Origin)
    }

    /// Whether `peer` is connected.
    fn is_connected(&self, peer: NodeId) -> bool {
        self.peers.has(&opus_swarm::peer_id(&peer))
    }

    /// The contact of a peer, with its known addresses.
    pub(super) fn contact_of(&self, peer: &PeerId) -> Option<Contact> {
        let id = opus_swarm::node_id(peer)?;
        // The contact is passed on to other nodes.
        let known = self.book().shareable(peer);
        let places = self.book().datagram_addresses(peer);
        let port = places.first().map(SocketAddr::port);
        let hint = addr::hint_of(&known, port);
        Some(Contact { id, hint })
    }

    pub(super) fn name_of(&self, app: OverlayId) -> String {
        self.site()
            .name_of(app)
            .map_or_else(|| format!("{app:?}"), ToString::to_string)
    }

    pub(super) fn book(&self) -> &AddressBook {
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
            MachineCommand::Access(command) => opus.access.command(command),
        }
    }

    pub(super) fn book_mut(&mut self) -> &mut AddressBook {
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

    pub(super) fn roster_command(&mut self, command: RosterCommand) {
        if let Some(roster) = self.behaviour().opus.roster.as_mut() {
            roster.command(command);
        }
    }

    /// The next request id. Deployments and attachments share one counter, so that the id in a
    /// refusal is unambiguous.
    pub(super) fn next_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    /// Runs a planning job on another thread, so that it does not delay messages.
    pub(super) fn plan(&self, job: Box<Job>) {
        let answers = self.plans.clone();
        // Sending fails only if the node has stopped.
        tokio::task::spawn_blocking(move || drop(answers.blocking_send(job.answer())));
    }

    /// Returns the machine's event. A penalty report of the adapter is logged instead.
    pub(super) fn unwrap_adapted<E>(
        &mut self,
        machine: &'static str,
        event: SwarmOutput<E>,
    ) -> Option<E> {
        match event {
            SwarmOutput::Machine(event) => Some(event),
            SwarmOutput::Datagram { to, .. } => {
                tracing::error!(
                    ?to,
                    machine,
                    "unexpected datagram from a machine other than the probe"
                );
                None
            }
            SwarmOutput::Penalised {
                peer,
                offence,
                score,
                ban,
            } => {
                // The adapter refuses a banned peer until its score has decayed by half.
                let reason = if ban { "banned" } else { machine };
                self.log_abuse(&peer, &format!("{reason}:{offence:?}"), score);
                None
            }
        }
    }

    /// Logs the line that ban tools parse (docs/operating/monitoring.md).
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
        self.log.record(Level::Warn, "peer", msg);
    }

    /// Stores an address of a peer. Returns whether it can be dialled.
    pub(super) fn learn(
        &mut self,
        peer: PeerId,
        address: &Multiaddr,
        source: AddressSource,
    ) -> bool {
        let now = self.clock.now();
        let book = &mut self.behaviour().links.peers.book;
        book.learn(now, peer, address.clone(), source)
    }

    pub(super) fn learn_hint(&mut self, contact: &Contact) -> bool {
        let peer = opus_swarm::peer_id(&contact.id);
        let mut known = false;
        for address in addr::addresses_of(&contact.hint) {
            known |= self.learn(peer, &address, AddressSource::Remote);
        }
        if known {
            self.book_mut()
                .set_behind_router(&peer, contact.is_behind_router());
        }
        let (now, places) = (self.clock.now(), addr::datagram_addresses_of(&contact.hint));
        self.book_mut().learn_datagram_addresses(now, peer, places);
        known
    }

    /// Stores the addresses of a peer that is about to be dialled, or looks them up if none is
    /// known.
    pub(super) fn prepare_dial(&mut self, contact: &Contact) {
        let peer = opus_swarm::peer_id(&contact.id);
        if !self.learn_hint(contact)
            && !self.is_connected(contact.id)
            && self.book().addresses(&peer).is_empty()
        {
            self.find_peers_near(peer);
        }
    }

    pub(super) fn find_peers_near(&mut self, near: PeerId) {
        if let Some(kad) = self.behaviour().reach.kad.as_mut() {
            kad.get_closest_peers(near);
        }
    }

    /// Sends a probe message to an unconnected peer, and informs the probe if no address is known.
    pub(super) fn send_datagram(&mut self, to: NodeId, message: Vec<u8>) {
        let book = &self.swarm.behaviour().links.peers.book;
        let places = book.datagram_addresses(&opus_swarm::peer_id(&to)).to_vec();
        let unknown = places.is_empty();
        if let Some(datagrams) = &self.datagrams {
            // This also covers replies, which go to the source address of their request.
            datagrams.send(to, places, message);
        }
        if unknown || self.datagrams.is_none() {
            self.behaviour()
                .opus
                .probe
                .command(opus_probe::Command::NoAddress(to));
        }
    }
}
