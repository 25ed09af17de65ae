//! `publish`, `subscribe` and `bridge` as long-running commands, and their shared fixtures.

mod bridge;
mod ffmpeg;
mod publish;
mod restarts;
mod subscribe;

use std::fs;

use opus_harness::{Bench, COMPLETE, eventually};

/// Waits until the file `name` has exactly this content.
async fn file_becomes(bench: &Bench, name: &str, content: &str) {
    eventually(&format!("{name} holds {content:?}"), async || {
        (fs::read_to_string(bench.path(name)).ok()? == content).then_some(())
    })
    .await;
}
