//! `opus-ipc/1`: the protocol between a program and its node over a local socket.
//!
//! A connection carries frames, each a length followed by one CBOR item. The client sends HELLO,
//! and the node replies with WELCOME. The client then makes numbered calls, whose replies may
//! arrive in any order. A stream delivers items for as long as the client grants credit. [`wire`]
//! defines framing and limits, [`message`] the frames and their types, and [`method`] the methods
//! and roles.
//!
//! [`serve`] is the node's side, a dispatcher over any `AsyncRead + AsyncWrite`. [`client`] is a
//! Rust client that reconnects and reattaches. [`endpoint`] resolves the socket's path, and
//! [`bind`] binds it without races. [`seal`] adds optional end-to-end encryption. This crate never
//! opens a path, command, URL or address received over the wire.
//!
//! A node serves every client of `opus-ipc/1`. The client refuses a node that is older than this
//! crate, so it never asks which features a node has.
//!
//! Limitations: tokens are rejected, because nodes do not issue them. Windows pipes are not
//! supported.
//!
//! The normative schema is `docs/ipc/opus-ipc-1.cddl`, and `docs/reference/ipc.md` explains it.
//!
//! # Example
//!
//! This program prints the frames of the deployed application `ticker` until its stream ends.
//! `examples/publish.rs` is the sending side.
//!
//! ```no_run
//! use std::path::PathBuf;
//!
//! use opus_ipc::{
//!     client::Client,
//!     message::{AppAttach, As, Frame},
//! };
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // The node was started with `opus-node run --socket node.sock`.
//!     let client = Client::connect(&[PathBuf::from("node.sock")], "example").await?;
//!     let sink = client
//!         .attach(AppAttach {
//!             app: "ticker".to_owned(),
//!             role: As::Sink,
//!             lease: None,
//!             ports: None,
//!             resume: None,
//!         })
//!         .await?;
//!
//!     // Receive flow 0 with up to 256 frames in flight.
//!     let mut frames = sink.frames(Some(0), 256);
//!     while let Some(frame) = frames.next().await {
//!         let frame = frame?;
//!         if frame.flags & Frame::LAST != 0 && frame.data.is_empty() {
//!             break;
//!         }
//!         println!("{}", String::from_utf8_lossy(&frame.data));
//!     }
//!     Ok(())
//! }
//! ```

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod body;
pub mod client;
mod cursor;
pub mod endpoint;
mod floats;
pub mod json;
pub mod message;
pub mod method;
pub mod seal;
pub mod serve;
mod sys;
pub mod tunnel;
#[cfg(any(test, feature = "testing"))]
pub mod vectors;
pub mod wire;

pub use crate::{
    body::{Body, Raw},
    message::{Code, Fault},
    method::{Call, Method, Watch},
    sys::{bind, inherited_listener},
};
