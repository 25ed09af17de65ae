//! The Opus node as a library: what the binary `opus-node` runs, and what the lab runs hundreds of.
//!
//! [`runtime`] is the loop of one node over any transport: libp2p's swarm with our machines
//! ([`net`]), the data plane ([`data`]) and the mechanical glue between them. [`service`] answers
//! local programs over `opus-ipc/1`; [`names`] and [`gateway`] send clients of services to their
//! replicas, the latter through a [`tunnel`]. [`daemon`] puts all of it into a process:
//! configuration ([`config`]), [`identity`], [`state`] files, [`ledger`], socket, signals, log.

pub mod cli;
pub mod config;
pub mod daemon;
pub mod data;
pub mod gateway;
pub mod identity;
pub mod invite;
pub mod ledger;
pub mod limits;
pub mod names;
pub mod net;
pub mod page;
pub mod programs;
pub mod runner;
pub mod runtime;
pub mod service;
pub mod settings;
pub mod specs;
pub mod state;
pub mod systemd;
pub mod traffic;
pub mod tunnel;
