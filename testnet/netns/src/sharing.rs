//! `share` and `forward` between homes, and the events that they print.

use std::{
    fs::{self, File},
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_harness::{poll_for, scaled};
use serde_json::Value;

use crate::{
    Bed, Home, Line, Start,
    bed::{EVENTS, PATIENCE, directory},
    sandbox,
    traffic::{CheckedStream, EchoServer, SERVER_PORT},
};

/// The port on which `forward` listens, for TCP and UDP.
pub(crate) const FORWARD_PORT: u16 = 9_000;

/// The public hosts.
pub(crate) const RELAYS: [&str; 2] = ["p1", "p2"];

/// Settings of a node without rate limits, for which either public node suffices.
pub(crate) fn unlimited() -> Start {
    Start::from(&RELAYS)
        .with("--set=limits.up=none")
        .with("--set=limits.down=none")
}

impl Bed {
    /// Starts nodes on [`RELAYS`] and in the homes, and waits until `a1` has a relay.
    pub(crate) async fn start_homes(
        &mut self,
        homes: &[Home],
        start: impl Fn(&str) -> Start,
    ) -> anyhow::Result<()> {
        sandbox::mount_proc()?;
        self.build(2, Line::V4, homes)?;
        for host in RELAYS {
            self.start(host, start(host)).await?;
        }
        for home in homes {
            let host = format!("{}1", home.name);
            self.spawn(&host, start(&host))?;
        }
        self.relayed("a1", 2 * PATIENCE).await.map(drop)
    }

    /// Starts a server at `a1`, and shares it.
    pub(crate) async fn share_echo(&self) -> anyhow::Result<EchoServer> {
        let server = self.echo_server("a1")?;
        self.share(&format!("{SERVER_PORT} {SERVER_PORT}/udp"))
            .await?;
        Ok(server)
    }

    /// Shares ports of `a1`.
    pub(crate) async fn share(&self, ports: &str) -> anyhow::Result<()> {
        let line = format!("share {ports} --name box --key owner.key");
        self.keep_running("a1", &line).await
    }

    /// Leads [`FORWARD_PORT`] of a host to the shared server.
    pub(crate) async fn forward(&self, host: &str) -> anyhow::Result<()> {
        self.learns(host, "box").await?;
        let ports = format!("{FORWARD_PORT}:{SERVER_PORT}");
        let line = format!("forward box {ports} {ports}/udp");
        self.keep_running(host, &line).await
    }

    /// The same, and returns a first connection once its path is `via`.
    pub(crate) async fn forward_via(&self, host: &str, via: &str) -> anyhow::Result<CheckedStream> {
        self.forward(host).await?;
        let stream = self.echo_client(host, FORWARD_PORT).await?;
        await_path(host, via, PATIENCE).await?;
        Ok(stream)
    }

    /// Starts a subcommand that runs until the case ends, and waits until it is ready.
    async fn keep_running(&self, host: &str, line: &str) -> anyhow::Result<()> {
        let dir = directory(host);
        self.command(host, line)?
            .args(["--json", "--socket", "socket"])
            .stdout(File::create(dir.join(EVENTS))?)
            .stderr(File::options().append(true).open(dir.join("log"))?)
            .kill_on_drop(false)
            .spawn()?;
        let ready = poll_for(scaled(PATIENCE), async || events(host, "ready").pop()).await;
        ensure!(
            ready.is_some(),
            "{host}: {line}: {:?}",
            events(host, "ended")
        );
        Ok(())
    }
}

/// The events of one kind that the host's subcommand has printed.
pub(crate) fn events(host: &str, name: &str) -> Vec<Value> {
    let text = fs::read_to_string(directory(host).join(EVENTS)).unwrap_or_default();
    let events = text.lines().flat_map(serde_json::from_str::<Value>);
    events.filter(|event| event["event"] == name).collect()
}

/// Waits until the latest path that `forward` has printed is `via`.
pub(crate) async fn await_path(host: &str, via: &str, limit: Duration) -> anyhow::Result<()> {
    let path = poll_for(scaled(limit), async || {
        events(host, "path").pop_if(|path| path["via"] == via && path["peer"].is_string())
    });
    let path = path.await.map(drop);
    path.with_context(|| format!("{host}: the path is not {via}: {:?}", events(host, "path")))
}

/// Waits until `forward` has reported more than `earlier` cuts, and returns the last cause.
pub(crate) async fn await_cut(host: &str, earlier: usize) -> anyhow::Result<String> {
    let why = poll_for(scaled(PATIENCE), async || {
        let cuts = events(host, "cut");
        let why = cuts.get(earlier..)?.last()?["why"].as_str()?;
        (!why.is_empty()).then(|| why.to_owned())
    });
    why.await.context("`forward` names no cause of the cut")
}
