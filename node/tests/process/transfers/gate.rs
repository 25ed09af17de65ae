//! A socket between `receive` and its node, at which a test holds a transfer half way.

use std::{io, path::PathBuf};

use opus_harness::Process;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    sync::watch,
};

use super::{Pair, spawn};
use crate::bench::ends;

/// A connection passes freely up to this size, so that only pieces wait.
const FREE_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, Default)]
struct GateCount {
    allowed: usize,
    passed: usize,
}

#[derive(Clone)]
pub(super) struct Gate(watch::Sender<GateCount>);

impl Gate {
    pub(super) fn new(pair: &Pair) -> Self {
        let listener = UnixListener::bind(pair.bench.path("gate")).unwrap();
        let (gate, node) = (Self(watch::Sender::default()), pair.nodes[1].socket.clone());
        let serving = gate.clone();
        tokio::spawn(async move {
            while let Ok((command, _)) = listener.accept().await {
                tokio::spawn(serving.clone().carry(command, node.clone()));
            }
        });
        gate
    }

    /// Starts `receive` behind the gate.
    #[expect(clippy::unused_self, reason = "it needs the gate's socket")]
    pub(super) fn receive(&self, pair: &Pair, flags: &str) -> Process {
        let line = pair.receive_line(&format!("in {flags}"));
        spawn(&pair.bench, &line.replace("b/s", "gate"))
    }

    /// Lets so many more bytes pass, and waits until they have.
    pub(super) async fn pass(&self, bytes: usize) {
        self.0.send_modify(|count| count.allowed += bytes);
        let mut counts = self.0.subscribe();
        let passed = counts.wait_for(|count| count.passed >= count.allowed);
        ends("the pieces", passed).await.unwrap();
    }

    pub(super) fn open(&self) {
        self.0.send_modify(|count| count.allowed = usize::MAX);
    }

    pub(super) fn passed(&self) -> usize {
        self.0.borrow().passed
    }

    async fn carry(self, mut command: UnixStream, node: PathBuf) -> io::Result<()> {
        let mut node = UnixStream::connect(node).await?;
        let ((mut from_node, mut to_node), (mut from_command, mut to_command)) =
            (node.split(), command.split());

        let down = async {
            let (mut buffer, mut total) = (vec![0; 16 << 10], 0);
            let mut counts = self.0.subscribe();
            while let count @ 1.. = from_node.read(&mut buffer).await? {
                total += count;
                if total > FREE_BYTES {
                    drop(counts.wait_for(|count| count.passed < count.allowed).await);
                    self.0.send_modify(|all| all.passed += count);
                }
                to_command.write_all(&buffer[..count]).await?;
            }
            Ok(())
        };
        tokio::select! {
            ended = down => ended,
            ended = tokio::io::copy(&mut from_command, &mut to_node) => ended.map(drop),
        }
    }
}
