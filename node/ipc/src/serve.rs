//! The node's side: one dispatcher over any `AsyncRead + AsyncWrite`.
//!
//! The dispatcher handles framing, HELLO, roles, limits, credit, deadlines, cancellation and
//! back-pressure. A [`Service`] only sees validated [`Request`]s. Each comes with a handle: a
//! [`Reply`] for a call or a [`Sink`] for a stream. Handles may be kept and used from any thread.
//! Dropping an unused reply sends `internal`.
//!
//! One task drives both the reader and the writer of a connection, so the replies to a burst of
//! calls leave in one write. [`Config`] bounds every buffer.

mod barred;
mod budget;
mod connection;
mod dispatch;
mod handover;
mod reply;
mod request;
mod roles;
mod server;
mod shared;
mod sink;
mod state;
mod ticket;

use std::{fmt, sync::Arc};

pub use self::{
    barred::Barred,
    budget::Budget,
    handover::TunnelReply,
    reply::Reply,
    request::Request,
    roles::Roles,
    server::Server,
    sink::{Full, Over, Sink},
};
use crate::{
    message::{Code, Role},
    method::Method,
};

/// The request handler that the node implements.
///
/// `call` must not block. It either replies at once or keeps the handle and replies later.
pub trait Service: Send + Sync + 'static {
    /// Handles a request that is valid and permitted for the connection's role.
    fn call(&self, conn: &Arc<Conn>, request: Request);

    /// Returns the features that WELCOME lists after [`FEATURES`](crate::method::FEATURES).
    fn extra_features(&self) -> &'static [&'static str] {
        &[]
    }

    /// Called after HELLO is accepted.
    fn opened(&self, conn: &Arc<Conn>) {
        let _: &Arc<Conn> = conn;
    }

    /// Called once after each `opened`, when the connection and its attachments end.
    fn closed(&self, conn: &Arc<Conn>) {
        let _: &Arc<Conn> = conn;
    }

    /// Reports an event for the log and `status`.
    fn notice(&self, notice: Notice) {
        let _: Notice = notice;
    }
}

/// A connection, as the service sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conn {
    /// Unique within the process.
    pub id: u64,
    /// The program's name from HELLO, sanitised for logging.
    pub app: String,
    /// The client's identity.
    pub peer: Peer,
}

/// The identity of a client, as determined by the acceptor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its role.
    pub role: Role,
    /// User id, if the transport provides it.
    pub uid: Option<u32>,
    /// Process id, if the transport provides it.
    pub pid: Option<i32>,
    /// For [`Role::Component`]: the only application that it may name.
    pub scope: Option<String>,
}

impl Peer {
    /// The node's own process.
    pub fn admin() -> Self {
        Self {
            role: Role::Admin,
            uid: None,
            pid: None,
            scope: None,
        }
    }

    /// A program with the role `app`.
    pub fn app() -> Self {
        Self {
            role: Role::App,
            ..Self::admin()
        }
    }

    /// A component that the node started for `app`.
    pub fn component(app: impl Into<String>) -> Self {
        Self {
            role: Role::Component,
            scope: Some(app.into()),
            ..Self::admin()
        }
    }
}

/// The node's details for WELCOME.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct About {
    /// libp2p peer id.
    pub node: String,
    /// The node, as in `src` of frames.
    pub id: opus_core::NodeId,
    /// The node's software version.
    pub version: String,
    /// Network name.
    pub network: String,
}

/// The limits of all connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// Maximum calls in flight. Beyond it, reading pauses until a call ends.
    pub inflight_max: usize,
    /// Maximum streams per connection. Further streams fail with `quota`.
    pub streams_max: usize,
    /// Default initial credit of a stream.
    pub credit: u32,
    /// Maximum credit of a stream. Excess credit is discarded.
    pub credit_max: u32,
    /// Maximum unsent bytes per connection. At the limit, reading and streams pause.
    pub unsent_bytes_max: usize,
    /// Maximum connections. Further connections fail with `busy`.
    pub connections_max: usize,
    /// Maximum connections per non-admin user. Further connections fail with `busy`.
    pub connections_per_user_max: usize,
    /// Time without write progress after which a connection is closed as `slow_consumer`.
    pub stuck_ms_max: u64,
    /// Time allowed to flush a connection that is refused or drained.
    pub flush_ms_max: u64,
    /// Maximum keys that a lossy stream buffers. A new key evicts the oldest.
    pub pending_keys_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            inflight_max: 64,
            streams_max: 64,
            credit: 64,
            credit_max: 4_096,
            unsent_bytes_max: 4 << 20,
            connections_max: 1_024,
            connections_per_user_max: 256,
            stuck_ms_max: 30_000,
            flush_ms_max: 2_000,
            pending_keys_max: 64,
        }
    }
}

/// An event for the log and `status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A client did not read for [`Config::stuck_ms_max`] and was closed.
    SlowConsumer(Slow),
    /// The shared budget was exceeded, and its largest user was closed.
    Evicted(Slow),
    /// A client broke the protocol and was closed.
    Refused {
        /// The program name from HELLO, or empty before HELLO.
        app: String,
        /// Process id, if known.
        pid: Option<i32>,
        /// The error code sent to the client.
        code: Code,
        /// The error message sent to the client.
        msg: String,
    },
}

/// A client that was closed for not reading its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slow {
    /// From HELLO.
    pub app: String,
    /// Process id, if known.
    pub pid: Option<i32>,
    /// The call and method of the stream with the most unsent bytes, if any.
    pub stream: Option<(u32, Method)>,
    /// Unsent and unfinished bytes.
    pub bytes: usize,
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SlowConsumer(slow) => write!(f, "slow_consumer: {slow}"),
            Self::Evicted(slow) => write!(f, "evicted: {slow}"),
            Self::Refused {
                app,
                pid,
                code,
                msg,
            } => {
                let pid = pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
                write!(f, "refused: app={app:?} pid={pid} {code}: {msg}")
            }
        }
    }
}

impl fmt::Display for Slow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pid = self
            .pid
            .map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        write!(f, "app={:?} pid={pid} bytes={}", self.app, self.bytes)?;
        match self.stream {
            Some((call, method)) => write!(f, " stream={}#{call}", method.name()),
            None => Ok(()),
        }
    }
}
