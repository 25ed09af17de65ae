//! The machines of a node, and the delivery of inputs to them.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Contact, Deadline, Input, Machine, NodeId, Seed, Time};
use opus_dicast::Dicast;
use opus_market::cell::Trader;
use opus_overlay::Overlay;
use opus_probe::Probe;
use opus_relay::{Forward, MemoryDisk};
use opus_site::{Site, access::Exchange, help::Help};

use super::outbox::MachineSet;
use crate::{
    envelope::Message,
    wiring::{MachineCommand, PositionTracker},
};

/// Interval at which the hierarchy position is polled, because events do not report all changes.
/// It needs no timer: it is just below dicast's heartbeat interval, and each heartbeat is an input.
const POSITION_INTERVAL: Duration = Duration::from_millis(900);

/// All machines of a node. The optional ones are boxed, so an absent one costs one pointer.
#[derive(Debug)]
pub(super) struct Machines {
    pub(super) probe: Probe,
    pub(super) dicast: Option<Box<Dicast>>,
    pub(super) market: Option<Box<MarketMachines>>,
    pub(super) overlays: Option<Box<OverlayMachines>>,
}

/// The trader, and the state that feeds it the hierarchy position.
#[derive(Debug)]
pub(super) struct MarketMachines {
    pub(super) trader: Trader,
    position: PositionTracker,
    position_due: Time,
}

/// The machines that carry applications.
#[derive(Debug)]
pub(super) struct OverlayMachines {
    pub(super) overlay: Overlay,
    pub(super) site: Site,
    pub(super) help: Help,
    pub(super) access: Exchange,
    pub(super) relay: Forward,
    pub(super) disk: MemoryDisk,
    /// Peers connected only through a circuit relay. Bounded by the driver's connections.
    pub(super) circuits: BTreeSet<NodeId>,
}

/// A change of the connection to a peer.
#[derive(Clone, Copy, Debug)]
pub(super) enum ConnectionChange {
    Connected,
    Disconnected,
    DialFailed,
}

impl ConnectionChange {
    const fn input<C, M>(self, peer: NodeId) -> Input<C, M> {
        match self {
            Self::Connected => Input::Connected(peer),
            Self::Disconnected => Input::Disconnected(peer),
            Self::DialFailed => Input::DialFailed(peer),
        }
    }
}

impl MarketMachines {
    pub(super) fn new(trader: Trader) -> Self {
        Self {
            trader,
            position: PositionTracker::default(),
            position_due: Time::ZERO,
        }
    }
}

impl OverlayMachines {
    pub(super) fn new(
        overlay: opus_overlay::Config,
        relay: opus_relay::Config,
        site: opus_site::Config,
        me: Contact,
        seed: &Seed,
        boots: u64,
    ) -> Self {
        let id = me.id;
        let mut overlay = Overlay::new(id, overlay, seed.derive("overlay", boots).rng());
        // The site manager passes on only changes of the hint.
        overlay.handle(
            Time::ZERO,
            Input::Command(opus_overlay::Command::Hint(me.hint.clone())),
        );

        Self {
            overlay,
            site: Site::new(site, me, boots, seed.derive("site", boots)),
            help: Help::new(id, seed.derive("help", boots).rng()),
            access: Exchange::default(),
            relay: Forward::new(relay, id),
            disk: MemoryDisk::default(),
            circuits: BTreeSet::new(),
        }
    }
}

impl Machines {
    /// Delivers a command. It is dropped if its machine is absent.
    pub(super) fn command(&mut self, now: Time, command: MachineCommand) {
        let overlays = self.overlays.as_deref_mut();
        match command {
            MachineCommand::Probe(command) => self.probe.handle(now, Input::Command(command)),
            MachineCommand::Dicast(command) => {
                deliver(self.dicast.as_deref_mut(), now, Input::Command(command));
            }
            MachineCommand::Trader(command) => deliver(self.trader(), now, Input::Command(command)),
            MachineCommand::Overlay(command) => {
                let overlay = overlays.map(|overlays| &mut overlays.overlay);
                deliver(overlay, now, Input::Command(command));
            }
            MachineCommand::Site(command) => {
                let site = overlays.map(|overlays| &mut overlays.site);
                deliver(site, now, Input::Command(command));
            }
            MachineCommand::Help(command) => {
                let help = overlays.map(|overlays| &mut overlays.help);
                deliver(help, now, Input::Command(command));
            }
            MachineCommand::Access(command) => {
                let access = overlays.map(|overlays| &mut overlays.access);
                deliver(access, now, Input::Command(command));
            }
            MachineCommand::Relay(command) => {
                if let Some(overlays) = overlays {
                    overlays.relay.command(now, command);
                }
            }
        }
    }

    /// Delivers a message. It is dropped if its machine is absent.
    pub(super) fn receive(&mut self, now: Time, from: NodeId, message: Message) {
        let overlays = self.overlays.as_deref_mut();
        match message {
            Message::Probe(message) => self.probe.handle(now, Input::Received { from, message }),
            Message::Dicast(message) => {
                let (dicast, message) = (self.dicast.as_deref_mut(), *message);
                deliver(dicast, now, Input::Received { from, message });
            }
            Message::Trader(message) => {
                let message = *message;
                deliver(self.trader(), now, Input::Received { from, message });
            }
            Message::Overlay(message) => {
                let overlay = overlays.map(|overlays| &mut overlays.overlay);
                deliver(overlay, now, Input::Received { from, message });
            }
            Message::Site(message) => {
                let site = overlays.map(|overlays| &mut overlays.site);
                deliver(site, now, Input::Received { from, message });
            }
            Message::Help(message) => {
                let help = overlays.map(|overlays| &mut overlays.help);
                deliver(help, now, Input::Received { from, message });
            }
            Message::Access(message) => {
                let access = overlays.map(|overlays| &mut overlays.access);
                deliver(access, now, Input::Received { from, message });
            }
        }
    }

    /// Reports a change of the connection to `peer` to the machines in `to`.
    pub(super) fn notify(
        &mut self,
        now: Time,
        to: MachineSet,
        peer: NodeId,
        change: ConnectionChange,
    ) {
        if to.contains(MachineSet::PROBE) {
            self.probe.handle(now, change.input(peer));
        }
        if to.contains(MachineSet::DICAST) {
            deliver(self.dicast.as_deref_mut(), now, change.input(peer));
        }
        if to.contains(MachineSet::TRADER) {
            deliver(self.trader(), now, change.input(peer));
        }
        let Some(overlays) = &mut self.overlays else {
            return;
        };
        if to.contains(MachineSet::OVERLAY) {
            overlays.overlay.handle(now, change.input(peer));
        }
        if to.contains(MachineSet::SITE) {
            overlays.site.handle(now, change.input(peer));
        }
        if to.contains(MachineSet::HELP) {
            overlays.help.handle(now, change.input(peer));
        }
        if to.contains(MachineSet::ACCESS) {
            overlays.access.handle(now, change.input(peer));
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Time) {
        self.probe.handle_timeout(now);
        if let Some(dicast) = &mut self.dicast {
            dicast.handle_timeout(now);
        }
        if let Some(market) = &mut self.market {
            market.trader.handle_timeout(now);
        }
        if let Some(overlays) = &mut self.overlays {
            overlays.overlay.handle_timeout(now);
            overlays.site.handle_timeout(now);
            overlays.help.handle_timeout(now);
            overlays.access.handle_timeout(now);
            overlays.relay.handle_timeout(now);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Deadline> {
        let mut next = self.probe.poll_timeout();
        if let Some(dicast) = &self.dicast {
            next = earlier(next, dicast.poll_timeout());
        }
        if let Some(market) = &self.market {
            next = earlier(next, market.trader.poll_timeout());
        }
        if let Some(overlays) = &self.overlays {
            next = earlier(next, overlays.overlay.poll_timeout());
            next = earlier(next, overlays.site.poll_timeout());
            next = earlier(next, overlays.help.poll_timeout());
            next = earlier(next, overlays.access.poll_timeout());
            next = earlier(next, overlays.relay.poll_timeout());
        }
        next
    }

    /// Reports a changed hierarchy position to the trader. Unless `force` is set, the position is
    /// computed at most once per [`POSITION_INTERVAL`].
    pub(super) fn update_position(&mut self, now: Time, force: bool) {
        let (Some(market), Some(dicast)) = (&mut self.market, &self.dicast) else {
            return;
        };
        if !force && now < market.position_due {
            return;
        }
        market.position_due = now + POSITION_INTERVAL;
        if let Some(command) = market.position.poll(dicast, &self.probe.coordinate()) {
            self.command(now, command);
        }
    }

    pub(super) fn overlays(&self) -> &OverlayMachines {
        let overlays = self.overlays.as_ref();
        overlays.expect("the node runs the overlay machines")
    }

    pub(super) fn trader(&mut self) -> Option<&mut Trader> {
        self.market.as_mut().map(|market| &mut market.trader)
    }

    /// Whether `peer` is connected only through a circuit relay.
    pub(super) fn is_behind_circuit(&self, peer: NodeId) -> bool {
        let overlays = self.overlays.as_ref();
        overlays.is_some_and(|overlays| overlays.circuits.contains(&peer))
    }
}

/// The earlier of two deadlines; `first` on a tie.
pub(super) fn earlier(first: Option<Deadline>, second: Option<Deadline>) -> Option<Deadline> {
    match (first, second) {
        (Some(first), Some(second)) if second.at < first.at => Some(second),
        (first, second) => first.or(second),
    }
}

fn deliver<M: Machine>(machine: Option<&mut M>, now: Time, input: Input<M::Command, M::Message>) {
    if let Some(machine) = machine {
        machine.handle(now, input);
    }
}
