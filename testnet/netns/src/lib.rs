//! A small internet of network namespaces, in which real `opus-node` processes run.
//!
//! A [`Case`] builds public hosts, homes and carriers ([`Internet`]), starts nodes on them and
//! causes faults ([`Bed`]), and measures how long the nodes take to do what users expect. [`run`]
//! runs each case in user, mount, process and network namespaces of its own, without a connection
//! to the outside. The first process of these namespaces is the case itself: when it ends, the
//! kernel ends all nodes and removes all interfaces and files. It ends with the process that
//! started it, however that one ended.
//!
//! The network forwards, translates and drops packets, but has no bandwidth limits. Nodes share
//! the processors of the machine, so times depend on its load.

#![cfg(target_os = "linux")]

mod bed;
mod bridge;
mod cases;
mod faults;
mod files;
mod internet;
mod line;
mod nat;
mod run;
mod sandbox;
mod sharing;
mod space;
mod stream;
mod traffic;
mod usage;
mod watch;
mod web;

pub use self::{
    bed::{Bed, Start, Subcommand},
    cases::{CASES, Case},
    faults::Fault,
    internet::{Home, Internet, Line},
    nat::Nat,
    run::{Options, run, run_inside},
    space::Space,
};
