//! The lifecycle of one application's component: start, monitoring, restart and shutdown.

use std::{
    io,
    net::{Ipv4Addr, TcpListener},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use opus_api::service::NodeService;
use opus_apps::{AppKind, ContentKind};
use opus_fetch::Digest;
use opus_ipc::{
    message::Role,
    serve::{About, Peer, Server},
};
use opus_runtime::{components::RestartDelays, hosting::Held};
use tokio::{
    process::{Child, Command},
    sync::watch,
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    THREADS_PER_SLOT, confine,
    desired::{Grant, ProgramSource},
    directory::{self, ComponentDir, ENTRIES_MAX},
    group::Group,
    launch::Launch,
    ports, prepare, process, replica, site, socket, standby,
    tenant::Tenant,
    usage::{self, Excess},
};
use crate::sys;

/// Interval between two checks of a component's limits and health.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout for reading the remaining output after the process exits.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Clients wait for a hosted process, so its restart delays are divided by this.
const HOSTED_HASTE: u32 = 10;
/// A longer delay rejects them, because the process has failed at least six times in a row.
const HOSTED_WAIT_MAX: Duration = Duration::from_secs(2);

/// The task that runs one application's component.
pub(super) struct Lifecycle {
    pub(super) tenant: Arc<Tenant>,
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
    pub(super) async fn supervise(self, grants: watch::Receiver<Option<Grant>>) {
        let (apply, applied) = watch::channel(grants.borrow().clone());
        tokio::join!(
            replica::keep_attached(&self.tenant, grants, apply),
            prepare::releases(&self.tenant, applied.clone()),
            self.keep_running(applied).boxed(),
        );
    }

    async fn keep_running(&self, mut grants: watch::Receiver<Option<Grant>>) {
        let Tenant { runner, app, .. } = &*self.tenant;
        let mut workspace: Option<Workspace> = None;
        let mut backoff = RestartDelays::default();
        loop {
            let Some(grant) = grants.borrow_and_update().clone() else {
                break;
            };
            let started = runner.now();
            let outcome = match &mut workspace {
                Some(workspace) if workspace.must_move(&grant) => self.open_port(&grant, workspace),
                Some(workspace) => match self.site_of(&grant).zip(workspace.port.as_ref()) {
                    Some((held, port)) => {
                        site::serve(&self.tenant, held, &mut grants, port, grant.loopback)
                            .await
                            .map_err(Failed::from)
                    }
                    None => self.run(&grant, &mut grants, workspace).boxed().await,
                },
                None => self.create_workspace().map(|made| workspace = Some(made)),
            };
            standby::free_place(&self.tenant);
            let Err(failed) = outcome else {
                if grant.held().is_some() {
                    backoff = RestartDelays::default();
                }
                continue;
            };
            let why = failed.to_string();
            runner.components().fail(app.overlay, &why);
            if matches!(failed, Failed::Excess(Excess::Files)) {
                // Each attempt exceeds the owner's disk limit for a moment.
                backoff.escalate();
            }
            let mut pause = backoff.next(runner.now() - started);
            let mut port = workspace.as_ref().and_then(|it| it.port.as_ref());
            if grant.held().is_some() {
                pause /= HOSTED_HASTE;
                port = port.filter(|_| pause > HOSTED_WAIT_MAX);
                // The compiled code may be lost, or belong to an earlier `opus-apphost`.
                self.tenant.recheck.notify_waiters();
            }
            self.tenant
                .report(&format!("{why}; restarting in {} s", pause.as_secs_f32()));
            let state = &self.tenant.state;
            state.send_modify(|it| it.is_paused = port.is_some());
            tokio::select! {
                () = sleep(pause) => {}
                // Reject clients, so that they try another replica instead of waiting.
                () = ports::reject_clients(port) => {}
                // An error means that the runner is gone, which revokes the grant too.
                _ = grants.wait_for(Option::is_none) => break,
            }
            state.send_modify(|it| it.is_paused = false);
        }
        runner.components().leave(app.overlay);
    }

    /// The site to serve: that of `grant`, or the last one until its component is prepared.
    fn site_of(&self, grant: &Grant) -> Option<Held> {
        let held = grant.held()?.clone();
        match (held.kind, self.tenant.state.borrow().release) {
            (ContentKind::Site, _) => Some(held),
            (ContentKind::Wasm, Some((kind @ ContentKind::Site, manifest))) => Some(Held {
                kind,
                manifest,
                ..held
            }),
            (ContentKind::Wasm, _) => None,
        }
    }

    /// Creates the component's directory and control group.
    fn create_workspace(&self) -> Result<Workspace, Failed> {
        let Tenant { runner, app, .. } = &*self.tenant;
        let directory = ComponentDir::make(runner.root(), app.overlay)?;
        // A group that cannot be created is omitted, as on systems without groups.
        let home = runner.groups();
        let group = home.and_then(|home| Group::make(home, app.overlay).ok());
        Ok(Workspace {
            directory,
            port: None,
            is_service: app.kind == AppKind::Service,
            loopback: None,
            group,
        })
    }

    /// Opens the port of a service. A port that moves to or from loopback keeps its number.
    fn open_port(&self, grant: &Grant, workspace: &mut Workspace) -> Result<(), Failed> {
        let Tenant { runner, app, .. } = &*self.tenant;
        let config = runner.0.settings.current();
        workspace.loopback = None;
        let old = workspace.port.take().and_then(|old| old.local_addr().ok());
        let same = old.and_then(|old| ports::open((old.port(), old.port()), grant.loopback).ok());
        let listener = match same.map_or_else(|| ports::open(config.apps.ports, grant.loopback), Ok)
        {
            // A node may hold more sites than its range has ports. Tunnels still reach these.
            Err(_) if grant.held().is_some() => ports::open((0, 0), true)?,
            opened => opened?,
        };
        let number = listener.local_addr()?.port();
        let is_behind_gateways = grant.loopback && !config.is_loopback_only();
        runner
            .components()
            .set_port(app.overlay, number, is_behind_gateways);
        if is_behind_gateways && !grant.is_private {
            self.tenant
                .report("it listens on loopback because of a traffic limit; clients use gateways");
        }
        self.tenant.report(&format!("listening on port {number}"));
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
        if !self.wait_for_start(grant, grants, workspace).await? {
            return Ok(());
        }
        let tenant = &self.tenant;
        let kind = grant.held().and(tenant.kind());
        let launch = self.launch(grant, workspace)?;
        let listener = directory.listen()?;
        let command = self.command(&launch, grant, workspace)?;
        let (mut child, _bar) = tenant.runner.spawner()?.spawn(command).await?;
        let mut peer = Peer::component(&tenant.app.app);
        peer.pid = process::pid(&child);
        tenant.report(&format!("started as process {}", peer.pid.unwrap_or(0)));
        if kind.is_some() {
            // Its server checks each call itself, since tunnels may lead to other applications.
            peer.role = Role::App;
        }
        let service = self.service.clone();
        let server = socket::server(service, self.about.clone(), Arc::clone(tenant), kind);
        let mut accepting = JoinSet::new();
        accepting.spawn(socket::accept(listener, server.clone(), peer).boxed());
        let mut readers = self.capture_output(&mut child);
        let outcome = tokio::select! {
            why = standby::until_needless(tenant, kind, grants.clone()), if launch.hosted => {
                tenant.report(&format!("stopping until the next client, because {why}"));
                Ok(())
            }
            end = self.watch(&mut child, (grant, &launch), grants, workspace, &server) => end,
        };
        if !launch.hosted {
            tenant.set_address(None);
        }
        if outcome.is_ok() {
            if !launch.hosted {
                server.goaway("the lease is over", 0);
            }
            process::end(&mut child).await;
        } else {
            process::kill(&mut child).await;
        }
        server.close();
        let drained = async { while readers.join_next().await.is_some() {} };
        // Another process may hold the pipes open, so limit the wait.
        drop(timeout(OUTPUT_TIMEOUT, drained).await);
        tenant.work.send_replace(None);
        // At once: the files count towards `limits.disk` during the pause too.
        let last = grants.borrow().clone();
        if outcome.is_err() && !self.fits(last.as_ref().unwrap_or(grant), directory).await {
            directory.clear()?;
            return Err(Failed::Excess(Excess::Files));
        }
        outcome
    }

    /// Waits until the program is here and needed. Returns `false` if the grant has changed.
    async fn wait_for_start(
        &self,
        grant: &Grant,
        grants: &mut watch::Receiver<Option<Grant>>,
        workspace: &Workspace,
    ) -> io::Result<bool> {
        let port = grant.held().and(workspace.port.as_ref());
        let address = port.map(TcpListener::local_addr).transpose()?;
        self.tenant.set_address(address);
        if let Some(digest) = grant.wasm() {
            let path = workspace.directory.program();
            tokio::select! {
                fetched = prepare::fetch(&self.tenant.runner, Digest(digest), path) => fetched?,
                _ = grants.wait_for(Option::is_none) => {}
            }
        } else if let Some(port) = port {
            tokio::select! {
                needed = standby::until_needed(&self.tenant, grant.slots, port) => needed?,
                _ = grants.changed() => return Ok(false),
            }
        }
        Ok(grants.borrow_and_update().as_ref() == Some(grant))
    }

    /// Copies the process's output to the log.
    fn capture_output(&self, child: &mut Child) -> JoinSet<()> {
        let mut readers = JoinSet::new();
        let clock = self.tenant.runner.clock();
        if let Some(output) = child.stdout.take() {
            let log = Arc::clone(&self.tenant.log);
            readers.spawn(async move { log.follow(output, clock).await }.boxed());
        }
        if let Some(errors) = child.stderr.take() {
            let log = Arc::clone(&self.tenant.log);
            readers.spawn(async move { log.follow(errors, clock).await }.boxed());
        }
        readers
    }

    /// Chooses the program and the limits of the next process.
    fn launch(&self, grant: &Grant, workspace: &Workspace) -> io::Result<Launch> {
        let config = self.tenant.runner.0.settings.current();
        let mut launch = Launch::default();
        match grant.source.clone() {
            ProgramSource::Approved(program) => {
                launch.program = program.path;
                launch.digest = Some(Digest(program.digest).to_string());
                launch.args = program.args.iter().map(Into::into).collect();
                if let Some(port) = &workspace.port {
                    launch.port = Some(ports::spare(config.apps.ports, port.local_addr()?.port())?);
                }
            }
            ProgramSource::Wasm(_, host) => {
                launch.program = host;
                launch.read = Some(workspace.directory.program());
                launch.args = vec![workspace.directory.program().into()];
            }
            ProgramSource::Hosted(held, host) => {
                let release = self.tenant.state.borrow().release;
                let (_, manifest) = release.ok_or(io::ErrorKind::NotFound)?;
                launch = Launch::hosted(
                    host.map_err(io::Error::other)?,
                    "--http",
                    &held.dir,
                    manifest,
                );
            }
        }
        launch.slots = grant.slots.max(1);
        launch.slots_max = config.market.slots.max(launch.slots);
        launch.disk_bytes = grant.disk_bytes;
        if let Some(group) = &workspace.group {
            group.adjust(grant.slots, launch.hosted)?;
            launch.group = Some(group.dir().to_owned());
        }
        Ok(launch)
    }

    fn command(&self, launch: &Launch, grant: &Grant, place: &Workspace) -> io::Result<Command> {
        let mut command = launch.command(&place.directory.files());
        command
            .env("OPUS_SOCKET", place.directory.socket())
            .env("OPUS_APP", &self.tenant.app.app)
            .env("OPUS_NODE", &self.about.node)
            .env("OPUS_LEASE", format!("{:016x}", grant.lease))
            .env("OPUS_SLOTS", launch.slots.to_string())
            .envs(launch.port.map(|port| ("PORT", port.to_string())));
        if let Some(listener) = &place.port {
            // The node may have polled it, and a program may expect it to block.
            listener.set_nonblocking(false)?;
            command.stdin(sys::duplicate(listener)?);
        }
        Ok(command)
    }

    /// Waits until the process exits or must stop. Returns `Ok` if its grant ended or changed.
    async fn watch(
        &self,
        child: &mut Child,
        (grant, launch): (&Grant, &Launch),
        grants: &mut watch::Receiver<Option<Grant>>,
        workspace: &Workspace,
        server: &Server,
    ) -> Result<(), Failed> {
        let pid = process::pid(child);
        let Tenant { runner, app, .. } = &*self.tenant;
        let mut current = grant.clone();
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        runner
            .components()
            .begin(app.overlay, grant.wasm().is_some());
        if launch.hosted {
            runner.components().reported(app.overlay, Duration::ZERO);
        }
        let granted = grants.clone();
        let limits = || {
            granted
                .borrow()
                .as_ref()
                .map(|it| (it.slots, it.disk_bytes))
        };
        let files = workspace.directory.files();
        let mut exceeded = pin!(usage::exceeded(pid, files, limits, runner.clock()));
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
                    let has_grown = now.slots > launch.slots_max;
                    if changed.is_err() || has_grown || workspace.must_move(&now) {
                        return Ok(());
                    }
                    workspace.group.iter().try_for_each(|it| it.adjust(now.slots, launch.hosted))?;
                    current = now;
                }
                _ = ticks.tick() => {
                    if let (Some((pid, port)), Some(fd)) = (pid.zip(launch.port), &workspace.port) {
                        self.find_listener(pid, port, fd, &current).await?;
                    }
                    self.check(pid, &current, launch.slots_max, server)?;
                }
            }
        }
    }

    /// Makes the program a replica while it listens on `port`.
    ///
    /// Errors: it listens elsewhere too. Landlock misses a `listen` without `bind`.
    async fn find_listener(
        &self,
        pid: i32,
        port: u16,
        passed: &TcpListener,
        grant: &Grant,
    ) -> Result<(), Failed> {
        let passed = passed.local_addr()?;
        let mut own = ports::of_process(pid).await;
        own.retain(|at| *at != passed);
        if let Some(at) = own.iter().find(|at| at.port() != port) {
            return Err(Failed::Other(format!(
                "it listens at {at}, but $PORT is {port}"
            )));
        }
        let mut address = own.into_iter().min();
        let exposed = address.as_mut().filter(|at| !at.ip().is_loopback());
        if let Some(at) = exposed.filter(|_| grant.loopback) {
            if grant.is_private {
                let why = "it must bind 127.0.0.1, because its service or network is private";
                return Err(Failed::Other(why.to_owned()));
            }
            at.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        self.tenant.set_address(address);
        Ok(())
    }

    /// Applies the current limits. Errors: the process has too many threads, or is unhealthy.
    fn check(
        &self,
        pid: Option<i32>,
        grant: &Grant,
        slots_max: u32,
        server: &Server,
    ) -> Result<(), Failed> {
        let Tenant { runner, app, .. } = &*self.tenant;
        let slots = grant.slots;
        // Repeat this each time, since a starting process overwrites its limits. It fails
        // harmlessly if the process has exited.
        let adjust = |pid| confine::adjust(pid, slots, slots_max, grant.disk_bytes);
        if let Some(Err(error)) = pid.filter(|_| grant.held().is_none()).map(adjust) {
            tracing::debug!(%error, "failed to set the limits of a component");
        }
        let threads = pid.and_then(confine::threads).unwrap_or(0);
        if threads > THREADS_PER_SLOT * u64::from(slots.max(1)) + 1 {
            return Err(Failed::Other(format!(
                "it has too many threads ({threads})"
            )));
        }
        let programs = server.connections().into_iter().map(|(conn, _)| conn.id);
        let attached = self.service.is_attached(&programs.collect::<Vec<_>>())
            || self.tenant.state.borrow().address.is_some();
        match runner.components().check_health(app.overlay, attached) {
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
}

/// Describes an exit status.
fn ended(status: std::process::ExitStatus) -> String {
    match (status.code(), sys::exit_signal(status)) {
        (Some(code), _) => format!("it ended with exit code {code}"),
        (None, signal) => format!("it ended by signal {}", signal.unwrap_or(0)),
    }
}
