//! The lifecycle of one application's component: start, monitoring, restart and shutdown.

use std::{
    fmt::Write as _, io, net::TcpListener, os::fd::OwnedFd, process::Stdio, sync::Arc,
    time::Duration,
};

use data_encoding::HEXLOWER;
use futures::FutureExt;
use opus_apps::AppKind;
use opus_config::state::{self, Priority};
use opus_fetch::Digest;
use opus_ipc::serve::{About, Budget, Config, Peer, Server};
use opus_runtime::{
    components::{Backoff, Log},
    service::NodeService,
};
use tokio::{
    net::UnixListener,
    process::{Child, Command},
    sync::watch,
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    Runner, THREADS_PER_SLOT, confine,
    desired::{DesiredComponent, Grant},
    directory::{self, ComponentDir, ENTRIES_MAX},
    group::Group,
    ports, process,
    rate_limit::RateLimited,
    usage::{self, Excess},
};

/// Interval between two checks of a component's limits and health.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout for reading the remaining output after the process exits.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum connections to the node. A well-behaved program needs only one.
const CONNECTIONS_MAX: usize = 8;
/// Maximum bytes that the node buffers for a component.
const UNSENT_BYTES_MAX: usize = 8 << 20;

/// The task that runs one application's component.
pub(super) struct Lifecycle {
    pub(super) runner: Runner,
    pub(super) app: DesiredComponent,
    pub(super) log: Arc<Log>,
    pub(super) service: NodeService,
    pub(super) about: About,
}

/// Resources that persist across the processes of a lease.
struct Workspace {
    directory: ComponentDir,
    port: Option<TcpListener>,
    is_service: bool,
    /// Whether the open port is on loopback. `None`: no port is open.
    loopback: Option<bool>,
    group: Option<Group>,
}

/// Why a process exited or must be killed.
#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error("{}", .0.cause())]
    Excess(Excess),
    #[error("{0}")]
    Other(String),
}

impl Workspace {
    /// Whether `grant` requires the port of a service at another address.
    fn must_move(&self, grant: &Grant) -> bool {
        self.is_service && self.loopback != Some(grant.loopback)
    }
}

impl From<io::Error> for Failed {
    fn from(error: io::Error) -> Self {
        Self::Other(error.to_string())
    }
}

impl Lifecycle {
    /// Runs the component for as long as it has a grant.
    pub(super) async fn supervise(self, mut grants: watch::Receiver<Option<Grant>>) {
        let mut workspace: Option<Workspace> = None;
        let mut backoff = Backoff::default();
        loop {
            let Some(grant) = grants.borrow_and_update().clone() else {
                break;
            };
            let started = self.runner.now();
            let outcome = match &mut workspace {
                Some(workspace) if workspace.must_move(&grant) => self.open_port(&grant, workspace),
                Some(workspace) => self.run(&grant, &mut grants, workspace).await,
                None => self
                    .create_workspace(&grant)
                    .map(|made| workspace = Some(made)),
            };
            let Err(failed) = outcome else {
                continue;
            };
            let why = failed.to_string();
            self.runner.components().fail(self.app.overlay, &why);
            if matches!(failed, Failed::Excess(Excess::Files)) {
                // Each attempt exceeds the owner's disk limit for a moment.
                backoff.escalate();
            }
            let pause = backoff.next(self.runner.now() - started);
            self.report(&format!("{why}; restarting in {} s", pause.as_secs()));
            let port = workspace
                .as_ref()
                .and_then(|workspace| workspace.port.as_ref());
            tokio::select! {
                () = sleep(pause) => {}
                // Reject clients, so that they try another replica instead of waiting.
                () = ports::reject_clients(port) => {}
                // An error means that the runner is gone, which revokes the grant too.
                _ = grants.wait_for(Option::is_none) => break,
            }
        }
        self.runner.components().leave(self.app.overlay);
    }

    /// Creates the component's directory and control group.
    fn create_workspace(&self, grant: &Grant) -> Result<Workspace, Failed> {
        let directory = ComponentDir::make(self.runner.root(), self.app.overlay)?;
        // A group that cannot be created is omitted, as on systems without groups.
        let home = self.runner.groups();
        let group = home.and_then(|home| Group::make(home, self.app.overlay, grant.slots).ok());
        Ok(Workspace {
            directory,
            port: None,
            is_service: self.app.kind == AppKind::Service,
            loopback: None,
            group,
        })
    }

    /// Opens the port of a service. A port that moves to or from loopback keeps its number.
    fn open_port(&self, grant: &Grant, workspace: &mut Workspace) -> Result<(), Failed> {
        let config = self.runner.0.settings.current();
        workspace.loopback = None;
        let old = workspace.port.take().and_then(|old| old.local_addr().ok());
        let same = old.and_then(|old| ports::open((old.port(), old.port()), grant.loopback).ok());
        let listener = same.map_or_else(|| ports::open(config.apps.ports, grant.loopback), Ok)?;
        let number = listener.local_addr()?.port();
        let is_behind_gateways = grant.loopback && !config.is_loopback_only();
        self.runner
            .components()
            .set_port(self.app.overlay, number, is_behind_gateways);
        if is_behind_gateways {
            self.report("it listens on loopback because of a traffic limit; clients use gateways");
        }
        self.report(&format!("listening on port {number}"));
        (workspace.port, workspace.loopback) = (Some(listener), Some(grant.loopback));
        Ok(())
    }

    /// Runs one process until it exits or must stop.
    async fn run(
        &self,
        grant: &Grant,
        grants: &mut watch::Receiver<Option<Grant>>,
        workspace: &Workspace,
    ) -> Result<(), Failed> {
        let directory = &workspace.directory;
        if !self.fits(grant, directory).await {
            directory.clear()?;
        }
        workspace
            .group
            .iter()
            .try_for_each(|it| it.adjust(grant.slots))?;
        let slots_max = self
            .runner
            .0
            .settings
            .current()
            .market
            .slots
            .max(grant.slots);
        if let Some(digest) = grant.wasm {
            tokio::select! {
                fetched = self.fetch_program(digest, directory) => fetched?,
                _ = grants.wait_for(Option::is_none) => return Ok(()),
            }
            // Another program, or other slots, may have been granted meanwhile.
            if grants.borrow_and_update().as_ref() != Some(grant) {
                return Ok(());
            }
        }
        directory.free_socket()?;
        let listener = UnixListener::bind(directory.socket())?;
        let command = self.command(grant, slots_max, workspace)?;
        let mut child = self.runner.spawner()?.spawn(command).await?;
        let pid = process::pid(&child);
        self.report(&format!("started as process {}", pid.unwrap_or_default()));
        let config = Config {
            connections_max: CONNECTIONS_MAX,
            ..Config::default()
        };
        let service = Arc::new(self.service.clone());
        let service = Arc::new(RateLimited::new(service, self.runner.clock()));
        let budget = Budget::new(UNSENT_BYTES_MAX);
        let server = Server::with(service, self.about.clone(), config, budget);
        let mut accepting = JoinSet::new();
        accepting.spawn(accept(listener, server.clone(), pid, self.app.app.clone()).boxed());
        let mut readers = self.capture_output(&mut child);
        let outcome = self
            .watch(&mut child, (grant, slots_max), grants, workspace, &server)
            .await;
        if outcome.is_ok() {
            server.goaway("the lease is over", 0);
            process::end(&mut child).await;
        } else {
            process::kill(&mut child).await;
        }
        if let Some(pid) = pid {
            self.runner.barred().end(pid);
        }
        server.close();
        let drained = async { while readers.join_next().await.is_some() {} };
        // Another process may hold the pipes open, so limit the wait.
        drop(timeout(OUTPUT_TIMEOUT, drained).await);
        // At once: the files count towards `limits.disk` during the pause too.
        let last = grants.borrow().clone();
        if outcome.is_err() && !self.fits(last.as_ref().unwrap_or(grant), directory).await {
            directory.clear()?;
            return Err(Failed::Excess(Excess::Files));
        }
        outcome
    }

    /// Writes the WebAssembly program to the component's directory, fetching it if necessary.
    async fn fetch_program(
        &self,
        digest: [u8; 32],
        directory: &ComponentDir,
    ) -> Result<(), Failed> {
        let stopping = |_| Failed::Other("the node is stopping".to_owned());
        let asked = self
            .runner
            .0
            .handle
            .ask(move |core| core.fetch(Digest(digest)));
        let answer = asked.await.map_err(stopping)?;
        let Some(program) = answer.await.ok().flatten() else {
            let digest = HEXLOWER.encode(&digest);
            let why = format!("cannot fetch its program {digest} from any node");
            return Err(Failed::Other(why));
        };
        let (dir, path) = (self.runner.0.dir.clone(), directory.program());
        let write = move || {
            dir.with_room(program.len(), Priority::Ordinary, || {
                state::write(&path, &program)
            })
        };
        let written = tokio::task::spawn_blocking(write).await;
        let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
        written.map_err(|error| Failed::Other(format!("cannot store its program: {error}")))
    }

    /// Copies the process's output to the log.
    fn capture_output(&self, child: &mut Child) -> JoinSet<()> {
        let mut readers = JoinSet::new();
        let clock = self.runner.clock();
        if let Some(output) = child.stdout.take() {
            let log = Arc::clone(&self.log);
            readers.spawn(async move { log.follow(output, clock).await }.boxed());
        }
        if let Some(errors) = child.stderr.take() {
            let log = Arc::clone(&self.log);
            readers.spawn(async move { log.follow(errors, clock).await }.boxed());
        }
        readers
    }

    /// The command that starts the node's own executable, which enters the sandbox and runs the
    /// program.
    fn command(&self, grant: &Grant, slots_max: u32, workspace: &Workspace) -> io::Result<Command> {
        let Workspace {
            directory,
            port,
            group,
            ..
        } = workspace;
        let wasm = grant.wasm.map(|_| directory.program());
        let mut command = Command::new("/proc/self/exe");
        command
            .arg("component")
            .arg("--program")
            .arg(&grant.program.path)
            .args(["--digest", &HEXLOWER.encode(&grant.program.digest)])
            .args(["--slots", &grant.slots.to_string()])
            .args(["--slots-max", &slots_max.to_string()])
            .args(["--disk-bytes", &grant.disk_bytes.to_string()])
            .args(["--parent", &std::process::id().to_string()])
            .args(
                group
                    .iter()
                    .flat_map(|group| ["--group".as_ref(), group.dir().as_os_str()]),
            )
            .args(
                wasm.iter()
                    .flat_map(|file| ["--read".as_ref(), file.as_os_str()]),
            )
            .arg("--")
            .args(&grant.program.args)
            .args(&wasm)
            .env_clear()
            .env("OPUS_SOCKET", directory.socket())
            .env("OPUS_APP", &self.app.app)
            .env("OPUS_LEASE", HEXLOWER.encode(&grant.lease.to_be_bytes()))
            .env("OPUS_SLOTS", grant.slots.to_string())
            .current_dir(directory.files())
            .stdin(match port {
                Some(listener) => Stdio::from(OwnedFd::from(listener.try_clone()?)),
                None => Stdio::null(),
            })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);
        Ok(command)
    }

    /// Waits until the process exits or must stop. Returns `Ok` if its grant ended or changed.
    async fn watch(
        &self,
        child: &mut Child,
        (grant, slots_max): (&Grant, u32),
        grants: &mut watch::Receiver<Option<Grant>>,
        workspace: &Workspace,
        server: &Server,
    ) -> Result<(), Failed> {
        let pid = process::pid(child);
        let mut current = grant.clone();
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.runner
            .components()
            .begin(self.app.overlay, grant.wasm.is_some());
        let exceeded = usage::exceeded(
            pid,
            workspace.directory.files(),
            grants.clone(),
            self.runner.clock(),
        );
        let mut exceeded = std::pin::pin!(exceeded);
        loop {
            tokio::select! {
                excess = &mut exceeded => return Err(Failed::Excess(excess)),
                status = child.wait() => return Err(Failed::Other(ended(status?))),
                changed = grants.changed() => {
                    let now = grants.borrow_and_update().clone();
                    let Some(now) = now.filter(|now| now.runs_the_same(grant)) else {
                        return Ok(());
                    };
                    // A running process can neither raise its hard limits nor change its port.
                    if changed.is_err() || now.slots > slots_max || workspace.must_move(&now) {
                        return Ok(());
                    }
                    workspace.group.iter().try_for_each(|group| group.adjust(now.slots))?;
                    current = now;
                }
                _ = ticks.tick() => self.check(pid, &current, slots_max, server)?,
            }
        }
    }

    /// Applies the current limits. Errors: the process has too many threads, or is unhealthy.
    fn check(
        &self,
        pid: Option<i32>,
        grant: &Grant,
        slots_max: u32,
        server: &Server,
    ) -> Result<(), Failed> {
        let slots = grant.slots;
        // Repeat this each time, since a starting process overwrites its limits. It fails
        // harmlessly if the process has exited.
        let adjust = |pid| confine::adjust(pid, slots, slots_max, grant.disk_bytes);
        if let Some(Err(error)) = pid.map(adjust) {
            tracing::debug!(%error, "failed to set the limits of a component");
        }
        let threads = pid.and_then(confine::threads).unwrap_or(0);
        if threads > THREADS_PER_SLOT * u64::from(slots.max(1)) + 1 {
            return Err(Failed::Other(format!(
                "it has too many threads ({threads})"
            )));
        }
        let programs = server.connections().into_iter().map(|(conn, _)| conn.id);
        let attached = self.service.is_attached(&programs.collect::<Vec<_>>());
        match self
            .runner
            .components()
            .check_health(self.app.overlay, attached)
        {
            Some(why) => Err(Failed::Other(why.to_owned())),
            None => Ok(()),
        }
    }

    /// Whether the component's files are within its limits.
    async fn fits(&self, grant: &Grant, directory: &ComponentDir) -> bool {
        let (slots, bytes) = (u64::from(grant.slots.max(1)), grant.disk_bytes);
        let files = directory.files();
        let fits = move || directory::fits(&files, bytes, ENTRIES_MAX * slots);
        tokio::task::spawn_blocking(fits).await.unwrap_or(true)
    }

    /// Reports a message as an event and in the component's log.
    fn report(&self, what: &str) {
        self.runner
            .report_event(format!("{}: {what}", self.app.app));
        self.log.push(self.runner.now(), &format!("opus: {what}"));
    }
}

/// Accepts connections only from the component's process, regardless of the user.
#[expect(clippy::infinite_loop, reason = "until its task is dropped")]
async fn accept(listener: UnixListener, server: Server, pid: Option<i32>, app: String) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let cred = stream.peer_cred().ok();
        if cred.and_then(|cred| cred.pid()) != pid {
            continue;
        }
        let peer = Peer {
            uid: cred.map(|cred| cred.uid()),
            pid,
            ..Peer::component(app.clone())
        };
        let server = server.clone();
        opus_transport::task::spawn(async move { server.serve(stream, peer).await });
    }
}

/// Describes an exit status.
fn ended(status: std::process::ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt as _;
    let mut why = "it ended".to_owned();
    let written = match (status.code(), status.signal()) {
        (Some(code), _) => write!(why, " with exit code {code}"),
        (None, Some(signal)) => write!(why, " by signal {signal}"),
        (None, None) => Ok(()),
    };
    written.expect("writing to a String cannot fail");
    why
}
