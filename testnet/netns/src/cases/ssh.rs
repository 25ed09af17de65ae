//! A session of OpenSSH through `forward` survives outages.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::Context;
use opus_harness::{poll_for, scaled};
use tokio::{
    io::AsyncReadExt,
    time::{Instant, sleep},
};

use super::MB;
use crate::{
    Bed, Fault, Home,
    Nat::{self, RandomPort, SamePort},
    bed::{PATIENCE, directory},
    run::Missing,
    sandbox::mount,
    sharing::{FORWARD_PORT, unlimited},
    space::feed,
    traffic::{CheckedStream, SERVER_PORT},
};

/// sshd requires an absolute path.
const SSHD: &str = "/usr/sbin/sshd";
/// The options of its clients.
pub(super) const OPTIONS: [&str; 6] = [
    "-Fnone",
    "-i/run/key",
    "-oBatchMode=yes",
    "-oLogLevel=error",
    "-oStrictHostKeyChecking=no",
    "-oUserKnownHostsFile=/dev/null",
];
/// The users within the case's namespaces.
const USERS: &str = "root:x:0:0::/run:/bin/sh\nguest:x:1000:1000::/run:/bin/sh\n";
/// Nodes close a silent connection after 8 s.
const SHORT: Duration = Duration::from_secs(12);
const LONG: Duration = Duration::from_secs(90);
/// Bytes that the user types during an outage.
const TYPED: usize = 100;

pub(super) async fn short(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    outages(bed, SamePort, &["b"], SHORT).await
}

pub(super) async fn direct(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    outages(bed, SamePort, &["b", "a"], LONG).await
}

pub(super) async fn relayed(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    outages(bed, RandomPort, &["b", "a"], LONG).await
}

/// Cuts the lines in turn. Returns the longest time from the end of an outage until the echo.
async fn outages(
    bed: &mut Bed,
    nat: Nat,
    lines: &[&str],
    outage: Duration,
) -> anyhow::Result<Duration> {
    let homes = ["a", "b"].map(|name| Home::new(name, nat, 1));
    bed.start_homes(&homes, |_| unlimited()).await?;
    start_sshd(bed, "a1")?;
    bed.share(&SERVER_PORT.to_string()).await?;
    bed.forward("b1").await?;
    let mut shell = log_in(bed).await?;
    let mut slowest = Duration::ZERO;
    for line in lines {
        shell.echo(MB).await?;
        bed.net.fault(line, Fault::Cut)?;
        shell.send(TYPED).await?;
        sleep(outage).await;
        bed.net.heal(line)?;
        let healed = Instant::now();
        let echo = shell.receive(TYPED).await;
        echo.with_context(|| format!("ssh after the outage of {line}"))?;
        bed.note(format!("line {line} {:.1?}", healed.elapsed()));
        slowest = slowest.max(healed.elapsed());
    }
    shell.echo(MB).await?;
    Ok(slowest)
}

/// As root, sshd would switch to users that the namespace lacks, so it runs as `guest`.
/// Returns its process id.
pub(super) fn start_sshd(bed: &Bed, host: &str) -> anyhow::Result<u32> {
    if !Path::new(SSHD).exists() {
        let what = format!("{SSHD} is not installed");
        let required = "OPUS_REQUIRE_TOOLS";
        return Err(Missing { what, required }.into());
    }
    if !Path::new("/run/key").exists() {
        fs::write("/run/passwd", USERS)?;
        mount("--bind /run/passwd /etc/passwd")?;
        feed(
            Command::new("ssh-keygen").args(["-ted25519", "-N", "", "-f/run/key"]),
            "",
        )?;
    }

    let sshd = bed
        .program(host, Path::new("unshare"))?
        .args([
            "--map-user=1000",
            "--map-group=1000",
            SSHD,
            "-D",
            "-f/dev/null",
        ])
        .args([
            "-h/run/key",
            "-oAuthorizedKeysFile=/run/key.pub",
            "-oStrictModes=no",
            "-oSubsystem=sftp internal-sftp",
        ])
        .arg(format!("-p{SERVER_PORT}"))
        .arg("-E")
        .arg(directory(host).join("log"))
        .kill_on_drop(false)
        .spawn()?;
    sshd.id().context("sshd has ended")
}

/// Logs in through `forward`.
async fn log_in(bed: &Bed) -> anyhow::Result<CheckedStream> {
    let banner = poll_for(scaled(PATIENCE), async || {
        bed.connect("b1", FORWARD_PORT).ok()?.read_u8().await.ok()
    });
    banner.await.context("sshd does not answer")?;
    cat(bed, "127.0.0.1", FORWARD_PORT)
}

/// Runs `cat` at a server, from `b1`.
pub(super) fn cat(bed: &Bed, server: &str, port: u16) -> anyhow::Result<CheckedStream> {
    let ssh = bed
        .program("b1", Path::new("ssh"))?
        .args(OPTIONS)
        .args([&format!("-p{port}"), &format!("guest@{server}"), "cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(false)
        .spawn()?;
    let (output, input) = ssh.stdout.zip(ssh.stdin).context("ssh has no pipes")?;
    Ok(CheckedStream::new(tokio::io::join(output, input)))
}
