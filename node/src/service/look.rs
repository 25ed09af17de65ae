//! `node.*`: what a person or a program sees of a node.

use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, PoisonError},
    time::Duration,
};

use opus_ipc::{
    message::{
        Check, Code, Empty, EventItem, EventLine, Fault, NodeEvents, NodeLogSet, PeerLine, Via,
    },
    serve::Sink,
};
use tokio::sync::broadcast::error::RecvError;

use super::Inner;
use crate::{
    ledger::Ledger,
    limits::Limiter,
    runner::Runner,
    runtime::{Ailment, Core, Level, Stopped},
};

/// A slow client counts against the node's health for so long.
const SLOW_AGE_MAX: Duration = Duration::from_secs(600);

/// A limit on connections that was reached counts against the node's health for so long.
const LIMIT_AGE_MAX: Duration = Duration::from_secs(600);

/// Something that is wrong with the node from its start, until its next start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caution {
    /// A word for `doctor`.
    pub name: &'static str,
    /// What happened and why.
    pub cause: String,
    /// The command that mends it.
    pub fix: String,
}

/// Changes the log filter of the running process.
pub trait LogControl: Send + Sync {
    /// Sets a filter, and gives the one from before. Errors: what is wrong with it.
    fn set(&self, filter: &str) -> Result<String, String>;
}

/// What the service knows of the process around the node.
#[derive(Clone)]
pub struct Facts {
    /// Network name.
    pub network: String,
    /// `home`, `server` or `isolated`.
    pub profile: String,
    /// The socket's path; empty in process.
    pub socket: PathBuf,
    /// Where the node keeps its state; `None` in process.
    pub data_dir: Option<PathBuf>,
    /// The owner's limits; `None` in process.
    pub limiter: Option<Limiter>,
    /// What its leases earned; `None` in process.
    pub ledger: Option<Ledger>,
    /// What runs in its slots; `None` in process.
    pub runner: Option<Runner>,
    /// The configuration in force; `None` in process.
    pub settings: Option<crate::settings::Settings>,
    /// The data directory, with its account of space; `None` in process.
    pub state: Option<crate::state::StateDir>,
    /// The stored specs; `None` in process.
    pub specs: Option<crate::specs::Specs>,
    /// URL of the page, once it is served.
    pub page: Arc<std::sync::OnceLock<String>>,
    /// What was wrong at start.
    pub cautions: Vec<Caution>,
    /// The log of the process, if the node may change it.
    pub log: Option<Arc<dyn LogControl>>,
}

impl Facts {
    /// Of a node that runs inside another program: no socket, no files, no log of its own.
    pub fn in_process() -> Self {
        Self {
            network: "main".to_owned(),
            profile: "isolated".to_owned(),
            socket: PathBuf::new(),
            data_dir: None,
            limiter: None,
            ledger: None,
            runner: None,
            settings: None,
            state: None,
            specs: None,
            page: Arc::default(),
            cautions: Vec::new(),
            log: None,
        }
    }
}

impl fmt::Debug for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Facts")
            .field("network", &self.network)
            .finish_non_exhaustive()
    }
}

impl Inner {
    pub(super) async fn peers(&self) -> Result<Vec<PeerLine>, Fault> {
        let rows = self.handle.ask(|core| core.peer_rows()).await?;
        let line = |row: crate::runtime::PeerRow| PeerLine {
            peer: row.peer.to_string(),
            addr: row.address.to_string(),
            via: if row.relayed { Via::Relay } else { Via::Direct },
            rtt_ms: row.rtt_ms,
            loss: row.loss,
            version: row.version,
        };
        Ok(rows.into_iter().map(line).collect())
    }

    pub(super) async fn events(&self, params: &NodeEvents, sink: Sink<EventItem>) {
        let level = match params.level.as_deref() {
            None | Some("info") => Level::Info,
            Some("debug" | "trace") => Level::Debug,
            Some("warn" | "error") => Level::Warn,
            Some(other) => {
                let msg = format!("no level {other:?}; say error, warn, info, debug or trace");
                return sink.err(Fault::new(Code::BadRequest, msg));
            }
        };
        let mut listener = self.handle.tellers().listen();
        loop {
            let told = tokio::select! {
                told = listener.recv() => told,
                () = sink.over() => return,
            };
            let told = match told {
                Ok(told) => told,
                Err(RecvError::Lagged(n)) => {
                    if sink.publish("lost", &EventItem::Lost(n)).is_err() {
                        return;
                    }
                    continue;
                }
                Err(RecvError::Closed) => return,
            };
            if told.level < level || params.kind.as_deref().is_some_and(|kind| kind != told.kind) {
                continue;
            }
            let age = self.handle.clock().now() - told.at;
            let line = EventLine {
                age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
                level: told.level.as_str().to_owned(),
                kind: told.kind.to_owned(),
                msg: told.msg.to_string(),
            };
            // Each event is a key of its own: none replaces another while credit lasts.
            let key = format!("{}@{:?}", told.kind, told.at);
            if sink.publish(&key, &EventItem::Event(line)).is_err() {
                return;
            }
        }
    }

    pub(super) fn log_set(self: &Arc<Self>, params: &NodeLogSet) -> Result<Empty, Fault> {
        let Some(log) = self.facts.log.clone() else {
            let msg = "this node runs inside another program, which owns the log";
            return Err(Fault::new(Code::Unsupported, msg));
        };
        let before = log.set(&params.filter).map_err(|why| {
            Fault::new(
                Code::BadRequest,
                format!("filter {:?}: {why}", params.filter),
            )
        })?;
        if let Some(ms) = params.for_ms {
            let inner = Arc::downgrade(self);
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                if let (Err(why), Some(inner)) = (log.set(&before), inner.upgrade()) {
                    let msg = format!("the log filter {before:?} cannot be set back: {why}");
                    inner.handle.tellers().tell(Level::Warn, "life", msg);
                }
            });
        }
        Ok(Empty {})
    }

    pub(super) async fn doctor(&self) -> Result<Vec<Check>, Stopped> {
        // The first failure is the cause that `status` reports, and these two explain many others.
        let mut checks: Vec<Check> = self
            .facts
            .limiter
            .iter()
            .flat_map(Limiter::checks)
            .collect();
        checks.extend(self.handle.ask(network_checks).await?);
        checks.push(self.slow_check());
        checks.extend(self.clock_check().await?);
        checks.extend(self.file_checks().await);
        checks.extend(
            self.facts
                .cautions
                .iter()
                .map(|caution| bad(caution.name, caution.cause.clone(), caution.fix.clone())),
        );
        Ok(checks)
    }

    fn slow_check(&self) -> Check {
        let now = self.handle.clock().now();
        let slow = self.slow.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = slow.iter().rev().find(|(at, _)| now - *at <= SLOW_AGE_MAX);
        recent.map_or_else(
            || good("clients"),
            |(_, who)| {
                bad(
                    "clients",
                    who.clone(),
                    "let that program read faster, or end it".to_owned(),
                )
            },
        )
    }
}

fn network_checks(core: &mut Core) -> Vec<Check> {
    let listening = core.listening();
    let ports = if listening.is_empty() {
        bad(
            "ports",
            "the node listens on no address".to_owned(),
            "give opus-node run a free --listen address".to_owned(),
        )
    } else {
        good("ports")
    };
    let peers = match core.ailment() {
        Some(Ailment::Alone) if core.has_bootstrap() => {
            let (cause, fix) = core.why_alone();
            bad("peers", cause, fix)
        }
        _ => good("peers"),
    };
    let tree = match core.ailment() {
        Some(Ailment::Outside) => bad(
            "tree",
            "this node has had no place in the network's tree for 30 s".to_owned(),
            "wait a minute; if it stays so, restart the node".to_owned(),
        ),
        Some(Ailment::Missing(missing, all)) => bad(
            "tree",
            format!("{missing} of {all} nodes are missing: the network may be split"),
            "nothing: the parts look for each other; if it stays so, restart this node".to_owned(),
        ),
        Some(Ailment::Alone) | None => good("tree"),
    };
    let reach = if core.reach() == "no" {
        bad(
            "reach",
            "other nodes cannot connect to this one, and no relay leads them here".to_owned(),
            "forward port 4801 (TCP and UDP) in the router, or add a bootstrap address of a public \
             node that relays"
                .to_owned(),
        )
    } else {
        good("reach")
    };
    let limits = limits_check(core);
    let twin = core
        .twin()
        .map(|(cause, fix)| bad("unique", cause.to_owned(), fix.to_owned()));
    let mut checks = vec![
        twin.unwrap_or_else(|| good("unique")),
        ports,
        peers,
        tree,
        reach,
        limits,
    ];
    checks.extend(super::trees::check(core));
    checks
}

fn limits_check(core: &Core) -> Check {
    let reached = core.limit_reached(LIMIT_AGE_MAX);
    let reached = reached.and_then(|denied| Some((denied.limit()?, denied)));
    let dropped = core.data().events_dropped();
    if let Some(((ip, key), denied)) = reached {
        bad(
            "limits",
            format!("{denied}: others behind {ip} could not connect"),
            format!("raise {key} in the configuration, or deny that address"),
        )
    } else if dropped > 0 {
        bad(
            "limits",
            format!("{dropped} events of the data plane were dropped: the node is too busy"),
            "give the node more of the processor".to_owned(),
        )
    } else {
        good("limits")
    }
}

pub(super) fn good(name: &str) -> Check {
    Check {
        name: name.to_owned(),
        ok: true,
        cause: None,
        fix: None,
    }
}

pub(super) fn bad(name: &str, cause: String, fix: String) -> Check {
    Check {
        name: name.to_owned(),
        ok: false,
        cause: Some(cause),
        fix: Some(fix),
    }
}
