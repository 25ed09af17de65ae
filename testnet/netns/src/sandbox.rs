//! The namespaces of one case, and their end.

use std::{io::Read, path::Path, process::Command, thread};

use anyhow::Context;

use crate::space::{NAMESPACES, feed};

/// Exit code after which the process that started a case knows that the case could not finish.
const ORPHANED: u8 = 3;

/// Checks that this system permits namespaces, routers and their rules.
const CHECK: &str = "
set -e
mount -t tmpfs none /run
mkdir /run/netns
ip netns add a
nsenter --net=/run/netns/a sh -c '
  echo 1 >/proc/sys/net/ipv4/ip_forward
  nft add table inet t
  nft \"add chain inet t c { type nat hook postrouting priority 100; }\"
  nft add rule inet t c masquerade'
";

/// A command whose process is the first one in new namespaces. If it ends, all others end with it.
pub(crate) fn apart(program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command
        .args(["--user", "--map-root-user", "--mount", "--net", "--pid"])
        .args(["--fork", "--kill-child", "--"])
        .arg(program);
    command
}

/// Returns the reason if this system does not permit a testbed.
pub(crate) fn obstacle() -> Option<String> {
    let mut command = apart(Path::new("sh"));
    let error = feed(command.args(["-c", CHECK]), "").err()?;
    Some(format!("{error:#}"))
}

/// Prepares the namespaces of this process, which [`apart`] started with a pipe as standard input.
///
/// The process ends as soon as the other end of the pipe is closed, even by `kill -9`.
pub(crate) fn enter() -> anyhow::Result<()> {
    thread::spawn(|| {
        let mut ignored = [0; 64];
        while matches!(std::io::stdin().read(&mut ignored), Ok(1..)) {}
        std::process::exit(ORPHANED.into());
    });
    // In memory, and visible only here. iproute2 keeps its namespaces below the same directory.
    mount("-t tmpfs none /run").context("cannot mount a directory in memory")?;
    std::fs::create_dir(NAMESPACES).with_context(|| format!("cannot create {NAMESPACES}"))
}

/// Mounts a `/proc` that shows the processes of this case under their own ids.
pub(crate) fn mount_proc() -> anyhow::Result<()> {
    mount("-t proc proc /proc").context("cannot mount /proc")
}

/// Shows the directory `from` at `to` as well.
pub(crate) fn bind(from: &Path, to: &Path) -> anyhow::Result<()> {
    feed(Command::new("mount").arg("--bind").args([from, to]), "")
}

/// Runs `mount` with the words of `line`.
pub(crate) fn mount(line: &str) -> anyhow::Result<()> {
    feed(Command::new("mount").args(line.split(' ')), "")
}
