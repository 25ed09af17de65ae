//! The machines of an event: each has a node, and runs `opus-live` against it.

use std::{
    cell::{Cell, RefCell},
    env,
    path::{Path, PathBuf},
};

use opus_harness::{Bench, Node, Process, ask, is_isolated};
use opus_ipc::message::{OverlayShow, Place};
use rustix::process::Signal;
use tokio::process::Command;

const OPUS_LIVE: &str = env!("CARGO_BIN_EXE_opus-live");

/// Earlier nodes that a new node dials. With three, one is alive in every test.
const BOOTSTRAP_MAX: usize = 3;

/// A temporary directory, and the network of the nodes in it.
pub(crate) struct Network {
    pub(crate) bench: Bench,
    addresses: RefCell<Vec<String>>,
    /// Numbers ports and output files.
    counter: Cell<u16>,
}

/// How a machine differs from the usual one.
#[derive(Default)]
pub(crate) struct Setup {
    /// Environment of the node and of `opus-live`.
    pub(crate) environment: Vec<(&'static str, String)>,
}

pub(crate) struct Machine<'a> {
    network: &'a Network,
    name: String,
    environment: Vec<(&'static str, String)>,
    pub(crate) node: Node,
    pub(crate) peer_id: String,
    /// The port of this machine's relay.
    pub(crate) http_port: u16,
}

/// A running `opus-live start`.
pub(crate) struct Source {
    pub(crate) process: Process,
    /// The event's name in the printed command for volunteers.
    pub(crate) app: String,
}

/// A running `opus-live relay`.
pub(crate) struct Relay {
    pub(crate) process: Process,
    /// The printed URL, which ends with `/hall1`.
    pub(crate) url: String,
}

impl Network {
    pub(crate) fn new() -> Self {
        Self {
            bench: Bench::new(node_program()),
            addresses: RefCell::default(),
            counter: Cell::new(0),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.bench.path(name)
    }

    /// Starts a node that joins the earlier ones.
    pub(crate) async fn machine(&self, name: &str) -> Machine<'_> {
        self.machine_with(name, Setup::default()).await
    }

    pub(crate) async fn machine_with(&self, name: &str, setup: Setup) -> Machine<'_> {
        let port = self.port();
        let flags =
            format!("--listen /ip4/127.0.0.1/tcp/{port} --no-mdns --set metrics=127.0.0.1:0");
        let mut node = self.bench.unstarted(name, &flags);
        node.command.envs(setup.environment.clone());
        for address in self.addresses.borrow().iter().take(BOOTSTRAP_MAX) {
            node.command.args(["--bootstrap", address]);
        }
        let peer_id = node.start().await.peer_id;
        let address = node.address("/tcp/").await;
        self.addresses.borrow_mut().push(address);
        Machine {
            network: self,
            name: name.to_owned(),
            environment: setup.environment,
            node,
            peer_id,
            http_port: self.port(),
        }
    }

    /// `program` with the words of `line`, in the directory and with a clean environment.
    pub(crate) fn command(&self, program: &Path, line: &str) -> Command {
        self.bench.tool(program, line)
    }

    /// Starts the program that the first word of `line` names.
    pub(crate) fn start(&self, line: &str) -> Process {
        let (program, line) = line.split_once(' ').unwrap();
        self.spawn(program, &mut self.command(program.as_ref(), line))
    }

    pub(crate) fn spawn(&self, name: &str, command: &mut Command) -> Process {
        Process::spawn(command, &self.path(&format!("{name}-{}", self.next())))
    }

    /// A port that stays free while its process restarts; 0 in a shared network.
    fn port(&self) -> u16 {
        if is_isolated() {
            10_000 + self.next()
        } else {
            0
        }
    }

    fn next(&self) -> u16 {
        self.counter.replace(self.counter.get() + 1)
    }
}

impl Machine<'_> {
    /// Starts `opus-live` with the words of `line`.
    pub(crate) fn live(&self, line: &str) -> Process {
        let mut command = self.network.command(OPUS_LIVE.as_ref(), line);
        command.envs(self.environment.clone());
        command.env("HOME", self.network.path(&self.name));
        command.env("OPUS_SOCKET", format!("{}/s", self.name));
        self.network.spawn(&self.name, &mut command)
    }

    /// Starts the event `hall1`. Further flags may follow the playlist in `from`.
    pub(crate) async fn source(&self, from: &str) -> Source {
        let mut process = self.live(&format!("start hall1 --key owner.key --from {from}"));
        process.prints("hall1 is on the air").await;
        let command = process.prints("opus-live relay hall1").await;
        let app = command.split(' ').find(|word| word.starts_with("hall1"));
        Source {
            process,
            app: app.unwrap().to_owned(),
        }
    }

    /// Runs the source's command while the event has a source.
    pub(crate) async fn standby(&self, from: &str) -> Process {
        let mut process = self.live(&format!("start hall1 --key owner.key --from {from}"));
        process.prints("hall1 has a source; standing by").await;
        process
    }

    pub(crate) async fn relay(&self, app: &str, flags: &str) -> Relay {
        let listen = format!("--listen 127.0.0.1:{}", self.http_port);
        let mut process = self.live(&format!("relay {app} --up 200Mbit/s {listen} {flags}"));
        let url = process.prints("").await;
        assert!(
            url.starts_with("http://127.0.0.1:") && url.ends_with("/hall1"),
            "{url}"
        );
        Relay { process, url }
    }

    /// `kill -9` of the node and of `program` at once, as in a power cut.
    pub(crate) async fn crash(&mut self, program: &mut Process) {
        program.assert_running();
        program.signal(Signal::KILL);
        self.node.kill().await;
        program.ended().await;
    }

    /// The node's position in the tree of `app`, once it is a member.
    pub(crate) async fn place(&self, app: &str) -> Option<Place> {
        let show = OverlayShow {
            app: app.to_owned(),
        };
        Some(ask(&self.node.socket, &show).await.ok()?.place)
    }
}

fn node_program() -> PathBuf {
    let built = || Path::new(OPUS_LIVE).with_file_name("opus-node");
    let program = env::var_os("OPUS_NODE").map_or_else(built, PathBuf::from);
    assert!(
        program.is_file(),
        "{} is missing; run `cargo build --bin opus-node`, or name a node in OPUS_NODE",
        program.display()
    );
    std::path::absolute(program).unwrap()
}
