//! Three members of etcd with default settings, each on a host of its own.

use std::{collections::BTreeMap, fs::File, path::Path, process::Command};

use anyhow::Context;
use http_body_util::Full;
use hyper::Request;
use opus_harness::{poll_for, scaled};
use serde_json::Value;
use tokio::process::Child;

use super::door::{open_http1, send_http1};
use crate::{
    Bed,
    bed::{PATIENCE, directory},
    run::Missing,
};

pub(super) const CLIENT_PORT: u16 = 2_379;
pub(super) const PEER_PORT: u16 = 2_380;

/// A cluster. Dropping it kills its members.
#[derive(Debug)]
pub(super) struct Members {
    hosts: [&'static str; 3],
    processes: BTreeMap<&'static str, Child>,
}

/// Returns the first line of `etcd --version`.
pub(super) fn version() -> Result<String, Missing> {
    let output = Command::new("etcd").arg("--version").output();
    let output = output.map_err(|_| Missing {
        what: "etcd is not installed (Debian: etcd-server)".to_owned(),
        required: "OPUS_REQUIRE_TOOLS",
    })?;

    let printed = String::from_utf8_lossy(&output.stdout);
    Ok(printed.lines().next().unwrap_or_default().to_owned())
}

impl Members {
    pub(super) fn start(bed: &Bed, hosts: [&'static str; 3]) -> anyhow::Result<Self> {
        let processes = BTreeMap::new();
        let mut members = Self { hosts, processes };

        for host in hosts {
            members.spawn(bed, host)?;
        }
        Ok(members)
    }

    /// Starts a member, or starts it again.
    pub(super) fn spawn(&mut self, bed: &Bed, host: &'static str) -> anyhow::Result<()> {
        let url = |host| {
            anyhow::Ok(format!(
                "http://{}:{PEER_PORT}",
                bed.net.address(host, true)?
            ))
        };
        let mut cluster = Vec::new();
        for member in self.hosts {
            cluster.push(format!("{member}={}", url(member)?));
        }
        let (peers, clients) = (url(host)?, format!("http://127.0.0.1:{CLIENT_PORT}"));
        let log = File::options()
            .create(true)
            .append(true)
            .open(directory(host).join("log"))?;

        let mut command = bed.program(host, Path::new("etcd"))?;
        command
            .args(["--name", host, "--initial-cluster", &cluster.join(",")])
            .args([
                "--listen-peer-urls",
                &peers,
                "--initial-advertise-peer-urls",
                &peers,
            ])
            .args([
                "--listen-client-urls",
                &clients,
                "--advertise-client-urls",
                &clients,
            ])
            .arg("--data-dir")
            .arg(directory(host).join("data"))
            .stderr(log);
        self.processes.insert(host, command.spawn()?);
        Ok(())
    }

    pub(super) async fn kill(&mut self, host: &str) -> anyhow::Result<()> {
        let mut process = self.processes.remove(host).context("it does not run")?;
        Ok(process.kill().await?)
    }

    pub(super) fn process_id(&self, host: &str) -> anyhow::Result<u32> {
        let id = self.processes.get(host).and_then(Child::id);
        id.with_context(|| format!("{host}: no etcd runs"))
    }

    /// Waits until all members know the same leader, and returns it.
    pub(super) async fn await_healthy(&self, bed: &Bed) -> anyhow::Result<&'static str> {
        let agreed = async || {
            let mut statuses = Vec::new();
            for host in self.hosts {
                statuses.push(status(bed, host).await.ok()?);
            }

            let leads = |member: &Value| {
                statuses
                    .iter()
                    .all(|status| status["leader"] == member["header"]["member_id"])
            };
            Some(self.hosts[statuses.iter().position(leads)?])
        };
        poll_for(scaled(PATIENCE), agreed)
            .await
            .context("etcd elects no leader")
    }
}

async fn status(bed: &Bed, host: &str) -> anyhow::Result<Value> {
    let request = Request::post("/v3/maintenance/status").header("host", "127.0.0.1");
    let mut sender = open_http1(bed, host, CLIENT_PORT).await?;

    let body = send_http1(&mut sender, request.body(Full::from("{}"))?).await?;
    Ok(serde_json::from_slice(&body)?)
}
