//! A command that runs in the background, with pipes for its input and output.

use std::process::Stdio;

use rustix::process::Signal;
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdout, Command},
};

use crate::{Bench, ends, send_signal};

/// Killed when dropped.
#[derive(Debug)]
pub struct Running {
    pub child: Child,
    pub output: BufReader<ChildStdout>,
}

impl Running {
    /// `opus-node` with the words of `line`.
    pub fn start(bench: &Bench, line: &str) -> Self {
        Self::spawn(&mut bench.command(line))
    }

    pub fn spawn(command: &mut Command) -> Self {
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, output }
    }

    /// Starts `line` with `--json` at the node in the directory `node`, and waits for `ready`.
    pub async fn ready(bench: &Bench, node: &str, line: &str) -> (Self, Value) {
        let mut running = Self::start(bench, &format!("--socket {node}/s {line} --json"));
        let ready = running.event("ready").await;
        (running, ready)
    }

    pub async fn write(&mut self, bytes: impl AsRef<[u8]>) {
        let input = self.child.stdin.as_mut().unwrap();
        ends("writing", input.write_all(bytes.as_ref()))
            .await
            .unwrap();
    }

    /// The next line of output, without its newline.
    pub async fn line(&mut self) -> String {
        let mut line = String::new();
        ends("a line", self.output.read_line(&mut line))
            .await
            .unwrap();
        assert_eq!(line.pop(), Some('\n'), "the output has ended");
        line
    }

    /// Skips to the next event called `name`.
    pub async fn event(&mut self, name: &str) -> Value {
        loop {
            let event: Value = serde_json::from_str(&self.line().await).unwrap();
            if event["event"] == name {
                return event;
            }
            assert_ne!(event["event"], "ended", "before {name}: {event}");
        }
    }

    pub fn signal(&self, signal: Signal) {
        send_signal(&self.child, signal);
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Closes the input, and returns the exit code.
    pub async fn exit(&mut self) -> i32 {
        let status = ends("the exit", self.child.wait()).await.unwrap();
        status.code().unwrap_or_else(|| panic!("{status}"))
    }

    /// Waits for the event `ended`, and returns the exit code.
    pub async fn ended(mut self) -> i32 {
        assert!(self.event("ended").await["why"].is_string());
        self.exit().await
    }
}
