//! A live event through volunteers' relays.
//!
//! `start` reads HLS from an encoder, signs each segment with the owner's key, and sends it into
//! an Opus application. `relay` collects the segments in a window, fetches those that its node will
//! not deliver, and serves them to viewers over HTTP. A second `start` receives the stream as a
//! relay does, and takes over when the source fails.
//!
//! The program talks to its node through opus-ipc. It neither decodes nor converts video.
//!
//! Source: `docs/internals/live.md`; Opus 1.

mod admit;
mod cli;
mod encoder;
mod failure;
mod fetch;
mod frame;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod load;
mod metrics;
mod node;
mod origin;
mod output;
mod owner;
mod page;
mod peers;
mod playlist;
mod programme;
mod receive;
mod record;
mod relay;
mod segment;
mod serve;
mod specs;
mod start;
mod status;
mod steering;
mod sys;
mod takeover;
mod tls;
mod tunnel;
mod units;
mod viewers;
mod window;

pub use self::cli::main;
