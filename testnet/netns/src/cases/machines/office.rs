//! A server, an office with `nas` and a printer, and two homes that use the same private block.

use std::{
    fs::{self, File, Permissions},
    io,
    net::{self, IpAddr, Ipv4Addr},
    os::unix::fs::PermissionsExt,
    path::Path,
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_harness::{errors, poll_for, scaled};
use opus_ipc::message::{Check, NodeDoctor};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
    process::Child,
    time::{Instant, timeout},
};

use crate::{
    Bed, Home, Line, Nat, Start,
    bed::{PATIENCE, ask, directory},
    cases::{operators::guide, town::setup::command},
    sandbox,
};

pub(super) const NAS: &str = "a1";
pub(super) const PRINTER: &str = "a2";
pub(super) const LAPTOP: &str = "b1";
/// A host in the laptop's home, without a node.
pub(super) const NEIGHBOUR: &str = "b2";
/// A member without rights.
pub(super) const KIOSK: &str = "c1";

/// All hosts share this copy. Its last line has no break.
pub(super) const HOSTS: &str = "127.0.0.1 localhost\n# caf\u{e9}";
/// Drops all that the host has not asked for, except from other nodes.
pub(super) const FIREWALL: &str = "table inet firewall { chain input {
    type filter hook input priority 0; policy drop
    ct state established,related accept; iifname { lo, eth0 } accept
  }
}";
const WITHOUT_CAPABILITIES: &str = "/run/without-capabilities";

/// Creates the network. Its nodes have no capability, and the laptop has a firewall.
pub(super) async fn open(bed: &mut Bed) -> anyhow::Result<()> {
    prepare()?;
    let wrapper = format!(
        "#!/bin/sh\nexec setpriv --bounding-set=-all --inh-caps=-all {} \"$@\"\n",
        bed.tested_program().display()
    );
    fs::write(WITHOUT_CAPABILITIES, wrapper)?;
    fs::set_permissions(WITHOUT_CAPABILITIES, Permissions::from_mode(0o755))?;

    let line = Line {
        delay: Duration::from_millis(5),
        ..Line::V4
    };
    let homes = ["a", "b", "c"].map(|name| Home {
        line,
        ..Home::new(name, Nat::SamePort, 2)
    });
    bed.build(1, line, &homes)?;
    bed.net.host(LAPTOP)?.nft(FIREWALL)?;

    let start = Start::plain().run_by(WITHOUT_CAPABILITIES.into());
    guide::found(
        bed,
        start,
        &[(NAS, "nas"), (LAPTOP, "laptop"), (KIOSK, "kiosk")],
    )
    .await
}

/// Gives the case its own `/etc/hosts`.
pub(super) fn prepare() -> anyhow::Result<()> {
    sandbox::mount_proc()?;
    fs::write("/run/hosts", HOSTS)?;
    sandbox::mount("--bind /run/hosts /etc/hosts")
}

/// Starts a subcommand with all capabilities, which runs until it is stopped or the case ends.
pub(super) fn spawn(bed: &Bed, host: &str, line: &str) -> anyhow::Result<Child> {
    let log = File::options()
        .append(true)
        .open(directory(host).join("log"))?;
    let mut command = bed.program(host, bed.tested_program())?;
    command.args(line.split(' ')).args(["--socket", "socket"]);
    command.current_dir(directory(host)).kill_on_drop(false);
    Ok(command.stdout(log.try_clone()?).stderr(log).spawn()?)
}

/// Runs `reach on`, and returns this machine's address.
pub(super) async fn turn_on(bed: &Bed, host: &str) -> anyhow::Result<String> {
    spawn(bed, host, "reach on")?;
    address(bed, host).await
}

/// Waits until the node has its device.
pub(super) async fn address(bed: &Bed, host: &str) -> anyhow::Result<String> {
    let address = poll_for(scaled(PATIENCE), async || {
        let view: Value = command(bed, host, "reach --json")
            .await
            .ok()?
            .parse()
            .ok()?;
        let address = view["address"].as_str().filter(|_| view["on"] == true);
        address.map(str::to_owned)
    });
    address
        .await
        .with_context(|| format!("{host}: names stay off"))
}

/// Runs a script, and returns its output. Errors: it fails; the error has its messages.
pub(super) async fn sh(bed: &Bed, host: &str, script: &str) -> anyhow::Result<String> {
    fs::create_dir_all(directory(host))?;
    let mut command = bed.program(host, Path::new("sh"))?;
    command.args(["-ec", script]).current_dir(directory(host));
    let output = command
        .env("OPUS", bed.tested_program())
        .env("OPUS_SOCKET", "socket")
        .output();

    let output = timeout(scaled(PATIENCE), output).await;
    let output = output.with_context(|| format!("{host}: {script}: no end"))??;
    ensure!(
        output.status.success(),
        "{host}: {script}: {}",
        errors(&output)
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Starts an HTTP server that answers with its host and its client's address.
pub(super) fn serve(bed: &Bed, host: &'static str, ip: Ipv4Addr, port: u16) -> anyhow::Result<()> {
    let listener = bed
        .net
        .host(host)?
        .enter(|| net::TcpListener::bind((ip, port)))??;
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;

    tokio::spawn(async move {
        while let Ok((mut stream, client)) = listener.accept().await {
            tokio::spawn(async move {
                let reply = format!("HTTP/1.0 200 OK\r\n\r\n{host} {}", client.ip());
                if stream.read(&mut [0; 4_096]).await? > 0 {
                    stream.write_all(reply.as_bytes()).await?;
                }
                io::Result::Ok(())
            });
        }
    });
    Ok(())
}

/// The reply of such a server to `curl ARGUMENTS`.
pub(super) async fn get(bed: &Bed, host: &str, arguments: &str) -> anyhow::Result<String> {
    sh(bed, host, &format!("curl -sSf --max-time 20 {arguments}")).await
}

/// Connects the laptop to a port of `nas.opus`.
pub(super) async fn connect(bed: &Bed, port: u16) -> io::Result<TcpStream> {
    connect_to(bed, LAPTOP, "nas.opus", port).await
}

pub(super) async fn connect_to(
    bed: &Bed,
    host: &str,
    server: &str,
    port: u16,
) -> io::Result<TcpStream> {
    let socket = bed
        .net
        .host(host)
        .and_then(|it| it.enter(TcpSocket::new_v4));
    let socket = socket.map_err(io::Error::other)??;
    socket.set_nodelay(true)?;
    socket.connect((resolve(server)?, port).into()).await
}

/// Reads `/etc/hosts`, since the system's resolver would go on to ask a name server.
pub(super) fn resolve(name: &str) -> io::Result<IpAddr> {
    let file = fs::read_to_string("/etc/hosts")?;
    let line = file
        .lines()
        .find(|line| line.split(' ').any(|word| word == name));
    let address = line.and_then(|line| line.split(' ').next()).unwrap_or(name);
    address.parse().map_err(|_| io::ErrorKind::NotFound.into())
}

/// Returns the time that `connect` takes to fail in this way.
pub(super) async fn fails(
    connect: impl Future<Output = io::Result<TcpStream>>,
    kind: io::ErrorKind,
) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let result = connect.await.map_err(|error| error.kind());
    ensure!(
        result.as_ref().err() == Some(&kind),
        "not {kind}, but {result:?}"
    );
    Ok(began.elapsed())
}

/// One check of `doctor`.
pub(super) async fn check(host: &str, name: &str) -> anyhow::Result<Option<Check>> {
    let checks = ask(host, &NodeDoctor {}).await?;
    Ok(checks.into_iter().find(|check| check.name == name))
}

/// Errors: that check lacks these words in its cause and its fix.
pub(super) async fn explains(host: &str, name: &str, words: &str) -> anyhow::Result<()> {
    let check = format!("{:?}", check(host, name).await?);
    ensure!(check.contains(words), "{host}: {words:?} is not in {check}");
    Ok(())
}

/// Returns the time until `is_so`.
pub(super) async fn eventually(
    what: &str,
    mut is_so: impl AsyncFnMut() -> bool,
) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let so = poll_for(scaled(PATIENCE), async || {
        is_so().await.then(|| began.elapsed())
    });
    so.await.with_context(|| format!("never: {what}"))
}
