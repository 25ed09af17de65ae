//! Real processes for tests: nodes, commands, stored data, namespaces and Chromium.
//!
//! A [`Bench`] is a temporary directory in which they run. Helpers panic instead of returning
//! errors, and a panic message in the log of a [`Node`] or a [`Process`] fails the test.

#![expect(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "a failed step fails the test, which prints why"
)]

mod bench;
pub mod chaos;
mod chromium;
mod clock;
mod node;
mod pebble;
mod process;
mod releases;
mod running;
mod system;
mod wait;

pub use self::{
    bench::{Bench, COMPLETE, QUIC, TCP, code, errors, noise, output_of, printed},
    chromium::{Accessible, Chromium},
    clock::Clock,
    node::{Node, ask, attachment},
    process::{Process, assert_no_panic, send_signal},
    releases::{Release, unpack},
    running::Running,
    system::{Namespaces, is_installed, is_isolated, require_programs},
    wait::{ends, eventually, poll_for, scaled, time_factor, until, wait_timeout},
};
