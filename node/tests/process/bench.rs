//! Test harness: a temporary directory, and node processes in it.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{ExitStatus, Output, Stdio},
    time::Duration,
};

use opus_ipc::{
    client::{CallError, Client},
    message::{Check, NodeDoctor, NodePeers, NodeStatus, PeerLine, Status},
    method::Call,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::{
    process::{Child, Command},
    task::JoinHandle,
};

/// Listens on loopback, TCP and QUIC.
pub(crate) const TCP: &str = "/ip4/127.0.0.1/tcp/0";
pub(crate) const QUIC: &str = "/ip4/127.0.0.1/udp/0/quic-v1";

/// Poll interval for conditions that have no event.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Lines of a node's log that a failed test shows.
const LOG_LINES: usize = 50;

/// Timeout of every wait. Only a hang reaches it.
pub(crate) fn wait_timeout() -> Duration {
    let factor = std::env::var("OPUS_TIME_FACTOR")
        .ok()
        .and_then(|factor| factor.parse().ok());
    Duration::from_secs(30) * factor.unwrap_or(1)
}

/// Polls until `check` returns a value. Panics with `what` after the timeout.
pub(crate) async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(seen) = check().await {
                return seen;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let seen = tokio::time::timeout(wait_timeout(), polling).await;
    seen.unwrap_or_else(|_| panic!("timed out waiting for: {what}"))
}

/// Awaits `task`. Panics with `what` if it hangs.
pub(crate) async fn ends<T>(what: &str, task: impl Future<Output = T>) -> T {
    let ended = tokio::time::timeout(wait_timeout() * 4, task).await;
    ended.unwrap_or_else(|_| panic!("timed out: {what}"))
}

/// Deterministic pseudo-random bytes.
pub(crate) fn noise(bytes: usize) -> Vec<u8> {
    let word = |n: u32| n.wrapping_mul(2_654_435_761).rotate_left(9).to_le_bytes();
    (1..).flat_map(word).take(bytes).collect()
}

/// A temporary directory, in which the program runs with a clean environment.
#[derive(Debug)]
pub(crate) struct Bench(tempfile::TempDir);

impl Bench {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Replaces a file atomically, so that a node that reloads it never reads half of it.
    pub(crate) fn replace(&self, name: &str, text: &str) {
        let staged = self.path(&format!("{name}.new"));
        fs::write(&staged, text).unwrap();
        fs::rename(staged, self.path(name)).unwrap();
    }

    /// `opus-node` with the words of `line`.
    pub(crate) fn command(&self, line: &str) -> Command {
        self.command_of(Path::new(env!("CARGO_BIN_EXE_opus-node")), line)
    }

    /// Like [`Self::command`], with another build of the program.
    pub(crate) fn command_of(&self, program: &Path, line: &str) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(self.0.path())
            .env_clear()
            .env("HOME", self.0.path())
            .args(line.split_whitespace())
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    /// Runs a subcommand to completion.
    pub(crate) async fn run(&self, line: &str) -> Output {
        ends(line, self.command(line).output()).await.unwrap()
    }

    /// Runs a subcommand that must succeed, and parses its JSON output.
    pub(crate) async fn json(&self, line: &str) -> Value {
        json(line, &self.run(&format!("{line} --json")).await)
    }

    /// Creates the complete application `film`, and deploys it on the node in the directory `name`.
    pub(crate) async fn deploy_film(&self, name: &str) {
        let spec = "name = \"film\"\nkind = \"multicast\"\nversion = 1\n[sla]\nreliability = 1.0\n";
        fs::write(self.path("film.toml"), spec).unwrap();
        self.json("id new --out owner.key").await;
        self.json("app sign film.toml --key owner.key --out film.app")
            .await;
        self.json(&format!("--socket {name}/s app deploy film.app"))
            .await;
    }

    /// Starts a subcommand in the background. The task yields its JSON output.
    pub(crate) fn start(&self, line: &str) -> JoinHandle<Value> {
        let mut command = self.command(&format!("{line} --json"));
        let line = line.to_owned();
        tokio::spawn(async move { json(&line, &command.output().await.unwrap()) })
    }

    /// A node in the directory `name`, started with its own state, socket and `flags`.
    pub(crate) async fn node(&self, name: &str, flags: &str) -> Node {
        let mut node = self.unstarted(name, flags);
        node.start().await;
        node
    }

    /// Prepares a node without starting it.
    pub(crate) fn unstarted(&self, name: &str, flags: &str) -> Node {
        self.unstarted_by(Path::new(env!("CARGO_BIN_EXE_opus-node")), name, flags)
    }

    /// Like [`Self::unstarted`], with another build of the program.
    pub(crate) fn unstarted_by(&self, program: &Path, name: &str, flags: &str) -> Node {
        let dir = self.path(name);
        fs::create_dir_all(&dir).unwrap();
        let line = format!("run --data-dir {name}/d --socket {name}/s {flags}");
        Node {
            command: self.command_of(program, &line),
            socket: dir.join("s"),
            dir,
            process: None,
        }
    }
}

fn json(line: &str, output: &Output) -> Value {
    let errors = errors(output);
    assert_eq!(code(output), 0, "{line}: {errors}");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{line}: {e}: {errors}"))
}

pub(crate) fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

pub(crate) fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A node process. Killed when dropped.
#[derive(Debug)]
pub(crate) struct Node {
    command: Command,
    pub(crate) dir: PathBuf,
    pub(crate) socket: PathBuf,
    process: Option<Child>,
}

impl Node {
    /// Starts the process and waits until its socket answers.
    pub(crate) async fn start(&mut self) -> Status {
        self.spawn();
        self.answers().await
    }

    /// Starts the node and returns it.
    pub(crate) async fn started(mut self) -> Self {
        self.start().await;
        self
    }

    /// Starts the process, with the same arguments each time.
    pub(crate) fn spawn(&mut self) {
        assert!(self.process.is_none(), "one process at a time");
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())
            .unwrap();
        self.process = Some(self.command.stderr(log).spawn().unwrap());
    }

    /// Waits until the socket answers.
    pub(crate) async fn answers(&mut self) -> Status {
        let (socket, process) = (&self.socket, self.process.as_mut().unwrap());
        eventually("the socket answers", async || {
            let status = ask(socket, &NodeStatus {}).await.ok();
            let ended = process.try_wait().unwrap();
            assert!(
                ended.is_none() || status.is_some(),
                "the node ended: {ended:?}"
            );
            status
        })
        .await
    }

    /// Waits until the socket of an externally started node answers.
    pub(crate) async fn answers_elsewhere(&self) -> Status {
        eventually("the socket answers", async || {
            ask(&self.socket, &NodeStatus {}).await.ok()
        })
        .await
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.as_ref().and_then(Child::id).unwrap()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(i32::try_from(self.pid()).unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) async fn kill(&mut self) {
        self.signal(Signal::KILL);
        assert!(!self.ended().await.success());
    }

    /// Waits for the process to exit.
    pub(crate) async fn ended(&mut self) -> ExitStatus {
        let mut process = self.process.take().unwrap();
        ends("the process", process.wait()).await.unwrap()
    }

    pub(crate) async fn status(&self) -> Status {
        self.ask(&NodeStatus {}).await
    }

    pub(crate) async fn peers(&self) -> Vec<PeerLine> {
        self.ask(&NodePeers {}).await
    }

    pub(crate) async fn doctor(&self) -> Vec<Check> {
        self.ask(&NodeDoctor {}).await
    }

    async fn ask<M: Call>(&self, params: &M) -> M::Answer {
        ask(&self.socket, params)
            .await
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Waits until the node is connected to the peer `id`.
    pub(crate) async fn knows(&self, id: &str) {
        eventually(&format!("a connection to {id}"), async || {
            self.peers()
                .await
                .iter()
                .any(|line| line.peer == id)
                .then_some(())
        })
        .await;
    }

    /// Waits for a listen address with this protocol.
    pub(crate) async fn address(&self, protocol: &str) -> String {
        eventually(&format!("an address with {protocol}"), async || {
            let listen = self.status().await.listen;
            listen
                .into_iter()
                .find(|address| address.contains(protocol))
        })
        .await
    }

    /// Resident memory, bytes.
    pub(crate) fn rss(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    }

    /// The node's standard error from all its runs.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join("log")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(LOG_LINES)..];
            eprintln!("-- {}:\n{}", self.dir.display(), last.join("\n"));
        }
    }
}

pub(crate) async fn ask<M: Call>(socket: &Path, params: &M) -> Result<M::Answer, CallError> {
    Client::connect(&[socket.to_owned()], "test")
        .await?
        .call(params)
        .await
}
