//! The events and warnings of `forward`: paths, and clients that were refused or cut.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use opus_ipc::message::{Proto, TunnelOpen, Via};
use opus_member::names::ID_PREFIX;
use opus_transport::task::lock;
use serde_json::json;
use tokio::time::Instant;

use crate::{exit::Failure, output::warn, session::Session};

/// The cause of a cut when the events of a tunnel end without one.
pub(super) const NODE_STOPPED: &str = "the local node has stopped";

/// Minimum time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Peers whose path is remembered. Overflow: one is forgotten, and its path printed again.
const PEERS_MAX: usize = 256;

/// Prints the events of all ports of one command.
#[derive(Debug)]
pub(super) struct Reporter {
    session: Session,
    /// Omits the text for a direct first path, which each ssh session would show, and for a cut,
    /// which becomes the command's error.
    is_terse: bool,
    /// The last printed path to each peer.
    paths: Mutex<BTreeMap<String, Option<Via>>>,
    last_warning: Mutex<Option<Instant>>,
}

impl Reporter {
    pub(super) fn new(session: &Session, is_terse: bool) -> Self {
        Self {
            session: session.clone(),
            is_terse,
            paths: Mutex::default(),
            last_warning: Mutex::default(),
        }
    }

    /// Prints the path to `peer` if it has changed. Without `via`, its clients wait for one.
    pub(super) fn path(&self, peer: &str, via: Option<Via>) {
        let mut paths = lock(&self.paths);
        let previous = paths.insert(peer.to_owned(), via);
        if paths.len() > PEERS_MAX {
            paths.pop_first();
        }
        let text = match via {
            _ if previous == Some(via) => return,
            Some(Via::Direct) if self.is_terse && previous.is_none() => String::new(),
            Some(Via::Direct) => format!("the path to {peer} is direct"),
            Some(Via::Relay) => format!("the path to {peer} leads through a relay"),
            None => {
                let text = format!("the path to {peer} is lost; connections wait for a new one");
                return self.session.event("waiting", json!({"peer": peer}), &text);
            }
        };
        self.session
            .event("path", json!({"via": via, "peer": peer}), &text);
    }

    pub(super) fn cut(&self, target: &TunnelOpen, client: &str, peer: &str, why: &str) {
        let fields = json!({
            "client": client, "peer": peer, "port": target.port, "proto": target.proto, "why": why,
        });
        let text = format!(
            "the connection of {client} to {} was cut: {why}",
            describe(target)
        );
        self.session
            .event("cut", fields, if self.is_terse { "" } else { &text });
    }

    /// Reports a client that has reached no replica. Such clients retry, so the text is a warning.
    pub(super) fn refused(&self, target: &TunnelOpen, client: &str, why: &Failure) {
        let fields = json!({
            "client": client, "port": target.port, "proto": target.proto, "why": why.message,
        });
        self.session.event("refused", fields, "");
        self.warn(&format!("cannot reach {}: {why}", describe(target)));
    }

    /// Prints a warning, unless the previous one was recent.
    pub(super) fn warn(&self, text: &str) {
        let mut last = lock(&self.last_warning);
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            warn(text);
        }
    }
}

/// Names a port of a service or a machine.
pub(super) fn describe(target: &TunnelOpen) -> String {
    // A machine's lasting name has its peer id.
    let labels = target
        .app
        .split('.')
        .filter(|it| !it.starts_with(ID_PREFIX));
    let app = labels.collect::<Vec<_>>().join(".");
    match (target.port, target.proto.unwrap_or(Proto::Tcp)) {
        (None, Proto::Tcp) => format!("the first port of {app}"),
        (None, Proto::Udp) => format!("the first UDP port of {app}"),
        (Some(port), Proto::Tcp) => format!("port {port} of {app}"),
        (Some(port), Proto::Udp) => format!("port {port}/udp of {app}"),
    }
}
