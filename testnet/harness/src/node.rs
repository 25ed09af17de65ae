//! A node process. A panic message in its log fails the test.

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitStatus,
};

use opus_ipc::{
    client::{CallError, Client},
    message::{AppAttach, As, Check, NodeDoctor, NodePeers, NodeStatus, PeerLine, Status},
    method::Call,
};
use rustix::process::Signal;
use tokio::process::{Child, Command};

use crate::{ends, eventually, process::Log, send_signal, until};

/// Killed when dropped.
#[derive(Debug)]
pub struct Node {
    /// Starts the process, each time.
    pub command: Command,
    pub dir: PathBuf,
    pub socket: PathBuf,
    pub child: Option<Child>,
    log: Log,
}

impl Node {
    /// Prepares a node that `command` starts, with its socket and its log in `dir`.
    pub fn new(mut command: Command, dir: PathBuf) -> Self {
        fs::create_dir_all(&dir).unwrap();
        let log = Log::open(dir.join("log"));
        command.stderr(log.writer());
        Self {
            command,
            socket: dir.join("s"),
            dir,
            child: None,
            log,
        }
    }

    /// Starts the process and waits until its socket answers.
    pub async fn start(&mut self) -> Status {
        self.spawn();
        self.answers().await
    }

    /// Starts the node and returns it.
    pub async fn started(mut self) -> Self {
        self.start().await;
        self
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "one process at a time");
        self.child = Some(self.command.spawn().unwrap());
    }

    /// Waits until the socket answers.
    pub async fn answers(&mut self) -> Status {
        let (socket, process) = (&self.socket, self.child.as_mut().unwrap());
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
    pub async fn answers_elsewhere(&self) -> Status {
        eventually("the socket answers", async || {
            ask(&self.socket, &NodeStatus {}).await.ok()
        })
        .await
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().and_then(Child::id).unwrap()
    }

    pub fn signal(&self, signal: Signal) {
        send_signal(self.child.as_ref().unwrap(), signal);
    }

    /// Sends SIGTERM and expects the exit code 0.
    pub async fn stop(&mut self) {
        self.signal(Signal::TERM);
        assert_eq!(self.ended().await.code(), Some(0));
    }

    /// Sends SIGKILL and waits for the exit.
    pub async fn kill(&mut self) {
        self.signal(Signal::KILL);
        assert!(!self.ended().await.success());
    }

    /// Waits for the process to exit.
    pub async fn ended(&mut self) -> ExitStatus {
        let mut process = self.child.take().unwrap();
        ends("the process", process.wait()).await.unwrap()
    }

    pub async fn status(&self) -> Status {
        self.ask(&NodeStatus {}).await
    }

    /// Its peer id.
    pub async fn id(&self) -> String {
        self.status().await.peer_id
    }

    pub async fn peers(&self) -> Vec<PeerLine> {
        self.ask(&NodePeers {}).await
    }

    pub async fn doctor(&self) -> Vec<Check> {
        self.ask(&NodeDoctor {}).await
    }

    /// Makes a call that must succeed.
    pub async fn ask<M: Call>(&self, params: &M) -> M::Answer {
        let answer = ask(&self.socket, params).await;
        answer.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Connects a program with this name.
    pub async fn connect(&self, name: &str) -> Client {
        let sockets = std::slice::from_ref(&self.socket);
        Client::connect(sockets, name).await.unwrap()
    }

    /// Attaches a program once the node knows `app`. It stays attached as long as the client lives.
    pub async fn attach(&self, app: &str, role: As) -> Client {
        let (client, params) = (self.connect(app).await, attachment(app, role));
        eventually("an attachment", async || client.call(&params).await.ok()).await;
        client
    }

    /// Waits until the node is connected to the peer `id`.
    pub async fn knows(&self, id: &str) {
        let is_connected = async || self.peers().await.iter().any(|line| line.peer == id);
        until(&format!("a connection to {id}"), is_connected).await;
    }

    /// Waits for a listen address with this protocol.
    pub async fn address(&self, protocol: &str) -> String {
        eventually(&format!("an address with {protocol}"), async || {
            let listen = self.status().await.listen;
            listen
                .into_iter()
                .find(|address| address.contains(protocol))
        })
        .await
    }

    /// Resident memory, bytes.
    pub fn rss(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    }

    /// The node's standard error from all its runs.
    pub fn log(&self) -> String {
        self.log.text()
    }

    /// Waits for a line of the log that contains `words`.
    pub async fn logs(&self, words: &str) -> String {
        eventually(words, async || self.log.find(words)).await
    }
}

/// The parameters of an attachment without options.
pub fn attachment(app: &str, role: As) -> AppAttach {
    AppAttach {
        app: app.to_owned(),
        role,
        lease: None,
        ports: None,
        resume: None,
    }
}

/// Makes one call on a connection of its own.
pub async fn ask<M: Call>(socket: &Path, params: &M) -> Result<M::Answer, CallError> {
    Client::connect(&[socket.to_owned()], "test")
        .await?
        .call(params)
        .await
}
