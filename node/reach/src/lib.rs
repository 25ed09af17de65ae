//! Lets unmodified programs reach machines, their LANs and services by name.
//!
//! The serving machine decides by its [`Rules`]. At the client, a [`HostDirectory`] gives each
//! machine and service its names, and an [`AddressBook`] its address. The [`Translator`] turns the
//! packets for these addresses into ordinary sockets of the node, which tunnels then carry.
//!
//! Nothing here has a clock, I/O or randomness.

#![forbid(unsafe_code)]

mod addresses;
mod directory;
pub mod hosts_file;
mod lans;
mod packet;
mod ports;
mod rules;
mod translator;

pub use ipnet::Ipv4Net;

pub use self::{
    addresses::{AddressBlock, AddressBook, HostId},
    directory::{HostDirectory, KnownService, NamedHost, ZONES, without_zone},
    lans::{LanError, LanRoute, LanRoutes, is_private, overlaps, parse_lan},
    packet::{FRAME_BYTES_MAX, Protocol},
    ports::{PortError, PortSet},
    rules::{Rule, RuleError, Rules},
    translator::{DeviceEvent, Echo, FlowId, Rejection, Translator, fuzz},
};
