//! Carries bulk data among the members of an overlay, who fetch its *pieces* from each other.
//!
//! A member has a few *partners*. It announces its pieces to them, and requests rare ones from
//! those that have answered fastest. A busy partner refuses at once, and an overdue request goes to
//! another one. Only delivery counts in that choice, and no member reports on another.
//!
//! The source *deals* each piece once, and hides it until it has had time to spread. A piece that
//! other partners do not announce has no *echo*, and is dealt again. Where the uplinks cannot feed
//! all members of a stream, some give it up and assist, so that the others stay whole.
//!
//! [`Crowd`] knows pieces by their flow and number. Its driver stores, verifies and transmits
//! them: `opus-relay` for files and streams, and `opus-fetch` for hosted content. It is driven like
//! an [`opus_core::Machine`], except that the driver takes messages and uploads only when a link
//! is ready for them, so neither is ever stale.
//!
//! Weaknesses: a member that never serves is still served. A faulty member costs each new partner
//! up to three delayed pieces before it is dropped.
//!
//! Source: Kostić et al. 2005, "Maintaining high bandwidth under dynamic network conditions".

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod command;
mod crowd;
mod dealer;
mod flow;
mod kind;
mod parity;
mod partner;
mod picker;
mod rank;
mod ration;
mod search;
mod set;
mod shedding;
#[cfg(test)]
mod tests;
mod uplink;
mod window;
mod wire;

pub use crate::{
    command::{CrowdStatus, Output, PartnerCandidate, PartnerStatus, PieceId, StoredPiece},
    crowd::Crowd,
    kind::Bulk,
    parity::ParityGroup,
    set::PieceSet,
    wire::{Announcement, Feeding, FlowNote, Message, PartnerStep, Standing},
};
