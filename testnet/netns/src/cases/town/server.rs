//! A server reports its room, and the settings that cut members off.

use std::{fs, time::Duration};

use anyhow::ensure;
use opus_harness::errors;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::setup::{HOMES, SERVER, Town, command};
use crate::{
    Bed, Start,
    bed::{POLL_INTERVAL, directory},
};

/// One more than a server with [`FEW_CONNECTIONS`] takes.
const MEMBERS: usize = 7;
const LAST_MEMBER: &str = "g1";

/// Values of `limits.connections`.
const FEW_CONNECTIONS: usize = 8;
const ENOUGH_CONNECTIONS: usize = 100;

/// A server reports a refusal for a minute, and a home may wait as long before it tries again.
const CHANGE_MAX: Duration = Duration::from_secs(75);

/// Returns the time from the raised limit until all homes have a relay.
pub(crate) async fn full(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let town = Town::build(bed, &HOMES[..MEMBERS], 1)?;
    town.start(bed, |_| Start::plain()).await?;
    all_relayed(bed, CHANGE_MAX).await?;
    let has_room = |status: &Value| {
        let relay = &status["relay"];
        status["verdict"] == "ok"
            && relay["members"] == MEMBERS
            && relay["members_max"].as_u64() >= Some(300)
            && relay["circuits"].is_u64()
            && relay["circuits"].as_u64() < relay["circuits_max"].as_u64()
    };
    reports(bed, "room for hundreds", has_room).await?;

    // This comes first, because a refusal would keep the verdict degraded for a minute.
    suspend_relay(bed).await?;
    overfill(bed).await?;

    set_connections(bed, ENOUGH_CONNECTIONS).await?;
    let took = all_relayed(bed, limit).await?;
    reports(bed, "all members", |status| {
        status["relay"]["members"] == MEMBERS
    })
    .await?;
    Ok(took)
}

async fn suspend_relay(bed: &Bed) -> anyhow::Result<()> {
    let mut limit = bed.command(SERVER, "limit --carry attached --socket socket")?;
    let output = limit.output().await?;
    let warning = errors(&output);
    ensure!(output.status.success(), "limit: {warning}");
    ensure!(
        warning.contains("relay") && warning.contains("--carry all"),
        "`limit` does not warn of the relay's end: {warning:?}"
    );
    reports(bed, "the ended relay", |status| {
        status["verdict"] == "degraded"
    })
    .await?;

    command(bed, SERVER, "limit --carry all").await?;
    reports(bed, "`ok` again", |status| status["verdict"] == "ok").await
}

/// A member returns to a server that has no place left.
async fn overfill(bed: &mut Bed) -> anyhow::Result<()> {
    let is_full = |status: &Value| status["relay"]["members"] == MEMBERS - 1;
    bed.stop(LAST_MEMBER).await?;
    reports(bed, "the remaining members", is_full).await?;

    set_connections(bed, FEW_CONNECTIONS).await?;
    bed.restart(LAST_MEMBER).await?;

    let names_limit = |status: &Value| {
        let fix = status["fix"].as_str().unwrap_or_default();
        is_full(status) && status["verdict"] == "degraded" && fix.contains("limits.connections")
    };
    reports(bed, "the refused member", names_limit).await
}

async fn set_connections(bed: &Bed, connections: usize) -> anyhow::Result<()> {
    let file = directory(SERVER).join(".config/opus/opus.toml");
    fs::write(file, format!("limits.connections = {connections}\n"))?;
    command(bed, SERVER, "reload").await?;

    let follows = |status: &Value| status["relay"]["members_max"] == connections * 3 / 4;
    reports(
        bed,
        &format!("the quota of {connections} connections"),
        follows,
    )
    .await
}

async fn all_relayed(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let relayed = bed.lasts(limit, Duration::ZERO, |host, status| {
        (host != SERVER && status.reach != "relayed").then(|| format!("has reach {}", status.reach))
    });
    relayed.await
}

/// Waits until `holds` accepts the server's `status --json`.
async fn reports(bed: &Bed, what: &str, holds: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + CHANGE_MAX;
    loop {
        let status: Value = serde_json::from_str(&command(bed, SERVER, "status --json").await?)?;
        if holds(&status) {
            return Ok(());
        }

        let fields =
            ["verdict", "cause", "fix", "relay"].map(|name| format!("{name} {}", status[name]));
        ensure!(
            Instant::now() < deadline,
            "the server does not report {what}: {}",
            fields.join(", ")
        );
        sleep(POLL_INTERVAL).await;
    }
}
