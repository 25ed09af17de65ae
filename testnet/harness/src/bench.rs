//! A temporary directory, and the commands and nodes in it.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Output, Stdio},
};

use serde_json::Value;
use tokio::{process::Command, task::JoinHandle};

use crate::{Node, assert_no_panic, ends};

/// Listens on loopback, TCP and QUIC.
pub const TCP: &str = "/ip4/127.0.0.1/tcp/0";
pub const QUIC: &str = "/ip4/127.0.0.1/udp/0/quic-v1";

/// The end of a spec for a complete application.
pub const COMPLETE: &str = "[sla]\nreliability = 1.0\n";

/// The end of a spec in which every node may send or serve.
const OPEN: &str = "\n[access]\nsend = \"any\"\nserve = \"any\"\n";

/// A temporary directory, in which programs run with a clean environment.
///
/// The node `NAME` has the socket `NAME/s` and the data directory `NAME/d`.
#[derive(Debug)]
pub struct Bench {
    dir: tempfile::TempDir,
    /// The build of `opus-node` that commands and new nodes use.
    pub program: PathBuf,
}

impl Bench {
    pub fn new(program: impl Into<PathBuf>) -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            program: program.into(),
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces a file atomically, so that a node that reloads it never reads half of it.
    pub fn replace(&self, name: &str, text: &str) {
        let staged = self.path(&format!("{name}.new"));
        fs::create_dir_all(staged.parent().unwrap()).unwrap();
        fs::write(&staged, text).unwrap();
        fs::rename(staged, self.path(name)).unwrap();
    }

    /// `opus-node` with the words of `line`.
    pub fn command(&self, line: &str) -> Command {
        self.command_of(&self.program, line)
    }

    /// Like [`Self::command`], with another program.
    pub fn command_of(&self, program: &Path, line: &str) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(self.dir.path())
            .env_clear()
            .env("HOME", self.dir.path())
            // The tests of audiences remove it.
            .env("OPUS_SHARE_TO", "anyone")
            .args(line.split_whitespace())
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    /// Runs a subcommand to completion.
    pub async fn run(&self, line: &str) -> Output {
        let output = ends(line, self.command(line).output()).await.unwrap();
        assert_no_panic(line, &errors(&output));
        output
    }

    /// Runs a subcommand that must succeed, and returns its output.
    pub async fn text(&self, line: &str) -> String {
        let output = self.run(line).await;
        assert_eq!(code(&output), 0, "{line}: {}", errors(&output));
        printed(&output)
    }

    /// Runs a subcommand that must succeed, and parses its JSON output.
    pub async fn json(&self, line: &str) -> Value {
        let text = self.text(&format!("{line} --json")).await;
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{line}: {error}: {text}"))
    }

    /// Runs a subcommand that must exit with `exit` and report `words`.
    pub async fn fails(&self, line: &str, exit: i32, words: &str) -> Output {
        let output = self.run(line).await;
        let errors = errors(&output);
        assert_eq!(code(&output), exit, "{line}: {errors}");
        assert!(errors.contains(words), "{line}: {errors}");
        output
    }

    /// Starts a subcommand in the background. The task yields its JSON output.
    pub fn start(&self, line: &str) -> JoinHandle<Value> {
        let mut command = self.command(&format!("{line} --json"));
        let line = line.to_owned();
        tokio::spawn(async move {
            let output = command.output().await.unwrap();
            let errors = errors(&output);
            assert_eq!(code(&output), 0, "{line}: {errors}");
            assert_no_panic(&line, &errors);
            serde_json::from_slice(&output.stdout)
                .unwrap_or_else(|e| panic!("{line}: {e}: {errors}"))
        })
    }

    /// Signs `spec` into `NAME.app` with `owner.key`, which it creates once.
    pub async fn sign(&self, name: &str, spec: &str) -> Value {
        self.replace(&format!("{name}.toml"), spec);
        if !self.path("owner.key").exists() {
            self.json("id new --out owner.key").await;
        }
        self.json(&format!(
            "app sign {name}.toml --key owner.key --out {name}.app"
        ))
        .await
    }

    /// Deploys version 1 of an application at `node`, and returns its full name. `rest` is the end
    /// of its spec. Unless that has `[access]`, every node may send or serve.
    pub async fn deploy(&self, node: &str, name: &str, kind: &str, rest: &str) -> String {
        let access = if rest.contains("access") { "" } else { OPEN };
        let spec = format!("name = \"{name}\"\nkind = \"{kind}\"\nversion = 1\n{rest}{access}");
        self.sign(name, &spec).await;
        let deployed = self
            .json(&format!("--socket {node}/s app deploy {name}.app"))
            .await;
        deployed["app"].as_str().unwrap().to_owned()
    }

    /// Deploys the complete application `film` at `node`.
    pub async fn deploy_film(&self, node: &str) {
        self.deploy(node, "film", "multicast", COMPLETE).await;
    }

    /// Sends `bytes` of noise as the application `film` from one node to another, and checks them.
    pub async fn transfer(&self, from: &str, to: &str, bytes: usize) {
        fs::write(self.path("sent"), noise(bytes)).unwrap();
        let receiving = self.start(&format!("--socket {to}/s subscribe film --out copy"));
        let sent = self
            .json(&format!(
                "--socket {from}/s publish film --file sent --sinks 1"
            ))
            .await;
        let received = ends("subscribe", receiving).await.unwrap();
        for field in ["bytes", "frames"] {
            assert_eq!(received[field], sent[field], "{from} to {to}");
        }
        assert!(
            fs::read(self.path("copy")).unwrap() == noise(bytes),
            "{from} to {to}"
        );
        fs::remove_file(self.path("copy")).unwrap();
    }

    /// Starts a node with `flags`.
    pub async fn node(&self, name: &str, flags: &str) -> Node {
        self.unstarted(name, flags).started().await
    }

    /// Starts a node that listens on a TCP port of loopback.
    pub async fn local(&self, name: &str, flags: &str) -> Node {
        self.node(name, &format!("--listen {TCP} --no-mdns {flags}"))
            .await
    }

    /// Like [`Self::local`], with `first` as its bootstrap node.
    pub async fn join(&self, name: &str, first: &Node, flags: &str) -> Node {
        let address = first.address("/tcp/").await;
        self.local(name, &format!("--bootstrap {address} {flags}"))
            .await
    }

    /// Starts local nodes, and waits until the first is connected to all others.
    pub async fn nodes<const N: usize>(&self, names: [&str; N], flags: &str) -> [Node; N] {
        let mut nodes = vec![self.local(names[0], flags).await];
        for name in &names[1..] {
            let node = self.join(name, &nodes[0], flags).await;
            nodes[0].knows(&node.id().await).await;
            nodes.push(node);
        }
        nodes.try_into().unwrap()
    }

    /// Prepares a node without starting it.
    pub fn unstarted(&self, name: &str, flags: &str) -> Node {
        self.unstarted_by(&self.program, name, flags)
    }

    /// Like [`Self::unstarted`], with another build of the program.
    pub fn unstarted_by(&self, program: &Path, name: &str, flags: &str) -> Node {
        let line = format!("run --data-dir {name}/d --socket {name}/s {flags}");
        Node::new(self.command_of(program, &line), self.path(name))
    }
}

/// Deterministic pseudo-random bytes.
pub fn noise(bytes: usize) -> Vec<u8> {
    let word = |n: u32| n.wrapping_mul(2_654_435_761).rotate_left(9).to_le_bytes();
    (1..).flat_map(word).take(bytes).collect()
}

/// Runs a command that must succeed, and returns its output.
pub async fn output_of(mut command: Command) -> String {
    let line = format!("{:?}", command.as_std());
    let output = ends(&line, command.output()).await.unwrap();
    assert!(output.status.success(), "{line}: {}", errors(&output));
    printed(&output)
}

pub fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

pub fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}
