//! Maps the events and the state of each machine to commands for the other machines.
//!
//! | source | content | target |
//! |---|---|---|
//! | probe | delays, coordinate | dicast, site manager |
//! | overlay, relay, help, permit exchange | all events | site manager |
//! | site manager | wrapped commands | probe, overlay, relay, help, permit exchange |
//! | site manager | terms of applications | trader |
//! | site manager, trader | site summary | dicast |
//! | dicast | measurement requests | probe |
//! | dicast | cell membership | site manager |
//! | dicast, probe | hierarchy position | trader |
//!
//! The functions map single events, and the caller delivers their commands in order. [`Wiring`]
//! has the rest: all that needs state or a poll.

use opus_site::{access, help};

pub(crate) use self::market::PositionTracker;
pub use self::{
    hierarchy::{COMMAND_ID, KnownPeers},
    market::Grants,
    state::{MachineRefs, POLL_INTERVAL, WiredNode, Wiring},
};

mod hierarchy;
mod market;
mod measure;
mod state;

/// A command, addressed to one machine of a node.
#[derive(Clone, Debug)]
pub enum MachineCommand {
    /// For the probe.
    Probe(opus_probe::Command),
    /// For dicast.
    Dicast(opus_dicast::Command),
    /// For the trader.
    Trader(opus_market::cell::Command),
    /// For the overlay machine.
    Overlay(opus_overlay::Command),
    /// For the relay's forwarding core.
    Relay(opus_relay::Command),
    /// For the site manager.
    Site(opus_site::Command),
    /// For the helper protocol.
    Help(help::Command),
    /// For the permit protocol.
    Access(access::Command),
}

impl From<opus_dicast::Command> for MachineCommand {
    fn from(command: opus_dicast::Command) -> Self {
        Self::Dicast(command)
    }
}

/// The destination of an event of the site manager.
#[derive(Debug)]
pub enum SiteOutput {
    /// A command for another machine.
    Command(MachineCommand),
    /// An event for the node itself; never a wrapped command.
    Local(opus_site::Event),
}

/// Routes a probe event to dicast, to the site manager, or to both.
pub fn from_probe(event: opus_probe::Event) -> impl Iterator<Item = MachineCommand> {
    let dicast = measure::reply(&event).map(MachineCommand::Dicast);
    let site = measure::concerns_site(&event)
        .then_some(MachineCommand::Site(opus_site::Command::Probe(event)));
    dicast.into_iter().chain(site)
}

/// The probe command for a measurement request of dicast; `None` for all other events.
pub fn from_dicast(event: &opus_dicast::Event) -> Option<MachineCommand> {
    let opus_dicast::Event::Measure { id, targets } = event else {
        return None;
    };
    Some(MachineCommand::Probe(measure::request(*id, targets)))
}

/// Routes an overlay event to the site manager.
pub fn from_overlay(event: opus_overlay::Event) -> MachineCommand {
    MachineCommand::Site(opus_site::Command::Overlay(event))
}

/// Routes a relay event to the site manager.
pub fn from_relay(event: opus_relay::Event) -> MachineCommand {
    MachineCommand::Site(opus_site::Command::Relay(event))
}

/// Routes an event of the helper protocol to the site manager.
pub fn from_help(event: help::Event) -> MachineCommand {
    MachineCommand::Site(opus_site::Command::Help(event))
}

/// Routes a message of the permit protocol to the site manager.
pub fn from_access(event: access::Event) -> MachineCommand {
    MachineCommand::Site(opus_site::Command::Access(access::Input::Received(event)))
}

/// Unwraps the commands that the site manager emits for other machines.
pub fn from_site(event: opus_site::Event) -> SiteOutput {
    use opus_site::Event;
    SiteOutput::Command(match event {
        Event::Probe(command) => MachineCommand::Probe(command),
        Event::Overlay(command) => MachineCommand::Overlay(command),
        Event::Relay(command) => MachineCommand::Relay(command),
        Event::Help(command) => MachineCommand::Help(command),
        Event::Access(command) => MachineCommand::Access(command),
        Event::Plan(_)
        | Event::Unreachable(_)
        | Event::Deployed { .. }
        | Event::Attached { .. }
        | Event::Refused { .. }
        | Event::Ended { .. }
        | Event::Member { .. }
        | Event::Members { .. }
        | Event::Replicas { .. }
        | Event::ReplicaPage { .. }
        | Event::Entry { .. }
        | Event::Contact(_)
        | Event::Log { .. } => return SiteOutput::Local(event),
    })
}
