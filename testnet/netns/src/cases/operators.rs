//! The sections of `docs/guides/operators.md`, with one server and homes behind routers.
//!
//! Each case returns the time until the network works again.

use std::{fs, os::unix::fs::PermissionsExt, time::Duration};

use anyhow::{Context, ensure};
use tokio::time::Instant;

use self::guide::{Guide, SERVER, lists, says, state_of, wipe};
use super::town::setup::command;
use crate::{
    Bed, Fault, Home, Line,
    Nat::{RandomPort, SamePort},
    Start,
    bed::{PATIENCE, directory},
    sandbox::{self, mount},
};

pub(super) mod guide;
pub(super) mod upgrade;

const KEY: &str = ".config/opus/network.key";
const NAME: &str = "opus.example.org";

pub(super) async fn expel_laptop(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let mut guide = Guide::section("Expel a stolen laptop")?;
    build(bed, 1)?;
    guide::found(bed, Start::plain(), &[("a1", "laptop"), ("b1", "nas")]).await?;

    // The thief switches the laptop off, and another member is away.
    bed.crash("a1").await?;
    bed.stop("b1").await?;
    guide.run(bed, SERVER, "expel laptop --dry-run").await?;
    ensure!(state_of(bed, SERVER, "laptop").await? != "expelled");
    guide.run(bed, SERVER, "expel laptop").await?;

    let began = Instant::now();
    bed.restart("a1").await?;
    bed.restart("b1").await?;
    says(bed, "a1", "is expelled", limit).await?;
    lists(
        bed,
        "b1",
        &[("laptop", "expelled"), ("nas", "online")],
        limit,
    )
    .await?;
    let took = began.elapsed();

    guide.code = guide.run(bed, SERVER, "invite").await?;
    guide.run(bed, "c1", "join").await?;
    lists(bed, "b1", &[("laptop", "online")], PATIENCE).await?;
    command(bed, "b1", "ping laptop --wait 30").await?;
    guide.finish().map(|()| took)
}

pub(super) async fn restore_member(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let mut guide = Guide::section("Restore a member")?;
    build(bed, 1)?;
    guide::found(bed, Start::plain(), &[("a1", "laptop"), ("b1", "nas")]).await?;
    deploy_site(bed, "a1").await?;
    command(bed, "a1", "limit --up 7Mbit/s").await?;
    let before = bed.status("a1").await.context("no status")?;

    guide.run(bed, "a1", "backup").await?;
    bed.crash("a1").await?;
    command(bed, SERVER, "expel nas").await?;
    carry("laptop.opus", "a1", "c1")?;

    let began = Instant::now();
    guide.run(bed, "c1", "restore").await?;
    guide.run(bed, "c1", "run").await?;
    lists(bed, "c1", &[("nas", "expelled")], limit).await?;
    lists(bed, SERVER, &[("laptop", "online")], limit).await?;
    let took = began.elapsed();

    let after = bed.status("c1").await.context("no status")?;
    ensure!((after.peer_id, after.limits) == (before.peer_id, before.limits));
    // Only the restored node has the content, and only its owner's key can update the site.
    says(bed, "c1", "held by this node", PATIENCE).await?;
    let update = deploy_site(bed, "c1").await?;
    ensure!(update.contains("version 2"), "{update}");
    guide.finish().map(|()| took)
}

pub(super) async fn replace_server(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let mut guide = Guide::section("Replace a dead server")?;
    build(bed, 1)?;
    let members = [("a1", "laptop"), ("b1", "nas"), ("c1", "stolen")];
    guide::found(bed, Start::plain(), &members).await?;
    guide.old_server = bed.status(SERVER).await.context("no status")?.peer_id;

    bed.crash("c1").await?;
    command(bed, SERVER, "expel stolen").await?;
    lists(bed, "a1", &[("stolen", "expelled")], PATIENCE).await?;
    bed.stop("b1").await?;

    bed.crash(SERVER).await?;
    let key = fs::read(directory(SERVER).join(KEY))?;
    wipe(SERVER)?;
    fs::create_dir_all(directory(SERVER).join(".config/opus"))?;
    fs::write(directory(SERVER).join(KEY), key)?;
    fs::set_permissions(
        directory(SERVER).join(KEY),
        fs::Permissions::from_mode(0o600),
    )?;

    let began = Instant::now();
    guide.run(bed, SERVER, "create").await?;
    guide.run(bed, SERVER, "members confirm").await?;
    let took = began.elapsed();
    ensure!(took <= limit, "the member has returned after {took:?}");
    guide.run(bed, SERVER, "expel").await?;

    // One member was away all the time, and the thief does not know of the expulsion.
    bed.restart("b1").await?;
    bed.restart("c1").await?;
    let expected = [
        ("laptop", "online"),
        ("nas", "online"),
        ("stolen", "expelled"),
    ];
    lists(bed, SERVER, &expected, PATIENCE).await?;
    lists(bed, "b1", &expected, PATIENCE).await?;
    says(bed, "c1", "is expelled", PATIENCE).await?;

    bed.stop("a1").await?;
    bed.restart("a1").await?;
    command(bed, "b1", "ping laptop --wait 50").await?;
    guide.finish().map(|()| took)
}

pub(super) async fn move_server(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let mut guide = Guide::section("Move a server")?;
    build(bed, 2)?;
    point_name(bed, SERVER)?;
    guide.run(bed, SERVER, "create").await?;
    guide::admit(
        bed,
        &Start::plain(),
        &[("a1", "laptop"), ("a2", "desk"), ("b1", "nas")],
    )
    .await?;

    guide.run(bed, SERVER, "backup").await?;
    guide.run(bed, SERVER, "drain").await?;
    carry("server.opus", SERVER, "p2")?;
    guide.run(bed, "p2", "restore").await?;
    guide.run(bed, "p2", "run").await?;

    // The nodes of one home still have each other.
    for host in ["a1", "b1"] {
        says(bed, host, &format!("the server at /dns/{NAME}"), PATIENCE).await?;
    }
    says(bed, "p2", "none of its 3 members is connected", PATIENCE).await?;

    let began = Instant::now();
    point_name(bed, "p2")?;
    lists(
        bed,
        "b1",
        &[("laptop", "online"), ("desk", "online")],
        limit,
    )
    .await?;
    let took = began.elapsed();

    command(bed, "b1", "ping laptop --wait 50").await?;
    guide.finish().map(|()| took)
}

pub(super) async fn port_443(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let mut guide = Guide::section("Join through port 443")?;
    build(bed, 1)?;
    point_name(bed, SERVER)?;
    guide::found(bed, Start::plain(), &[("a1", "laptop")]).await?;
    deploy_site(bed, SERVER).await?;

    let request = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={NAME} \
         -addext subjectAltName=DNS:{NAME} -keyout cert.key -out cert.pem"
    );
    tool(bed, SERVER, "openssl", &request).await?;
    guide.run(bed, SERVER, "gateway").await?;

    bed.net.fault("b", Fault::OnlyPort(443))?;
    guide.code = command(bed, SERVER, "invite --label hotel").await?;
    let began = Instant::now();
    guide.run(bed, "b1", "join").await?;
    lists(
        bed,
        "b1",
        &[("laptop", "online"), ("hotel", "online")],
        limit,
    )
    .await?;
    let took = began.elapsed();

    command(bed, "b1", "ping laptop --wait 50").await?;
    command(bed, "a1", "ping hotel --wait 50").await?;
    let page = tool(bed, "b1", "curl", &format!("-fsSk -m 30 https://{NAME}/")).await?;
    ensure!(page.contains(SERVER), "{page}");
    guide.finish().map(|()| took)
}

fn build(bed: &mut Bed, public: u8) -> anyhow::Result<()> {
    sandbox::mount_proc()?;
    for name in ["resolv.conf", "hosts"] {
        fs::write(directory(name), "")?;
        mount(&format!("--bind {} /etc/{name}", directory(name).display()))?;
    }

    let homes = [
        Home::new("a", SamePort, 2),
        Home::new("b", RandomPort, 1),
        Home::new("c", SamePort, 1),
    ];
    bed.build(public, Line::V4, &homes)
}

fn point_name(bed: &Bed, host: &str) -> anyhow::Result<()> {
    let address = bed.net.address(host, true)?;
    Ok(fs::write(
        directory("hosts"),
        format!("{address} {NAME}\n"),
    )?)
}

/// Deploys a page with the name of the host.
async fn deploy_site(bed: &Bed, host: &str) -> anyhow::Result<String> {
    fs::create_dir_all(directory(host).join("public"))?;
    fs::write(directory(host).join("public/index.html"), host)?;
    command(bed, host, "deploy public --name site --copies 0").await
}

fn carry(file: &str, from: &str, to: &str) -> anyhow::Result<()> {
    fs::create_dir_all(directory(to))?;
    Ok(fs::rename(
        directory(from).join(file),
        directory(to).join(file),
    )?)
}

async fn tool(bed: &Bed, host: &str, program: &str, line: &str) -> anyhow::Result<String> {
    let mut command = bed.program(host, program.as_ref())?;
    let output = command
        .args(line.split(' '))
        .current_dir(directory(host))
        .output()
        .await?;

    ensure!(
        output.status.success(),
        "{program}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
