//! The life of one application's component at this node: started, watched, started again, ended.

use std::{
    fmt::Write as _, io, net::TcpListener, os::fd::OwnedFd, process::Stdio, sync::Arc,
    time::Duration,
};

use data_encoding::HEXLOWER;
use opus_apps::Kind;
use opus_fetch::Digest;
use opus_ipc::serve::{About, Budget, Config, Peer, Server};
use tokio::{
    net::UnixListener,
    process::{Child, Command},
    sync::watch,
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    Runner, THREADS_PER_SLOT, confine,
    group::Group,
    health::Backoff,
    logs::Log,
    paced::Paced,
    place::{self, ENTRIES_MAX, Place},
    ports, process,
    usage::{self, Excess},
    wanted::{Grant, Wanted},
};
use crate::{
    service::NodeService,
    state::{self, Priority},
};

/// Between two looks at what a component uses and does.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// What is in its pipes when it ends is read within this time.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Connections to the node; one is enough for a program that knows its trade.
const CONNECTIONS_MAX: usize = 8;
/// Bytes that the node holds for it.
const UNSENT_BYTES_MAX: usize = 8 << 20;

/// Everything that a component's life needs.
pub(super) struct Life {
    pub(super) runner: Runner,
    pub(super) app: Wanted,
    pub(super) log: Arc<Log>,
    pub(super) service: NodeService,
    pub(super) about: About,
}

/// What stays the same over all processes of a lease.
struct Ground {
    place: Place,
    port: Option<TcpListener>,
    is_service: bool,
    /// Whether the open port is on loopback. `None`: no port is open.
    loopback: Option<bool>,
    group: Option<Group>,
}

/// Why a process ended, or must.
struct Failed(String);

impl Ground {
    /// Whether `grant` requires the port of a service at another address.
    fn must_move(&self, grant: &Grant) -> bool {
        self.is_service && self.loopback != Some(grant.loopback)
    }
}

impl From<io::Error> for Failed {
    fn from(error: io::Error) -> Self {
        Self(error.to_string())
    }
}

impl Life {
    /// Runs the component as long as there is a grant.
    pub(super) async fn live(self, mut grants: watch::Receiver<Option<Grant>>) {
        let mut ground: Option<Ground> = None;
        let mut backoff = Backoff::default();
        loop {
            let Some(grant) = grants.borrow_and_update().clone() else {
                break;
            };
            let started = self.runner.now();
            let over = match &mut ground {
                Some(ground) if ground.must_move(&grant) => self.open_port(&grant, ground),
                Some(ground) => self.run(&grant, &mut grants, ground).await,
                None => self.ground(&grant).map(|made| ground = Some(made)),
            };
            let Err(Failed(why)) = over else {
                continue;
            };
            self.runner.fail(self.app.overlay, &why);
            if why == Excess::Files.cause() {
                // Each attempt exceeds the owner's disk limit for a moment.
                backoff.escalate();
            }
            let pause = backoff.next(self.runner.now() - started);
            self.say(&format!("{why}; it starts again in {} s", pause.as_secs()));
            let port = ground.as_ref().and_then(|ground| ground.port.as_ref());
            tokio::select! {
                () = sleep(pause) => {}
                // Clients are to try another replica, and not to wait for this one.
                () = ports::turn_away(port) => {}
                // An error says that the runner is gone, and with it all grants.
                _ = grants.wait_for(Option::is_none) => break,
            }
        }
        self.runner.leave(self.app.overlay);
    }

    /// A directory, and a control group.
    fn ground(&self, grant: &Grant) -> Result<Ground, Failed> {
        let place = Place::make(self.runner.root(), self.app.overlay)?;
        // A group that cannot be created is omitted, as on systems without groups.
        let home = self.runner.groups();
        let group = home.and_then(|home| Group::make(home, self.app.overlay, grant.slots).ok());
        Ok(Ground {
            place,
            port: None,
            is_service: self.app.kind == Kind::Service,
            loopback: None,
            group,
        })
    }

    /// Opens the port of a service. A port that moves to or from loopback keeps its number.
    fn open_port(&self, grant: &Grant, ground: &mut Ground) -> Result<(), Failed> {
        let config = self.runner.0.settings.current();
        ground.loopback = None;
        let old = ground.port.take().and_then(|old| old.local_addr().ok());
        let same = old.and_then(|old| ports::open((old.port(), old.port()), grant.loopback).ok());
        let listener = same.map_or_else(|| ports::open(config.apps.ports, grant.loopback), Ok)?;
        let number = listener.local_addr()?.port();
        let is_behind_gateways = grant.loopback && !config.is_loopback_only();
        self.runner
            .set_port(self.app.overlay, number, is_behind_gateways);
        if is_behind_gateways {
            self.say("it listens on loopback because of a traffic limit; clients use gateways");
        }
        self.say(&format!("it is asked at port {number}"));
        (ground.port, ground.loopback) = (Some(listener), Some(grant.loopback));
        Ok(())
    }

    /// One process, from its start to its end.
    async fn run(
        &self,
        grant: &Grant,
        grants: &mut watch::Receiver<Option<Grant>>,
        ground: &Ground,
    ) -> Result<(), Failed> {
        let place = &ground.place;
        if !self.fits(grant, place).await {
            place.clear()?;
        }
        ground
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
                brought = self.bring(digest, place) => brought?,
                _ = grants.wait_for(Option::is_none) => return Ok(()),
            }
            // Another program, or other slots, may have been granted meanwhile.
            if grants.borrow_and_update().as_ref() != Some(grant) {
                return Ok(());
            }
        }
        place.free_socket()?;
        let listener = UnixListener::bind(place.socket())?;
        let command = self.command(grant, slots_max, ground)?;
        let mut child = self.runner.spawner()?.spawn(command).await?;
        let pid = process::pid(&child);
        self.say(&format!("started as process {}", pid.unwrap_or_default()));
        let config = Config {
            connections_max: CONNECTIONS_MAX,
            ..Config::default()
        };
        let service = Arc::new(self.service.clone());
        let service = Arc::new(Paced::new(service, self.runner.clock()));
        let budget = Budget::new(UNSENT_BYTES_MAX);
        let server = Server::with(service, self.about.clone(), config, budget);
        let mut accepting = JoinSet::new();
        accepting.spawn(accept(listener, server.clone(), pid, self.app.app.clone()));
        let mut words = self.listen(&mut child);
        let over = self
            .watch(&mut child, (grant, slots_max), grants, ground, &server)
            .await;
        if over.is_ok() {
            server.goaway("the lease is over", 0);
            process::end(&mut child).await;
        } else {
            process::kill(&mut child).await;
        }
        if let Some(pid) = pid {
            self.runner.barred().end(pid);
        }
        server.close();
        let silence = async { while words.join_next().await.is_some() {} };
        // Who holds the pipe open beyond the end of the process is not listened to.
        drop(timeout(LAST_WORDS, silence).await);
        // At once: the files count towards `limits.disk` during the pause too.
        let last = grants.borrow().clone();
        if over.is_err() && !self.fits(last.as_ref().unwrap_or(grant), place).await {
            place.clear()?;
            return Err(Failed(Excess::Files.cause().to_owned()));
        }
        over
    }

    /// Puts its WebAssembly where the process may read it; from other nodes, if this one lacks it.
    async fn bring(&self, digest: [u8; 32], place: &Place) -> Result<(), Failed> {
        let stopping = |_| Failed("the node is stopping".to_owned());
        let asked = self
            .runner
            .0
            .handle
            .ask(move |core| core.fetch(Digest(digest)));
        let answer = asked.await.map_err(stopping)?;
        let Some(program) = answer.await.ok().flatten() else {
            let digest = HEXLOWER.encode(&digest);
            let why = format!("no node that was asked has its program {digest}");
            return Err(Failed(why));
        };
        let (dir, path) = (self.runner.0.dir.clone(), place.program());
        let write = move || {
            dir.with_room(program.len(), Priority::Ordinary, || {
                state::write(&path, &program)
            })
        };
        let written = tokio::task::spawn_blocking(write).await;
        let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
        written.map_err(|error| Failed(format!("cannot store its program: {error}")))
    }

    /// Keeps what it prints.
    fn listen(&self, child: &mut Child) -> JoinSet<()> {
        let mut words = JoinSet::new();
        let clock = self.runner.clock();
        if let Some(output) = child.stdout.take() {
            let log = Arc::clone(&self.log);
            words.spawn(async move { log.follow(output, clock).await });
        }
        if let Some(errors) = child.stderr.take() {
            let log = Arc::clone(&self.log);
            words.spawn(async move { log.follow(errors, clock).await });
        }
        words
    }

    /// The node itself, which becomes the program.
    fn command(&self, grant: &Grant, slots_max: u32, ground: &Ground) -> io::Result<Command> {
        let Ground {
            place, port, group, ..
        } = ground;
        let wasm = grant.wasm.map(|_| place.program());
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
            .env("OPUS_SOCKET", place.socket())
            .env("OPUS_APP", &self.app.app)
            .env("OPUS_LEASE", HEXLOWER.encode(&grant.lease.to_be_bytes()))
            .env("OPUS_SLOTS", grant.slots.to_string())
            .current_dir(place.files())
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

    /// Returns when the process has ended, or must: well, if its grant did.
    async fn watch(
        &self,
        child: &mut Child,
        (grant, slots_max): (&Grant, u32),
        grants: &mut watch::Receiver<Option<Grant>>,
        ground: &Ground,
        server: &Server,
    ) -> Result<(), Failed> {
        let pid = process::pid(child);
        let mut current = grant.clone();
        let mut look = interval(LOOK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.runner.begin(self.app.overlay, grant.wasm.is_some());
        let exceeded = usage::exceeded(
            pid,
            ground.place.files(),
            grants.clone(),
            self.runner.clock(),
        );
        let mut exceeded = std::pin::pin!(exceeded);
        loop {
            tokio::select! {
                excess = &mut exceeded => return Err(Failed(excess.cause().to_owned())),
                status = child.wait() => return Err(Failed(ended(status?))),
                changed = grants.changed() => {
                    let now = grants.borrow_and_update().clone();
                    let Some(now) = now.filter(|now| now.runs_the_same(grant)) else {
                        return Ok(());
                    };
                    // A running process can neither raise its hard limits nor change its port.
                    if changed.is_err() || now.slots > slots_max || ground.must_move(&now) {
                        return Ok(());
                    }
                    ground.group.iter().try_for_each(|group| group.adjust(now.slots))?;
                    current = now;
                }
                _ = look.tick() => self.look(pid, &current, slots_max, server)?,
            }
        }
    }

    /// Errors: it uses more than it may, or does not do its work.
    fn look(
        &self,
        pid: Option<i32>,
        grant: &Grant,
        slots_max: u32,
        server: &Server,
    ) -> Result<(), Failed> {
        let slots = grant.slots;
        // Each time, since a process that is just starting sets its first limits itself. One that
        // has ended meanwhile needs none.
        let adjust = |pid| confine::adjust(pid, slots, slots_max, grant.disk_bytes);
        if let Some(Err(error)) = pid.map(adjust) {
            tracing::debug!(%error, "limits of a component are not set");
        }
        let threads = pid.and_then(confine::threads).unwrap_or(0);
        if threads > THREADS_PER_SLOT * u64::from(slots.max(1)) + 1 {
            return Err(Failed(format!("{threads} threads are too many")));
        }
        let programs = server.connections().into_iter().map(|(conn, _)| conn.id);
        let attached = self.service.is_attached(&programs.collect::<Vec<_>>());
        match self.runner.look(self.app.overlay, attached) {
            Some(why) => Err(Failed(why.to_owned())),
            None => Ok(()),
        }
    }

    /// Whether its files are within what its slots allow.
    async fn fits(&self, grant: &Grant, place: &Place) -> bool {
        let (slots, bytes) = (u64::from(grant.slots.max(1)), grant.disk_bytes);
        let files = place.files();
        let fits = move || place::fits(&files, bytes, ENTRIES_MAX * slots);
        tokio::task::spawn_blocking(fits).await.unwrap_or(true)
    }

    /// Tells the operator, and who reads the component's log.
    fn say(&self, what: &str) {
        self.runner.tell(format!("{}: {what}", self.app.app));
        self.log.push(self.runner.now(), &format!("opus: {what}"));
    }
}

/// Serves the component's process, and nobody else, whatever their user.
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
        tokio::spawn(async move { server.serve(stream, peer).await });
    }
}

/// How a process ended, in words.
fn ended(status: std::process::ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt as _;
    let mut why = "it ended".to_owned();
    let written = match (status.code(), status.signal()) {
        (Some(code), _) => write!(why, " with exit code {code}"),
        (None, Some(signal)) => write!(why, " by signal {signal}"),
        (None, None) => Ok(()),
    };
    written.expect("a text takes what is written");
    why
}
