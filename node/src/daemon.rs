//! The process `opus-node run`: files, socket, log, signals around one [`runtime`](crate::runtime).
//!
//! Order of a start: log, signals, data directory and its lock, identity, boot count, socket,
//! network. The socket answers before the node has found a peer. The first SIGTERM or Ctrl-C
//! drains: clients get GOAWAY, the node leaves its overlays and hands its children over, and
//! anchors are saved. A second signal ends the process at once. After `kill -9` at any moment, the
//! next start reads all files.

mod anchors;
mod clock;
mod fronts;
mod greeting;
mod listen;
mod log;
mod metrics;
mod parts;
mod reach;

use std::{
    path::Path,
    process::ExitCode,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use opus_ipc::{
    bind::{self, Audience, BindError},
    serve::{About, Roles, Server},
};
use tokio::signal::unix::{SignalKind, signal};

use self::{anchors::Anchors, reach::Proven};
use crate::{
    config::{Config, ConfigError},
    identity::{self, Identity, IdentityError},
    ledger::{self, Ledger},
    net::transport,
    programs::Programs,
    runner::{self, Runner},
    runtime::{Handle, StartError},
    service::{Caution, Facts, LogControl, NodeService},
    settings::Settings,
    state::{StateDir, StateError, next_boot},
};

pub use self::{
    listen::ListenError,
    log::{FilterHandle, start_log},
};

/// Longest wait for the last records of the ledger at the exit.
const LEDGER_LIMIT: Duration = Duration::from_secs(2);

/// The node does not run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The configuration.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The identity.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A state file.
    #[error(transparent)]
    State(#[from] StateError),
    /// The socket, or another node has it.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The network.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The transports.
    #[error(transparent)]
    Transport(#[from] transport::TransportFailure),
    /// A listen address.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The private network key.
    #[error(
        "cannot use {path} as the private network key: {why}; copy the key file of another node, \
         or create a key with: opus-node id new --psk --out FILE"
    )]
    Psk {
        /// Its file.
        path: String,
        /// Why.
        why: String,
    },
    /// The node's loop ended by itself: a defect.
    #[error("the node stopped because of a defect ({0}); please report it with the end of the log")]
    Ended(String),
    /// The system.
    #[error("cannot {action}: {error}")]
    System {
        /// The attempt.
        action: &'static str,
        /// The answer of the system.
        error: std::io::Error,
    },
}

/// Runs a node until a signal or a client ends it. Start the log first.
pub(crate) async fn run(
    settings: Settings,
    log: Option<Arc<dyn LogControl>>,
) -> Result<ExitCode, RunError> {
    // First: a client that finds the socket may send a signal.
    let mut signals = Signals::new()?;
    let hangups = settings
        .reload_on_hangup()
        .map_err(system("listen to signals"))?;
    let config = settings.current();
    let dir = StateDir::open(&config.data_dir)?;
    let bound = bind::bind(dir.path(), &config.socket, Audience::User)?;
    let (identity, fresh) = Identity::load_or_create(&dir.path().join(identity::FILE))?;
    let mut cautions = Vec::new();
    let boots = count_boot(&dir, fresh, &mut cautions)?;
    let mut anchors = Anchors::load(dir.clone(), &mut cautions);
    let mut proven = Proven::load(dir.clone());
    let ledger = open_ledger(&dir, &identity, &config.network, &mut cautions);
    let (runtime, handle) = parts::build(&config, &identity, boots, anchors.saved())?;
    let runner = Runner::new(handle.clone(), runner_options(&config, dir.path()));
    let facts = facts(&settings, &dir, &ledger, &runner, cautions, log);
    let service = NodeService::new(handle.clone(), facts);
    let (scraped, page) = metrics::start(&config, &service).await?;
    let fronts = fronts::open(&config, &handle).await?;
    let mut stop_asked = service.stop_asked();
    let about = about(&config, &identity);
    hold_given(&handle, &dir).await;
    let components = runner.start(service.clone(), about.clone());
    let server = Server::new(Arc::new(service), about);
    let listener = bound.listener().map_err(system("listen on the socket"))?;
    let accepting = server.clone();
    let roles = Roles::of_this_machine().without(runner.barred().clone());
    let acceptor = tokio::spawn(async move {
        accepting.accept(listener, roles).await;
    });
    let mut node = tokio::spawn(runtime.run());
    greeting::print(&config, &identity, fresh, page.as_deref());
    let keeps = ledger.clone();
    handle.order(move |core| core.keep_ledger(keeps));
    let asked = tokio::select! {
        () = signals.next() => None,
        Ok(asked) = stop_asked.wait_for(Option::is_some) => *asked,
        ended = &mut node => {
            let why = ended.err().map(|error| error.to_string());
            return Err(RunError::Ended(why.unwrap_or_else(|| "no handle left".to_owned())));
        }
        () = anchors.keep(&handle) => None,
        () = proven.keep(&handle) => None,
        () = seal_epochs(&handle, &ledger) => None,
        () = clock::follow(&handle, since_1970) => None,
    };
    let limit = asked.map_or(config.drain, |asked| asked.min(config.drain));
    drop(fronts);
    runner.stop();
    let drained = async {
        tokio::join!(
            drain(&handle, &server, &mut anchors, limit),
            // Components that remain after the limit end with the node.
            tokio::time::timeout(limit, components),
        )
    };
    tokio::select! {
        _ = drained => close_ledger(&ledger).await,
        () = signals.next() => tracing::warn!("a second signal: ending at once"),
    }
    acceptor.abort();
    scraped.abort();
    hangups.abort();
    node.abort();
    drop(bound);
    Ok(ExitCode::SUCCESS)
}

fn facts(
    settings: &Settings,
    dir: &StateDir,
    ledger: &Ledger,
    runner: &Runner,
    cautions: Vec<Caution>,
    log: Option<Arc<dyn LogControl>>,
) -> Facts {
    let config = settings.current();
    Facts {
        network: config.network.clone(),
        profile: config.profile.to_string(),
        socket: config.socket.clone(),
        data_dir: Some(dir.path().to_owned()),
        bootstrapped: !config.bootstrap.is_empty(),
        ledger: Some(ledger.clone()),
        runner: Some(runner.clone()),
        settings: Some(settings.clone()),
        state: Some(dir.clone()),
        specs: Some(crate::specs::Specs::default()),
        page: Arc::default(),
        cautions,
        log,
    }
}

/// Loads the programs that users gave this node.
async fn hold_given(handle: &Handle, dir: &StateDir) {
    let given = Programs::below(dir.path());
    if let Ok(given) = tokio::task::spawn_blocking(move || given.read()).await {
        handle.order(move |core| given.into_iter().for_each(|program| core.hold(program)));
    }
}

/// Has each epoch of the ledger sealed. Never ends.
async fn seal_epochs(handle: &Handle, ledger: &Ledger) {
    let mut written = ledger.ended();
    while written.changed().await.is_ok() {
        if let Some(ended) = *written.borrow_and_update() {
            handle.order(move |core| core.close_epoch(ended));
        }
    }
    std::future::pending::<()>().await;
}

fn runner_options(config: &Config, data_dir: &Path) -> runner::Options {
    runner::Options {
        data_dir: data_dir.to_owned(),
        apps: config.apps.clone(),
        slots: config.market.slots,
        loopback: config.is_loopback_only(),
    }
}

/// Facts that each program receives first.
fn about(config: &Config, identity: &Identity) -> About {
    About {
        node: identity.peer().to_string(),
        id: identity.node(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        network: config.network.clone(),
    }
}

fn count_boot(dir: &StateDir, fresh: bool, cautions: &mut Vec<Caution>) -> Result<u32, StateError> {
    let boots = next_boot(dir, fresh, since_1970().as_secs())?;
    if boots.lost {
        cautions.push(Caution {
            name: "state",
            cause: "the boot count was lost; it goes on from the clock".to_owned(),
            fix: "nothing: sequences still rise, if the system's clock is right".to_owned(),
        });
    }
    Ok(boots.count)
}

/// Opens the ledger. A damaged one continues, and is reported.
fn open_ledger(
    dir: &StateDir,
    identity: &Identity,
    network: &str,
    cautions: &mut Vec<Caution>,
) -> Ledger {
    let (ledger, report) = Ledger::open(dir, identity.secret(), network);
    if let Some(report) = report {
        let fix = match &report {
            ledger::Report::Damaged { aside, .. } => aside.as_ref().map_or_else(
                || "free some space in the data directory".to_owned(),
                |aside| format!("nothing; the damaged file is {}", aside.display()),
            ),
            ledger::Report::Closed(_) => {
                "start the newer program, or move the file away".to_owned()
            }
        };
        cautions.push(Caution {
            name: "state",
            cause: report.to_string(),
            fix,
        });
    }
    ledger
}

/// Waits for the last records, up to [`LEDGER_LIMIT`].
async fn close_ledger(ledger: &Ledger) {
    let flushed = tokio::time::timeout(LEDGER_LIMIT, ledger.flush()).await;
    if flushed.is_err() {
        tracing::warn!("the disk does not answer: the newest records of the ledger may be lost");
    }
}

/// The system's clock, since 1970.
pub(crate) fn since_1970() -> Duration {
    #[expect(
        clippy::disallowed_methods,
        reason = "nodes share no other clock; corrections are followed in clock.rs"
    )]
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    // A clock before 1970 is wrong, and `doctor` reports it.
    since.unwrap_or_default()
}

/// Leaves programs and overlays, within `limit`.
async fn drain(handle: &Handle, server: &Server, anchors: &mut Anchors, limit: Duration) {
    let drain_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
    server.goaway("the node is draining", drain_ms);
    if anchors.save(handle).await.is_err() || handle.ask(crate::runtime::Core::drain).await.is_err()
    {
        return;
    }
    let left = async {
        // The node leaves an overlay when no attachment holds it. After that, one more interval
        // lets the last messages leave.
        let mut look = tokio::time::interval(Duration::from_millis(100));
        let mut looks = 0;
        while looks < 2 {
            look.tick().await;
            match handle.ask(|core| core.has_left()).await {
                Ok(true) => looks += 1,
                Ok(false) => looks = 0,
                Err(_) => return,
            }
        }
    };
    if tokio::time::timeout(limit, left).await.is_err() {
        tracing::warn!("the drain took too long; the rest is cut off");
    }
    server.close();
}

fn system(action: &'static str) -> impl FnOnce(std::io::Error) -> RunError {
    move |error| RunError::System { action, error }
}

/// SIGTERM and Ctrl-C.
struct Signals {
    term: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl Signals {
    fn new() -> Result<Self, RunError> {
        let open = |kind| signal(kind).map_err(system("listen to signals"));
        Ok(Self {
            term: open(SignalKind::terminate())?,
            interrupt: open(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.term.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
