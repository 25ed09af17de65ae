//! Sample applications: small real programs over `opus-ipc/1`, used by the demo and the tests.
//!
//! [`ticker`] is a market-data feed with one sender, delivered exactly once and in order over a
//! LAST. [`kv`] is a replicated key-value store whose clients are routed to the best replica.
//! [`lowloss`] sends small frames at a fixed rate to one receiver, over multiple paths if needed.

#![forbid(unsafe_code)]

pub mod kv;
pub mod lowloss;
pub mod ticker;

use std::io::{IsTerminal, Write, stdout};

use anyhow::Context;
use opus_ipc::{
    client::{Attachment, CallError, Client},
    message::{AppAttach, As},
};

/// Attaches to an application in a role.
pub async fn attach(client: &Client, app: &str, role: As) -> Result<Attachment, CallError> {
    let params = AppAttach {
        app: app.to_owned(),
        role,
        lease: None,
        ports: None,
        resume: None,
    };
    client.attach(params).await
}

/// Prints a line, escaped for a terminal and unchanged for a pipe.
pub fn print_line(line: &str) -> anyhow::Result<()> {
    let escaped = opus_text::terminal::lines(line);
    let is_shown = stdout().is_terminal();
    let line = if is_shown { &escaped } else { line };
    writeln!(stdout(), "{line}").context("standard output is closed")
}
