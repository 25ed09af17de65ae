//! All machines of one node as one value, for the simulator and for tests.
//!
//! What the node does with libp2p behaviours around each machine, [`Peer`] does in place: an event
//! of the probe, the overlay or the relay becomes a command of the site manager, and each command
//! that the site manager wraps goes on to its machine. Nothing is decided here. Control messages
//! are outputs; frames are asked for by peer ([`Peer::fill`]), as the node's frame handlers do.
//!
//! A connection through a circuit relay ([`Peer::circuit`]) is one for the site manager and the
//! conversation with helpers. Probe, overlay and frames use direct connections only.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use opus_core::{Contact, Deadline, Input, Machine, NodeId, Output, OverlayId, Seed, Time};
use opus_overlay::Overlay;
use opus_probe::Probe;
use opus_relay::{Forward, SendError, Sent, Verdict};

pub use self::surface::{PeerCommand, PeerConfig, PeerEvent, PeerMessage};
use opus_site::{Command, Event, Site, help::Help};

use crate::outbox::Outbox;

mod surface;

/// All machines of one node.
#[derive(Debug)]
pub struct Peer {
    probe: Probe,
    overlay: Overlay,
    site: Site,
    help: Help,
    relay: Forward,
    now: Time,
    /// Peers that are connected only through a circuit relay; bounded by the driver's connections.
    circuits: BTreeSet<NodeId>,
    outbox: Outbox<PeerMessage, PeerEvent, 4>,
}

/// The machine an output comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Probe,
    Overlay,
    Site,
    Help,
}

impl Peer {
    /// A node that knows nobody. `boots`: how often it has started.
    pub fn new(config: PeerConfig, me: Contact, seed: &Seed, boots: u64) -> Self {
        let id = me.id;
        Self {
            probe: Probe::new(config.probe, seed.derive("probe", boots).rng()),
            overlay: Overlay::new(id, config.overlay, seed.derive("overlay", boots).rng()),
            site: Site::new(config.site, me, boots, seed.derive("site", boots)),
            help: Help::new(id, seed.derive("help", boots).rng()),
            relay: Forward::new(config.relay, id),
            now: Time::ZERO,
            circuits: BTreeSet::new(),
            outbox: Outbox::new(),
        }
    }

    /// The site manager, to look at.
    pub const fn site(&self) -> &Site {
        &self.site
    }

    /// The overlay machine, to look at.
    pub const fn overlay(&self) -> &Overlay {
        &self.overlay
    }

    /// The probe, to look at.
    pub const fn probe(&self) -> &Probe {
        &self.probe
    }

    /// The forwarding core, to look at.
    pub const fn relay(&self) -> &Forward {
        &self.relay
    }

    /// Whether the probe wants this peer connected, and no other machine.
    pub fn only_measures(&self, peer: NodeId) -> bool {
        self.outbox.wanted(peer) == [true, false, false, false]
    }

    /// A connection to `peer` through a circuit relay is up, or down: a peer without a direct one.
    pub fn circuit(&mut self, now: Time, peer: NodeId, is_up: bool) {
        self.now = now;
        if is_up {
            self.circuits.insert(peer);
            self.site.handle(now, Input::Connected(peer));
            self.help.handle(now, Input::Connected(peer));
            let [probe, overlay, ..] = self.outbox.wanted(peer);
            self.fail_dial(peer, [probe, overlay, false, false]);
        } else if self.circuits.remove(&peer) {
            self.site.handle(now, Input::Disconnected(peer));
            self.help.handle(now, Input::Disconnected(peer));
        }
        self.pump();
    }

    /// The next peer for which frames wait since [`Peer::fill`] last gave `false` for it.
    pub fn poll_wake(&mut self) -> Option<NodeId> {
        self.relay.poll_wake()
    }

    /// Appends whole frames with their length fields for `peer` until `out` holds `budget` bytes
    /// or nothing is left. Returns whether more waits.
    pub fn fill(&mut self, now: Time, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        self.now = now;
        let more = self.relay.poll_send(now, peer, out, budget);
        self.pump();
        more
    }

    /// Takes a frame from `peer`, without its length field. False: it broke the protocol.
    pub fn received(&mut self, now: Time, peer: NodeId, frame: Bytes) -> bool {
        self.now = now;
        let verdict = self.relay.on_frame(now, peer, frame);
        self.pump();
        verdict != Verdict::Offence
    }

    /// Sends frames of the local source of `overlay`; all or none.
    ///
    /// Errors: [`SendError`]; state is unchanged.
    pub fn publish(
        &mut self,
        now: Time,
        overlay: OverlayId,
        flow: u8,
        frames: &[Bytes],
        last: bool,
    ) -> Result<Sent, SendError> {
        self.now = now;
        let sent = self.relay.send(now, overlay, flow, frames, last, false);
        self.pump();
        sent
    }

    fn on_command(&mut self, command: PeerCommand) {
        let now = self.now;
        match command {
            PeerCommand::Site(command) => self.site.handle(now, Input::Command(command)),
            PeerCommand::Overlay(command) => self.overlay.handle(now, Input::Command(command)),
            PeerCommand::Help(command) => self.help.handle(now, Input::Command(command)),
            PeerCommand::Publish {
                overlay,
                flow,
                frames,
                last,
            } => {
                let result = self.relay.send(now, overlay, flow, &frames, last, false);
                let published = PeerEvent::Published { overlay, result };
                self.outbox.tell(published);
            }
            PeerCommand::Taken { att, frames, bytes } => {
                let taken = opus_relay::Command::Taken { att, frames, bytes };
                self.relay.command(now, taken);
            }
        }
    }

    fn on_message(&mut self, from: NodeId, message: PeerMessage) {
        let now = self.now;
        match message {
            PeerMessage::Probe(message) => {
                self.probe.handle(now, Input::Received { from, message });
            }
            PeerMessage::Overlay(message) => {
                self.overlay.handle(now, Input::Received { from, message });
            }
            PeerMessage::Site(message) => self.site.handle(now, Input::Received { from, message }),
            PeerMessage::Help(message) => self.help.handle(now, Input::Received { from, message }),
        }
    }

    /// Tells the machines in `whom` that a dial of theirs has failed.
    fn fail_dial(&mut self, peer: NodeId, whom: [bool; 4]) {
        let now = self.now;
        let [probe, overlay, site, help] = whom;
        if probe {
            self.probe.handle(now, Input::DialFailed(peer));
        }
        if overlay {
            self.overlay.handle(now, Input::DialFailed(peer));
        }
        if site {
            self.site.handle(now, Input::DialFailed(peer));
        }
        if help {
            self.help.handle(now, Input::DialFailed(peer));
        }
    }

    /// Carries events and commands between the machines until all are quiet.
    fn pump(&mut self) {
        loop {
            if let Some(output) = self.site.poll_output() {
                if let Some(event) =
                    self.outbox
                        .carry(Origin::Site as usize, output, PeerMessage::Site)
                {
                    self.on_site_event(event);
                }
            } else if let Some(output) = self.overlay.poll_output() {
                let dialled = self.dials_circuit(&output);
                if let Some(event) =
                    self.outbox
                        .carry(Origin::Overlay as usize, output, PeerMessage::Overlay)
                {
                    self.inform_site(Command::Overlay(event));
                }
                if let Some(peer) = dialled {
                    self.fail_dial(peer, [false, true, false, false]);
                }
            } else if let Some(output) = self.probe.poll_output() {
                let dialled = self.dials_circuit(&output);
                if let Some(event) =
                    self.outbox
                        .carry(Origin::Probe as usize, output, PeerMessage::Probe)
                {
                    self.inform_site(Command::Probe(event));
                }
                if let Some(peer) = dialled {
                    self.fail_dial(peer, [true, false, false, false]);
                }
            } else if let Some(output) = self.help.poll_output() {
                if let Some(event) =
                    self.outbox
                        .carry(Origin::Help as usize, output, PeerMessage::Help)
                {
                    self.inform_site(Command::Help(event));
                }
            } else if let Some(event) = self.relay.poll_event() {
                self.outbox.tell(PeerEvent::Relay(event.clone()));
                self.inform_site(Command::Relay(event));
            } else {
                return;
            }
        }
    }

    /// The peer that a machine dials although it is connected by a circuit, which is no use to it.
    fn dials_circuit<M, E>(&self, output: &Output<M, E>) -> Option<NodeId> {
        match output {
            Output::Dial(peer) if self.circuits.contains(peer) => Some(*peer),
            Output::Dial(_)
            | Output::Release(_)
            | Output::Send { .. }
            | Output::Penalise(..)
            | Output::Event(_) => None,
        }
    }

    fn inform_site(&mut self, command: Command) {
        self.site.handle(self.now, Input::Command(command));
    }

    fn on_site_event(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Probe(command) => self.probe.handle(now, Input::Command(command)),
            Event::Overlay(command) => self.overlay.handle(now, Input::Command(command)),
            Event::Relay(command) => self.relay.command(now, command),
            Event::Help(command) => self.help.handle(now, Input::Command(command)),
            Event::Plan(job) => self.inform_site(job.answer()),
            Event::Deployed { .. }
            | Event::Attached { .. }
            | Event::Refused { .. }
            | Event::Ended { .. }
            | Event::Member { .. }
            | Event::Replicas { .. }
            | Event::Contact(_)
            | Event::Told { .. } => self.outbox.tell(PeerEvent::Site(event)),
        }
    }
}

impl Machine for Peer {
    const PROTOCOL: &'static str = "/opus/peer/1";
    type Command = PeerCommand;
    type Message = PeerMessage;
    type Event = PeerEvent;

    fn handle(&mut self, now: Time, input: Input<PeerCommand, PeerMessage>) {
        self.now = now;
        match input {
            Input::Command(command) => self.on_command(command),
            Input::Connected(peer) => {
                self.circuits.remove(&peer);
                self.relay.link_up(now, peer);
                self.probe.handle(now, Input::Connected(peer));
                self.overlay.handle(now, Input::Connected(peer));
                self.site.handle(now, Input::Connected(peer));
                self.help.handle(now, Input::Connected(peer));
            }
            Input::Disconnected(peer) => {
                self.relay.link_down(now, peer);
                self.probe.handle(now, Input::Disconnected(peer));
                self.overlay.handle(now, Input::Disconnected(peer));
                self.site.handle(now, Input::Disconnected(peer));
                self.help.handle(now, Input::Disconnected(peer));
            }
            Input::DialFailed(peer) => self.fail_dial(peer, self.outbox.wanted(peer)),
            Input::Received { from, message } => self.on_message(from, message),
        }
        self.pump();
    }

    fn handle_timeout(&mut self, now: Time) {
        self.now = now;
        self.probe.handle_timeout(now);
        self.overlay.handle_timeout(now);
        self.site.handle_timeout(now);
        self.help.handle_timeout(now);
        self.relay.handle_timeout(now);
        self.pump();
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        let deadlines = [
            self.probe.poll_timeout(),
            self.overlay.poll_timeout(),
            self.site.poll_timeout(),
            self.help.poll_timeout(),
            self.relay.poll_timeout(),
        ];
        deadlines
            .into_iter()
            .flatten()
            .min_by_key(|deadline| deadline.at)
    }

    fn poll_output(&mut self) -> Option<Output<PeerMessage, PeerEvent>> {
        if let Some(output) = self.outbox.poll() {
            return Some(output);
        }
        let delivery = self.relay.poll_deliver()?;
        Some(Output::Event(PeerEvent::Delivery(delivery)))
    }
}

impl PeerMessage {
    /// The protocol that it belongs to.
    pub const fn protocol(&self) -> &'static str {
        match self {
            Self::Probe(_) => Probe::PROTOCOL,
            Self::Overlay(_) => Overlay::PROTOCOL,
            Self::Site(_) => Site::PROTOCOL,
            Self::Help(_) => Help::PROTOCOL,
        }
    }
}

#[cfg(test)]
mod tests;
