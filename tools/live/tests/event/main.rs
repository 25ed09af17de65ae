//! Whole events, as their users see them: real nodes, real `opus-live` processes, and HTTP.
//!
//! The node is the program in `OPUS_NODE`, or else the one next to `opus-live`, which
//! `cargo test` builds. Tests wait for conditions; their timeouts, scaled by
//! `OPUS_TIME_FACTOR`, only detect hangs. `--nocapture` shows the measured figures.

#![cfg(test)]

mod bad_input;
mod bench;
mod boundaries;
mod browser;
mod commands;
mod control;
mod crowd;
mod encoder;
mod failures;
mod ffmpeg;
mod http;
mod https;
mod machine;
mod meter;
mod players;
mod sources;
mod speed;
mod viewer;
