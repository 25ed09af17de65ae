//! A sans-IO network emulator: delays between nodes, link conditions and faults.
//!
//! A [`Topology`] gives the delay of every ordered pair of nodes. It comes from a matrix, a GT-ITM
//! graph ([`alt`]), the [`transit_stub`] generator, or points in a plane ([`regions`]), which scale
//! to 100,000 nodes. A [`Network`] takes the current time and a frame size and returns the frame's
//! [`Fate`]: delivered at some time, duplicated or lost. It models crashes, cuts, degraded links
//! ([`shape`]) and correlated outages ([`risk`]).
//!
//! The emulator never sleeps, stores payloads or delivers frames. The caller, which is the
//! simulator or the lab, keeps each frame and delivers it at the returned time. The same seed and
//! calls give the same results. Each ordered pair has its own sub-seed, so traffic on one link does
//! not affect another.
//!
//! Limits: the links of a [`Network`] share no bottleneck; a caller puts an [`AccessLine`] in front
//! of them. The delay of a pair is constant apart from jitter. A loss on a stream costs one timeout
//! regardless of the window.
//!
//! Source: Opus 5; Zegura, Calvert, Bhattacharjee 1996, "How to model an internetwork".

#![forbid(unsafe_code)]

pub mod alt;
pub mod conditions;
mod cubic;
pub mod dissemination;
mod draws;
pub mod fault;
pub mod flows;
mod line;
pub mod link;
pub mod network;
mod processor;
pub mod regions;
pub mod risk;
pub mod shape;
pub mod topology;
pub mod transit_stub;
pub mod underlay;
mod upload;

pub use crate::{
    conditions::{BadConditions, Conditions, Loss},
    cubic::Cubic,
    fault::{CutId, FaultError},
    line::{AccessLine, LineShape},
    link::Fate,
    network::{Network, NetworkCounts},
    processor::Processor,
    regions::{BadRegions, Point, Regions},
    risk::{Risk, RiskError},
    shape::{Shape, ShapeError, ShapeId},
    topology::{BadMembers, Topology},
    transit_stub::{Parameters, TooManyRouters, TransitStub},
    upload::TcpUpload,
};
