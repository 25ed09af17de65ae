//! Nodes in a network: operators start, stop and restart them.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::IpAddr,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_harness::scaled;
use opus_ipc::{
    client::{CallError, Client},
    message::{NodeStatus, Status},
    method::Call,
};
use rustix::{
    fs::{FsWord, statfs},
    process::{Pid, Signal, kill_process},
};
use tempfile::TempDir;
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep, timeout},
};

use crate::{Home, Internet, Line, internet::PORT, sandbox};

/// Directory of nodes and files, in memory.
const DIR: &str = "/run/bed";

/// The type that `statfs` reports for a file system in memory.
const TMPFS: FsWord = 0x0102_1994;

/// File in a host's directory with the output of its other programs, such as `share`.
pub(crate) const EVENTS: &str = "events";

/// Pause between two requests for a status.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Limit for everything that a case needs but does not measure.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// The subcommand that starts a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subcommand {
    /// `run` with the profile of the host: `server` if it is public, else `home`.
    RunWithProfile,
    /// `run`, which also restarts a node after `create` or `join`.
    Run,
    /// `create`.
    Create,
    /// `join`.
    Join {
        /// The code from `invite`.
        code: String,
    },
}

/// Settings of a node. A restart uses them again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// The subcommand of the first start.
    pub subcommand: Subcommand,
    /// Hosts of the bootstrap nodes; the node itself is left out.
    pub bootstrap: Vec<String>,
    /// Further arguments of `opus-node run`.
    pub flags: Vec<String>,
    /// Another profile than that of the subcommand.
    pub profile: Option<&'static str>,
    /// Another program than the tested one.
    pub program: Option<PathBuf>,
}

impl Default for Start {
    /// The first public host is the only bootstrap node.
    fn default() -> Self {
        Self::from(&["p1"])
    }
}

impl Start {
    /// With these bootstrap nodes.
    pub fn from(bootstrap: &[&str]) -> Self {
        Self {
            subcommand: Subcommand::RunWithProfile,
            bootstrap: bootstrap.iter().map(|&host| host.to_owned()).collect(),
            flags: Vec::new(),
            profile: None,
            program: None,
        }
    }

    /// Without a profile or bootstrap nodes, as in the README.
    pub fn plain() -> Self {
        Self {
            subcommand: Subcommand::Run,
            ..Self::from(&[])
        }
    }

    /// With a further flag.
    #[must_use]
    pub fn with(mut self, flag: impl Into<String>) -> Self {
        self.flags.push(flag.into());
        self
    }

    /// With another program than the tested one.
    #[must_use]
    pub fn run_by(mut self, program: PathBuf) -> Self {
        self.program = Some(program);
        self
    }

    /// The subcommand and its profile, as arguments.
    fn words(&self, is_public: bool) -> Vec<&str> {
        let mut words = match &self.subcommand {
            Subcommand::RunWithProfile | Subcommand::Run => vec!["run"],
            Subcommand::Create => vec!["create"],
            Subcommand::Join { code } => vec!["join", code],
        };

        if let Some(profile) = self.profile {
            words.extend(["--profile", profile]);
        } else if self.subcommand == Subcommand::RunWithProfile {
            words.extend(["--profile", if is_public { "server" } else { "home" }]);
        }
        words
    }

    fn for_restart(mut self) -> Self {
        if self.subcommand != Subcommand::RunWithProfile {
            self.subcommand = Subcommand::Run;
        }
        self
    }
}

/// A network with nodes on its hosts.
#[derive(Debug)]
pub struct Bed {
    /// The network, to add sites and faults.
    pub net: Internet,
    nodes: BTreeMap<String, Node>,
    program: PathBuf,
    /// Log filter of all nodes.
    log: Option<String>,
    /// Further results, which are printed with the measured time.
    pub(crate) notes: Vec<String>,
    /// Aims that the case missed because of known defects. Each is printed on a line of its own.
    pub(crate) known_misses: Vec<String>,
    /// Data directories outside of memory. They come last, so that the nodes are killed first.
    disks: Vec<TempDir>,
}

#[derive(Debug)]
struct Node {
    start: Start,
    process: Option<Child>,
    /// Known once the node has reported it; survives restarts.
    peer_id: Option<String>,
}

impl Bed {
    /// An empty network. `program` is the `opus-node` that is tested.
    pub(crate) fn new(program: &Path, log: Option<String>) -> anyhow::Result<Self> {
        fs::create_dir_all(DIR)?;
        Ok(Self {
            net: Internet::new()?,
            nodes: BTreeMap::new(),
            program: program.to_owned(),
            log,
            notes: Vec::new(),
            known_misses: Vec::new(),
            disks: Vec::new(),
        })
    }

    /// Adds public hosts `p1` to `pN`, and homes, all with the same line.
    pub fn build(&mut self, public: u8, line: Line, homes: &[Home]) -> anyhow::Result<()> {
        for number in 1..=public {
            self.net.public(&format!("p{number}"), line)?;
        }
        homes.iter().try_for_each(|home| self.net.home(home))
    }

    /// Puts a host's data directory into `TMPDIR`, where a sync takes time and a file no memory.
    pub(crate) fn put_on_disk(&mut self, host: &str) -> anyhow::Result<()> {
        let disk = TempDir::with_prefix("opus-testnet-")?;
        let is_in_memory = statfs(disk.path())?.f_type == TMPFS;
        ensure!(
            !is_in_memory,
            "this case needs a disk; set TMPDIR to a directory on one"
        );

        let data = directory(host).join("data");
        fs::create_dir_all(&data)?;
        sandbox::bind(disk.path(), &data)?;
        self.disks.push(disk);
        Ok(())
    }

    /// Starts nodes on all hosts, and waits until they have found each other.
    pub async fn start_all(&mut self) -> anyhow::Result<()> {
        self.launch().await?;
        self.ready().await
    }

    /// Starts nodes on all hosts, public ones first, and does not wait for those at home.
    pub async fn launch(&mut self) -> anyhow::Result<()> {
        let hosts: Vec<String> = self.net.hosts().map(str::to_owned).collect();
        let (public, homes): (Vec<&String>, _) =
            hosts.iter().partition(|host| self.net.is_public(host));
        for host in public {
            self.start(host, Start::default()).await?;
        }
        for host in homes {
            self.spawn(host, Start::default())?;
        }
        Ok(())
    }

    /// Waits until the nodes have found each other, which the case does not measure.
    pub async fn ready(&mut self) -> anyhow::Result<()> {
        let found = self.agree_for(PATIENCE, Duration::ZERO).await;
        found.context("the nodes did not find each other").map(drop)
    }

    /// Starts a node and waits until it answers.
    pub async fn start(&mut self, host: &str, start: Start) -> anyhow::Result<()> {
        self.spawn(host, start)?;
        self.answers(host).await
    }

    /// Waits until a node that has been started answers.
    pub(crate) async fn answers(&mut self, host: &str) -> anyhow::Result<()> {
        let begun = Instant::now();
        while self.status(host).await.is_none() {
            let node = self.node(host)?;
            let ended = node.process.as_mut().and_then(|node| node.try_wait().ok()?);
            ensure!(
                ended.is_none(),
                "{host}: the node ended: {}",
                last_lines(host)
            );
            ensure!(
                begun.elapsed() < scaled(PATIENCE),
                "{host}: the node does not answer"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts a node. Does not wait for it.
    pub fn spawn(&mut self, host: &str, start: Start) -> anyhow::Result<()> {
        let dir = directory(host);
        fs::create_dir_all(&dir)?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(dir.join("log"))?;
        let program = start.program.as_ref().unwrap_or(&self.program);
        let mut command = self.program(host, program)?;
        command
            .args(start.words(self.net.is_public(host)))
            .arg("--data-dir")
            .arg(dir.join("data"))
            .arg("--socket")
            .arg(socket(host));
        for other in start.bootstrap.iter().filter(|other| *other != host) {
            command.args(["--bootstrap", &self.address(host, other)?]);
        }
        if let Some(filter) = &self.log {
            command.args(["--log", filter]);
        }
        command.args(&start.flags).stdout(Stdio::null()).stderr(log);
        let process = Some(command.spawn().context("cannot start nsenter")?);
        let peer_id = self.nodes.remove(host).and_then(|node| node.peer_id);
        let node = Node {
            start: start.for_restart(),
            process,
            peer_id,
        };
        self.nodes.insert(host.to_owned(), node);
        Ok(())
    }

    /// Starts a node that was stopped, with the same settings and state.
    pub async fn restart(&mut self, host: &str) -> anyhow::Result<()> {
        let start = self.node(host)?.start.clone();
        self.start(host, start).await
    }

    /// The same, without waiting for the node.
    pub fn respawn(&mut self, host: &str) -> anyhow::Result<()> {
        let start = self.node(host)?.start.clone();
        self.spawn(host, start)
    }

    /// Ends a node as its operator does, and waits for its end.
    pub async fn stop(&mut self, host: &str) -> anyhow::Result<()> {
        self.signal(host, Signal::TERM)?;
        self.ended(host).await.map(drop)
    }

    /// Ends a node without a warning, as a power cut does.
    pub async fn crash(&mut self, host: &str) -> anyhow::Result<()> {
        self.signal(host, Signal::KILL)?;
        self.ended(host).await.map(drop)
    }

    pub(crate) fn signal(&self, host: &str, signal: Signal) -> anyhow::Result<()> {
        let id = Pid::from_raw(self.process_id(host)?.try_into()?);
        Ok(kill_process(id.context("the process id is 0")?, signal)?)
    }

    /// Waits for the end of a node that has received a signal.
    pub(crate) async fn ended(&mut self, host: &str) -> anyhow::Result<ExitStatus> {
        let mut process = self.node(host)?.process.take().context("it does not run")?;
        let ended = timeout(scaled(PATIENCE), process.wait()).await;
        Ok(ended.with_context(|| format!("{host}: the node does not end"))??)
    }

    pub(crate) fn process_id(&self, host: &str) -> anyhow::Result<u32> {
        let process = self.nodes.get(host).and_then(|node| node.process.as_ref());
        let id = process.and_then(Child::id);
        id.with_context(|| format!("{host}: no node runs"))
    }

    /// Replaces the program of a host by the tested one. Its node keeps running.
    pub(crate) fn install_tested_program(&mut self, host: &str) -> anyhow::Result<()> {
        self.node(host)?.start.program = None;
        Ok(())
    }

    /// The `opus-node` that is tested.
    pub(crate) fn tested_program(&self) -> &Path {
        &self.program
    }

    /// Adds a result that is no time.
    pub(crate) fn note(&mut self, result: String) {
        self.notes.push(result);
    }

    /// Reports a figure whose aim is 0, and which a known defect raises up to `known_max`. The
    /// defects depend on races, so a run may also meet the aim.
    pub(crate) fn known(&mut self, figure: &str, value: u64, known_max: u64) -> anyhow::Result<()> {
        let miss = format!("{figure}: {value}; the aim is 0, and up to {known_max} is known");
        ensure!(value <= known_max, miss);
        self.known_misses.extend((value > 0).then_some(miss));
        Ok(())
    }

    /// Hosts whose nodes run.
    pub fn running(&self) -> Vec<String> {
        let running = self.nodes.iter().filter(|(_, node)| node.process.is_some());
        running.map(|(host, _)| host.clone()).collect()
    }

    /// Status of a node, if it answers.
    pub async fn status(&mut self, host: &str) -> Option<Status> {
        let status = ask(host, &NodeStatus {}).await.ok()?;
        if let Ok(node) = self.node(host) {
            node.peer_id = Some(status.peer_id.clone());
        }
        Some(status)
    }

    /// A subcommand of the node's program, with the words of `line`, in the host's directory.
    pub(crate) fn command(&self, host: &str, line: &str) -> anyhow::Result<Command> {
        let node = self
            .nodes
            .get(host)
            .with_context(|| format!("{host}: no node was started"))?;
        let program = node.start.program.as_ref().unwrap_or(&self.program);
        let mut command = self.program(host, program)?;
        command.args(line.split(' ')).current_dir(directory(host));
        Ok(command)
    }

    /// A program on a host, with a clean environment.
    pub(crate) fn program(&self, host: &str, program: &Path) -> anyhow::Result<Command> {
        let mut command = Command::from(self.net.host(host)?.command(program));
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", directory(host))
            .env("OPUS_SHARE_TO", "anyone")
            .current_dir(DIR)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        Ok(command)
    }

    /// Address of the node on `other` that the operator of `host` configures.
    fn address(&self, host: &str, other: &str) -> anyhow::Result<String> {
        let id = self.nodes.get(other).and_then(|node| node.peer_id.as_ref());
        let id = id.map_or_default(|id| format!("/p2p/{id}"));
        let ip = match self.net.address(other, self.net.has_v4(host)?)? {
            IpAddr::V4(ip) => format!("/ip4/{ip}"),
            IpAddr::V6(ip) => format!("/ip6/{ip}"),
        };
        Ok(format!("{ip}/tcp/{PORT}{id}"))
    }

    fn node(&mut self, host: &str) -> anyhow::Result<&mut Node> {
        let node = self.nodes.get_mut(host);
        node.with_context(|| format!("{host}: no node was started"))
    }

    /// Fails if a task of a node has panicked.
    pub(crate) fn ensure_no_panic(&self) -> anyhow::Result<()> {
        for host in self.nodes.keys() {
            let log = log_of(host);
            let lines = log.lines().skip_while(|line| !line.contains("panicked"));
            let panic = lines.take(2).collect::<Vec<_>>().join(" ");
            ensure!(panic.is_empty(), "{host}: {panic}");
        }
        Ok(())
    }

    /// Fails if a node has banned a peer.
    pub(crate) fn ensure_no_ban(&self) -> anyhow::Result<()> {
        let banned = self.logged("PEER_ABUSE");
        ensure!(banned.is_empty(), "{banned:?} banned a peer");
        Ok(())
    }

    /// Hosts whose log contains `text`.
    pub fn logged(&self, text: &str) -> Vec<&str> {
        let hosts = self.nodes.keys().map(String::as_str);
        hosts.filter(|host| log_of(host).contains(text)).collect()
    }
}

/// Copies the logs of each host to `to`.
pub(crate) fn save_logs(to: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    for host in fs::read_dir(DIR)?.flatten() {
        for name in ["log", EVENTS] {
            let file = host.path().join(name);
            if file.exists() {
                fs::copy(file, to.join(host.file_name()).with_extension(name))?;
            }
        }
    }
    Ok(())
}

/// Directory of files for a host.
pub(crate) fn directory(host: &str) -> PathBuf {
    Path::new(DIR).join(host)
}

pub(crate) fn socket(host: &str) -> PathBuf {
    directory(host).join("socket")
}

fn log_of(host: &str) -> String {
    fs::read_to_string(directory(host).join("log")).unwrap_or_default()
}

fn last_lines(host: &str) -> String {
    let log = log_of(host);
    let lines: Vec<&str> = log.lines().rev().take(5).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}

/// Calls a method of the node on a host.
pub(crate) async fn ask<M: Call>(host: &str, params: &M) -> Result<M::Answer, CallError> {
    let client = Client::connect(&[socket(host)], "testbed").await?;
    client.call(params).await
}
