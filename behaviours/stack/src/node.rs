//! All machines of one node as one value, for the simulator and for tests.
//!
//! [`Node`] applies the [`wiring`] in place, as the daemon does with its libp2p behaviours. Control
//! messages are outputs. The driver pulls frames per peer with [`Node::fill`], like the daemon's
//! frame handlers.
//!
//! Scenarios with 10,000 nodes leave out the machines that they do not need. The envelope type
//! selects the set:
//!
//! | type | machines |
//! |---|---|
//! | [`Node`] | all |
//! | [`DicastNode`] | probe, dicast |
//! | [`MarketNode`] | probe, dicast, trader |
//! | [`OverlayNode`] | probe, overlay, relay, site manager, help, permit exchange |

use std::sync::Arc;

use opus_core::{Contact, Deadline, Input, Machine, NodeId, Output, Seed, Time};
use opus_dicast::Dicast;
use opus_market::cell::{self, Trader};
use opus_overlay::Overlay;
use opus_probe::Probe;
use opus_relay::{Delivery, Forward};
use opus_site::Site;

pub use self::wired::Surroundings;
use self::{
    machines::{ConnectionChange, Machines, MarketMachines, OverlayMachines, earlier},
    outbox::{MachineSet, Outbox},
    wired::WiringState,
};
use crate::{
    envelope::{DicastEnvelope, Envelope, MarketEnvelope, Message, OverlayEnvelope},
    wiring::{self, MachineCommand, SiteOutput, WiredNode, Wiring},
};

mod frames;
mod machines;
mod outbox;
mod prefetch;
mod wired;

/// The machines of one node. Commands for an absent machine are dropped.
///
/// All constructors return a node without peers. Their `boots` is the number of times that the
/// node has started.
#[derive(Debug)]
pub struct Node<E = Message> {
    machines: Machines,
    /// Only a node with all machines has it.
    wiring: Option<Box<WiringState>>,
    outbox: Outbox<E, NodeEvent>,
}

/// A node that only takes part in the hierarchy.
pub type DicastNode = Node<DicastEnvelope>;
/// A node that takes part in the hierarchy and the market.
pub type MarketNode = Node<MarketEnvelope>;
/// A node that carries applications, without hierarchy or market.
pub type OverlayNode = Node<OverlayEnvelope>;

/// The configuration of a node with all machines.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// The probe and the machines that carry applications.
    pub overlays: OverlayConfig,
    /// The hierarchy.
    pub dicast: opus_dicast::Config,
    /// The market.
    pub trader: cell::Config,
    /// The node's bootstrap peers and its reachability.
    pub surroundings: Surroundings,
}

/// The configuration of an [`OverlayNode`].
#[derive(Clone, Debug, Default)]
pub struct OverlayConfig {
    /// Path measurement.
    pub probe: opus_probe::Config,
    /// Overlay construction.
    pub overlay: opus_overlay::Config,
    /// Frame forwarding.
    pub relay: opus_relay::Config,
    /// The site manager.
    pub site: opus_site::Config,
}

/// An event for the programs on a node.
#[derive(Clone, Debug)]
pub enum NodeEvent {
    /// From dicast; never a measurement request.
    Dicast(opus_dicast::Event),
    /// From the trader.
    Trader(cell::Event),
    /// From the site manager; never a wrapped command or a planning job.
    Site(opus_site::Event),
    /// From the forwarding core. The site manager receives it too.
    Relay(opus_relay::Event),
    /// A frame for a local sink.
    Delivery(Delivery),
}

impl Node {
    /// Creates a node with all machines.
    pub fn with_all_machines(config: Config, me: Contact, seed: &Seed, boots: u64) -> Self {
        let OverlayConfig {
            probe,
            overlay,
            relay,
            site,
        } = config.overlays;
        let overlays = OverlayMachines::new(overlay, relay, site, me.clone(), seed, boots);
        let mut node = Self::with_probe(probe, seed, boots)
            .and_trader(config.trader, me.id, seed, boots)
            .and_dicast(config.dicast, me, seed, boots);
        node.machines.overlays = Some(Box::new(overlays));
        let rng = seed.derive("tree", boots).rng();
        node.wiring = Some(Box::new(WiringState::new(config.surroundings, rng)));
        node
    }

    /// Runs `act` on the wiring, as the daemon does for its programs, clients and settings.
    pub fn wired<T>(
        &mut self,
        now: Time,
        act: impl FnOnce(&mut Wiring, &mut dyn WiredNode) -> T,
    ) -> T {
        let state = self.wiring.as_mut().expect("the node has all machines");
        let result = state.with(now, &mut self.machines, act);
        self.pump(now);
        result
    }

    /// The surroundings. A change takes effect with the next poll of the wiring.
    pub fn surroundings_mut(&mut self) -> &mut Surroundings {
        let state = self.wiring.as_mut().expect("the node has all machines");
        &mut state.surroundings
    }

    /// The wiring.
    pub fn wiring(&self) -> &Wiring {
        let state = self.wiring.as_ref().expect("the node has all machines");
        &state.wiring
    }
}

impl DicastNode {
    /// Creates a node with probe and dicast.
    pub fn new(
        probe: impl Into<Arc<opus_probe::Config>>,
        dicast: impl Into<Arc<opus_dicast::Config>>,
        me: Contact,
        seed: &Seed,
        boots: u64,
    ) -> Self {
        Self::with_probe(probe, seed, boots).and_dicast(dicast, me, seed, boots)
    }
}

impl MarketNode {
    /// Creates a node with probe, dicast and trader.
    pub fn new(
        probe: impl Into<Arc<opus_probe::Config>>,
        dicast: impl Into<Arc<opus_dicast::Config>>,
        trader: cell::Config,
        me: Contact,
        seed: &Seed,
        boots: u64,
    ) -> Self {
        Self::with_probe(probe, seed, boots)
            .and_trader(trader, me.id, seed, boots)
            .and_dicast(dicast, me, seed, boots)
    }
}

impl OverlayNode {
    /// Creates a node with the probe and the machines that carry applications.
    pub fn new(config: OverlayConfig, me: Contact, seed: &Seed, boots: u64) -> Self {
        let mut node = Self::with_probe(config.probe, seed, boots);
        let overlays =
            OverlayMachines::new(config.overlay, config.relay, config.site, me, seed, boots);
        node.machines.overlays = Some(Box::new(overlays));
        node
    }
}

impl<E: Envelope> Node<E> {
    /// Reports that a connection to `peer` through a circuit relay is up or down. The peer has no
    /// direct connection.
    ///
    /// Probe, overlay and frames use direct connections only. A node without an overlay machine
    /// treats a circuit as a direct connection.
    pub fn circuit(&mut self, now: Time, peer: NodeId, is_up: bool) {
        let change = if is_up {
            ConnectionChange::Connected
        } else {
            ConnectionChange::Disconnected
        };
        let machines = &mut self.machines;
        match &mut machines.overlays {
            None => machines.notify(now, MachineSet::ALL, peer, change),
            Some(overlays) if is_up => {
                overlays.circuits.insert(peer);
                machines.notify(now, MachineSet::OVER_CIRCUITS, peer, change);
                let failed = self.outbox.wanted(peer).without(MachineSet::OVER_CIRCUITS);
                machines.notify(now, failed, peer, ConnectionChange::DialFailed);
                self.on_connection(now, peer, true);
            }
            Some(overlays) => {
                if overlays.circuits.remove(&peer) {
                    machines.notify(now, MachineSet::OVER_CIRCUITS, peer, change);
                    self.on_connection(now, peer, false);
                }
            }
        }
        self.pump(now);
    }

    /// The probe.
    pub const fn probe(&self) -> &Probe {
        &self.machines.probe
    }

    /// The dicast machine. Panics if it is absent.
    pub fn dicast(&self) -> &Dicast {
        self.machines.dicast.as_ref().expect("the node runs dicast")
    }

    /// The trader. Panics if it is absent.
    pub fn trader(&self) -> &Trader {
        let market = self.machines.market.as_ref();
        &market.expect("the node runs a trader").trader
    }

    /// The site manager. Panics if it is absent.
    pub fn site(&self) -> &Site {
        &self.machines.overlays().site
    }

    /// The overlay machine. Panics if it is absent.
    pub fn overlay(&self) -> &Overlay {
        &self.machines.overlays().overlay
    }

    /// The forwarding core. Panics if it is absent.
    pub fn relay(&self) -> &Forward {
        &self.machines.overlays().relay
    }

    /// Whether the probe is the only machine that wants `peer` connected.
    pub fn only_measures(&self, peer: NodeId) -> bool {
        self.outbox.wanted(peer) == MachineSet::PROBE
    }

    fn with_probe(config: impl Into<Arc<opus_probe::Config>>, seed: &Seed, boots: u64) -> Self {
        Self {
            machines: Machines {
                probe: Probe::new(config, seed.derive("probe", boots).rng()),
                dicast: None,
                market: None,
                overlays: None,
            },
            wiring: None,
            outbox: Outbox::new(),
        }
    }

    fn and_dicast(
        mut self,
        config: impl Into<Arc<opus_dicast::Config>>,
        me: Contact,
        seed: &Seed,
        boots: u64,
    ) -> Self {
        let rng = seed.derive("dicast", boots).rng();
        self.machines.dicast = Some(Box::new(Dicast::new(config, me, boots, rng)));
        self
    }

    fn and_trader(mut self, config: cell::Config, me: NodeId, seed: &Seed, boots: u64) -> Self {
        let trader = Trader::new(config, me, seed.derive("trader", boots).rng());
        self.machines.market = Some(Box::new(MarketMachines::new(trader)));
        self
    }

    fn on_connection(&mut self, now: Time, peer: NodeId, is_up: bool) {
        if let Some(state) = &mut self.wiring {
            state.on_connection(now, &mut self.machines, peer, is_up);
        }
    }

    fn fire_timers(&mut self, now: Time) {
        if let Some(state) = &mut self.wiring {
            state.handle_timeout(now, &mut self.machines);
        }
        self.machines.handle_timeout(now);
        self.pump(now);
    }

    /// Routes outputs until no machine has any left. Traces depend on the order of the machines.
    fn pump(&mut self, now: Time) {
        let mut cell_changed = false;
        while self.step_site(now)
            || self.step_overlay(now)
            || self.step_dicast(now, &mut cell_changed)
            || self.step_probe(now)
            || self.step_help(now)
            || self.step_access(now)
            || self.step_relay(now)
        {}
        // The trader comes last, because its events concern no other machine.
        if self.wiring.is_none() {
            self.machines.update_position(now, cell_changed);
        }
        while let Some(output) = self.machines.trader().and_then(Trader::poll_output) {
            let tag = |message| Message::Trader(Box::new(message));
            if let Some(event) = self.outbox.forward(MachineSet::TRADER, output, tag) {
                self.outbox.emit(NodeEvent::Trader(event));
            }
        }
    }

    /// Routes one output of the site manager. Like the other steps, returns whether there was one.
    fn step_site(&mut self, now: Time) -> bool {
        let overlays = self.machines.overlays.as_mut();
        let Some(output) = overlays.and_then(|overlays| overlays.site.poll_output()) else {
            return false;
        };
        let event = self.outbox.forward(MachineSet::SITE, output, Message::Site);
        match event.map(wiring::from_site) {
            Some(SiteOutput::Command(command)) => self.machines.command(now, command),
            // Planning takes no virtual time. The daemon runs it on another thread.
            Some(SiteOutput::Local(opus_site::Event::Plan(job))) => {
                let command = MachineCommand::Site(job.answer());
                self.machines.command(now, command);
            }
            Some(SiteOutput::Local(event)) => {
                if let Some(state) = &mut self.wiring {
                    state.with(now, &mut self.machines, |it, node| {
                        it.on_site_event(node, &event);
                    });
                }
                self.outbox.emit(NodeEvent::Site(event));
            }
            None => {}
        }
        true
    }

    fn step_overlay(&mut self, now: Time) -> bool {
        let overlays = self.machines.overlays.as_mut();
        let Some(output) = overlays.and_then(|overlays| overlays.overlay.poll_output()) else {
            return false;
        };
        let from = MachineSet::OVERLAY;
        self.fail_dial_of_circuit(now, from, &output);
        if let Some(event) = self.outbox.forward(from, output, Message::Overlay) {
            self.machines.command(now, wiring::from_overlay(event));
        }
        true
    }

    fn step_dicast(&mut self, now: Time, cell_changed: &mut bool) -> bool {
        use opus_dicast::Event;
        let dicast = self.machines.dicast.as_deref_mut();
        let Some(output) = dicast.and_then(Dicast::poll_boxed_output) else {
            return false;
        };
        let Some(event) = self
            .outbox
            .forward(MachineSet::DICAST, output, Message::Dicast)
        else {
            return true;
        };
        if let Some(command) = wiring::from_dicast(&event) {
            self.machines.command(now, command);
            return true;
        }
        if let Some(state) = &mut self.wiring {
            state.with(now, &mut self.machines, |it, node| {
                it.on_dicast_event(node, &event);
            });
        }
        *cell_changed |= matches!(
            event,
            Event::Joined(_)
                | Event::Left
                | Event::AgentChanged(_)
                | Event::MemberUp(_)
                | Event::MemberDown(_)
        );
        self.outbox.emit(NodeEvent::Dicast(event));
        true
    }

    fn step_probe(&mut self, now: Time) -> bool {
        let Some(output) = self.machines.probe.poll_output() else {
            return false;
        };
        let from = MachineSet::PROBE;
        self.fail_dial_of_circuit(now, from, &output);
        if let Some(event) = self.outbox.forward(from, output, Message::Probe) {
            for command in wiring::from_probe(event) {
                self.machines.command(now, command);
            }
        }
        true
    }

    fn step_help(&mut self, now: Time) -> bool {
        let overlays = self.machines.overlays.as_mut();
        let Some(output) = overlays.and_then(|overlays| overlays.help.poll_output()) else {
            return false;
        };
        if let Some(event) = self.outbox.forward(MachineSet::HELP, output, Message::Help) {
            self.machines.command(now, wiring::from_help(event));
        }
        true
    }

    fn step_access(&mut self, now: Time) -> bool {
        let overlays = self.machines.overlays.as_mut();
        let Some(output) = overlays.and_then(|overlays| overlays.access.poll_output()) else {
            return false;
        };
        if let Some(event) = self
            .outbox
            .forward(MachineSet::ACCESS, output, Message::Access)
        {
            self.machines.command(now, wiring::from_access(event));
        }
        true
    }

    fn step_relay(&mut self, now: Time) -> bool {
        let Some(overlays) = self.machines.overlays.as_mut() else {
            return false;
        };

        // The disk takes no virtual time.
        while let Some(job) = overlays.relay.poll_disk() {
            if let Some(result) = overlays.disk.run(job) {
                overlays.relay.on_disk(now, result);
            }
        }

        let Some(event) = overlays.relay.poll_event() else {
            return false;
        };
        self.outbox.emit(NodeEvent::Relay(event.clone()));
        self.machines.command(now, wiring::from_relay(event));
        true
    }

    /// Fails the dial of a machine that needs a direct connection, if the peer has only a circuit.
    fn fail_dial_of_circuit<M, V>(&mut self, now: Time, from: MachineSet, output: &Output<M, V>) {
        if let Output::Dial(peer) = *output
            && self.machines.is_behind_circuit(peer)
        {
            let change = ConnectionChange::DialFailed;
            self.machines.notify(now, from, peer, change);
        }
    }
}

impl<E: Envelope> Machine for Node<E> {
    const PROTOCOL: &'static str = E::PROTOCOL;
    type Command = MachineCommand;
    type Message = E;
    type Event = NodeEvent;

    fn handle(&mut self, now: Time, input: Input<MachineCommand, E>) {
        let machines = &mut self.machines;
        match input {
            Input::Command(command) => {
                if let Some(state) = &mut self.wiring
                    && let MachineCommand::Site(opus_site::Command::Detach { att }) = command
                {
                    state.wiring.replicas.remove(att);
                }
                machines.command(now, command);
            }
            Input::Connected(peer) => {
                if let Some(overlays) = &mut machines.overlays {
                    overlays.circuits.remove(&peer);
                    // A whole node has no peers on loopback or in its own subnet.
                    if self.wiring.is_some() {
                        overlays.relay.link_up_remote(now, peer);
                    } else {
                        overlays.relay.link_up(now, peer);
                    }
                }
                machines.notify(now, MachineSet::ALL, peer, ConnectionChange::Connected);
                self.on_connection(now, peer, true);
            }
            Input::Disconnected(peer) => {
                if let Some(overlays) = &mut machines.overlays {
                    overlays.relay.link_down(now, peer);
                }
                machines.notify(now, MachineSet::ALL, peer, ConnectionChange::Disconnected);
                self.on_connection(now, peer, false);
            }
            Input::DialFailed(peer) => {
                let wanted = self.outbox.wanted(peer);
                machines.notify(now, wanted, peer, ConnectionChange::DialFailed);
            }
            Input::Received { from, message } => machines.receive(now, from, message.open()),
        }
        self.pump(now);
    }

    fn handle_timeout(&mut self, now: Time) {
        if self.machines.market.is_none() {
            self.fire_timers(now);
            return;
        }
        // A new hierarchy position can make a timer of the trader due immediately.
        while self.poll_timeout().is_some_and(|due| due.at <= now) {
            self.fire_timers(now);
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        let poll = self.wiring.as_ref().map(|state| Deadline {
            at: state.due,
            reason: "wiring poll",
        });
        earlier(self.machines.poll_timeout(), poll)
    }

    fn poll_output(&mut self) -> Option<Output<E, NodeEvent>> {
        if let Some(output) = self.outbox.poll() {
            return Some(output);
        }
        let delivery = self.machines.overlays.as_mut()?.relay.poll_deliver()?;
        Some(Output::Event(NodeEvent::Delivery(delivery)))
    }
}

#[cfg(test)]
mod tests;
