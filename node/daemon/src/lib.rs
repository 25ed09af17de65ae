//! The process `opus-node run`: files, socket, log, signals around one [`runtime`](opus_runtime).
//!
//! Order of a start: log, signals, data directory and its lock, identity, boot count, network,
//! specs, socket. The socket answers before the node has found a peer. The first SIGTERM or Ctrl-C
//! drains: clients get GOAWAY, the node leaves its overlays and hands its children over, and
//! anchors are saved. A second signal ends the process at once. After `kill -9` at any moment, the
//! next start reads all files.

mod admission;
mod anchors;
pub mod backup;
mod clock;
mod error;
mod files;
mod frontends;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod greeting;
pub mod invite;
mod listen;
mod log;
mod metrics;
mod networks;
mod parts;
mod reach;
mod socket;
mod sys;
pub mod systemd;
mod uplink;

use std::{sync::Arc, time::Duration};

use opus_api::service::{KeptRun, KeptShares, LogControl, NodeService, ProcessInfo};
use opus_config::{
    Config, identity::Identity, settings::Settings, state::StateDir, wall_clock::since_1970,
};
use opus_ipc::serve::{self, About, Budget, Roles, Server};
use opus_runner::Runner;
use opus_runtime::{
    Handle,
    limits::{Limiter, share_for_buffers},
    permits::PermitStore,
    specs::Specs,
};
use tokio::signal::unix::{SignalKind, signal};

pub use self::admission::{StartedBy, first_name, leave_network};
use self::{admission::Entrance, anchors::Anchors, error::system, files::Files};
use crate::{invite::InviteLock, systemd::Notifier};

#[cfg(any(test, feature = "testing"))]
pub(crate) use self::metrics::fuzz_request;
pub use self::{
    error::RunError,
    listen::ListenError,
    log::{FilterHandle, flush_log, set_log_format, start_log, write_stderr},
};

async fn until_second_signal(drained: impl Future<Output = ()>, signals: &mut Signals) {
    tokio::select! {
        () = drained => {}
        () = signals.next() => tracing::warn!("received a second signal, exiting immediately"),
    }
}

/// Runs a node until a signal or a client ends it. Start the log first.
/// `run_kept` runs a kept `share` or `forward`.
pub async fn run(
    settings: Settings,
    started_by: StartedBy,
    invite_lock: InviteLock,
    log: Option<Arc<dyn LogControl>>,
    run_kept: fn(&KeptRun),
) -> Result<(), RunError> {
    // First: a client that finds the socket may send a signal.
    let mut signals = Signals::new()?;
    opus_transport::task::PanicWatch::start().include_threads();
    let hangups = settings.reload_on_hangup();
    let hangups = hangups.map_err(system("listen to signals"))?;
    let config = settings.current();
    let dir = StateDir::open(&config.data_dir)?;
    let bound = socket::bind(&config)?;
    admission::enter_network(&dir, &config, &started_by)?;
    let mut files = Files::open(&dir, &config)?;
    settings.record_socket(&dir);
    let identity = files.identity.clone();
    let mut entrance = Entrance::open(&dir, &config, &files, started_by).await?;
    let (runtime, handle) = parts::build(&config, &files, entrance.gatekeeper.clone())?;
    drop(invite_lock);
    files.hand_over(&dir, &handle).await;
    let runner = Runner::new(handle.clone(), settings.clone(), dir.clone());
    let specs = Specs::open(&dir, &config.network, &handle).await;
    let limiter = Limiter::start(settings.clone(), handle.clone(), dir.clone(), specs.clone());
    let shares = KeptShares::open(&dir, config.socket.clone(), run_kept);
    let mut facts = facts(&settings, &dir, &files, &runner, &specs, &limiter, log);
    facts.shares = Some(Arc::clone(&shares));
    let service = NodeService::new(handle.clone(), facts);
    let (scraped, page) = metrics::start(&config, &service).await?;
    let frontends = frontends::open(&settings, &dir, service.tunnels()).await?;
    let mut stop_asked = service.stop_requested();
    let components = runner.start(service.clone(), about(&config, &identity));
    let server = ipc_server(&config, &service, about(&config, &identity));
    let roles = Roles::of_this_machine().without(runner.barred().clone());
    let accept = socket::serve(bound, server.clone(), roles, handle.clone())?;
    let mut node = opus_transport::task::spawn(runtime.run());
    specs.restore(&handle).await;
    shares.start_all().await;
    let acceptor = opus_transport::task::spawn(accept);
    let mut notifier = Notifier::start(service.clone(), handle.clone());
    greeting::print(&config, &identity, files.is_fresh, page.as_deref());
    let asked = tokio::select! {
        () = signals.next() => None,
        Ok(asked) = stop_asked.wait_for(Option::is_some) => *asked,
        ended = &mut node => {
            let why = ended.err().map(|error| error.to_string());
            return Err(RunError::Ended(why.unwrap_or_else(|| "no handle left".to_owned())));
        }
        () = files.keep(&dir, &settings, &handle) => None,
        () = entrance.follow(&handle) => None,
        () = parts::follow(&settings, &handle) => None,
        () = clock::follow(&handle, since_1970) => None,
    };
    let limit = asked.map_or(config.drain, |asked| asked.min(config.drain));
    notifier.stopping(limit);
    let drained = async {
        let limit = frontends.hand_over(limit).await;
        shares.end_all();
        runner.stop();

        // Components that remain after the limit end with the node.
        let components = tokio::time::timeout(limit, components);
        let overlays = drain(&handle, &server, &mut files.anchors, limit);
        let ((), _) = tokio::join!(overlays, components);
        files.uplink.save(&handle).await;
        entrance.close().await;
        tokio::join!(specs.flush(&handle), files.close(), limiter.close());
        service.settle_stores().await;
    };
    until_second_signal(drained, &mut signals).await;
    service.tunnels().close().await;
    scraped.abort();
    hangups.abort();
    acceptor.abort();
    // The task removes the socket when it ends.
    drop(acceptor.await);
    entrance.result().and(stop_loop(node).await)
}

/// Ends the event loop. Errors: it had panicked, during the drain or as the cause of it.
async fn stop_loop(node: tokio::task::JoinHandle<()>) -> Result<(), RunError> {
    node.abort();
    // A loop that hangs must not delay the exit.
    match tokio::time::timeout(Duration::from_millis(100), node).await {
        Ok(Err(error)) if error.is_panic() => Err(RunError::Ended(error.to_string())),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn facts(
    settings: &Settings,
    dir: &StateDir,
    files: &Files,
    runner: &Runner,
    specs: &Specs,
    limiter: &Limiter,
    log: Option<Arc<dyn LogControl>>,
) -> ProcessInfo {
    let config = settings.current();
    ProcessInfo {
        network: config.network.clone(),
        profile: config.profile.to_string(),
        socket: config.socket.clone(),
        data_dir: Some(dir.path().to_owned()),
        limiter: Some(limiter.clone()),
        ledger: Some(files.ledger.clone()),
        components: Some(runner.components().clone()),
        settings: Some(settings.clone()),
        state: Some(dir.clone()),
        specs: Some(specs.clone()),
        permits: PermitStore::open(dir),
        shares: None,
        page: Arc::default(),
        warnings: files.cautions.clone(),
        log,
        service_check: systemd::memory_check,
    }
}

/// The buffers of all clients together take a quarter of the memory limit, but at least what two
/// clients need.
fn ipc_server(config: &Config, service: &NodeService, about: About) -> Server {
    let bytes = 2 * share_for_buffers(config.limits.memory_bytes);
    let budget = Budget::new(bytes.clamp(8 << 20, Budget::BYTES_MAX));
    Server::with(
        Arc::new(service.clone()),
        about,
        serve::Config::default(),
        budget,
    )
}

/// The node's description in the welcome message to each client.
fn about(config: &Config, identity: &Identity) -> About {
    About {
        node: identity.peer().to_string(),
        id: identity.node(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        network: config.network.clone(),
    }
}

/// Leaves programs and overlays, within `limit`.
async fn drain(handle: &Handle, server: &Server, anchors: &mut Anchors, limit: Duration) {
    let drain_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
    server.goaway("the node is draining", drain_ms);
    if anchors.save(handle).await.is_err() || handle.ask(opus_runtime::Core::drain).await.is_err() {
        return;
    }
    let left = async {
        // The node leaves an overlay when no attachment holds it. After that, one more interval
        // lets the last messages leave.
        let mut ticks = tokio::time::interval(Duration::from_millis(100));
        let mut idle_ticks = 0;
        while idle_ticks < 2 {
            ticks.tick().await;
            match handle.ask(|core| core.has_left()).await {
                Ok(true) => idle_ticks += 1,
                Ok(false) => idle_ticks = 0,
                Err(_) => return,
            }
        }
    };
    if tokio::time::timeout(limit, left).await.is_err() {
        tracing::warn!("drain timed out, closing remaining connections");
    }
    server.close();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn run_fails_only_if_its_loop_has_panicked() {
        let panicked = tokio::spawn(async { panic!("planted") });
        let running = tokio::spawn(std::future::pending());
        tokio::task::yield_now().await;
        assert!(matches!(stop_loop(panicked).await, Err(RunError::Ended(_))));
        assert!(stop_loop(running).await.is_ok());
    }
}
