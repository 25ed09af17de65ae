//! Congestion control for QUIC: a window that follows the delivery rate.
//!
//! CUBIC takes each lost packet for a full line, so 1 % of random loss leaves it a tenth of a long
//! path. The [`Controller`] instead keeps as many bytes in flight as the path delivers in one round
//! trip, and a short queue. Only a queue or heavy loss lowers its estimate of that rate.
//!
//! Every rule is proportional to the rate, so many connections on one line act like a single one.
//! `docs/internals/transport.md` has the rules and their limits.

#![forbid(unsafe_code)]

mod controller;
mod delays;
mod gauge;
mod priority;
mod round;
mod upgrade;

pub use crate::{
    controller::Controller,
    gauge::{LossGauge, PacketTotals, PathQuality},
    priority::{DatagramGate, SubstreamPriority, timed_priority},
    round::Ack,
    upgrade::{QuicUpgrade, is_distant},
};
