//! Hosts and routers whose services come late or are wrong: resolver, `UPnP` and clock.

use std::{fs, os::unix::fs::PermissionsExt, process::Stdio, time::Duration};

use anyhow::ensure;
use tokio::{process::Child, time::sleep};

use super::reports;
use crate::{
    Bed, Home, Line,
    Nat::SamePort,
    Start,
    bed::directory,
    run::{NODE, require},
    sandbox::mount,
};

/// The first search for a router has failed after this time.
const ROUTER_BOOT: Duration = Duration::from_secs(13);

const UPNP_RULES: &str = "table inet upnp {
  chain allowed { }
  chain mapped { }
  chain returned { }
  chain inbound { type nat hook prerouting priority -101; jump mapped; }
}";

const UPNP_SETTINGS: &str = "ext_ifname=wan
listening_ip=lan
ipv6_disable=yes
upnp_table_name=upnp
upnp_nat_table_name=upnp
upnp_forward_chain=allowed
upnp_nat_chain=mapped
upnp_nat_postrouting_chain=returned
";

pub(crate) async fn late_name(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    for name in ["resolv.conf", "hosts"] {
        fs::write(directory(name), "")?;
        mount(&format!("--bind {} /etc/{name}", directory(name).display()))?;
    }
    bed.build(1, Line::V4, &[Home::new("a", SamePort, 1)])?;
    bed.start("p1", Start::default()).await?;
    let start = Start::from(&[]).with("--bootstrap=/dns4/boot.opus.test/tcp/4801");
    bed.start("a1", start).await?;
    fs::write(
        directory("hosts"),
        format!("{} boot.opus.test\n", bed.net.address("p1", true)?),
    )?;
    bed.agree_for(limit, Duration::ZERO).await
}

pub(crate) async fn clock_ahead(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    require("faketime")?;
    bed.build(2, Line::V4, &[Home::new("a", SamePort, 1)])?;
    bed.start("p1", Start::default()).await?;
    bed.start("p2", Start::default()).await?;
    let script = directory("ahead");
    // A killed faketime leaves a semaphore, which fails the next one with the same process id.
    fs::write(
        &script,
        format!(
            "#!/bin/sh\nmount -t tmpfs none /dev/shm\n\
             exec faketime -m --exclude-monotonic -f +2h '{NODE}' \"$@\"\n"
        ),
    )?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    bed.start("a1", Start::default().run_by(script)).await?;
    bed.relayed("a1", limit).await
}

pub(crate) async fn upnp(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    require("miniupnpd")?;
    // Both nodes listen at the same ports, so one needs other outer ones.
    bed.build(2, Line::V4, &[Home::new("a", SamePort, 2)])?;
    bed.start_all().await?;
    sleep(ROUTER_BOOT).await;
    let _router = start_upnp(bed)?;
    let took = bed
        .lasts(limit, Duration::ZERO, |_, status| reports(status, true))
        .await?;
    ensure!(mappings(bed)? == 4, "TCP and UDP are not both mapped");
    bed.stop("a1").await?;
    bed.stop("a2").await?;
    ensure!(mappings(bed)? == 0, "mappings outlive the node");
    Ok(took)
}

fn start_upnp(bed: &Bed) -> anyhow::Result<Child> {
    let router = &bed.net.site("a")?.space;
    router.nft(UPNP_RULES)?;
    fs::write(directory("upnp.conf"), UPNP_SETTINGS)?;
    let mut command = tokio::process::Command::from(router.command("miniupnpd"));
    command
        .args(["-d", "-f"])
        .arg(directory("upnp.conf"))
        .arg("-P")
        .arg(directory("upnp.pid"));
    Ok(command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?)
}

fn mappings(bed: &Bed) -> anyhow::Result<usize> {
    let mut nft = bed.net.site("a")?.space.command("nft");
    let rules = nft.arg("list chain inet upnp mapped").output()?.stdout;
    Ok(String::from_utf8(rules)?.matches("dnat").count())
}
