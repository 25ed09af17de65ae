//! Applications, and files that members send each other.

use std::{fs, process::Stdio, time::Duration};

use anyhow::{Context, bail, ensure};
use opus_harness::{errors, noise, poll_for, scaled};
use opus_ipc::message::AppShow;
use tokio::{
    process::Child,
    time::{Instant, timeout},
};

use crate::{
    Bed,
    bed::{ask, directory},
};

/// Application that carries complete files.
pub(crate) const FILES: &str = "files";

/// Application whose replicas answer clients.
pub(crate) const SERVICE: &str = "greeting";

/// Application whose frames are due within a second.
pub(crate) const LIVE: &str = "live";

/// The same with a target so high that its source plans paths.
pub(crate) const PLANNED: &str = "planned";

/// Specs of the applications.
const SPECS: [(&str, &str); 4] = [
    (LIVE, "kind = \"multicast\"\nversion = 1\n"),
    (
        PLANNED,
        "kind = \"multicast\"\nversion = 1\n[sla]\nreliability = 0.999\n",
    ),
    (
        FILES,
        "kind = \"multicast\"\nversion = 1\n[sla]\nreliability = 1.0\n",
    ),
    (SERVICE, "kind = \"service\"\nversion = 1\n"),
];

/// Timeout for a deployed spec to reach all nodes.
const SPREAD: Duration = Duration::from_secs(60);

impl Bed {
    /// Deploys all applications from a host, and waits until all nodes know them.
    pub async fn deploy(&self, host: &str) -> anyhow::Result<()> {
        self.deploy_specs(host, &SPECS).await
    }

    /// The same for other applications, each with its name and the rest of its spec.
    pub(crate) async fn deploy_specs(
        &self,
        host: &str,
        specs: &[(&str, &str)],
    ) -> anyhow::Result<()> {
        let dir = directory(host);
        self.opus(host, "id new --out owner.key").await?;
        for (name, spec) in specs {
            // The cases send and serve at any host.
            let access = if spec.contains("access") {
                ""
            } else {
                "\n[access]\nsend = \"any\"\nserve = \"any\"\n"
            };
            fs::write(
                dir.join("spec"),
                format!("name = \"{name}\"\n{spec}{access}"),
            )?;
            self.opus(host, "app sign spec --key owner.key --out signed")
                .await?;
            self.opus(host, "app deploy signed --socket socket").await?;
        }
        for host in self.running() {
            for &(name, _) in specs {
                self.learns(&host, name).await?;
            }
        }
        Ok(())
    }

    /// Waits until the node on a host knows an application.
    pub(crate) async fn learns(&self, host: &str, name: &str) -> anyhow::Result<()> {
        let app = AppShow { app: name.into() };
        let shown = poll_for(scaled(SPREAD), async || ask(host, &app).await.ok()).await;
        ensure!(
            shown.is_some(),
            "{host} does not learn of the application {name}"
        );
        Ok(())
    }

    /// Sends a file from one host to others. Returns the time until the last one has received it.
    pub async fn send(
        &self,
        from: &str,
        to: &[&str],
        bytes: usize,
        limit: Duration,
    ) -> anyhow::Result<Duration> {
        self.send_with(from, to, bytes, limit, "").await
    }

    /// The same with further `flags` for the subscribers.
    pub(crate) async fn send_with(
        &self,
        from: &str,
        to: &[&str],
        bytes: usize,
        limit: Duration,
        flags: &str,
    ) -> anyhow::Result<Duration> {
        let sent = noise(bytes);
        fs::write(directory(from).join("sent"), &sent)?;
        let patience = scaled(limit).as_secs();
        let publish = format!(
            "publish {FILES} --file sent --sinks {} --wait {patience}",
            to.len()
        );
        let mut transfers = vec![self.start_transfer(from, &publish)?];
        for host in to {
            drop(fs::remove_file(directory(host).join("received")));
            let subscribe = format!("subscribe {FILES} --out received {flags}");
            transfers.push(self.start_transfer(host, subscribe.trim_end())?);
        }
        let begun = Instant::now();
        let mut outputs = Vec::new();
        for (name, transfer) in transfers {
            let left = scaled(limit).saturating_sub(begun.elapsed());
            outputs.push((name, timeout(left, transfer.wait_with_output()).await));
        }
        let took = begun.elapsed();
        for host in to {
            let received = fs::read(directory(host).join("received")).unwrap_or_default();
            if received != sent {
                let causes = outputs.iter().filter_map(|(name, output)| match output {
                    Ok(Ok(output)) if output.status.success() => None,
                    Ok(Ok(output)) => Some(format!("{name}: {}", errors(output).trim())),
                    Ok(Err(error)) => Some(format!("{name}: {error}")),
                    Err(_) => Some(format!("{name}: no end")),
                });
                let (has, after) = (received.len(), took.as_secs_f64());
                let causes = causes.collect::<Vec<_>>().join("; ");
                bail!("{host} has {has} of {bytes} bytes after {after:.0} s: {causes}");
            }
        }
        Ok(took)
    }

    fn start_transfer(&self, host: &str, line: &str) -> anyhow::Result<(String, Child)> {
        let mut command = self.command(host, &format!("{line} --socket socket"))?;
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        let verb = line.split(' ').next().unwrap_or_default();
        Ok((format!("{verb} at {host}"), command.spawn()?))
    }

    /// Runs a subcommand of `opus-node` in the host's directory.
    pub async fn opus(&self, host: &str, line: &str) -> anyhow::Result<String> {
        let output = self.command(host, line)?.output().await;
        let output = output.context("cannot run nsenter")?;
        ensure!(
            output.status.success(),
            "{host}: {line}: {}",
            errors(&output).trim()
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
