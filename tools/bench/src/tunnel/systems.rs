//! Starts both ends of each system's tunnel, with new keys.

use std::{env, ffi::OsStr, fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::load;
use crate::server::{Server, find, free_ports};

/// Timeout of each step of a start.
const START_LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A program that forwards ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum TunnelSystem {
    #[value(skip)]
    Opus,
    /// OpenSSH's ssh -L
    Ssh,
    /// The same with its fastest cipher, aes128-gcm
    SshAes,
    /// rathole with Noise
    Rathole,
}

impl TunnelSystem {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Opus => "opus",
            Self::Ssh => "ssh -L",
            Self::SshAes => "ssh -L with aes128-gcm",
            Self::Rathole => "rathole",
        }
    }
}

/// The processes of a tunnel. They end when this is dropped.
pub(super) struct TunnelEnds {
    /// The port for clients.
    pub(super) port: u16,
    /// The port on which the two ends meet.
    link: u16,
    /// The server's port.
    target: u16,
    processes: Vec<Server>,
    dir: TempDir,
}

impl TunnelEnds {
    /// Returns once the server at `target` answers through the tunnel.
    pub(super) async fn start(
        system: TunnelSystem,
        node: &Path,
        target: u16,
    ) -> anyhow::Result<Self> {
        let ports = free_ports(2)?;
        let mut ends = Self {
            port: ports[0],
            link: ports[1],
            target,
            processes: Vec::new(),
            dir: TempDir::new()?,
        };
        match system {
            TunnelSystem::Opus => ends.opus(node).await?,
            TunnelSystem::Ssh => ends.ssh("").await?,
            TunnelSystem::SshAes => ends.ssh("-c aes128-gcm@openssh.com ").await?,
            TunnelSystem::Rathole => ends.rathole().await?,
        }
        retry(|| load::ping(ends.port).context("no answer through the tunnel")).await?;
        Ok(ends)
    }

    async fn opus(&mut self, node: &Path) -> anyhow::Result<()> {
        let Self {
            port, link, target, ..
        } = *self;
        let run = "run --profile isolated --set metrics=off --listen /ip4/127.0.0.1/tcp";
        let first = format!("{run}/{link} --data-dir a --socket a.sock");
        self.spawn(node, &first)?.answers(link, START_LIMIT).await?;
        let bootstrap = format!("--bootstrap /ip4/127.0.0.1/tcp/{link}");
        self.spawn(
            node,
            &format!("{run}/0 --data-dir b --socket b.sock {bootstrap}"),
        )?;
        retry(|| self.output(node, "peers --socket a.sock")).await?;
        self.spawn(
            node,
            &format!("share {target} --name bench --key owner.key --socket a.sock"),
        )?;
        retry(|| self.output(node, "app show bench --socket b.sock")).await?;
        let forward = format!("forward bench {port}:{target} --socket b.sock");
        self.spawn(node, &forward)?.answers(port, START_LIMIT).await
    }

    async fn ssh(&mut self, options: &str) -> anyhow::Result<()> {
        let Self {
            port, link, target, ..
        } = *self;
        find("ssh", "install OpenSSH's client and server")?;
        let mut keygen = self.command("ssh-keygen", "-q -t ed25519 -f key -N");
        ensure!(keygen.arg("").status()?.success(), "ssh-keygen failed");
        // Only root's sshd needs this directory, and only root can create it.
        drop(fs::create_dir("/run/sshd"));
        let dir = self.dir.path().display();
        let settings = format!(
            "ListenAddress 127.0.0.1:{link}
            HostKey \"{dir}/key\"
            AuthorizedKeysFile \"{dir}/key.pub\"
            AuthenticationMethods publickey
            StrictModes no
            PidFile none
            MaxSessions 0
            PermitOpen 127.0.0.1:{target}\n"
        );
        fs::write(self.dir.path().join("sshd.conf"), settings)?;
        self.spawn("/usr/sbin/sshd", "-D -e -f sshd.conf")?
            .answers(link, START_LIMIT)
            .await?;
        let client = format!(
            "{options}-F none -i key -o BatchMode=yes -o StrictHostKeyChecking=no \
             -o UserKnownHostsFile=/dev/null -N -L {port}:127.0.0.1:{target} -p {link} 127.0.0.1"
        );
        self.spawn("ssh", &client)?.answers(port, START_LIMIT).await
    }

    async fn rathole(&mut self) -> anyhow::Result<()> {
        let Self {
            port, link, target, ..
        } = *self;
        find(
            "rathole",
            "run `cargo install rathole`, or pass --beside ssh",
        )?;
        let keys = self.output("rathole", "--genkey")?;
        let [_, private, _, _, public] = keys.lines().collect::<Vec<_>>()[..] else {
            bail!("unknown output of rathole --genkey");
        };
        let settings = format!(
            "[server]
            bind_addr = '127.0.0.1:{link}'
            transport = {{ type = 'noise', noise = {{ local_private_key = '{private}' }} }}
            services.bench = {{ token = '{public}', bind_addr = '127.0.0.1:{port}' }}
            [client]
            remote_addr = '127.0.0.1:{link}'
            transport = {{ type = 'noise', noise = {{ remote_public_key = '{public}' }} }}
            services.bench = {{ token = '{public}', local_addr = '127.0.0.1:{target}' }}"
        );
        fs::write(self.dir.path().join("both.toml"), settings)?;
        self.spawn("rathole", "--server both.toml")?
            .answers(link, START_LIMIT)
            .await?;
        self.spawn("rathole", "--client both.toml")?
            .answers(port, START_LIMIT)
            .await
    }

    fn spawn(&mut self, program: impl AsRef<OsStr>, line: &str) -> anyhow::Result<&Server> {
        let index = self.processes.len();
        let log = self.dir.path().join(format!("{index}.log"));
        self.processes
            .push(Server::start(self.command(program, line), &log)?);
        Ok(&self.processes[index])
    }

    fn output(&self, program: impl AsRef<OsStr>, line: &str) -> anyhow::Result<String> {
        let output = self.command(program, line).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{line}: {errors}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// A command that sees none of the user's settings.
    fn command(&self, program: impl AsRef<OsStr>, line: &str) -> Command {
        let mut command = Command::new(program);
        command
            .args(line.split(' '))
            .current_dir(&self.dir)
            .env_clear()
            .envs(env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", self.dir.path())
            .env("OPUS_SHARE_TO", "anyone");
        command
    }
}

async fn retry<T>(attempt: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let begun = Instant::now();
    loop {
        let result = attempt();
        if result.is_ok() || begun.elapsed() > START_LIMIT {
            return result;
        }
        sleep(POLL_INTERVAL).await;
    }
}
